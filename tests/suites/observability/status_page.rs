//! The status page in Chromium.

use std::time::Instant;

use anyhow::{Result, ensure};
use lab::{
    Agent, BACKEND_PORT, Balancer, Burst, Cluster, Config, Lab, Setup, TIMEOUT, Transport, VIPS,
    backends, by_quorum, eventually, web,
};
use serde_json::json;

use super::browser::Browser;

pub(super) const URL: &str = "http://localhost:2112/ui/";

/// Three hosts with a quorum and a metrics port.
pub(super) fn monitored() -> Result<Cluster> {
    let lab = Lab::bridge(3, 1)?;
    let adapt = |config: &mut Config| {
        by_quorum(config);
        config.extra += "prometheusServer: ':2112'\nprometheusDetails: true\n";
    };
    let balancers = web(&lab);
    Cluster::start_as(lab, &balancers, Setup { adapt, ..Setup::default() })
}

#[test]
fn follows_a_failover_and_fits_a_phone() -> Result<()> {
    monitored()?.explain(|cluster| {
        let browser = Browser::open(cluster.host("n1"), URL)?;
        browser.expect_text("problems", "no problems")?;
        for host in ["n3", "n2"] {
            eventually(3 * TIMEOUT, "a move", || cluster.agents.on("n1").cli(&["move", "10.77.0.100", host]))?;
            browser.expect_text("vips", &format!("10.77.0.100{host}"))?;
        }
        cluster.agents.on("n2").process().kill()?;
        let killed = Instant::now();
        browser.expect_text("failovers", &format!("10.77.0.100n2 → {}", cluster.lab.owner_other_than("n2", VIPS[0])?))?;
        println!("the page showed the failover after {:?}", killed.elapsed());
        cluster.agents.on("n2").restart()?;
        eventually(3 * TIMEOUT, "a move", || cluster.agents.on("n1").cli(&["move", "10.77.0.100", "n1"]))?;
        cluster.servers.pop();
        browser.expect_text("problems", "10.77.0.13:8080")?;
        browser.expect_text("diagram", "not ready")?;
        eventually(3 * TIMEOUT, "traffic in the diagram", || {
            cluster.client.connect(Burst::new((VIPS[0], 80), 300))?;
            ensure!(browser.evaluate("document.querySelectorAll('path.busy').length")? == 4);
            Ok(())
        })?;
        browser.expect_text("handshakes", "10.77.0.11:8080")?;
        browser.screenshot("status-page.png", 1100, 670)?;
        browser.screenshot("status-page-phone.png", 360, 1000)?;
        ensure!(browser.evaluate("[...document.querySelectorAll('html, section')].every(it => it.scrollWidth <= it.clientWidth)")? == true);
        ensure!(browser.evaluate("[...document.querySelectorAll('.whole')].map(it => it.getClientRects().length)")? == json!([1, 1]));
        let console = browser.console()?;
        ensure!(console == json!([]), "{console}");
        cluster.agents.on("n1").stop()?;
        browser.expect_text("offline", "out of date")
    })
}

#[test]
fn searches_many_ports_keeps_text_as_text_and_limits_access() -> Result<()> {
    const MARKUP: &str = "<img src=x onerror=alert(1)>";
    let lab = Lab::bridge(1, 1)?;
    let (n1, count) = (lab.host("n1"), lab::brief_or(100, 5000));
    let balancer = |port: u16| {
        let name = if port == count { MARKUP.to_owned() } else { format!("s{port}") };
        Balancer::new(&name, Transport::Udp, port, backends(lab.nodes(), BACKEND_PORT))
    };
    let mut config = Config::of(&lab, n1, &(1..=count).map(balancer).collect::<Vec<_>>());
    config.extra = "prometheusServer: ':2112'\nlimits: {frontends: 16384}\n".to_owned();
    let mut agent = Agent::start(n1, &config)?;
    eventually(6 * TIMEOUT, "the agent", || agent.wait_ready())?;
    ensure!(lab.host("c1").page((n1.v4(), 2112).into(), "/ui/state")?.0 == 403);
    let head = |options: &str| n1.shell(&format!("curl -sI --noproxy '*' {options} {URL}state"));
    ensure!(head("-H 'Host: localhost.example.org'")?.starts_with("HTTP/1.1 403"));
    ensure!(head("")?.contains("content-security-policy: default-src 'none'"));

    let memory = agent.process().anonymous()?;
    let browser = Browser::open(n1, URL)?;
    browser.expect_text("port-count", &format!("50 of {}", 2 * count))?;
    let typed = Instant::now();
    browser.evaluate("search.value = '<IMG s', search.dispatchEvent(new Event('input'))")?;
    browser.expect_text("ports", MARKUP)?;
    println!(
        "searched in {:?}; heap {memory} before, {} after",
        typed.elapsed(),
        agent.process().anonymous()?
    );
    ensure!(browser.evaluate("document.images.length")? == 0 && browser.console()? == json!([]));
    Ok(())
}

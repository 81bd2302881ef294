//! Prometheus metrics and health endpoints.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use lab::{
    Agent, Burst, Cluster, Config, Host, Lab, Setup, TIMEOUT, VIPS, by_quorum, eventually, web,
};

const METRICS: u16 = 2112;
const HEALTH: u16 = 2113;

fn watched(config: &mut Config) {
    config.extra.push_str(&format!(
        "prometheusServer: \":{METRICS}\"\nprometheusDetails: true\nhealthCheckPort: {HEALTH}\n"
    ));
}

/// The value of a metric, by the beginning of its line.
fn value(page: &str, series: &str) -> Result<f64> {
    let line = page.lines().find_map(|line| line.strip_prefix(series));
    let line = line.with_context(|| format!("no {series} in\n{page}"))?;
    line.trim().parse().with_context(|| format!("{series}{line}"))
}

fn metrics(from: &Host, of: &Host) -> Result<String> {
    let (status, page) = from.page((of.v4(), METRICS).into(), "/metrics")?;
    ensure!(status == 200, "{status}: {page}");
    Ok(page)
}

#[test]
fn metrics_reflect_events() -> Result<()> {
    let lab = Lab::bridge(3, 1)?;
    let balancers = web(&lab);
    let adapt = |config: &mut Config| {
        by_quorum(config);
        watched(config);
    };
    let cluster = Cluster::start_as(lab, &balancers, Setup { adapt, ..Setup::default() })?;
    cluster.explain(|cluster| {
        let client = cluster.host("c1").clone();
        let first = eventually(TIMEOUT, "an owner", || cluster.lab.owner_of(VIPS[0]))?;
        let owner = cluster.host(&first).clone();
        cluster.client.connect(Burst::new((VIPS[0], 80), 200))?.expect_all(200)?;
        let page = metrics(&client, &owner)?;
        let vip = VIPS[0];
        let at = |name: &str| {
            format!("{name}{{address=\"{vip}\",frontend=\"web\",port=\"80\",protocol=\"tcp\"}}")
        };
        // Three packets of each client at least: SYN, ACK, FIN.
        ensure!(value(&page, &at("kube_vip_frontend_packets_total"))? >= 600.0, "{page}");
        ensure!(value(&page, &at("kube_vip_backends_ready"))? == 3.0, "{page}");
        let lease = |name: &str| format!("{name}{{lease_name=\"{vip}\",node=\"{first}\"}}");
        ensure!(value(&page, &lease("kube_vip_is_leader"))? == 1.0, "{page}");
        let left = value(&page, &format!("kube_vip_lease_remaining_seconds{{vip=\"{vip}\"}}"))?;
        ensure!(left > 0.0 && left < 0.2, "{left} s left of a lease of 180 ms");
        ensure!(page.contains("xdp=\"tc\"} 1"), "{page}");
        ensure!(value(&page, "kube_vip_quorum_term")? >= 1.0);

        // Check the endpoint over IPv6, then move the VIP.
        let (status, _) = client.page((owner.v6(), METRICS).into(), "/")?;
        ensure!(status == 200, "the index: {status}");
        let next = ["n1", "n2", "n3"].into_iter().find(|name| *name != first);
        let next = next.context("another host")?;
        let transitions =
            format!("kube_vip_leader_election_transitions_total{{lease_name=\"{vip}\"}}");
        let before = value(&page, &transitions)?;
        cluster.agents.on(next).cli(&["move", &vip.to_string(), next])?;
        eventually(TIMEOUT, "the move to be reported", || {
            let (old, new) = (metrics(&client, &owner)?, metrics(&client, cluster.host(next))?);
            ensure!(value(&old, &lease("kube_vip_is_leader"))? == 0.0);
            ensure!(value(&old, &transitions)? == before + 1.0);
            ensure!(value(&new, &format!("kube_vip_takeovers_total{{vip=\"{vip}\"}}"))? >= 1.0);
            Ok(())
        })
    })
}

fn health(node: &Host, path: &str) -> Result<(u16, String)> {
    node.page((node.v4(), HEALTH).into(), path)
}

#[test]
fn health_reports_a_detached_data_plane() -> Result<()> {
    detach(Lab::native(1, 1)?, &[("xdp-native", "XDP program"), ("egress-tcx", "egress program")])
}

#[test]
fn a_detached_tc_balancer_is_reported_and_attached_again() -> Result<()> {
    detach(Lab::bridge(1, 1)?, &[("ingress/tcx", "TC ingress program")])
}

fn detach(lab: Lab, links: &[(&str, &str)]) -> Result<()> {
    let balancers = web(&lab);
    let cluster = Cluster::start_as(lab, &balancers, Setup { adapt: watched, ..Setup::default() })?;
    cluster.explain(|cluster| {
        let node = cluster.host("n1").clone();
        for path in ["/healthz", "/readyz"] {
            ensure!(health(&node, path)? == (200, "OK".to_owned()));
        }
        ensure!(health(&node, "/metrics")?.0 == 404, "metrics are at another port");
        let directory = "/sys/fs/bpf/kube-vip/default/v1";
        for (pin, what) in links {
            let detach = format!("bpftool link detach pinned {directory}/{pin}-*");
            // Retry, since the agent may reattach the program before `/healthz` is read.
            let reported = eventually(TIMEOUT, "/healthz to say so", || {
                node.shell(&detach)?;
                let (status, reported) = health(&node, "/healthz")?;
                ensure!(status == 503, "{status} {reported}");
                Ok(reported)
            })?;
            ensure!(
                reported == format!("eth0: another process has detached the {what}\n"),
                "{reported:?}"
            );
            ensure!(health(&node, "/readyz")?.0 == 503 || health(&node, "/healthz")?.0 == 200);
            let detached = Instant::now();
            eventually(2 * TIMEOUT, "the agent to repair it", || {
                let (status, reported) = health(&node, "/healthz")?;
                ensure!(status == 200, "{status} {reported}");
                Ok(())
            })?;
            println!("{what}: attached again after {:?}", detached.elapsed());
            ensure!(node.has_balancer("eth0")?, "healthy, but no program is attached");
        }
        cluster.client.connect(Burst::new((VIPS[0], 80), 100))?.expect_all(100)?;
        Ok(())
    })
}

#[test]
fn an_occupied_port_is_reported_and_affects_nothing_else() -> Result<()> {
    let lab = Lab::bridge(1, 1)?;
    let node = lab.host("n1").clone();
    let taken = node.in_net(|| Ok(std::net::TcpListener::bind(("::", METRICS))?))?;
    let mut config = Config::of(&lab, &node, &web(&lab));
    watched(&mut config);
    let mut agent = Agent::start(&node, &config)?;
    let status = agent.wait_ready()?;
    let notices = status["notices"].to_string();
    ensure!(
        notices.contains(&format!("prometheusServer: failed to listen on [::]:{METRICS}")),
        "{notices}"
    );
    ensure!(health(&node, "/healthz")?.0 == 200);
    drop(taken);
    eventually(2 * TIMEOUT, "metrics once the port is free", || metrics(&node, &node))?;
    // Removing the settings closes the listeners.
    agent.rewrite(&Config::of(&lab, &node, &web(&lab)))?;
    eventually(TIMEOUT, "the listeners to close", || {
        for port in [METRICS, HEALTH] {
            let server: SocketAddr = (node.v4(), port).into();
            ensure!(node.page(server, "/").is_err(), "unexpected reply at {server}");
        }
        Ok(())
    })?;
    std::thread::sleep(Duration::from_millis(100));
    ensure!(agent.stop()?.success());
    Ok(())
}

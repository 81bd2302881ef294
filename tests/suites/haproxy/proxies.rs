//! The proxies and checks of an agent with few descriptors, dead backends or a loop.

use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::{Agent, Connection, Lab, Launch, VIPS};

use super::{expect_served, lab, servers};
use crate::observability::doctor::Doctor;

fn file(balancers: &[String]) -> String {
    format!(
        "{{interface: eth0, vip: {}, loadBalancers: [{}], \
         vrrp: {{id: 1, version: 3, interval: 100ms, track: [\
         {{command: 'true', period: 100ms, timeout: 5s, fall: 1}}, {{process: {}, fall: 1}}]}}}}",
        VIPS[0],
        balancers.join(", "),
        std::fs::read_to_string("/proc/self/comm").unwrap_or_default().trim()
    )
}

fn proxy(port: u16, backend: &str, backend_port: u16, more: &str) -> String {
    format!(
        "{{port: {port}, listen: all, forwardingMethod: proxy, \
         backends: [{{address: {backend}, port: {backend_port}}}], {more}}}"
    )
}

#[test]
fn proxies_and_checks_withstand_limits_and_mistakes() -> Result<()> {
    let lab = lab()?;
    let _servers = servers(&lab)?;
    let launch = Launch::default().through(&["prlimit", "--nofile=1024"]);
    let mut agent = Agent::start_as(lab.host("n1"), &file(&[]), &launch)?;
    agent.wait_ready()?;

    for case in [many_ports, dead_backend, loops, no_descriptors] {
        case(&lab, &mut agent).with_context(|| agent.log())?;
    }
    Ok(())
}

fn many_ports(lab: &Lab, agent: &mut Agent) -> Result<()> {
    let ports = Vec::from_iter((1..=200).map(|port| proxy(port, "10.77.0.151", 8080, "")));
    agent.rewrite_with(&file(&ports))?;
    expect_served(lab.host("c1"), (VIPS[0], 200), &["x1"])?;

    let mut open = Vec::new();
    for _ in 0..200 {
        let mut connection = Connection::open(lab.host("c1"), (VIPS[0], 1).into())?;
        connection.who()?;
        open.push(connection);
    }
    agent.status().map(drop)
}

fn dead_backend(_: &Lab, agent: &mut Agent) -> Result<()> {
    const CAUSE: &str = "10.77.0.151:9 of tcp-80: connect: connection refused";

    agent.rewrite_with(&file(&[proxy(80, "10.77.0.151", 9, "")]))?;
    Doctor::on(agent.host()).expect("backend", CAUSE)?;

    for arguments in [&["doctor"][..], &["doctor", "tcp-80"]] {
        let output = agent.host().command(lab::program()?).args(arguments).output()?;
        let is_named = String::from_utf8_lossy(&output.stdout).contains(CAUSE);
        ensure!(is_named && output.status.code() == Some(1), "{output:?}");
    }
    Ok(())
}

fn loops(lab: &Lab, agent: &mut Agent) -> Result<()> {
    agent.rewrite_with(&file(&[proxy(81, "127.0.0.1", 81, "")]))?;
    agent.wait_until("a refused file", |status| {
        status["config"]["refused"].to_string().contains("own listener")
    })?;

    agent.host().lead(&[("myself", agent.host().v4().into())])?;
    agent.rewrite_with(&file(&[
        proxy(81, "myself", 81, ""),
        proxy(82, "127.0.0.1", 83, ""),
        proxy(83, "127.0.0.1", 82, ""),
        proxy(84, "127.0.0.1", 85, ""),
        proxy(85, "10.77.0.151", 8080, ""),
    ]))?;
    expect_served(lab.host("c1"), (VIPS[0], 84), &["x1"])?;
    Doctor::on(agent.host()).expect("backend", "leads back to the proxy")?;

    for port in [81, 82] {
        let answer = Connection::open(lab.host("c1"), (VIPS[0], port).into())
            .and_then(|mut open| open.who());
        ensure!(answer.is_err(), "{answer:?}");
    }
    let status = agent.status()?;
    ensure!(
        (0..3).all(|index| status["proxies"][index]["requests"].as_u64() < Some(5)),
        "{status}"
    );
    Ok(())
}

fn no_descriptors(lab: &Lab, agent: &mut Agent) -> Result<()> {
    let check =
        "healthCheck: {type: command, command: 'true', period: 100ms, timeout: 5s, fall: 1}";
    agent.rewrite_with(&file(&[proxy(86, "10.77.0.152", 8080, check)]))?;
    expect_served(lab.host("c1"), (VIPS[0], 86), &["x2"])?;

    let start = agent.log().len();
    let pid = agent.process().pid();
    agent.host().shell(&format!("prlimit --pid {pid} --nofile=3:"))?;
    sleep(Duration::from_secs(2));
    agent.host().shell(&format!("prlimit --pid {pid} --nofile=1024:"))?;

    let log = agent.log().split_off(start);
    ensure!(log.matches("could not run").count() >= 3, "some check has run");
    ensure!(!log.contains("backend is down") && !log.contains("tracked check fails"));
    Ok(())
}

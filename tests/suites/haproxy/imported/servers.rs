//! The commands `server` and `reload`.

use anyhow::{Result, ensure};
use lab::eventually;

use super::super::{TIMEOUT, expect_served, servers};
use super::{Balancer, file, vip};

const FIRST: &str = "10.77.0.151:8080";

const SECTION: &str =
    "listen pool\n bind :87\n server a 10.77.0.151:8080\n server b 10.77.0.152:8080";

pub(super) fn proxied_servers_are_drained(balancer: &Balancer<'_>) -> Result<()> {
    balancer.serve(SECTION)?;
    drain(balancer, 87)
}

pub(super) fn kernel_servers_are_drained(balancer: &Balancer<'_>) -> Result<()> {
    let kernel_port = "loadBalancers: [{name: pool, port: 88, bindToVip: true, backendPort: 8080, \
                       healthCheck: {type: none}, backends: [{address: 10.77.0.151}, {address: 10.77.0.152}]}]";
    balancer.reload(&(file(balancer.lab, None)? + kernel_port))?;
    drain(balancer, 88)
}

pub(super) fn sticky_clients_stay_on_a_backup(balancer: &Balancer<'_>) -> Result<()> {
    let _servers = servers(balancer.lab)?;
    for (option, expected) in [("", "x2"), ("non-stick", "x1")] {
        balancer.serve(&format!(
            "listen pool\n bind :89\n stick-table type ip size 1k expire 1m\n stick on src\n \
             server a {FIRST}\n server b 10.77.0.152:8080 backup {option}"
        ))?;

        balancer.agent.cli(&["server", "disable", FIRST])?;
        ensure!(balancer.connect(89)?.who()?.host == "x2", "the backup was not used");

        balancer.agent.cli(&["server", "enable", FIRST])?;
        let host = balancer.connect(89)?.who()?.host;
        ensure!(host == expected, "with {option:?}, the client reached {host}");
    }
    Ok(())
}

fn drain(balancer: &Balancer<'_>, port: u16) -> Result<()> {
    let _servers = servers(balancer.lab)?;
    let agent = &balancer.agent;
    let client = balancer.lab.host("c1");
    expect_served(client, vip(port), &["x1", "x2"])?;

    let mut held = eventually(TIMEOUT, "a connection to x1", || {
        let mut connection = balancer.connect(port)?;
        ensure!(connection.who()?.host == "x1");
        Ok(connection)
    })?;
    agent.cli(&["server", "drain", "10.77.0.151"])?;
    for _ in 0..20 {
        ensure!(balancer.connect(port)?.who()?.host == "x2", "a drained server got a client");
    }

    balancer.expect_server(FIRST, "connections", 1)?;
    expect_draining_everywhere(balancer)?;
    let waited = agent.cli(&["server", "wait", FIRST, "--timeout", "0"]);
    ensure!(waited.is_err_and(|error| format!("{error:#}").contains("open connections: 1")));

    held.echo("while draining")?;
    drop(held);
    agent.cli(&["server", "wait", FIRST, "--timeout", "20"])?;

    agent.cli(&["server", "disable", FIRST, "--balancer", "pool"])?;
    agent.cli(&["reload"])?;
    balancer.expect_server(FIRST, "state", "disabled")?;

    agent.cli(&["server", "enable", FIRST])?;
    expect_served(client, vip(port), &["x1", "x2"])
}

fn expect_draining_everywhere(balancer: &Balancer<'_>) -> Result<()> {
    let agent = &balancer.agent;
    let page = |path| agent.host().page(([127, 0, 0, 1], 2112).into(), path).map(|(_, body)| body);

    for (text, expected) in [
        (agent.cli(&["status"])?, "draining"),
        (agent.cli(&["top", "--once"])?, "draining, 1 open"),
        (page("/ui/state")?, r#""state":"draining","connections":1"#),
        (page("/metrics")?, r#"server="10.77.0.151:8080",state="draining"} 1"#),
        (page("/metrics")?, r#"server="10.77.0.151:8080"} 1"#),
    ] {
        ensure!(text.contains(expected), "no {expected} in:\n{text}");
    }
    Ok(())
}

pub(super) fn a_broken_file_fails_the_reload(balancer: &Balancer<'_>) -> Result<()> {
    let _servers = servers(balancer.lab)?;
    balancer.serve(SECTION)?;
    let mut held = balancer.connect(87)?;
    held.who()?;

    let result = balancer.reload("mystery: 1\n");
    ensure!(result.is_err_and(|error| format!("{error:#}").contains("mystery")));
    balancer.connect(87)?.who()?;

    balancer.reload(&file(balancer.lab, None)?)?;
    ensure!(balancer.connect(87).is_err(), "a removed port still accepts");
    held.echo("after its port has gone")
}

//! Plain hosts in place of keepalived and HAProxy.

mod balancing;
mod checks;
mod differential;
mod imported;
mod pair;
mod proxies;
mod upgrade;

use std::fs;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Result, ensure};
use lab::{Burst, Client, Host, Lab, Process, Server, Topology, eventually};

const TIMEOUT: Duration = Duration::from_secs(40);

const DEFAULTS: &str = "defaults\n timeout connect 2s\n timeout client 1m\n timeout server 1m\n";

/// Two balancers, and the servers x1 to x3 at 10.77.0.151 to 153.
fn lab() -> Result<Lab> {
    Lab::new(&["x1", "x2", "x3"].into_iter().try_fold(Topology::bridge(2, 1)?, Topology::and)?)
}

fn servers(lab: &Lab) -> Result<Vec<Server>> {
    ["x1", "x2", "x3"].iter().map(|name| Server::on_port(lab.host(name), 8080)).collect()
}

/// Answers HTTP checks on port 8008.
fn health_page(host: &Host, status: u16) -> Result<Server> {
    Server::with_banner(host, &[(host.v4(), 8008).into()], &format!("HTTP/1.0 {status} X\r\n"))
}

fn haproxy(host: &Host, config: &str) -> Result<Process> {
    let file = host.directory().join("haproxy.cfg");
    fs::write(&file, [DEFAULTS, config, "\n"].concat())?;
    let mut command = host.command("haproxy");
    command.args(["-db", "-n", "500", "-f"]).arg(file);
    host.spawn("haproxy", command)
}

/// Waits until connections reach exactly these hosts.
fn expect_served(from: &Host, target: impl Into<SocketAddr>, hosts: &[&str]) -> Result<()> {
    let (client, target) = (Client::start(from)?, target.into());
    eventually(TIMEOUT, &format!("{hosts:?} at {target}, from {}", from.name()), || {
        let report = client.connect(Burst::new(target, 40).timeout(Duration::from_secs(1)))?;
        report.expect_all(40)?;
        ensure!(report.by_host.keys().eq(hosts), "{:?}", report.by_host);
        Ok(())
    })
}

fn expect_output(host: &Host, command: &str, expected: &str) -> Result<()> {
    eventually(TIMEOUT, &format!("{expected:?} from `{command}` on {}", host.name()), || {
        let output = host.shell(command)?;
        ensure!(output.trim() == expected, "{output:?}");
        Ok(())
    })
}

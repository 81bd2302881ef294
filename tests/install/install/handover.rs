//! Upgrades the package on a VRRP master under load, with the real systemd and dpkg.

use std::net::SocketAddr;

use anyhow::{Context as _, Result, ensure};
use lab::{
    Arrivals, BACKEND_PORT, Connection, Keepalived, Lab, Server, Topology, VIPS, eventually,
};

use crate::container::{Container, TIMEOUT};

const CONFIGURE: &str = "mkdir -p /etc/kube-vip
cat >/etc/kube-vip/config.yaml <<'END'
interface: eth0
vip: 10.77.0.100
vrrp: {id: 7, priority: 150, notify: sh -c 'echo $3 >>/var/lib/kube-vip/states' sh}
loadBalancers:
- {port: 80, bindToVip: true, forwardingMethod: proxy, accessLog: text, backends: [{address: 10.77.0.151, port: 8080}]}
- {port: 81, bindToVip: true, backends: [{address: 10.77.0.151, port: 8080}]}
END
systemctl enable --now kube-vip";

const BACKUP: &str = "vrrp_instance v {\ninterface eth0\nvirtual_router_id 7\nvirtual_ipaddress {\n10.77.0.100\n}\n}\n";

const INSTALL: &str = "dpkg --install kube-vip_*_amd64.deb 2>&1";

#[test]
#[ignore = "needs a release build"]
fn an_upgrade_under_load_loses_nothing() -> Result<()> {
    let lab = Lab::new(&Topology::bridge(2, 1)?.and("x1")?)?;
    let system = Container::boot(lab.host("n1"))?;
    upgrade_under_load(&lab, &system).with_context(|| system.log())
}

fn upgrade_under_load(lab: &Lab, system: &Container) -> Result<()> {
    let client = lab.host("c1");
    let targets = [80, 81].map(|port| SocketAddr::from((VIPS[0], port)));
    let _server = Server::on_port(lab.host("x1"), BACKEND_PORT)?;

    system.shell(INSTALL)?;
    system.shell(CONFIGURE)?;
    let mut held = Vec::new();
    for target in targets.repeat(12) {
        let mut connection = eventually(TIMEOUT, "the VIP", || Connection::open(client, target))?;
        connection.who()?;
        held.push(connection);
    }

    let backup = Keepalived::start(lab.host("n2"), BACKUP)?;
    let states = eventually(TIMEOUT, "the notify command", || {
        system.shell("grep -B9 MASTER /var/lib/kube-vip/states")
    })?;
    let load =
        [Arrivals::start(client, targets[0], 200)?, Arrivals::start(client, targets[1], 200)?];

    for _ in 0..2 {
        let old = main_pid(system)?;
        let output = system.shell(INSTALL)?;
        ensure!(main_pid(system)? != old, "{output}");
    }
    refuse_broken_file(system)?;

    for arrivals in load {
        let counts = arrivals.finish()?;
        println!("{counts:?}");
        ensure!(counts.refused + counts.cut_off + counts.unanswered == 0, "{counts:?}");
    }
    for mut connection in held {
        connection.echo("after")?;
    }
    ensure!(system.shell("cat /var/lib/kube-vip/states")? == states, "a notify command has run");
    ensure!(!backup.process.log().contains("MASTER STATE"), "{}", backup.process.log());
    system.shell("journalctl -u kube-vip | grep -q end=client-closed")?;

    expect_supervision(system, || Connection::open(client, targets[0])?.who().map(drop))
}

fn main_pid(system: &Container) -> Result<String> {
    system.shell("systemctl show --value -p MainPID kube-vip")
}

fn refuse_broken_file(system: &Container) -> Result<()> {
    let pid = main_pid(system)?;
    system.shell("echo 'mystery: 1' >>/etc/kube-vip/config.yaml")?;
    ensure!(system.shell("systemctl reload kube-vip").is_err(), "the reload has succeeded");

    let output = system.shell(INSTALL)?;
    ensure!(output.contains("mystery") && main_pid(system)? == pid, "{output}");

    system.shell("sed -i /mystery/d /etc/kube-vip/config.yaml; systemctl reload kube-vip").map(drop)
}

/// The old process's exit must not end the unit, and the new one's must restart it.
fn expect_supervision(system: &Container, request: impl Fn() -> Result<()>) -> Result<()> {
    let restarts = || system.shell("systemctl show --value -p NRestarts kube-vip");

    eventually(TIMEOUT, "the exit of the old processes", || {
        system.shell("test $(wc -l </sys/fs/cgroup/system.slice/kube-vip.service/cgroup.procs) = 1")
    })?;
    request()?;
    ensure!(restarts()?.trim() == "0", "systemd has restarted the unit");

    system.shell(&format!("kill -KILL {}", main_pid(system)?))?;
    eventually(TIMEOUT, "a restart", || {
        ensure!(restarts()?.trim() == "1");
        request()
    })
}

//! Upgrades and moves in a VRRP pair under load.

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use lab::{
    Agent, Arrivals, Capture, Connection, Host, Keepalived, Lab, Launch, OwnerPoller, VIPS,
    eventually, expect_one_answer, program,
};
use serde_json::Value;

use super::pair::instance;
use super::{TIMEOUT, expect_served, lab, servers};
use crate::vrrp::expect_owners;

const PROXIED: u16 = 8000;
const IN_KERNEL: u16 = 8001;

/// Claims to be ready, and exits once the old agent has released everything.
const FAILS_LATE: &str = r#"message='{"ready":{"pid":'$$',"version":"9"}}'
printf "\0\0\0\\$(printf %o ${#message})\0\0\0\0%s" "$message" >&0
head -c 1 >/dev/null"#;

fn file(priority: u8) -> String {
    let servers = "bindToVip: true, backendPort: 8080, backends: [{address: 10.77.0.151}, {address: 10.77.0.152}]";
    format!(
        "{{interface: eth0, vip: {}, keepOnExit: true, \
         vrrp: {{id: 9, version: 3, interval: 400ms, priority: {priority}, track: [{{command: 'true', weight: 10}}], \
         notify: sh -c 'echo $3 >>/run/states' sh}}, \
         loadBalancers: [{{port: {PROXIED}, forwardingMethod: proxy, {servers}}}, {{port: {IN_KERNEL}, {servers}}}]}}",
        VIPS[0]
    )
}

fn vip(port: u16) -> SocketAddr {
    (VIPS[0], port).into()
}

fn cli(host: &Host, arguments: &str) -> Result<String> {
    host.shell(&format!("{} {arguments}", program()?.display()))
}

fn pid(host: &Host) -> Result<u64> {
    let status: Value = serde_json::from_str(&cli(host, "status -o json")?)?;
    status["pid"].as_u64().context("the status has no pid")
}

fn is_running(pid: u64) -> bool {
    // A zombie has no program file.
    fs::read_link(format!("/proc/{pid}/exe")).is_ok()
}

/// The path by which n1's agent was started.
struct Installation(PathBuf);

impl Installation {
    fn install_agent(&self) -> Result<()> {
        let _ = fs::remove_file(&self.0);
        Ok(symlink(program()?, &self.0)?)
    }

    fn install_script(&self, script: &str) -> Result<()> {
        fs::remove_file(&self.0)?;
        fs::write(&self.0, format!("#!/bin/sh\n{script}\n"))?;
        Ok(fs::set_permissions(&self.0, fs::Permissions::from_mode(0o755))?)
    }
}

#[test]
fn an_upgrade_keeps_the_vip_and_every_connection() -> Result<()> {
    upgrade_and_move(Launch::default())
}

#[test]
fn an_upgrade_without_ebpf_keeps_them_too() -> Result<()> {
    upgrade_and_move(Launch::default().without_programs())
}

fn upgrade_and_move(launch: Launch) -> Result<()> {
    let lab = lab()?;
    let _servers = servers(&lab)?;
    let installation = Installation(lab.host("n1").directory().join("installed"));
    installation.install_agent()?;

    let first = Agent::start_as(lab.host("n1"), &file(150), &launch.program(&installation.0))?;
    expect_owners(&lab, VIPS[0], &["n1"])?;
    let mut second = Agent::start_with(lab.host("n2"), &file(100))?;
    second.wait_ready()?;

    let result = upgrade(&lab, &installation).and_then(|()| steer(&lab));
    result.with_context(|| format!("{}\n{}", first.log(), second.log()))
}

fn upgrade(lab: &Lab, installation: &Installation) -> Result<()> {
    let [c1, n1, n2] = ["c1", "n1", "n2"].map(|name| lab.host(name));
    for port in [PROXIED, IN_KERNEL] {
        expect_served(c1, vip(port), &["x1", "x2"])?;
    }
    cli(n1, "server disable 10.77.0.152")?;
    let states = (n1.shell("cat /run/states")?, n2.shell("cat /run/states")?);

    let capture = Capture::of_host(lab, "n2")?;
    let poller = OwnerPoller::start(c1, VIPS[0])?;
    let load = [Arrivals::start(c1, vip(PROXIED), 100)?, Arrivals::start(c1, vip(IN_KERNEL), 100)?];

    let mut held = Vec::new();
    let mut old_pids = Vec::new();
    for script in [None, Some("exit 1"), Some(FAILS_LATE), None] {
        for port in [PROXIED, IN_KERNEL] {
            let mut connection = Connection::open(c1, vip(port))?;
            ensure!(connection.who()?.host == "x1", "a disabled server is in use again");
            held.push(connection);
        }

        old_pids.push(pid(n1)?);
        replace(n1, installation, script).with_context(|| format!("installing {script:?}"))?;
        for connection in &mut held {
            connection.echo("still open").with_context(|| format!("after {script:?}"))?;
        }
    }
    cli(n2, "upgrade").context("on the backup")?;

    for arrivals in load {
        let counts = arrivals.finish()?;
        ensure!(counts.refused + counts.cut_off + counts.unanswered == 0, "{counts:?}");
    }
    expect_one_answer(&poller.finish()?)?;
    expect_no_resignation(capture)?;
    let new_states = (n1.shell("cat /run/states")?, n2.shell("cat /run/states")?);
    ensure!(new_states == states, "notify commands have run: {new_states:?}");

    let waited = cli(n1, "server wait 10.77.0.151 --balancer tcp-8000 --timeout 1");
    ensure!(waited.is_err_and(|error| format!("{error:#}").contains("open connections: 4")));

    drop(held);
    eventually(TIMEOUT, "the exit of the old processes", || {
        ensure!(!old_pids.iter().any(|pid| is_running(*pid)));
        Ok(())
    })
}

/// Upgrades to the agent, or to a script that fails.
fn replace(host: &Host, installation: &Installation, script: Option<&str>) -> Result<()> {
    let Some(script) = script else {
        let old = pid(host)?;
        installation.install_agent()?;
        cli(host, "upgrade")?;
        ensure!(pid(host)? != old, "the old process still answers");
        return Ok(());
    };

    installation.install_script(script)?;
    let error = cli(host, "upgrade").err().context("the upgrade has succeeded")?;
    ensure!(format!("{error:#}").contains("the old version goes on serving"), "{error:#}");
    Ok(())
}

fn expect_no_resignation(capture: Capture) -> Result<()> {
    const PROTOCOL: usize = 23;
    const PRIORITY: usize = 36;

    let frames = capture.finish()?;
    let advertisements =
        frames.iter().filter(|frame| frame.bytes[12..14] == [8, 0] && frame.bytes[PROTOCOL] == 112);
    let priorities: Vec<u8> = advertisements.map(|frame| frame.bytes[PRIORITY]).collect();

    ensure!(
        !priorities.is_empty() && priorities.iter().all(|priority| *priority == 160),
        "{priorities:?}"
    );
    Ok(())
}

fn steer(lab: &Lab) -> Result<()> {
    let [c1, n1, n2] = ["c1", "n1", "n2"].map(|name| lab.host(name));
    let poller = OwnerPoller::start(c1, VIPS[0])?;

    for (host, command, owner) in [
        (n2, "move 10.77.0.100 10.77.0.12", "n2"),
        (n2, "move 10.77.0.100 10.77.0.11", "n1"),
        (n1, "drain", "n2"),
        (n1, "upgrade", "n2"),
        (n1, "drain --undo", "n1"),
    ] {
        cli(host, command)?;
        expect_owners(lab, VIPS[0], &[owner]).with_context(|| format!("after {command}"))?;
    }
    expect_one_answer(&poller.finish()?)
}

#[test]
fn a_vip_moves_to_keepalived_and_back() -> Result<()> {
    let lab = lab()?;
    let [n1, n2] = ["n1", "n2"].map(|name| lab.host(name));
    let agent = Agent::start_with(n1, &file(150))?;
    expect_owners(&lab, VIPS[0], &["n1"])?;

    let config = instance("main", "eth0", "10.77.0.100", "").replace("PRIORITY", "100");
    let _keepalived = Keepalived::start(n2, &config)?;

    for (command, owner) in [
        ("move 10.77.0.100 10.77.0.12", "n2"),
        ("move 10.77.0.100 10.77.0.11", "n1"),
        ("drain", "n2"),
        ("drain --undo", "n1"),
    ] {
        cli(n1, command).with_context(|| agent.log())?;
        expect_owners(&lab, VIPS[0], &[owner]).with_context(|| format!("after {command}"))?;
    }
    Ok(())
}

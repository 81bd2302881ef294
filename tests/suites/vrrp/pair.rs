//! Two agents.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, chown};

use anyhow::{Context as _, Result, ensure};
use lab::{
    Agent, BACKEND_PORT, Balancer, Burst, Cluster, Config, Connection, Lab, Launch, SECRET,
    SIDE_VIP, Server, Setup, Topology, Transport, VIPS, backends, eventually, program,
};

use super::{TIMEOUT, expect_move, expect_owners};

/// n1 is the master for IPv4, and n2 for IPv6.
fn two_groups(config: &mut Config) {
    let [first, second] = if config.local.id == "n1" { [200, 100] } else { [100, 200] };
    config.extra = format!(
        r#"election: vrrp
secret: {SECRET}
vrrp:
- id: 1
  name: "a b; $HOME"
  vip: 10.77.0.100
  version: 3
  interval: 400ms
  priority: {first}
  notify: sh -c 'echo "$2 $3 $4 $(ip -o address | grep -c 10.77.0.100)" >> /run/states' sh
  track:
  - {{command: "sh -c 'test ! -e /run/hang || sleep 600'", period: 500ms, timeout: 2s, fall: 1}}
- id: 1
  vip: fd77::100
  interval: 400ms
  priority: {second}
  peers: ["fd77::11", "fd77::12"]
  track: [{{interface: extra, weight: 120}}]
"#
    );
}

#[test]
fn groups_move_without_overlap_and_connections_survive() -> Result<()> {
    let lab = Lab::new(&Topology::bridge(2, 1)?.and("x1")?)?;
    let _external = Server::on_port(lab.host("x1"), BACKEND_PORT)?;
    let servers = backends(["n1", "n2", "x1"].map(|name| lab.host(name)), BACKEND_PORT);
    let setup = Setup { adapt: two_groups, ..Setup::default() };
    Cluster::start_as(lab, &[Balancer::new("web", Transport::Tcp, 80, servers)], setup)?.explain(
        |cluster| {
            let (Cluster { lab, agents, client, .. }, [v4, v6]) = (cluster, VIPS);
            let shell = |line| lab.host("n1").shell(line).map(drop);
            let notified = |expected: &str| {
                eventually(TIMEOUT, expected, || {
                    let states = lab.host("n1").shell("cat /run/states")?;
                    ensure!(states.ends_with(&format!("a b; $HOME {expected}\n")), "{states}");
                    Ok(())
                })
            };
            expect_owners(lab, v4, &["n1"])?;
            expect_owners(lab, v6, &["n2"])?;
            notified("MASTER 200 1")?;
            let mut report = client.connect(Burst::new((v4, 80), 90).hold())?;
            report.expect_all(90)?;
            report.expect_even(&["n1", "n2", "x1"], 0.8)?;

            expect_move(lab, v6, "n1", "a tracked link came up", || {
                shell("ip link add extra up type veth peer end; ip link set end up")
            })?;
            expect_move(lab, v4, "n2", "a command hung", || shell("touch /run/hang"))?;
            notified("FAULT 200 0")?;
            expect_move(lab, v4, "n1", "it recovered", || shell("rm /run/hang"))?;
            expect_move(lab, v4, "n2", "a freeze", || agents.on("n1").process().freeze())?;
            expect_move(lab, v4, "n1", "a thaw", || agents.on("n1").process().thaw())?;
            expect_move(lab, v4, "n2", "the loss of n1", || lab.unplug("n1"))?;
            for (backend, connection) in
                report.held.iter_mut().filter(|(backend, _)| backend.host != "n1")
            {
                ensure!(connection.who()? == *backend, "a connection to {backend:?} moved");
            }
            agents.on("n1").wait_until("unreadiness", |status| status["ready"] == false)?;
            expect_move(lab, v4, "n1", "its return", || lab.plug_in("n1"))?;

            ensure!(
                agents.on("n1").cli(&["status"])?.contains("a network partition gives two owners")
            );
            lab.partition(&["n1"], &["n2"])?;
            expect_owners(lab, v4, &["n1", "n2"])?;
            lab.heal()?;
            expect_owners(lab, v4, &["n1"])?;
            expect_move(lab, v4, "n2", "SIGTERM", || agents.on("n1").stop().map(drop))?;
            notified("STOP 200 0")
        },
    )
}

#[test]
fn nftables_fences_a_frozen_master_and_groups_reload() -> Result<()> {
    let (lab, [v4, v6]) = (Lab::bridge(2, 1)?, VIPS);
    let config = |vips: &str, priority| {
        format!("interface: eth0\nvip: '{vips}'\nvrrp: {{id: 9, priority: {priority}}}\n")
    };
    let start = |host, priority| {
        Agent::start_as(
            lab.host(host),
            &config("10.77.0.100", priority),
            &Launch::default().without_programs(),
        )
    };
    let (_n1, mut n2) = (start("n1", 200)?, start("n2", 100)?);
    expect_owners(&lab, v4, &["n1"])?;
    expect_move(&lab, v4, "n2", "a reload", || {
        n2.rewrite_with(&config("10.77.0.100,fd77::100", 250))
    })?;
    expect_owners(&lab, v6, &["n2"])?;
    expect_move(&lab, v4, "n1", "a freeze", || n2.process().freeze())
}

#[test]
fn a_vip_on_a_second_interface_moves_when_that_link_fails() -> Result<()> {
    let lab = Lab::bridge(2, 1)?;
    lab.side_network(&["n1", "n2", "c1"])?;
    let start = |name, priority| {
        let config = format!(
            "interface: eth0\nvip: [10.77.0.100, {SIDE_VIP}]\n\
             vrrp: {{id: 1, priority: {priority}, vipInterfaces: {{{SIDE_VIP}: eth1}}}}\n"
        );
        let host = lab.host(name);
        anyhow::Ok((
            Agent::start_with(host, &config)?,
            Server::start(host, &[(SIDE_VIP, 80).into()])?,
        ))
    };
    let _hosts = (start("n1", 200)?, start("n2", 100)?);
    let expect_server = |name: &str| {
        eventually(TIMEOUT, name, || {
            ensure!(Connection::open(lab.host("c1"), (SIDE_VIP, 80).into())?.who()?.host == name);
            Ok(())
        })
    };
    expect_server("n1")?;
    expect_move(&lab, VIPS[0], "n2", "eth1 went down", || {
        lab.host("n1").shell("ip link set eth1 down").map(drop)
    })?;
    expect_server("n2")
}

#[test]
fn commands_that_other_users_could_change_are_refused() -> Result<()> {
    let lab = Lab::bridge(1, 0)?;
    let (host, program) = (lab.host("n1"), program()?);
    let [file, script] = ["file.yaml", "script"].map(|name| host.directory().join(name));
    fs::write(
        &file,
        format!("interface: eth0\nvip: 10.77.0.100\nvrrp: {{id: 1, notify: {}}}", script.display()),
    )?;
    let expect = |command, text: &str| {
        let output = host.command(&program).args([command, "-c"]).arg(&file).output()?;
        let printed = String::from_utf8([output.stdout, output.stderr].concat())?;
        ensure!(
            printed.contains(text) && output.status.success() == (text == "is valid"),
            "{printed}"
        );
        Ok(())
    };
    expect("check", "script does not exist")?;
    fs::write(&script, "#!/bin/sh\n")?;
    fs::set_permissions(&script, fs::Permissions::from_mode(0o757))?;
    expect("check", "script is writable by other users")?;
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755))?;
    expect("check", "is valid")?;
    chown(&file, Some(1000), None)?;
    expect("check", "file.yaml is not owned by root")?;
    expect("start", "file.yaml is not owned by root")
}

#[test]
fn processes_are_tracked_and_an_untracked_link_may_fail() -> Result<()> {
    let (lab, vip) = (Lab::bridge(2, 1)?, VIPS[0]);
    lab.side_network(&["n1", "n2"])?;
    let (n1, name) = (lab.host("n1"), format!("job{}", lab.host("n1").holder()));
    // Without bpffs, the programs end with their agent.
    n1.shell(&format!("umount /sys/fs/bpf; ln -s /bin/sleep /run/{name}"))?;
    let start_job = || {
        let mut command = n1.command("setpriv");
        command.args(["--reuid=nobody", &format!("/run/{name}"), "600"]);
        n1.spawn("job", command)
    };
    let config = |more: &str| {
        format!(
            "{{interface: eth0, vip: {vip}, vrrp: {{id: 3, version: 3, interval: 400ms, interface: eth1, \
             trackInterface: false, multicastGroup: 224.0.7.7, vipInterfaces: {{{vip}: eth0}}, {more}}}}}"
        )
    };
    let mut job = start_job()?;
    let tracking = format!(
        "priority: 150, track: [{{process: {name}}}, {{command: killall -0 {name}, fall: 100}}], notifyTimeout: none, \
         notifyMaster: \"sh -c 'sleep 11; touch /run/finished'\", notifyFault: touch /run/fault"
    );
    let mut first = Agent::start_with(n1, &config(&tracking))?;
    expect_owners(&lab, vip, &["n1"]).with_context(|| first.log())?;
    n1.shell("ip link set eth1 down; sleep 2; ip link set eth1 up; sleep 1; test ! -e /run/fault")?;
    let mut second = Agent::start_with(lab.host("n2"), &config("priority: 100"))?;
    second.wait_ready()?;
    expect_move(&lab, vip, "n2", "the end of the process", || job.kill())?;
    eventually(TIMEOUT, "both commands", || n1.shell("ls /run/fault /run/finished"))?;
    let _job = start_job()?;
    expect_owners(&lab, vip, &["n1"])?;
    expect_move(&lab, vip, "n2", "SIGKILL without bpffs", || first.process().kill())
}

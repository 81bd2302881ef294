//! Tests a VLAN on a bond, and wall clock steps. Runs in a VM because the host kernel may lack these drivers.

use std::net::IpAddr;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use lab::machine::{self, Kernel, Machine};
use lab::{
    Agent, BACKEND_PORT, Config, Connection, Host, Lab, Mac, OwnerPoller, Server, VIPS, eventually,
    outage, web,
};

use super::host::{AGENT, INSIDE, MODULES, TIMEOUT, TOOLS, VM_TIMEOUT, arguments, claims, wait};

const DONE: &str = "the stacked devices work";

#[test]
#[ignore = "takes minutes"]
fn a_vlan_on_a_bond_is_an_uplink() -> Result<()> {
    let modules = [&MODULES[..], &["bonding", "8021q"]].concat();
    let mut machine = Machine::new(&Kernel::named("6.12")?, &modules, &std::env::current_exe()?)?;
    machine.tools(&[&TOOLS[..], &["date"]].concat())?;
    machine.program(&lab::program()?, Path::new(AGENT))?;
    machine.memory(2048);
    machine.variable(INSIDE, "stacked::inside");
    let output = machine.run(&arguments("host::first_process"), VM_TIMEOUT)?;
    ensure!(output.lines().any(|line| line == DONE), "the test in the VM failed, see above");
    Ok(())
}

/// Not a test: the part that runs in the VM.
#[test]
#[ignore = "a process of another test"]
fn inside() -> Result<()> {
    if !machine::is_here() {
        return Ok(());
    }
    println!();
    let lab = Lab::bridge(1, 1)?;
    lab.side_network(&["n1"])?;
    lab.wire().shell("ip link set n1side master br0")?;
    let (node, client) = (lab.host("n1"), lab.host("c1"));
    node.shell(
        "ip link add bond0 type bond mode active-backup fail_over_mac active miimon 100; \
         for port in eth0 eth1; do \
           ip addr flush dev $port; ip link set $port down; ip link set $port master bond0; \
         done; ip link set bond0 up",
    )?;
    client.shell("ip addr flush dev eth0")?;
    add_vlan(node, "bond0")?;
    add_vlan(client, "eth0")?;
    let _server = Server::on_port(node, BACKEND_PORT)?;
    let mut config = Config::of(&lab, node, &web(&lab));
    (config.interface, config.xdp_mode) = ("bond0.91", "auto");
    let mut agent = Agent::start(node, &config)?;
    let result = (|| {
        wait(&mut agent, "ready", |status| status["ready"] == true)?;
        println!("{}", agent.cli(&["status"])?);
        expect_served(client, node.mac()).context("at first")?;
        keeps_answering_while_the_clock_is_set(client)?;
        lab.unplug("n1")?;
        expect_served(client, node.side_mac()).context("after the bond's failover")?;
        node.shell("ip link del bond0.91")?;
        add_vlan(node, "bond0")?;
        expect_served(client, node.side_mac()).context("on a new VLAN device")
    })();
    result.with_context(|| agent.log())?;
    println!("{DONE}");
    machine::end()
}

/// Adds VLAN 91 with the host's addresses. On the client it is named eth0, which the lab's probes use.
fn add_vlan(host: &Host, parent: &str) -> Result<()> {
    let (v4, v6) = (host.v4(), host.v6());
    let (prepare, parent, name) = match parent {
        "eth0" => ("ip link set eth0 down name trunk; ip link set trunk up;", "trunk", "eth0"),
        _ => ("", parent, "bond0.91"),
    };
    host.shell(&format!(
        "{prepare} ip link add link {parent} name {name} type vlan id 91; ip link set {name} up; \
         ip addr add {v4}/24 dev {name}; ip addr add {v6}/64 dev {name} nodad"
    ))
    .map(drop)
}

fn expect_served(client: &Host, mac: Mac) -> Result<()> {
    VIPS.into_iter().try_for_each(|vip: IpAddr| {
        eventually(TIMEOUT, &format!("a connection to {vip}"), || {
            claims(client, vip, mac)?;
            let mut connection = Connection::open(client, (vip, 80).into())?;
            connection.upload(100_000)?;
            connection.download(100_000)
        })
    })
}

/// Stepping the clock is safe here, because it affects only the VM.
fn keeps_answering_while_the_clock_is_set(client: &Host) -> Result<()> {
    let (questions, from) = (OwnerPoller::start(client, VIPS[0])?, Instant::now());
    for step in ["+1 hour", "-2 hours"] {
        client.run(&["date", "--set", step])?;
        // Longer than a lease.
        sleep(Duration::from_secs(4));
    }
    let to = Instant::now();
    sleep(Duration::from_secs(1));
    let silence = outage(&questions.finish()?, from, to)?;
    ensure!(silence < Duration::from_secs(1), "the VIP was unanswered for {silence:?}");
    Ok(())
}

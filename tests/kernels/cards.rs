//! Real drivers: a bond of virtio cards in native mode, a VLAN above it, and a card that resets its link for XDP.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use lab::machine::{self, Kernel, Machine, give_card, plug_cards, use_card};
use lab::{
    Agent, BACKEND_PORT, Balancer, Config, Connection, Host, Lab, Mac, Server, Topology, Transport,
    VIPS, backends, eventually,
};

use super::host::{AGENT, INSIDE, MODULES, TIMEOUT, TOOLS, VM_TIMEOUT, arguments, claims, wait};

const DONE: &str = "the cards work";
const SECOND_MAC: Mac = Mac([0x02, 0x77, 0, 0, 1, 11]);
const VMXNET: Mac = Mac([0x02, 0x77, 0, 0, 2, 11]);

fn topology() -> Result<Topology> {
    Topology::bridge(1, 1)?.and("x1")
}

#[test]
#[ignore = "takes minutes"]
fn a_bond_a_vlan_and_a_resetting_card_are_served_by_default() -> Result<()> {
    let modules = [&MODULES[..], &["bonding", "8021q", "vmxnet3"]].concat();
    let mut machine = Machine::new(&Kernel::named("6.12")?, &modules, &std::env::current_exe()?)?;
    machine.tools(&TOOLS)?;
    machine.program(&lab::program()?, Path::new(AGENT))?;
    machine.memory(2048);
    machine
        .cards(topology()?.macs().into_iter().chain([SECOND_MAC]).map(|mac| (mac, "mrg_rxbuf=on")));
    machine.hardware(&[
        "-netdev",
        "hubport,id=vmx,hubid=0",
        "-device",
        &format!("vmxnet3,netdev=vmx,mac={VMXNET}"),
    ]);
    machine.variable(INSIDE, "cards::inside");
    let output = machine.run(&arguments("host::first_process"), VM_TIMEOUT)?;
    ensure!(output.lines().any(|line| line == DONE), "the test in the machine failed, see above");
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
    let lab = Lab::new(&topology()?)?;
    let (node, client, plain) = (lab.host("n1"), lab.host("c1"), lab.host("x1"));
    plug_cards(&[node, client, plain])?;
    give_card(node, SECOND_MAC, "eth1")?;
    give_card(node, VMXNET, "eth2")?;
    node.shell(
        "ip link add bond0 type bond mode active-backup miimon 100; ip addr flush dev eth0; ip link set eth0 down; \
         ip link set eth0 master bond0; ip link set eth1 master bond0",
    )?;
    use_card(node, "bond0")?;
    let _servers = [Server::on_port(node, BACKEND_PORT)?, Server::on_port(plain, BACKEND_PORT)?];
    let balancers = [(node, 80), (plain, 81)].map(|(host, port)| {
        Balancer::new(host.name(), Transport::Tcp, port, backends([host], BACKEND_PORT))
    });
    let config = Config { interface: "bond0", ..Config::of(&lab, node, &balancers) };
    let mut agent = Agent::start(node, &config)?;
    let result = bond(&mut agent, &config, client)
        .and_then(|()| resetting_card(&mut agent, &config, client));
    result.with_context(|| agent.log())?;
    println!("{DONE}");
    machine::end()
}

fn bond(agent: &mut Agent, config: &Config, client: &Host) -> Result<()> {
    let node = agent.host().clone();
    wait_for_hook(agent, "bond0", "native")?;
    let mut held = connect(client, node.mac())?;
    node.shell("ip link set bond0 type bond active_slave eth1; ip link set eth0 down")?;
    held.iter_mut().try_for_each(transfer).context("after the bond's failover")?;
    connect(client, node.mac()).context("on the second port")?;

    for (host, parent, n) in [(&node, "bond0", 1), (client, "eth0", 2)] {
        host.shell(&format!("ip link add link {parent} name vlan91 type vlan id 91; ip link set vlan91 up; ip addr add 10.77.91.{n}/24 dev vlan91"))?;
    }
    eventually(TIMEOUT, "the VLAN", || client.shell("ping -c2 10.77.91.1"))?;
    agent.rewrite(&Config { interface: "bond0,vlan91", ..config.clone() })?;
    wait_for_hook(agent, "bond0", "tc")?;
    held.iter_mut().try_for_each(transfer).context("after the change to TC")?;
    client.shell(&format!("ip route add {} via 10.77.91.1", VIPS[0]))?;
    connect(client, node.mac()).context("over the VLAN")?;
    client.shell("ip link del vlan91").map(drop)
}

fn resetting_card(agent: &mut Agent, config: &Config, client: &Host) -> Result<()> {
    let node = agent.host().clone();
    node.shell("ip addr flush dev bond0; ip link set bond0 down")?;
    use_card(&node, "eth2")?;
    eventually(TIMEOUT, "the new card", || node.shell(&format!("ping -c2 {}", client.v4())))?;
    let resets = || node.shell("cat /sys/class/net/eth2/carrier_down_count");
    node.shell("ethtool -K eth2 lro on")?;
    let before = resets()?;
    let config = Config { interface: "eth2", ..config.clone() };
    agent.rewrite(&config)?;
    wait_for_hook(agent, "eth2", "tc")?;
    ensure!(node.shell("ethtool -k eth2")?.contains("large-receive-offload: off"), "LRO is on");
    connect(client, VMXNET)?;
    ensure!(resets()? == before, "the default hook reset the link");

    agent.rewrite(&Config { xdp_mode: "native", ..config })?;
    wait_for_hook(agent, "eth2", "native")?;
    ensure!(
        resets()? != before && agent.log().contains("not a link failure"),
        "the reset was not recognised"
    );
    Ok(())
}

fn wait_for_hook(agent: &mut Agent, interface: &str, hook: &str) -> Result<()> {
    let status = wait(agent, &format!("{hook} on {interface}"), |status| {
        let uplink = &status["uplinks"][0];
        status["ready"] == true && uplink["name"] == interface && uplink["xdp"] == hook
    })?;
    println!("{}", status["uplinks"]);
    Ok(())
}

/// A working connection for each IP version, to the node's own backend and through NAT.
fn connect(client: &Host, mac: Mac) -> Result<Vec<Connection>> {
    let targets = VIPS.into_iter().flat_map(|vip| [(vip, 80), (vip, 81)]);
    targets
        .map(|(vip, port)| {
            eventually(TIMEOUT, &format!("a connection to port {port} of {vip}"), || {
                claims(client, vip, mac)?;
                let mut connection = Connection::open(client, (vip, port).into())?;
                transfer(&mut connection).map(|()| connection)
            })
        })
        .collect()
}

fn transfer(connection: &mut Connection) -> Result<()> {
    connection.upload(500_000)?;
    connection.download(500_000)
}

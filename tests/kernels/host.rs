//! An end-to-end test on each kernel, with an agent's host, an agentless backend and a client.
//!
//! The lab runs inside a VM. Its hosts use virtio cards on a qemu hub instead of veths.

use std::collections::BTreeSet;
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use lab::machine::{self, Kernel, Machine, PROGRAM, give_card, plug_cards, use_card};
use lab::{
    Agent, BACKEND_PORT, Balancer, Config, Connection, Host, Lab, Mac, Server, Topology, Transport,
    VIPS, ask_by_datagram, backends, eventually, owner,
};
use serde_json::Value;

/// An emulated VM is ten times slower, and runs at low priority.
pub(super) const TIMEOUT: Duration = Duration::from_mins(3);
pub(super) const VM_TIMEOUT: Duration = Duration::from_mins(12);

/// The kernel modules that the agent, the lab and their tools need.
pub(super) const MODULES: [&str; 26] = [
    // An undeclared dependency of nf_tables.
    "crc32c_generic",
    "veth",
    "bridge",
    "sch_ingress",
    "cls_bpf",
    "act_bpf",
    "nf_tables",
    "nft_ct",
    "nft_chain_nat",
    "nft_nat",
    "nft_masq",
    "nft_numgen",
    "nft_hash",
    "nft_fib_inet",
    "nft_reject_inet",
    "nft_limit",
    "nft_counter",
    "nft_redir",
    "nft_objref",
    "nf_conntrack_netlink",
    "tcp_diag",
    "udp_diag",
    "virtio_pci",
    "virtio_net",
    "nft_meta_bridge",
    "nft_compat",
];
pub(super) const TOOLS: [&str; 12] =
    ["sh", "ip", "bridge", "nft", "ping", "sleep", "cat", "find", "rm", "rmdir", "ethtool", "tc"];

/// The agent's memory budget: a quarter of a small board's RAM.
pub(super) const MAX_MEMORY_MIB: u64 = 256;

pub(super) const AGENT: &str = "/kube-vip";
/// The variable that names another test to run inside the machine.
pub(super) const INSIDE: &str = "KUBE_VIP_INSIDE";
const DONE: &str = "everything works";

/// virtio options that make the driver reject native XDP, because frames lack the required layout.
const NO_XDP_OPTIONS: &str = "disable-modern=on,mrg_rxbuf=on,any_layout=off";
/// The MAC address of the card without native XDP.
const SECOND_MAC: Mac = Mac([0x02, 0x77, 0, 0, 1, 11]);

fn everything_works_on(kernel: &str) -> Result<()> {
    let linux = Kernel::named(kernel)?;
    let mut machine = Machine::new(&linux, &MODULES, &std::env::current_exe()?)?;
    machine.tools(&TOOLS)?;
    machine.program(&lab::program()?, Path::new(AGENT))?;
    machine.memory(2048);
    let hosts = Topology::bridge(1, 1)?.and("x1")?;
    let cards = hosts
        .macs()
        .into_iter()
        .map(|mac| (mac, "mrg_rxbuf=on"))
        .chain([(SECOND_MAC, NO_XDP_OPTIONS)]);
    machine.cards(cards);
    let began = Instant::now();
    let output = machine.run(&arguments("host::first_process"), VM_TIMEOUT)?;
    println!("Linux {kernel}: {:?}", began.elapsed());
    ensure!(
        output.lines().any(|line| line == DONE),
        "the test failed on Linux {kernel}, see above"
    );
    Ok(())
}

pub(super) fn arguments(test: &str) -> [String; 4] {
    ["--ignored", "--exact", &format!("kernels::{test}"), "--nocapture"].map(str::to_owned)
}

#[test]
#[ignore = "takes minutes"]
fn everything_works_on_linux_5_10() -> Result<()> {
    everything_works_on("5.10")
}

#[test]
#[ignore = "takes minutes"]
fn everything_works_on_linux_6_1() -> Result<()> {
    everything_works_on("6.1")
}

#[test]
#[ignore = "takes minutes"]
fn everything_works_on_linux_6_12() -> Result<()> {
    everything_works_on("6.12")
}

#[test]
#[ignore = "takes minutes"]
fn everything_works_on_linux_6_18() -> Result<()> {
    everything_works_on("6.18")
}

/// Not a test: the first process of a virtual machine.
#[test]
#[ignore = "a process of other tests"]
fn first_process() {
    if !machine::is_here() {
        return;
    }
    let run = || {
        machine::first_process()?;
        let mut command = Command::new(PROGRAM);
        let inside = std::env::var(INSIDE).unwrap_or_else(|_| "host::inside".to_owned());
        command.args(arguments(&inside)).env("PATH", "/bin").env("KUBE_VIP_BIN", AGENT);
        machine::run_to_end(&mut command)
    };
    println!("\n{:?}", run());
    machine::end()
}

/// Not a test: the part that runs in the VM.
#[test]
#[ignore = "a process of other tests"]
fn inside() -> Result<()> {
    if !machine::is_here() {
        return Ok(());
    }
    println!();
    let lab = Lab::new(&Topology::bridge(1, 1)?.and("x1")?)?;
    let (node, client, other) = (lab.host("n1"), lab.host("c1"), lab.host("x1"));
    plug_cards(&[node, client, other])?;
    give_card(node, SECOND_MAC, "eth1")?;
    let _servers = [Server::on_port(node, BACKEND_PORT)?, Server::on_port(other, BACKEND_PORT)?];
    let all = backends([node, other], BACKEND_PORT);
    let balancers = [
        Balancer::new("web", Transport::Tcp, 80, all.clone()),
        Balancer::new("dns", Transport::Udp, 53, all),
    ];
    let mut config = Config::of(&lab, node, &balancers);
    config.xdp_mode = "auto";
    config.extra = "keepOnExit: true\n".to_owned();
    let (began, before) = (Instant::now(), available()?);
    let mut agent = Agent::start(node, &config)?;
    let result = (|| {
        let status = wait(&mut agent, "ready", |status| {
            status["ready"] == true && status["vips"][0]["held"] == true
        })?;
        println!("ready after {:?}\n{}", began.elapsed(), agent.cli(&["status", "-o", "wide"])?);
        println!("{:#}", status["uplinks"]);
        balances(&agent, client, node.mac())?;
        leaves_memory(&mut agent, before)?;
        falls_silent(&mut agent, client, node)?;
        lives_on(&mut agent, client)?;
        config.interface = "eth1";
        falls_back(&mut agent, &config, client)
    })();
    result.with_context(|| agent.log())?;
    println!("{DONE}");
    // Powering off makes cleanup unnecessary.
    machine::end()
}

/// Like `Agent::wait_until`, with a longer timeout.
pub(super) fn wait(agent: &mut Agent, what: &str, probe: impl Fn(&Value) -> bool) -> Result<Value> {
    eventually(TIMEOUT, what, || {
        agent.process().expect_running()?;
        let status = agent.status()?;
        if !probe(&status) {
            bail!("{status:#}");
        }
        Ok(status)
    })
}

/// Checks that `mac` answers for `vip`.
pub(super) fn claims(client: &Host, vip: IpAddr, mac: Mac) -> Result<()> {
    let found = owner(client, vip)?;
    ensure!(found == mac, "{found} answers for {vip}, not {mac}");
    Ok(())
}

/// Checks that traffic reaches both backends, and matches `explain` on kernels that support it.
fn balances(agent: &Agent, client: &Host, mac: Mac) -> Result<()> {
    let explains = !fs::read_to_string("/proc/sys/kernel/osrelease")?.starts_with("5.10.");
    for vip in VIPS {
        eventually(TIMEOUT, "ARP and ND", || claims(client, vip, mac))?;
        let (from, web) = (client.address_like(vip), SocketAddr::new(vip, 80));
        let mut seen = BTreeSet::new();
        for port in 41000..41020 {
            let from = SocketAddr::new(from, port);
            let question = ["explain", "tcp", &from.to_string(), &web.to_string(), "-o", "json"];
            let output = agent.cli(&question);
            let expected = if explains {
                let output: Value = serde_json::from_str(&output?)?;
                match output["way"]["kind"].as_str() {
                    Some("delivered") => Some("n1"),
                    Some("translated") => Some("x1"),
                    _ => bail!("no backend was chosen: {output:#}"),
                }
            } else {
                let why = output.err().map(|error| format!("{error:#}")).unwrap_or_default();
                ensure!(
                    why.contains("Linux 5.15 or newer"),
                    "the error does not name the required kernel: {why}"
                );
                None
            };
            let mut connection = Connection::open_from(client, web, Some(from), TIMEOUT)?;
            let who = connection.who()?;
            ensure!(
                expected.is_none_or(|expected| who.host == expected),
                "{from} got to {who:?}, not to {expected:?}"
            );
            connection.upload(100_000)?;
            connection.download(100_000)?;
            // Avoid TIME-WAIT, since the port is reused later.
            connection.reset()?;
            seen.insert(who.host);
            if seen.len() == 2 {
                break;
            }
        }
        ensure!(seen.len() == 2, "only {seen:?} served {vip}");
        ask_by_datagram(client, (vip, 53).into(), 0).with_context(|| format!("UDP to {vip}"))?;
    }
    Ok(())
}

/// Checks that the agent and its maps fit the memory budget.
fn leaves_memory(agent: &mut Agent, before: u64) -> Result<()> {
    let (resident, left) = (agent.process().resident()? >> 20, available()?);
    let taken = before.saturating_sub(left);
    let maps = fs::read_to_string("/proc/self/smaps")?;
    let page = maps.lines().find_map(|line| line.strip_prefix("KernelPageSize:"));
    println!(
        "memory: {resident} MiB resident, {taken} MiB taken in all, {left} MiB available, pages of {}",
        page.unwrap_or_default().trim()
    );
    ensure!(taken <= MAX_MEMORY_MIB, "the agent takes {taken} MiB of the machine's memory");
    Ok(())
}

/// `MemAvailable` in MiB.
fn available() -> Result<u64> {
    let all = fs::read_to_string("/proc/meminfo")?;
    let line = all.lines().find_map(|line| line.strip_prefix("MemAvailable:"));
    let number = line.and_then(|line| line.split_whitespace().next()).context("no MemAvailable")?;
    Ok(number.parse::<u64>()? >> 10)
}

/// An agent that hangs does not keep its addresses.
fn falls_silent(agent: &mut Agent, client: &Host, node: &Host) -> Result<()> {
    agent.process().freeze()?;
    for vip in VIPS {
        eventually(TIMEOUT, "silence", || match owner(client, vip) {
            Ok(mac) => bail!("{mac} answers for {vip}"),
            Err(_) => Ok(()),
        })?;
    }
    agent.process().thaw()?;
    VIPS.iter().try_for_each(|vip| {
        eventually(TIMEOUT, "an answer after the thaw", || claims(client, *vip, node.mac()))
    })
}

/// Connections outlive the agent that began them, and the next one takes them over.
fn lives_on(agent: &mut Agent, client: &Host) -> Result<()> {
    let mut held = VIPS
        .iter()
        .map(|vip| Connection::open(client, (*vip, 80).into()))
        .collect::<Result<Vec<_>>>()?;
    let mut go_on = |when: &str| {
        held.iter_mut().try_for_each(|connection| connection.echo(when).context(when.to_owned()))
    };
    go_on("before the end")?;
    ensure!(agent.process().terminate(TIMEOUT)?.success(), "the agent exited with an error");
    go_on("without an agent")?;
    agent.restart()?;
    wait(agent, "ready again", |status| status["ready"] == true)?;
    go_on("with the next agent")
}

/// If the driver rejects XDP, the agent falls back to TC ingress and reports why in `status`.
fn falls_back(agent: &mut Agent, config: &Config, client: &Host) -> Result<()> {
    let node = agent.host().clone();
    node.shell("ip addr flush dev eth0; ip link set eth0 down")?;
    use_card(&node, "eth1")?;
    agent.rewrite(config)?;
    let status = wait(agent, "the TC hook", |status| {
        let uplink = &status["uplinks"][0];
        status["ready"] == true && uplink["name"] == "eth1" && uplink["xdp"] == "tc"
    })?;
    let reason = status["uplinks"][0]["reason"].as_str().unwrap_or_default();
    println!("the driver's refusal: {reason}");
    ensure!(reason.contains("xdp-native"), "unexpected fallback reason: {reason:?}");
    balances(agent, client, SECOND_MAC).context("at TC ingress")
}

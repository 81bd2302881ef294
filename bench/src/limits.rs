//! Takes an agent with small resource limits through a start, a SYN flood, a restart and its first IPv6 Service.

use std::net::SocketAddr;
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use anyhow::{Context as _, Result, ensure};
use lab::{
    Agent, Burst, Container, Flood, Lab, OwnerPoller, Services, Topology, Transport, eventually,
    managing, outage,
};

use crate::failover::milliseconds;
use crate::outage::TIMINGS;
use crate::progress;
use crate::report::Row;
use crate::seed::address;

const MEBIBYTES: u64 = 64;
const MILLICORES: u64 = 100;

const SERVICES: usize = 100;
const HELD_CONNECTIONS: usize = 100;
const FLOOD_TIME: Duration = Duration::from_secs(20);
const TIMEOUT: Duration = Duration::from_mins(2);

const IPV6_LOADED: &str = "reloaded the eBPF programs with IPv6";
const IPV6_FAILED: &str = "only IPv4 is served";
const IPV6_REFUSED: &str = "the kernel's verifier needs";

pub(crate) fn measure() -> Result<Vec<Row>> {
    // A program's pages are charged to the first cgroup that reads them; on a node, that is the container runtime's.
    io::copy(&mut fs::File::open(lab::program()?)?, &mut io::sink())?;

    let container = Container::with_limits(MEBIBYTES, MILLICORES)?;
    let lab = Lab::new(&Topology::bridge(1, 2)?.and("x1")?)?;
    lab.pod_network()?;
    lab.host("c1").shell("ip route add 10.78.0.0/24 dev eth0")?;
    let mut cluster = Services::without_agents(lab)?;

    cluster.run_pod("n1", "web")?;
    for number in 0..SERVICES {
        let spec = format!("ipFamilyPolicy: SingleStack, loadBalancerIP: {}", address(number));
        cluster.serve_with(&format!("s{number}"), "web", "", &spec)?;
    }

    let settings = [("cp_enable", "false"), ("address", ""), ("vip_keeponexit", "true")];
    let settings = [&TIMINGS[..], &settings].concat();
    let node = cluster.lab.host("n1");
    let launch = container.enter_and_mount(managing(node, &cluster.server.kubeconfig(), &settings));

    let started = Instant::now();
    let mut agent = Agent::start_as(node, "", &launch)?;
    run(&cluster, &mut agent, &container, started).with_context(|| agent.log())
}

fn run(
    cluster: &Services,
    agent: &mut Agent,
    container: &Container,
    started: Instant,
) -> Result<Vec<Row>> {
    let target = SocketAddr::from((address(0), 80));
    let mut rows = Vec::new();

    progress("the start");
    expect_served(cluster, agent)?;
    rows.push(Row::single("start: all served after", "ms", milliseconds(started.elapsed())));
    rows.extend(memory("start", container)?);

    let mut report = cluster.client.connect(Burst::new(target, HELD_CONNECTIONS).hold())?;
    report.expect_all(HELD_CONNECTIONS)?;

    progress("a SYN flood");
    let gap = longest_gap(cluster, || {
        let owner = cluster.lab.host("n1").mac();
        let flood = Flood::start(cluster.lab.host("c2"), owner, target, Transport::Tcp, None)?;
        thread::sleep(FLOOD_TIME);
        rows.push(Row::single("flood: SYNs", "", flood.finish()? as f64));
        expect_served(cluster, agent)
    })?;
    rows.push(Row::single("flood: longest time without an ARP reply", "ms", gap));
    rows.extend(memory("flood", container)?);

    progress("a restart");
    let gap = longest_gap(cluster, || {
        agent.restart()?;
        eventually(TIMEOUT, "the new agent", || agent.wait_ready())?;
        expect_served(cluster, agent)
    })?;
    rows.push(Row::single("restart: longest time without an ARP reply", "ms", gap));
    rows.extend(memory("restart", container)?);

    progress("the first IPv6 Service");
    rows.extend(first_ipv6_service(cluster, agent)?);

    for (_, connection) in &mut report.held {
        connection.echo("still open")?;
    }
    Ok(rows)
}

/// The programs with IPv6 may not fit into the limit. The IPv4 Services must then keep theirs, also in a restart.
fn first_ipv6_service(cluster: &Services, agent: &mut Agent) -> Result<[Row; 3]> {
    let gap = longest_gap(cluster, || {
        cluster.serve("ipv6", "web", "annotations: {kube-vip.io/loadbalancerIPs: 'fd77::110'}")?;
        await_ipv6_load(agent, 0).map(drop)
    })?;

    let earlier_log = agent.log().len();
    agent.restart()?;
    let mut has_ipv6 = agent.log().contains(IPV6_LOADED);
    if !has_ipv6 {
        has_ipv6 = await_ipv6_load(agent, earlier_log)?;
    }

    eventually(TIMEOUT, "the new agent", || agent.wait_ready())?;
    ensure!(!agent.log().contains("eBPF is unavailable"), "the agent has fallen back to nftables");
    let was_refused = agent.log().contains(IPV6_REFUSED);
    Ok([
        Row::single("IPv6: its programs fit (1 for yes)", "", f64::from(has_ipv6)),
        Row::single("IPv6: refused for lack of memory (1 for yes)", "", f64::from(was_refused)),
        Row::single("IPv6: longest time without an ARP reply for IPv4", "ms", gap),
    ])
}

/// Returns whether the load has succeeded. The first `skipped` bytes of the log are ignored.
fn await_ipv6_load(agent: &Agent, skipped: usize) -> Result<bool> {
    eventually(TIMEOUT, "the end of the load", || {
        let log = agent.log().split_off(skipped);
        let is_loaded = log.contains(IPV6_LOADED);
        ensure!(is_loaded || log.contains(IPV6_FAILED), "it goes on");
        Ok(is_loaded)
    })
}

/// Also fails if the agent was killed.
fn expect_served(cluster: &Services, agent: &mut Agent) -> Result<()> {
    for number in 0..SERVICES {
        eventually(TIMEOUT, "a Service", || {
            cluster.client.connect(Burst::new((address(number), 80), 1))?.expect_all(1)
        })?;
    }

    agent.process().expect_running()?;
    ensure!(!agent.log().contains("renewal is overdue"), "the agent was too slow for its Lease");
    Ok(())
}

/// The milliseconds for which an address was not answered during `event`.
fn longest_gap(cluster: &Services, event: impl FnOnce() -> Result<()>) -> Result<f64> {
    let poller = OwnerPoller::start(cluster.lab.host("c1"), address(0).into())?;
    thread::sleep(Duration::from_millis(200));

    let from = Instant::now();
    event()?;
    let to = Instant::now();

    thread::sleep(Duration::from_millis(200));
    Ok(milliseconds(outage(&poller.finish()?, from, to)?))
}

fn memory(event: &str, container: &Container) -> Result<[Row; 2]> {
    Ok([
        Row::single(format!("{event}: working set"), "MiB", container.working_set()?),
        Row::single(format!("{event}: peak so far"), "MiB", container.peak()?),
    ])
}

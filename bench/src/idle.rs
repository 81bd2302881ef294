//! Measures what three nodes with ten Services cost at rest, beside MetalLB's speaker and Go kube-vip.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::Result;
use lab::{
    Agent, Capture, Lab, MetalLb, Services, Speakers, Topology, eventually, kube_proxy, managing,
};

use crate::metallb::create_pool;
use crate::outage::TIMINGS;
use crate::report::Row;
use crate::{progress, services};

const NODES: usize = 3;
const SERVICES: u8 = 10;
const TIMEOUT: Duration = Duration::from_mins(2);
const SETTLE_TIME: Duration = Duration::from_secs(20);
const WINDOW: Duration = Duration::from_secs(30);

#[derive(Clone, Copy)]
enum Program<'a> {
    Ours,
    Go(&'a Path),
    MetalLb(&'a Path),
}

struct Cost {
    cpu_percent: f64,
    packets: f64,
    broadcasts: f64,
}

pub(crate) fn measure(metallb: Option<&Path>) -> Result<Vec<Row>> {
    let ours = cost(Program::Ours)?;
    let [cpu, packets, broadcasts] = ours.rows("kube-vip");
    let mut rows = vec![cpu, packets.at_most(40.0), broadcasts.at_most(7.0)];

    if let Some(directory) = metallb {
        let theirs = cost(Program::MetalLb(directory))?;
        rows.extend(theirs.rows("MetalLB's speaker"));
        rows.push(
            Row::single("CPU ÷ MetalLB's", "×", ours.cpu_percent / theirs.cpu_percent).at_most(1.0),
        );
    } else {
        progress("skipping MetalLB; pass --peer with the directory that tests/README.md describes");
    }

    if let Some(go) = std::env::var_os("KUBE_VIP_GO").map(PathBuf::from) {
        let theirs = cost(Program::Go(&go))?;
        rows.extend(theirs.rows("Go kube-vip"));
        let ratio = ours.cpu_percent / theirs.cpu_percent;
        rows.push(Row::single("CPU ÷ Go kube-vip's", "×", ratio).at_most(2.0));
    } else {
        progress("skipping Go kube-vip; set KUBE_VIP_GO to its path");
    }
    Ok(rows)
}

impl Cost {
    fn rows(&self, name: &str) -> [Row; 3] {
        [
            Row::single(format!("{name}: CPU per node"), "%", self.cpu_percent),
            Row::single(format!("{name}: packets that a node sends"), "/s", self.packets),
            Row::single(format!("{name}: broadcasts on the link"), "/s", self.broadcasts),
        ]
    }
}

fn cost(program: Program<'_>) -> Result<Cost> {
    let lab = Lab::new(&Topology::bridge(NODES, 1)?.and("x1")?)?;
    lab.pod_network()?;
    let mut cluster = Services::without_agents(lab)?;

    let mut proxies = Vec::new();
    for node in cluster.node_names() {
        proxies.push(kube_proxy(&cluster.server, cluster.lab.host(&node))?);
        cluster.run_pod(&node, "web")?;
    }
    let metallb = start(&mut cluster, program)?;
    add_services(&cluster)?;
    sleep(SETTLE_TIME);

    let capture = Capture::start(cluster.lab.host("c1"), "eth0")?;
    let start = Instant::now();
    let cpu_before = cpu_time(&mut cluster, metallb.as_ref())?;
    let packets_before = sent_packets(&cluster)?;
    sleep(WINDOW);

    let cpu = cpu_time(&mut cluster, metallb.as_ref())? - cpu_before;
    let packets = sent_packets(&cluster)? - packets_before;
    let seconds = start.elapsed().as_secs_f64();
    let broadcasts =
        capture.finish()?.iter().filter(|frame| frame.bytes.starts_with(&[0xff; 6])).count();
    Ok(Cost {
        cpu_percent: 100.0 * cpu.as_secs_f64() / seconds / NODES as f64,
        packets: packets as f64 / seconds / NODES as f64,
        broadcasts: broadcasts as f64 / seconds,
    })
}

fn start(cluster: &mut Services, program: Program<'_>) -> Result<Option<MetalLb>> {
    if let Program::MetalLb(directory) = program {
        create_pool(cluster, directory)?;
        return MetalLb::start(cluster, &Speakers::Real(directory.to_owned())).map(Some);
    }

    let kubeconfig = cluster.server.kubeconfig();
    let settings = [&TIMINGS[..], &[("cp_enable", "false"), ("address", "")]].concat();
    for name in cluster.node_names() {
        let node = cluster.lab.host(&name);
        let mut launch = managing(node, &kubeconfig, &settings);
        if let Program::Go(path) = program {
            launch = launch.program(path).environment("HOME", &services::home(&kubeconfig)?);
        }
        let agent = Agent::start_as(node, "", &launch)?;
        cluster.agents.push(agent);
    }
    Ok(None)
}

fn add_services(cluster: &Services) -> Result<()> {
    let address = |number| Ipv4Addr::new(10, 77, 0, 110 + number);
    for number in 0..SERVICES {
        let spec = format!("ipFamilyPolicy: SingleStack, loadBalancerIP: {}", address(number));
        cluster.serve_with(&format!("s{number}"), "web", "", &spec)?;
    }
    for number in 0..SERVICES {
        eventually(TIMEOUT, "a Service", || {
            cluster.expect_new_client(address(number).into(), Duration::from_secs(1))
        })?;
    }
    Ok(())
}

fn cpu_time(cluster: &mut Services, metallb: Option<&MetalLb>) -> Result<Duration> {
    let mut total = Duration::ZERO;
    for node in cluster.node_names() {
        total += match metallb {
            Some(metallb) => metallb.processes[&node].cpu_time()?,
            None => cluster.agent(&node).process().cpu_time()?,
        };
    }
    Ok(total)
}

fn sent_packets(cluster: &Services) -> Result<u64> {
    cluster.lab.nodes().map(|node| Ok(node.counters("eth0")?.tx_frames)).sum()
}

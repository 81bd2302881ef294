//! Where one TCP stream loses throughput: to the programs, to the second hop, or to segments that are not merged.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result};
use lab::{
    BACKEND_PORT, Balancer, Cluster, Config, Entry, Host, Lab, Server, Setup, Topology, Transport,
    VIPS, machine,
};

use crate::measure::Samples;
use crate::progress;
use crate::report::Row;
use crate::tcp::{Plan, bulk, unrelated};

/// The VIP's owner, its peer, and a host without agent that is a server and a router.
const OWNER: &str = "n1";
const PEER: &str = "n2";
const PLAIN: &str = "x1";

/// Ports of the VIP.
const TO_OWNER: u16 = 80;
const TO_PEER: u16 = 81;

/// A network path to a server, and its samples.
struct Line {
    target: SocketAddr,
    server: &'static str,
    is_routed: bool,
    /// Millions of bytes a second.
    rates: Vec<f64>,
    /// Frames that GRO has merged into each packet at the server.
    merged: Samples,
}

pub(crate) fn topology() -> Result<Topology> {
    Ok(Topology::bridge(2, 1)?.with(PLAIN)?.native())
}

/// Over veth, or in a virtual machine over virtio.
pub(crate) fn measure(plan: &Plan) -> Result<Vec<Row>> {
    let lab = Lab::new(&topology()?)?;
    let driver = if machine::is_here() { "virtio" } else { "veth" };
    if machine::is_here() {
        machine::plug_cards(&[OWNER, PEER, PLAIN, "c1"].map(|name| lab.host(name)))?;
    }
    lab.host(PLAIN).sysctl(&[
        ("net.ipv4.ip_forward", "1"),
        ("net.ipv4.conf.all.send_redirects", "0"),
        ("net.ipv4.conf.eth0.send_redirects", "0"),
    ])?;
    let _server = Server::on_port(lab.host(PLAIN), BACKEND_PORT)?;
    let balancer =
        |name, port| Balancer::new(name, Transport::Tcp, port, vec![backend(&lab, name)]);
    let balancers = [balancer(OWNER, TO_OWNER), balancer(PEER, TO_PEER)];
    let mut cluster = Cluster::start_as(lab, &balancers, Setup::default())?;
    let mut rows = compare(&format!("{driver}, native"), &cluster.lab, plan)?;
    rows.extend(unrelated(&format!("{driver}, native"), &cluster, [PEER, PLAIN], plan)?);
    for node in cluster.lab.nodes() {
        let config = Config { xdp_mode: "tc", ..Config::of(&cluster.lab, node, &balancers) };
        let agent = cluster.agents.on(node.name());
        agent.rewrite(&config)?;
        agent.wait_until("TC ingress", |status| status["uplinks"][0]["xdp"] == "tc")?;
    }
    cluster.agents.on(OWNER).wait_for(&balancers)?;
    rows.extend(compare(&format!("{driver}, TC"), &cluster.lab, plan)?);
    rows.extend(unrelated(&format!("{driver}, TC"), &cluster, [PEER, PLAIN], plan)?);
    Ok(rows)
}

fn backend(lab: &Lab, host: &str) -> SocketAddr {
    (lab.host(host).v4(), BACKEND_PORT).into()
}

fn compare(name: &str, lab: &Lab, plan: &Plan) -> Result<Vec<Row>> {
    let straight = |server| Line::new(backend(lab, server), server);
    let mut lines = [
        straight(PLAIN),
        straight(OWNER),
        Line::new((VIPS[0], TO_OWNER).into(), OWNER),
        straight(PEER),
        Line::new((VIPS[0], TO_PEER).into(), PEER),
        Line { is_routed: true, ..straight(PEER) },
    ];
    for sample in 1..=plan.samples {
        progress(&format!("streams, {name}: sample {sample} of {}", plan.samples));
        lines.iter_mut().try_for_each(|line| line.sample(lab, plan.each))?;
    }
    let [plain, owner, vip_owner, peer, vip_peer, routed] = &lines;
    let ratio = |what: &str, ours: &Line, theirs: &Line| {
        let rounds = ours.rates.iter().zip(&theirs.rates).map(|(ours, theirs)| ours / theirs);
        Row::of(format!("{name}: {what}"), "×", &rounds.collect())
    };
    let merged = |what: &str, line: &Line| {
        Row::of(format!("{name}: frames per packet, {what}"), "×", &line.merged)
    };
    Ok(vec![
        ratio("host with programs ÷ without", owner, plain),
        ratio("VIP to the owner ÷ straight", vip_owner, owner).at_least(0.95),
        ratio("VIP to a peer ÷ straight", vip_peer, peer).at_least(0.95),
        ratio("a kernel's router ÷ straight", routed, peer),
        merged("without programs", plain),
        merged("straight", peer),
        merged("VIP to a peer", vip_peer),
    ])
}

impl Line {
    fn new(target: SocketAddr, server: &'static str) -> Self {
        Self { target, server, is_routed: false, rates: Vec::new(), merged: Samples::default() }
    }

    fn sample(&mut self, lab: &Lab, each: Duration) -> Result<()> {
        let (client, server) = (lab.host("c1"), lab.host(self.server));
        if self.is_routed {
            client.believe(self.target.ip(), lab.host(PLAIN).mac(), Entry::Permanent)?;
        }
        let [frames, packets] = received(server)?;
        self.rates.push(bulk(client, self.target, each)?);
        let now = received(server)?;
        self.merged.add((now[0] - frames) / (now[1] - packets));
        if self.is_routed { client.forget(self.target.ip()) } else { Ok(()) }
    }
}

/// Frames that a host's card has received, and packets that its IPv4 has delivered.
fn received(host: &Host) -> Result<[f64; 2]> {
    let snmp = host.shell("cat /proc/net/snmp")?;
    let mut ip = snmp.lines().filter(|line| line.starts_with("Ip:")).map(str::split_whitespace);
    let (names, values) = ip.next().zip(ip.next()).context("no counters of IP")?;
    let delivered = names.zip(values).find(|(name, _)| *name == "InDelivers");
    let delivered = delivered.context("no InDelivers")?.1.parse()?;
    Ok([host.counters("eth0")?.rx_frames as f64, delivered])
}

//! Real TCP between hosts of the lab: through the VIP, straight to the backend, and through a host
//! that balances with nftables. One backend, so that all three end at the same place. A backend on the
//! VIP's owner shows the programs' cost without that of the second hop. All links have veth's default
//! offloads, and the agents choose their hook.

use std::net::SocketAddr;
use std::sync::Mutex;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use lab::{
    BACKEND_PORT, Balancer, Burst, Client, Cluster, Connection, Host, Lab, Server, Transport, VIPS,
};

use crate::measure::Samples;
use crate::progress;
use crate::report::Row;

/// The VIP's owner, the backend's host, and the host with nftables.
const OWNER: &str = "n1";
const BACKEND: &str = "n2";
const NFT: &str = "x1";
/// A server without an agent.
const PLAIN: &str = "x2";

/// A port that no frontend or backend uses.
const UNRELATED_PORT: u16 = 9090;

/// Connections per burst, and concurrent connections in the request benchmark.
const BURST: usize = 400;
const AT_ONCE: usize = 8;
/// Bytes of one upload.
const PART: u64 = 8 << 20;

/// Minimum connection rate, request rate and throughput, relative to the direct path.
const TARGETS: [f64; 3] = [0.95, 0.99, 0.95];

/// Number and duration of samples.
pub(crate) struct Plan {
    pub(crate) samples: u32,
    pub(crate) each: Duration,
}

impl Plan {
    pub(crate) fn new(quick: bool) -> Self {
        if quick {
            Self { samples: 1, each: Duration::from_millis(300) }
        } else {
            // A shared machine's speed changes by a fifth from second to second, so compared samples must be close.
            Self { samples: 61, each: Duration::from_millis(100) }
        }
    }
}

/// A network path to a backend, and its samples.
pub(crate) struct Line {
    name: &'static str,
    target: SocketAddr,
    connections: Vec<f64>,
    requests: Vec<f64>,
    p50: Samples,
    p99: Samples,
    bulk: Vec<f64>,
}

pub(crate) fn measure(plan: &Plan) -> Result<Vec<Row>> {
    let topology = lab::Topology::bridge(2, 1)?.with(NFT)?.with(PLAIN)?.untouched();
    let lab = Lab::new(&topology)?;
    let backend: SocketAddr = (lab.host(BACKEND).v4(), BACKEND_PORT).into();
    let on_owner: SocketAddr = (lab.host(OWNER).v4(), BACKEND_PORT).into();
    let balancers = vec![
        Balancer::new("web", Transport::Tcp, 80, vec![backend]),
        Balancer::new("own", Transport::Tcp, 81, vec![on_owner]),
    ];
    let nft = balance_with_nftables(lab.host(NFT), backend)?;
    let _server = Server::on_port(lab.host(PLAIN), BACKEND_PORT)?;
    let plain = (lab.host(PLAIN).v4(), BACKEND_PORT).into();
    let cluster = Cluster::start(lab, &balancers)?;
    let mut lines = [
        Line::new("straight to a host without an agent", plain),
        Line::new("straight to the backend", backend),
        Line::new("through the VIP", (VIPS[0], 80).into()),
        Line::new("through nftables DNAT", nft),
        Line::new("straight to the owner", on_owner),
        Line::new("through the VIP to the owner", (VIPS[0], 81).into()),
    ];
    compare(&mut lines, &cluster.client, cluster.host("c1"), plan)?;
    let [plain, straight, vip, nftables, straight_to_owner, to_owner] = &lines;
    let mut rows: Vec<Row> = [straight, vip, nftables].into_iter().flat_map(Line::rows).collect();
    let judged = |rows: [Row; 3]| rows.into_iter().zip(TARGETS).map(|(row, it)| row.at_least(it));
    rows.extend(judged(vip.ratios(straight, "straight")));
    rows.extend(judged(to_owner.ratios(straight_to_owner, "straight, backend on the owner")));
    let [connections, requests, stream] = vip.ratios(nftables, "nftables");
    rows.extend([connections, requests, stream.at_least(1.0)]);
    rows.extend(unrelated("veth", &cluster, [BACKEND, PLAIN], plan)?);
    // The programs look these packets up, because they may belong to a balanced connection.
    rows.extend(straight.ratios_as(plain, "straight to a backend, with ÷ without an agent"));
    Ok(rows)
}

/// The rates of traffic that is not ours, to a host with an agent and to one without.
pub(crate) fn unrelated(
    label: &str,
    cluster: &Cluster,
    hosts: [&str; 2],
    plan: &Plan,
) -> Result<[Row; 3]> {
    let hosts = hosts.map(|name| cluster.host(name));
    let _servers =
        [Server::on_port(hosts[0], UNRELATED_PORT)?, Server::on_port(hosts[1], UNRELATED_PORT)?];

    let mut lines = hosts.map(|host| Line::new("unrelated", (host.v4(), UNRELATED_PORT).into()));
    compare(&mut lines, &cluster.client, cluster.host("c1"), plan)?;

    let [with_agent, without] = &lines;
    let label = format!("unrelated traffic over {label}, with ÷ without an agent");
    Ok(with_agent.ratios_as(without, &label).map(|row| row.at_least(0.98)))
}

/// Samples all paths in turn, so that drift in the machine's speed affects them equally.
pub(crate) fn compare(lines: &mut [Line], client: &Client, host: &Host, plan: &Plan) -> Result<()> {
    for line in lines.iter() {
        // Warm up neighbour tables and caches.
        client.connect(Burst::new(line.target, BURST).reset())?.expect_all(BURST)?;
    }
    for sample in 1..=plan.samples {
        progress(&format!("real TCP: sample {sample} of {}", plan.samples));
        for index in 0..lines.len() {
            // In alternating order, so that no line always follows the same one.
            let line = &mut lines[if sample % 2 == 0 { index } else { lines.len() - 1 - index }];
            line.sample(client, host, plan.each).with_context(|| line.name)?;
        }
    }
    Ok(())
}

impl Line {
    pub(crate) fn new(name: &'static str, target: SocketAddr) -> Self {
        Self {
            name,
            target,
            connections: Vec::new(),
            requests: Vec::new(),
            p50: Samples::default(),
            p99: Samples::default(),
            bulk: Vec::new(),
        }
    }

    pub(crate) fn sample(&mut self, client: &Client, host: &Host, each: Duration) -> Result<()> {
        self.connections.push(connections(client, self.target, each)?);
        let mut times = requests(host, self.target, each)?;
        self.requests.push(times.len() as f64 / each.as_secs_f64());
        times.sort_unstable();
        let at = |share: f64| {
            let index = (times.len().saturating_sub(1) as f64 * share).round() as usize;
            times.get(index).map_or(f64::NAN, |time| time.as_secs_f64() * 1e6)
        };
        self.p50.add(at(0.5));
        self.p99.add(at(0.99));
        self.bulk.push(bulk(host, self.target, each)?);
        Ok(())
    }

    pub(crate) fn p99(&self) -> f64 {
        self.p99.median()
    }

    pub(crate) fn rows(&self) -> [Row; 5] {
        let Self { name, connections, requests, bulk, .. } = self;
        let samples = |values: &[f64]| values.iter().copied().collect::<Samples>();
        [
            Row::of(format!("{name}: connections a second"), "/s", &samples(connections)),
            Row::of(format!("{name}: requests a second"), "/s", &samples(requests)),
            Row::of(format!("{name}: request, p50"), "µs", &self.p50),
            Row::of(format!("{name}: request, p99"), "µs", &self.p99),
            Row::of(format!("{name}: one stream"), "MB/s", &samples(bulk)),
        ]
    }

    /// This path's rates divided by those of `other`.
    pub(crate) fn ratios(&self, other: &Self, name: &str) -> [Row; 3] {
        self.ratios_as(other, &format!("VIP ÷ {name}"))
    }

    pub(crate) fn ratios_as(&self, other: &Self, label: &str) -> [Row; 3] {
        let each: [(&str, &[f64], &[f64]); 3] = [
            ("connections", &self.connections, &other.connections),
            ("requests", &self.requests, &other.requests),
            ("one stream", &self.bulk, &other.bulk),
        ];
        each.map(|(what, ours, theirs)| {
            let rounds = ours.iter().zip(theirs).map(|(ours, theirs)| ours / theirs);
            Row::of(format!("{what}: {label}"), "×", &rounds.collect())
        })
    }
}

/// Connections a second that are opened, answered once and reset.
fn connections(client: &Client, target: SocketAddr, each: Duration) -> Result<f64> {
    let (start, mut opened) = (Instant::now(), 0);
    while start.elapsed() < each {
        client.connect(Burst::new(target, BURST).reset())?.expect_all(BURST)?;
        opened += BURST;
    }
    Ok(opened as f64 / start.elapsed().as_secs_f64())
}

/// Latencies of back-to-back requests on a few concurrent connections.
fn requests(host: &Host, target: SocketAddr, each: Duration) -> Result<Vec<Duration>> {
    let times = Mutex::new(Vec::new());
    thread::scope(|scope| {
        let workers: Vec<_> = (0..AT_ONCE)
            .map(|_| {
                scope.spawn(|| -> Result<()> {
                    let mut connection = Connection::open(host, target)?;
                    let mut own = Vec::new();
                    let end = Instant::now() + each;
                    while Instant::now() < end {
                        let start = Instant::now();
                        connection.echo("0123456789abcdef")?;
                        own.push(start.elapsed());
                    }
                    times.lock().map_err(|_| anyhow!("a worker panicked"))?.extend(own);
                    Ok(())
                })
            })
            .collect();
        let mut results = workers.into_iter().map(thread::ScopedJoinHandle::join);
        results.try_for_each(|result| result.map_err(|_| anyhow!("a worker panicked"))?)
    })?;
    let times = times.into_inner().map_err(|_| anyhow!("a worker panicked"))?;
    ensure!(!times.is_empty(), "no request was answered");
    Ok(times)
}

/// Millions of bytes a second that one connection uploads.
pub(crate) fn bulk(host: &Host, target: SocketAddr, each: Duration) -> Result<f64> {
    let mut connection = Connection::open(host, target)?;
    let (start, mut sent) = (Instant::now(), 0);
    while start.elapsed() < each {
        connection.upload(PART)?;
        sent += PART;
    }
    Ok(sent as f64 / start.elapsed().as_secs_f64() / 1e6)
}

/// Sets up the baseline: a router with nftables DNAT and masquerading.
fn balance_with_nftables(host: &Host, backend: SocketAddr) -> Result<SocketAddr> {
    let port = 80;
    host.sysctl(&[
        ("net.ipv4.ip_forward", "1"),
        ("net.ipv4.conf.all.send_redirects", "0"),
        ("net.ipv4.conf.eth0.send_redirects", "0"),
    ])?;
    let rules = format!(
        "table ip bench {{\n\
         chain in {{ type nat hook prerouting priority dstnat; tcp dport {port} dnat to {backend}; }}\n\
         chain out {{ type nat hook postrouting priority srcnat; masquerade; }}\n}}\n"
    );
    host.feed(&["nft", "-f", "-"], &rules)?;
    Ok((host.v4(), port).into())
}

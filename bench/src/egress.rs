//! Egress from Pods on the owner (n1) and on another node (n2), against one SNAT rule on a node without an agent (n3).

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::{Barrier, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use kube_vip_common::egress::RELAYED_PRIORITY;
use lab::{Client, Host, Lab, Server, Services, Topology, ask_by_datagram};
use nix::sched::{CloneFlags, unshare};

use crate::measure::Samples;
use crate::progress;
use crate::report::Row;
use crate::tcp::{Line, Plan};

const VIP: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 77, 0, 110));
const TIMEOUT: Duration = Duration::from_secs(30);

/// The case that runs only when named.
const RELAY_CACHE: &str = "relay cache";

const PODS: usize = 10;
const CONNECTIONS_PER_POD: usize = 5000;

const BASELINE: &str = "ip addr add 10.77.0.111 dev eth0
    nft insert rule ip cni leaving ip saddr 10.244.0.0/16 snat to 10.77.0.111";

pub(crate) fn measure(plan: &Plan, only: Option<&str>) -> Result<Vec<Row>> {
    let lab = Lab::new(&Topology::bridge(3, 1)?.and("x1")?.untouched())?;
    lab.pod_network()?;
    lab.host("n3").shell(BASELINE)?;
    let _server = Server::on_port(lab.host("c1"), 9000)?;
    let target = (lab.host("c1").v4(), 9000).into();
    let mut cluster = Services::without_agents(lab)?;
    cluster.start_agent("n1", &[])?;
    cluster.serve_with(
        "app",
        "app",
        "annotations: {kube-vip.io/egress: 'true'}",
        &format!("loadBalancerIP: {VIP}"),
    )?;
    cluster.expect_owner(&VIP.to_string())?;
    cluster.start_agent("n2", &[])?;
    let mut pods = Vec::new();
    for (node, source) in [("n1", VIP), ("n2", VIP), ("n3", [10, 77, 0, 111].into())] {
        let pod = cluster.run_pod(node, "app").and_then(|it| cluster.pod_host(&it))?;
        pod.expect_source(target, source)?;
        pods.push(Client::start(&pod)?);
    }
    await_ports(&cluster, "n2", 25_000)?;
    if only == Some(RELAY_CACHE) {
        return Ok(relay_cache(cluster.lab.host("n1"), &pods[1], target, plan)?.into());
    }

    let mut rows = compare(&pods, target, plan)?;
    cluster.end_pods("n2")?;
    await_ports(&cluster, "n1", 53_000)?;
    let (pods, delays): (Vec<_>, Vec<_>) =
        (0..PODS).map(|_| start_pod(&mut cluster, target)).collect::<Result<_>>()?;
    rows.push(Row::of("from a Pod's status to its rule", "ms", &Samples::from_iter(delays)));
    let count = hold(&pods, cluster.lab.host("c1"))?;
    rows.push(
        Row::single("concurrent connections to one port", "", count as f64).at_least(50_000.0),
    );
    Ok(rows)
}

fn await_ports(cluster: &Services, node: &str, ports: u64) -> Result<()> {
    lab::eventually(TIMEOUT, "source ports", || {
        let egress = cluster.status_of(node)?["egress"].take();
        ensure!(egress[0]["ports"].as_u64() >= Some(ports), "{egress}");
        Ok(())
    })
}

fn compare(pods: &[Client], target: SocketAddr, plan: &Plan) -> Result<Vec<Row>> {
    let mut lines =
        ["on the owner", "on another node", "nftables SNAT"].map(|it| Line::new(it, target));
    for sample in 0..plan.samples {
        for index in if sample % 2 == 0 { [1, 0, 2] } else { [1, 2, 0] } {
            lines[index].sample(&pods[index], pods[index].host(), plan.each)?;
        }
    }
    let [owner, other, nftables] = &lines;
    let [connections, requests, stream] = owner.ratios_as(nftables, "owner ÷ nftables");
    let ratios = [connections.at_least(0.95), requests, stream.at_least(0.95)];
    Ok(lines
        .iter()
        .flat_map(Line::rows)
        .chain(ratios)
        .chain(other.ratios_as(nftables, "other node ÷ nftables"))
        .collect())
}

/// The rates of a Pod on another node, with and without the owner's cache of relayed flows.
fn relay_cache(owner: &Host, pod: &Client, target: SocketAddr, plan: &Plan) -> Result<[Row; 3]> {
    // The egress program learns flows by this priority. Both cases have a rule, so it costs them the same.
    let set_priority = |priority: u32| {
        let chain = "type filter hook egress device eth0 priority 0";
        let rule = format!("meta priority {RELAYED_PRIORITY} meta priority set {priority}");
        let table = "table netdev bench";
        owner.feed(
            &["nft", "-f", "-"],
            &format!("{table}\nflush {table}\n{table} {{ chain out {{ {chain}; {rule}; }}; }}\n"),
        )
    };

    // Each sample opens new connections, so it finds none of the previous one in the cache.
    let mut on = Line::new("cache on", target);
    let mut off = Line::new("cache off", target);
    for sample in 1..=plan.samples {
        progress(&format!("{RELAY_CACHE}: sample {sample} of {}", plan.samples));
        for (line, priority) in [(&mut off, 0), (&mut on, RELAYED_PRIORITY)] {
            set_priority(priority)?;
            line.sample(pod, pod.host(), plan.each)?;
        }
    }

    owner.shell("nft delete table netdev bench")?;
    let [connections, requests, stream] = on.ratios_as(&off, "relay cache on ÷ off");
    Ok([connections, requests.at_least(1.1), stream])
}

/// Returns the Pod, and the milliseconds from the API server's acceptance of its address to its translation.
fn start_pod(cluster: &mut Services, target: SocketAddr) -> Result<(Host, f64)> {
    let pod = cluster.run_pod("n1", "app").and_then(|it| cluster.pod_host(&it))?;
    let start = Instant::now();
    while ask_by_datagram(&pod, target, 0)?.client.ip() != VIP {
        ensure!(start.elapsed() < TIMEOUT, "no rule for {}", pod.name());
        thread::sleep(Duration::from_millis(1));
    }
    Ok((pod, start.elapsed().as_secs_f64() * 1e3))
}

/// Opens all connections, and then counts those that carry a reply.
fn hold(pods: &[Host], server: &Host) -> Result<usize> {
    let listener = Mutex::new(server.in_net(|| Ok(TcpListener::bind((server.v4(), 9001))?))?);
    let all_open = Barrier::new(pods.len());
    let run = |pod: &Host| {
        // A table of descriptors for each thread, because the limit applies to each table.
        let pairs = unshare(CloneFlags::CLONE_FILES)
            .map_err(Into::into)
            .and_then(|()| pod.in_net(|| open(&listener)));
        all_open.wait();
        let works = |(client, server): &&(TcpStream, TcpStream)| {
            { server }.write_all(b"x").and_then(|()| { client }.read_exact(&mut [0])).is_ok()
        };
        anyhow::Ok(pairs?.iter().take_while(works).count())
    };
    thread::scope(|scope| {
        let threads: Vec<_> = pods.iter().map(|pod| scope.spawn(move || run(pod))).collect();
        threads.into_iter().map(|it| it.join().map_err(|_| anyhow!("a thread panicked"))?).sum()
    })
}

fn open(listener: &Mutex<TcpListener>) -> Result<Vec<(TcpStream, TcpStream)>> {
    let listener = listener.lock().map_err(|_| anyhow!("a thread panicked"))?;
    (0..CONNECTIONS_PER_POD)
        .map(|_| {
            let client = TcpStream::connect_timeout(&listener.local_addr()?, TIMEOUT)?;
            client.set_read_timeout(Some(TIMEOUT))?;
            let (server, source) = listener.accept()?;
            ensure!(source.ip() == VIP, "seen as {source}");
            Ok((client, server))
        })
        .collect()
}

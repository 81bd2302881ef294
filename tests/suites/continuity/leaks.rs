//! After heavy use, a node returns to the memory and the probes that it needs at rest.

use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::{Burst, Host, Services, eventually};
use serde_json::Value;

use super::{SinglePod, serve_single_pod, web};

/// Each batch comes from an address of its own, so that no connection replaces an earlier one's record.
const BATCHES: usize = 100;
const CLOSED_PER_BATCH: usize = 9000;
const ABANDONED_PER_BATCH: usize = 1000;

/// Closed connections stay for two minutes, and tables shrink after one more.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(360);

/// The longest interval of a periodic probe divides this.
const SAMPLE_TIME: Duration = Duration::from_secs(10);

#[derive(Debug)]
struct Usage {
    heap_bytes: u64,
    table_bytes: u64,
    sent_packets: u64,
}

impl Usage {
    /// The allocator keeps partly used pages, and probes have jitter.
    fn is_close_to(&self, rest: &Self) -> bool {
        self.table_bytes <= rest.table_bytes
            && self.heap_bytes <= rest.heap_bytes * 5 / 4
            && self.sent_packets <= rest.sent_packets * 5 / 4
    }
}

pub(super) fn million_connections(cluster: &mut Services) -> Result<()> {
    let SinglePod { node, .. } = serve_single_pod(cluster)?;
    let client = cluster.client.host().clone();
    client.shell("ip route add local 198.51.100.0/24 dev lo")?;

    let host = cluster.lab.host(&node);
    host.shell(&format!("ip route add 198.51.100.0/24 via {}", client.v4()))?;
    host.sysctl(&[
        ("net.netfilter.nf_conntrack_tcp_timeout_established", "8"),
        ("net.netfilter.nf_conntrack_tcp_timeout_fin_wait", "8"),
        ("net.netfilter.nf_conntrack_tcp_timeout_close_wait", "8"),
        ("net.netfilter.nf_conntrack_tcp_timeout_time_wait", "1"),
    ])?;

    let rest = measure(cluster, &node)?;
    for batch in 1..=BATCHES {
        connect_and_vanish(cluster, batch as u8).with_context(|| format!("batch {batch}"))?;
    }

    let busy = measure(cluster, &node)?;
    println!("at rest: {rest:?}\nafter the connections: {busy:?}");
    ensure!(busy.table_bytes > rest.table_bytes, "the tables have not grown");

    eventually(RECOVERY_TIMEOUT, "the usage at rest", || {
        let usage = measure(cluster, &node)?;
        println!("{usage:?}");
        ensure!(usage.is_close_to(&rest), "{usage:?} instead of {rest:?}");
        Ok(())
    })
}

fn connect_and_vanish(cluster: &Services, number: u8) -> Result<()> {
    let source = [198, 51, 100, number].into();
    let burst = |count| Burst::new((web()[0], 80), count).source(source);
    cluster.client.connect(burst(CLOSED_PER_BATCH))?.expect_all(CLOSED_PER_BATCH)?;

    let abandoned = cluster.client.connect(burst(ABANDONED_PER_BATCH).hold())?;
    abandoned.expect_all(ABANDONED_PER_BATCH)?;

    // Both ends lose their sockets, and the node sees no FIN or RST.
    let pod = cluster.pods()[0].host();
    for (host, direction, end) in [(cluster.client.host(), "-s", "src"), (pod, "-d", "dst")] {
        host.shell(&format!(
            "iptables -A OUTPUT {direction} {source} -j DROP; ss -tK state established {end} {source}"
        ))?;
    }
    Ok(())
}

fn measure(cluster: &mut Services, node: &str) -> Result<Usage> {
    let host = cluster.lab.host(node).clone();
    let before = sent_packets(&host)?;
    sleep(SAMPLE_TIME);

    Ok(Usage {
        sent_packets: sent_packets(&host)? - before,
        heap_bytes: cluster.agent(node).process().anonymous()?,
        table_bytes: table_bytes(&host)?,
    })
}

/// On all interfaces, so that the probes of Pods count too.
fn sent_packets(host: &Host) -> Result<u64> {
    let links: Vec<Value> = serde_json::from_str(&host.shell("ip -j -s link")?)?;
    Ok(links.iter().filter_map(|link| link["stats64"]["tx"]["packets"].as_u64()).sum())
}

fn table_bytes(host: &Host) -> Result<u64> {
    let mut bytes = 0;
    for table in ["FLOWS4", "REVERSE4", "HALF4", "STRAYS4"] {
        let show = format!("bpftool -j map show pinned /sys/fs/bpf/kube-vip/*/v1/{table}");
        let map: Value = serde_json::from_str(&host.shell(&show)?)?;
        bytes += map["bytes_memlock"].as_u64().context("a map without a size")?;
    }
    Ok(bytes)
}

//! A flow's record lasts as long as conntrack's would, and takes no other flow's place.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use lab::{Host, Services, clients, eventually};
use serde_json::Value;

use super::{SETTLE_TIME, SinglePod, TIMEOUT, serve_single_pod, web};

const IDLE_TIMEOUT_SECONDS: u64 = 8;

/// With `vip_maxflows=500000`.
pub(super) fn configured_capacity(cluster: &mut Services) -> Result<()> {
    let SinglePod { node, .. } = serve_single_pod(cluster)?;

    eventually(TIMEOUT, "the capacity of the flow table", || {
        let status = cluster.status_of(&node)?;
        let tables = status["tables"].as_array().context("no tables")?;
        let flows = tables.iter().find(|table| table["name"] == "flows").context("no flows")?;
        ensure!(flows["capacity"] == 500_000, "{flows}");
        Ok(())
    })
}

pub(super) fn abandoned_connections(cluster: &mut Services) -> Result<()> {
    let SinglePod { node, .. } = serve_single_pod(cluster)?;
    let host = cluster.lab.host(&node);

    let sysctl = "net.netfilter.nf_conntrack_tcp_timeout_established";
    let usual = host.run(&["sysctl", "-n", sysctl])?;
    host.sysctl(&[(sysctl, &IDLE_TIMEOUT_SECONDS.to_string())])?;
    let result = check_idle_timeout(cluster, host);
    host.sysctl(&[(sysctl, usual.trim())])?;
    result
}

fn check_idle_timeout(cluster: &Services, host: &Host) -> Result<()> {
    let mut busy = clients::hold(&cluster.client, &web(), 80)?;
    let idle = clients::hold(&cluster.client, &web(), 80)?;
    ensure!(open_connections(host)? == busy.len() + idle.len());

    let start = Instant::now();
    eventually(TIMEOUT, "the end of the idle connections' records", || {
        for (_, connection) in &mut busy {
            connection.who()?;
        }
        let open = open_connections(host)?;
        ensure!(open == busy.len(), "{open} open connections");
        Ok(())
    })?;
    ensure!(start.elapsed().as_secs() >= IDLE_TIMEOUT_SECONDS, "ended after {:?}", start.elapsed());
    Ok(())
}

fn open_connections(host: &Host) -> Result<usize> {
    let mut count = 0;
    for table in ["FLOWS4", "FLOWS6"] {
        let dump = format!("bpftool -j map dump pinned /sys/fs/bpf/kube-vip/*/v1/{table}");
        let entries: Vec<Value> = serde_json::from_str(&host.shell(&dump)?)?;
        for entry in entries {
            let record = &entry["formatted"];
            let flags = record["value"]["flags"].as_u64().context("no flags")?;
            let is_tcp = record["key"]["protocol"] == 6;
            count += usize::from(is_tcp && !kube_vip_common::flow::is_over(flags as u16));
        }
    }
    Ok(count)
}

/// The Pod sees the same client and port behind every VIP.
pub(super) fn one_socket_for_many_vips(cluster: &mut Services) -> Result<()> {
    let hosts = 120..132;
    let v4: Vec<IpAddr> = hosts.clone().map(|host| Ipv4Addr::new(10, 77, 0, host).into()).collect();
    let v6 = hosts.map(|host| Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 1, host.into()));
    let v6: Vec<IpAddr> = v6.map(IpAddr::from).collect();

    let list: Vec<String> = v4.iter().chain(&v6).map(IpAddr::to_string).collect();
    cluster.run_pod("n2", "web")?;
    let metadata = format!("annotations: {{kube-vip.io/loadbalancerIPs: '{}'}}", list.join(","));
    cluster.serve("web", "web", &metadata)?;

    for vips in [v4, v6] {
        cluster.expect_all_pods(vips[0])?;
        let client = cluster.client.host();
        let socket = client.in_net(|| Ok(UdpSocket::bind((client.address_like(vips[0]), 0))?))?;
        socket.set_read_timeout(Some(SETTLE_TIME))?;

        // The second datagram confirms a flow, so that the next VIP's cannot take its port.
        for vip in vips.iter().flat_map(|vip| [vip, vip]).chain(&vips) {
            socket.send_to(b"?", (*vip, 80))?;
            let (_, sender) = socket.recv_from(&mut [0; 512]).with_context(|| vip.to_string())?;
            ensure!(sender.ip() == *vip, "{sender} has answered for {vip}");
        }
    }
    Ok(())
}

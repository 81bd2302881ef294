//! Traffic mirroring with `mirror_dest_interface`.

use std::net::Ipv4Addr;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Result, ensure};
use lab::{Burst, Capture, Host, Lab, Services, Topology, eventually, without_bpf};

const TIMEOUT: Duration = Duration::from_secs(60);
const VIP: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 110);

#[test]
fn mirrored_traffic_matches_the_wire() -> Result<()> {
    let lab = Lab::new(&Topology::bridge(2, 1)?.and("x1")?)?;
    lab.pod_network()?;
    let node = lab.host("n1").clone();
    add_target(&node)?;
    let qdiscs = node.shell("tc qdisc add dev eth0 root pfifo; tc qdisc show dev eth0")?;
    Services::without_agents(lab)?.explain(|cluster| {
        for (target, error) in [("tap9", "does not exist"), ("eth0", "would pass eth0 again")] {
            cluster.start_agent("n1", &[("mirror_dest_interface", target)])?;
            let status = cluster.agent("n1").process().wait(TIMEOUT)?;
            ensure!(
                status.is_some_and(|it| !it.success()) && cluster.agent("n1").log().contains(error)
            );
        }
        cluster.start_agent(
            "n1",
            &[
                ("mirror_dest_interface", "copy"),
                ("vip_keeponexit", "false"),
                ("vip_xdpmode", "native"),
            ],
        )?;
        cluster.run_pod("n1", "web")?;
        cluster.run_pod("n2", "web")?;
        cluster.serve_with("web", "web", "", &format!("loadBalancerIP: {VIP}"))?;
        cluster.expect_owner(&VIP.to_string())?;
        cluster.agent("n1").process().kill()?;
        cluster.agent("n1").restart()?;
        cluster.agent("n1").wait_ready()?;
        cluster.start_agent("n2", &[])?;
        cluster.expect_all_pods(VIP.into())?;
        compare(cluster, &node)?;
        ensure!(node.shell("tc qdisc show dev eth0")?.contains(&qdiscs));

        node.shell("ip link del copy")?;
        cluster.agent("n1").wait_until("a notice", |it| {
            it["notices"].to_string().contains("mirror_dest_interface")
        })?;
        cluster.expect_all_pods(VIP.into())?;
        add_target(&node)?;
        eventually(TIMEOUT, "copies on the new interface", || compare(cluster, &node))?;
        cluster.agent("n1").stop()?;
        ensure!(node.shell("tc qdisc show dev eth0")? == qdiscs);
        Ok(())
    })
}

#[test]
fn mirroring_works_with_the_go_manifest() -> Result<()> {
    without_bpf(mirrored_traffic_matches_the_wire)
}

/// The far end takes no part in ARP or IPv6, like a monitoring port.
fn add_target(node: &Host) -> Result<()> {
    node.shell("ip link add copy up type veth peer name monitor; ip link set monitor arp off up")?;
    node.sysctl(&[("net.ipv6.conf.monitor.disable_ipv6", "1")])
}

/// Compares the Service's datagrams at the node's switch port with those at the monitor.
fn compare(cluster: &Services, node: &Host) -> Result<()> {
    let captures = [Capture::of_host(&cluster.lab, "n1")?, Capture::start(node, "monitor")?];
    cluster.client.send(Burst::new((VIP, 80), 40).at_once(4))?.expect_all(40)?;
    sleep(Duration::from_millis(200));
    let is_service = |frame: &Vec<u8>| {
        frame.len() > 42
            && frame[12..14] == [8, 0]
            && frame[23] == 17
            && frame[34..38].chunks(2).any(|it| it == [0, 80])
    };
    let [wire, copy] = captures.map(|capture| {
        let mut frames: Vec<_> =
            capture.finish()?.into_iter().map(|it| it.bytes).filter(is_service).collect();
        // Offloads leave the UDP checksum unfinished on some links.
        frames.iter_mut().for_each(|it| it[40..42].fill(0));
        frames.sort();
        anyhow::Ok(frames)
    });
    let (wire, copy) = (wire?, copy?);
    ensure!(
        wire.len() >= 80 && wire == copy,
        "{} frames differ from {} copies",
        wire.len(),
        copy.len()
    );
    Ok(())
}

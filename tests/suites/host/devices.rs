//! Interfaces that change under a running agent.

use std::net::IpAddr;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::{
    Agent, Burst, Cluster, Config, Connection, Host, Lab, Launch, Mac, SIDE_VIP, Setup, Stacked,
    TIMEOUT, VIPS, by_quorum, electing, electing_in, eventually, owner, web, who_has,
};
use serde_json::Value;

/// Waits until each VIP has one owner, and every node serves connections through it.
pub(crate) fn expect_served(cluster: &Cluster) -> Result<()> {
    const COUNT: usize = 90;
    let nodes = || cluster.lab.nodes().map(Host::name);
    VIPS.into_iter().try_for_each(|vip| {
        eventually(2 * TIMEOUT, &format!("all backends behind {vip}"), || {
            owner(cluster.host("c1"), vip)?;
            let burst = Burst::new((vip, 80), COUNT).timeout(Duration::from_secs(2));
            let report = cluster.client.connect(burst)?;
            report.expect_all(COUNT)?;
            ensure!(report.by_host.keys().eq(nodes()), "only {:?}", report.by_host);
            Ok(())
        })
    })
}

/// Moves both VIPs to a node.
fn move_vips(cluster: &mut Cluster, node: &str) -> Result<()> {
    VIPS.into_iter().try_for_each(|vip| {
        eventually(TIMEOUT, &format!("{vip} on {node}"), || {
            cluster.agents.on(node).cli(&["move", &vip.to_string(), node])?;
            let owner = cluster.lab.owner_of(vip)?;
            ensure!(owner == node, "it is on {owner}");
            Ok(())
        })
    })
}

fn recreate_uplink(launch: Launch) -> Result<()> {
    let lab = Lab::bridge(3, 1)?;
    lab.nodes().try_for_each(|node| node.stack(Stacked::Macvlan))?;
    let adapt = |config: &mut Config| {
        by_quorum(config);
        (config.interface, config.xdp_mode) = ("mv0", "auto");
    };
    let balancers = web(&lab);
    Cluster::start_as(lab, &balancers, Setup { adapt, launch, hosts: None })?.explain(|cluster| {
        // A standby whose addresses come late, then the owner, whose device begins under another name.
        for (name, first_name) in [("n2", "mv0"), ("n2", "new0")] {
            move_vips(cluster, if first_name == "mv0" { "n1" } else { name })?;
            let node = cluster.host(name).clone();
            let (mac, v4, v6) = (node.mac(), node.v4(), node.v6());
            node.shell(&format!(
                "ip link del mv0; ip link add {first_name} link eth0 address {mac} type macvlan; \
                 sleep 1; ip link set {first_name} name mv0; ip link set mv0 up; sleep 1; \
                 ip addr add {v4}/24 dev mv0; ip addr add {v6}/64 dev mv0 nodad"
            ))?;
            expect_served(cluster).with_context(|| format!("recreated as {first_name}"))?;
            move_vips(cluster, name)?;
            expect_served(cluster).with_context(|| format!("owned on what was {first_name}"))?;
        }
        Ok(())
    })
}

#[test]
fn a_recreated_uplink_gets_the_programs_again() -> Result<()> {
    recreate_uplink(Launch::default())
}

#[test]
fn a_recreated_uplink_is_balanced_by_nftables_again() -> Result<()> {
    recreate_uplink(Launch::default().without_programs())
}

/// Mimics a bond with `fail_over_mac=active`, which announces only the host's own addresses.
#[test]
fn a_changed_mac_address_is_used_in_replies_and_announced() -> Result<()> {
    electing(3)?.explain(|cluster| {
        move_vips(cluster, "n1")?;
        expect_served(cluster)?;
        for (name, last) in [("n2", 2), ("n1", 1)] {
            let (node, mac) = (cluster.host(name), Mac([0x02, 0x77, 0xee, 0, 0, last]));
            node.run(&["ip", "link", "set", "eth0", "address", &mac.to_string()])?;
            for other in cluster.lab.hosts().iter().filter(|other| other.name() != name) {
                other.forget(node.v4().into())?;
                other.forget(node.v6().into())?;
            }
            if name == "n1" {
                // On a loaded machine the VIPs may fail over before the peers learn n1's new MAC address.
                let owners = [mac, Mac([0x02, 0x77, 0xee, 0, 0, 2]), cluster.host("n3").mac()];
                VIPS.into_iter()
                    .try_for_each(|vip| expect_neighbour(cluster.host("c1"), vip, &owners))?;
            }
            expect_served(cluster).with_context(|| format!("{name} has {mac}"))?;
        }
        Ok(())
    })
}

/// Waits until a host has this entry, without sending anything that would renew it.
fn expect_neighbour(host: &Host, address: IpAddr, macs: &[Mac]) -> Result<()> {
    eventually(TIMEOUT, "an announcement", || {
        let entry = host.run(&["ip", "neigh", "show", "to", &address.to_string()])?;
        ensure!(macs.iter().any(|mac| entry.contains(&mac.to_string())), "not {macs:?}: {entry}");
        Ok(())
    })
}

#[test]
fn the_mtu_can_change_while_ebpf_programs_are_attached() -> Result<()> {
    Cluster::run(3, web, |cluster| {
        for mtu in ["9000", "1500"] {
            for host in cluster.lab.hosts() {
                cluster.lab.wire().run(&["ip", "link", "set", host.name(), "mtu", mtu])?;
                host.run(&["ip", "link", "set", "eth0", "mtu", mtu])?;
            }
            cluster.agents.on("n2").restart()?;
            expect_served(cluster)?;
            for vip in VIPS {
                let mut report = cluster.client.connect(Burst::new((vip, 80), 12).hold())?;
                report.expect_all(12)?;
                for (who, connection) in &mut report.held {
                    let moved =
                        connection.upload(500_000).and_then(|()| connection.download(500_000));
                    moved.with_context(|| format!("MTU {mtu}, {vip}, {who:?}"))?;
                }
            }
        }
        Ok(())
    })
}

#[test]
fn an_uplink_that_is_down_at_the_start_is_used_once_it_is_up() -> Result<()> {
    Cluster::run(1, web, |cluster| {
        let node = cluster.host("n1").clone();
        ensure!(cluster.agents.on("n1").stop()?.success());
        node.sysctl(&[("net.ipv6.conf.eth0.keep_addr_on_down", "1")])?;
        node.shell("ip link set eth0 down")?;
        cluster.agents.on("n1").restart()?;
        cluster.agents.on("n1").wait_until("a status", |_| true)?;
        node.shell("ip link set eth0 up")?;
        expect_served(cluster)
    })
}

#[test]
fn a_vip_and_its_interface_change_in_one_edit() -> Result<()> {
    let lab = Lab::bridge(1, 1)?;
    lab.side_network(&["n1", "c1"])?;
    let (node, client) = (lab.host("n1"), lab.host("c1"));
    let mut config = Config::of(&lab, node, &[]);
    let mut agent = Agent::start(node, &config)?;
    agent.wait_until("held", |status| status["vips"][1]["held"] == true)?;
    (config.interface, config.vips) = ("eth1", vec![SIDE_VIP]);
    agent.rewrite(&config)?;
    eventually(TIMEOUT, "only the new address", || {
        client.run(&["ping", "-c1", "-W1", &SIDE_VIP.to_string()])?;
        let addresses = node.run(&["ip", "-o", "address"])?;
        for vip in VIPS {
            ensure!(!addresses.contains(&format!(" {vip}/")), "{addresses}");
            ensure!(who_has(client, vip)?.is_empty(), "{vip} is answered for");
        }
        Ok(())
    })
    .with_context(|| agent.log())
}

/// Waits until n1, n2 and n3 have `counts` ready backends in each table.
fn expect_ready_backends(cluster: &mut Cluster, counts: [usize; 3]) -> Result<()> {
    ["n1", "n2", "n3"].into_iter().zip(counts).try_for_each(|(node, count)| {
        let has_them = |frontend: &Value| {
            let backends = frontend["backends"].as_array().into_iter().flatten();
            backends.filter(|backend| backend["state"] == "ready").count() == count
        };
        let all_have =
            |status: &Value| (0..VIPS.len()).all(|at| has_them(&status["frontends"][at]));
        cluster.agents.on(node).wait_until(&format!("{count} backends"), all_have).map(drop)
    })
}

#[test]
fn a_client_that_was_cut_off_with_the_owner_is_served_after_the_partition() -> Result<()> {
    electing(3)?.explain(|cluster| {
        move_vips(cluster, "n1")?;
        let client = cluster.host("c2").clone();
        let visit = |vip| Connection::open(&client, (vip, 80).into())?.who().map(drop);
        VIPS.into_iter().try_for_each(visit)?;
        cluster.lab.partition(&["n1", "c2"], &["n2", "n3"])?;
        VIPS.into_iter().try_for_each(|vip| cluster.lab.owner_other_than("n1", vip).map(drop))?;
        // Let the partitioned client miss the new owner's announcement burst.
        sleep(Duration::from_secs(3));
        expect_ready_backends(cluster, [1, 2, 2])?;
        cluster.lab.heal()?;
        // While tables differ a handshake may be lost: kube-vip-ebpf/DESIGN.md#when-tables-change.
        expect_ready_backends(cluster, [3, 3, 3])?;
        expect_served(cluster)?;
        (0..30).try_for_each(|_| VIPS.into_iter().try_for_each(visit))
    })
}

/// Linux answers ARP for any local address on any interface, including one without our eBPF programs.
#[test]
fn a_second_card_on_the_same_switch_does_not_answer_for_the_vip() -> Result<()> {
    let lab = Lab::bridge(3, 1)?;
    lab.side_network(&["n1", "n2", "n3"])?;
    for node in lab.nodes() {
        lab.wire().shell(&format!("ip link set {}side master br0", node.name()))?;
    }
    electing_in(lab, web)?.explain(|cluster| {
        expect_served(cluster)?;
        ensure!(cluster.agents.on("n1").stop()?.success());
        let left = cluster.host("n1").shell("cat /proc/sys/net/ipv4/conf/eth1/arp_ignore")?;
        ensure!(left.trim() == "0", "arp_ignore stays {left}");
        Ok(())
    })
}

#[test]
fn the_card_below_a_macvlan_does_not_answer_for_the_vip() -> Result<()> {
    let lab = Lab::bridge(1, 1)?;
    lab.host("n1").stack(Stacked::Macvlan)?;
    lab.host("n1").shell("ip addr add 10.77.9.11/24 dev eth0")?;
    let adapt = |config: &mut Config| (config.interface, config.xdp_mode) = ("mv0", "auto");
    let balancers = web(&lab);
    Cluster::start_as(lab, &balancers, Setup { adapt, ..Setup::default() })?
        .explain(|cluster| expect_served(cluster))
}

#[test]
fn the_owner_never_uses_a_vip_as_its_source_address() -> Result<()> {
    Cluster::run(1, web, |cluster| {
        // Source address selection prefers the longest common prefix (RFC 6724 §5, rule 8).
        for (neighbour, own) in [("10.77.0.101", "10.77.0.11"), ("fd77::101", "fd77::11")] {
            let route = cluster.host("n1").run(&["ip", "route", "get", neighbour])?;
            ensure!(route.contains(&format!("src {own} ")), "{route}");
        }
        Ok(())
    })
}

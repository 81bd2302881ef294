//! Switches with multicast snooping, based on bug reports against other load balancers.

use std::net::IpAddr;

use anyhow::{Context, Result, ensure};
use lab::{Host, Lab, Services, Topology, eventually};
use serde_json::Value;

use super::{NODES, TIMEOUT, WEB, addresses, annotated};

/// One node answers for both addresses, and has them; all Pods are reached.
pub(super) fn expect_served(cluster: &Services) -> Result<()> {
    addresses().into_iter().try_for_each(|address| cluster.expect_all_pods(address))?;
    eventually(TIMEOUT, "one owner that has both addresses", || {
        let owner = cluster.lab.owner_of(addresses()[0])?;
        ensure!(cluster.lab.owner_of(addresses()[1])? == owner, "{owner} has but one of them");
        for node in NODES {
            let all =
                cluster.lab.host(node).run(&["ip", "-o", "address", "show", "dev", "eth0"])?;
            let count = WEB.iter().filter(|it| all.contains(&format!(" {it}/"))).count();
            let expected = if node == owner { 2 } else { 0 };
            ensure!(count == expected, "{node} has {count} of them, {owner} answers: {all}");
        }
        Ok(())
    })
}

/// The switch ports that have joined a solicited-node multicast group.
fn listening(lab: &Lab, group: &str) -> Result<Vec<String>> {
    let known = lab.wire().run(&["bridge", "-j", "mdb", "show", "dev", "br0"])?;
    let known: Value = serde_json::from_str(&known)?;
    let entries = known[0]["mdb"].as_array().cloned().unwrap_or_default();
    let ours = entries.iter().filter(|entry| entry["grp"] == group);
    Ok(ours.filter_map(|entry| entry["port"].as_str().map(str::to_owned)).collect())
}

/// Asserts that the owner answers the unicast probes of neighbour unreachability detection.
fn expect_confirmed(client: &Host, address: IpAddr) -> Result<()> {
    let text = address.to_string();
    let entry = || -> Result<Value> {
        let known = client.run(&["ip", "-j", "neigh", "show", "to", &text, "dev", "eth0"])?;
        Ok(serde_json::from_str::<Value>(&known)?[0].clone())
    };
    let known = entry()?;
    let mac = known["lladdr"].as_str().with_context(|| format!("{text} is not known: {known}"))?;
    client.shell(&format!("ip neigh replace {text} lladdr {mac} nud probe dev eth0"))?;
    eventually(TIMEOUT / 10, "an answer to the owner's neighbour", || {
        let now = entry()?;
        ensure!(now["state"] == serde_json::json!(["REACHABLE"]), "{now}");
        Ok(())
    })
}

/// Hypervisor bridges and many switches enable MLD snooping by default.
#[test]
fn an_address_resolves_behind_a_switch_with_mld_snooping() -> Result<()> {
    let lab = Lab::new(&Topology::bridge(3, 1)?.and("x1")?)?;
    // The MLD querier needs an IPv6 address. Intervals are in hundredths of a second.
    lab.wire().sysctl(&[("net.ipv6.conf.br0.disable_ipv6", "0")])?;
    lab.wire().shell(
        "ip link set br0 type bridge mcast_snooping 1 mcast_querier 1 \
         mcast_query_response_interval 100 mcast_query_interval 300 mcast_startup_query_interval 100",
    )?;
    Services::start_in(lab, &[])?.explain(|cluster| {
        NODES.iter().try_for_each(|node| cluster.run_pod(node, "web").map(drop))?;
        cluster.serve("web", "web", &annotated(&WEB))?;
        expect_served(cluster)?;
        let first = cluster.lab.owner_of(addresses()[1])?;
        let group = "ff02::1:ff00:110";
        eventually(TIMEOUT, "a switch that knows who listens", || {
            let listening = listening(&cluster.lab, group)?;
            ensure!(listening == [&*first], "{listening:?} listen to {group}, {first} answers");
            Ok(())
        })?;
        let client = cluster.lab.host("c1").clone();
        for address in addresses() {
            expect_confirmed(&client, address).with_context(|| format!("{address}"))?;
        }
        ensure!(cluster.agent(&first).stop()?.success(), "{first} exited with an error");
        eventually(TIMEOUT, "another owner that is found", || {
            let now = cluster.lab.owner_of(addresses()[1])?;
            ensure!(now != first, "still {first}");
            let listening = listening(&cluster.lab, group)?;
            ensure!(listening.contains(&now), "{listening:?} listen to {group}, {now} answers");
            Ok(())
        })
    })
}

//! Link failure and recovery, based on bug reports against other load balancers.

use std::fmt::Write as _;
use std::net::IpAddr;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result};
use lab::{Host, Lab, Services};

use super::switches::expect_served;
use super::{NODES, WEB, addresses, annotated};

/// Longer than a Lease of the lab lasts.
const LONG_OUTAGE: Duration = Duration::from_secs(7);

fn take_down(node: &Host) -> Result<()> {
    node.shell("ip link set eth0 down; ip addr flush dev eth0").map(drop)
}

/// Restores the addresses and routes that a network manager and a network plugin would set up.
fn bring_up(lab: &Lab, node: &Host) -> Result<()> {
    let mut line = format!(
        "ip link set eth0 up; ip addr replace {}/24 dev eth0; \
         ip addr replace {}/64 dev eth0 nodad",
        node.v4(),
        node.v6()
    );
    for other in lab.nodes().filter(|other| other.name() != node.name()) {
        let gateways = [IpAddr::from(other.v4()), other.v6().into()];
        for (range, gateway) in other.pod_ranges().iter().zip(gateways) {
            write!(line, "; ip route replace {range} via {gateway}")?;
        }
    }
    node.shell(&line).map(drop)
}

#[test]
fn an_address_recovers_from_any_link_change() -> Result<()> {
    Services::start(&[])?.explain(|cluster| {
        NODES.iter().try_for_each(|node| cluster.run_pod(node, "web").map(drop))?;
        cluster.serve("web", "web", &annotated(&WEB))?;
        expect_served(cluster)?;
        let owner = |cluster: &Services| -> Result<Host> {
            Ok(cluster.lab.host(&cluster.lab.owner_of(addresses()[0])?).clone())
        };

        let [v4, v6] = WEB;
        let by_hand = format!("ip addr del {v4}/32 dev eth0; ip addr del {v6}/128 dev eth0");
        owner(cluster)?.shell(&by_hand)?;
        expect_served(cluster).context("after manual deletion")?;

        // Mimic a restart of the network service, then a replugged cable.
        for pause in [Duration::ZERO, Duration::from_secs(1)] {
            let node = owner(cluster)?;
            take_down(&node)?;
            sleep(pause);
            bring_up(&cluster.lab, &node)?;
            expect_served(cluster).with_context(|| format!("after {pause:?} without a link"))?;
        }

        // Take down a standby first, then the owner.
        let first = owner(cluster)?;
        let other = cluster.lab.nodes().find(|node| node.name() != first.name()).cloned();
        for node in [other.context("no other node")?, first] {
            take_down(&node)?;
            sleep(LONG_OUTAGE);
            bring_up(&cluster.lab, &node)?;
            expect_served(cluster).with_context(|| format!("{} was away", node.name()))?;
        }

        // Mimic a switch reboot.
        NODES.iter().try_for_each(|node| cluster.lab.unplug(node))?;
        sleep(LONG_OUTAGE);
        NODES.iter().try_for_each(|node| cluster.lab.plug_in(node))?;
        expect_served(cluster).context("after the switch was away")
    })
}

//! Fixtures for clusters that use quorum (Raft) election.

use std::collections::BTreeMap;
use std::net::IpAddr;

use anyhow::{Context, Result, ensure};

use crate::agents::Setup;
use crate::build::{Lab, VIPS};
use crate::cluster::{Cluster, web};
use crate::config::{Balancer, Config};
use crate::frame::Mac;
use crate::observer::owner;
use crate::wait::eventually;

/// In the format of `kube-vip secret`.
pub const SECRET: &str = "pTzYHUM0qkGDzZ5uGmXz4n0sK8e5oqXcxLJ1v1dDqnk=";

/// The Raft state directory. Each lab host has its own `/run`.
pub const STATE_DIR: &str = "/run/kube-vip-state";

/// Enables quorum election. VIPs are announced only when their owner changes.
pub fn by_quorum(config: &mut Config) {
    config.extra.push_str(&format!(
        "election: quorum\nsecret: {SECRET}\nquorum: {{stateDir: {STATE_DIR}}}\n\
         announceInterval: 1h\n"
    ));
}

/// Starts a quorum cluster with backends and clients c1 and c2, and waits until every VIP has an owner.
pub fn electing(nodes: usize) -> Result<Cluster> {
    electing_over(nodes, web)
}

/// Like `electing`, with custom load balancers.
pub fn electing_over(
    nodes: usize,
    balancers: impl FnOnce(&Lab) -> Vec<Balancer>,
) -> Result<Cluster> {
    electing_in(Lab::bridge(nodes, 2)?, balancers)
}

/// Like `electing_over`, in an existing lab.
pub fn electing_in(lab: Lab, balancers: impl FnOnce(&Lab) -> Vec<Balancer>) -> Result<Cluster> {
    let balancers = balancers(&lab);
    let setup = Setup { adapt: by_quorum, ..Setup::default() };
    let cluster = Cluster::start_as(lab, &balancers, setup)?;
    for vip in VIPS {
        eventually(4 * crate::TIMEOUT, "an owner", || owner(cluster.host("c1"), vip))?;
    }
    Ok(cluster)
}

impl Lab {
    /// The node that has an Ethernet address.
    pub fn node_at(&self, mac: Mac) -> Result<&str> {
        let names: BTreeMap<Mac, &str> =
            self.nodes().map(|node| (node.mac(), node.name())).collect();
        names.get(&mac).copied().with_context(|| format!("no node has MAC address {mac}"))
    }

    /// The node that answers ARP or ND for a VIP.
    pub fn owner_of(&self, vip: IpAddr) -> Result<String> {
        self.node_at(owner(self.host("c1"), vip)?).map(str::to_owned)
    }

    /// Waits for an owner other than `old` and returns it.
    pub fn owner_other_than(&self, old: &str, vip: IpAddr) -> Result<String> {
        eventually(3 * crate::TIMEOUT, "another owner", || {
            let owner = self.owner_of(vip)?;
            ensure!(owner != old, "{old} still answers for {vip}");
            Ok(owner)
        })
    }
}

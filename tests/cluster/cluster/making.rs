//! Making a cluster.

use std::time::Duration;

use anyhow::{Result, ensure};

use super::shared::{NODES, alone, on_cluster};
use crate::rig::{Site, Way};

/// Each node that joins has etcd and its API server begin again.
const WHILE_NODES_JOIN: Duration = Duration::from_secs(5);

#[test]
fn begins_as_the_readme_says() -> Result<()> {
    alone(|| {
        let mut site = Site::new()?;
        site.init(Way::Lease)?;
        site.wait_ready(&NODES[..1])
    })
}

#[test]
fn grows_from_the_first_node_to_three_as_the_readme_says() -> Result<()> {
    on_cluster(|shared| {
        shared.growth.expect_outage_below(WHILE_NODES_JOIN)?;
        let path = "jsonpath={.items[*].metadata.name}";
        let nodes = shared.site.kubectl("n3", &format!("get nodes -o '{path}'"))?;
        ensure!(nodes == NODES.join(" "), "the cluster has {nodes:?}");
        Ok(())
    })
}

#[test]
fn grows_by_election_among_the_nodes_as_documented() -> Result<()> {
    alone(|| {
        let mut site = Site::new()?;
        site.init(Way::Raft)?;
        let clients = site.watch()?;
        for name in &NODES[1..] {
            site.join(name, Way::Raft)?;
        }
        site.wait_ready(&NODES)?;
        clients.finish()?.expect_outage_below(WHILE_NODES_JOIN)
    })
}

/// Its kubeadm gives `admin.conf` its rights by way of the address that the agent is to hold with them.
#[test]
fn begins_with_the_kubeadm_of_the_oldest_release() -> Result<()> {
    alone(|| {
        let mut site = Site::earlier()?;
        site.init(Way::Lease)?;
        site.wait_ready(&NODES[..1])
    })
}

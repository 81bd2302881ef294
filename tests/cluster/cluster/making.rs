//! Cluster bootstrap with kubeadm.

use std::time::Duration;

use anyhow::{Result, ensure};

use super::shared::{NODES, alone, on_cluster};
use crate::rig::{ElectionMethod, Site};

/// Allows for etcd and API server restarts as each node joins.
const MAX_JOIN_OUTAGE: Duration = Duration::from_secs(5);

#[test]
fn begins_as_the_readme_says() -> Result<()> {
    alone(|| {
        let mut site = Site::new()?;
        site.init(ElectionMethod::Lease)?;
        site.wait_ready(&NODES[..1])
    })
}

#[test]
fn grows_from_the_first_node_to_three_as_the_readme_says() -> Result<()> {
    on_cluster(|shared| {
        shared.growth.expect_outage_below(MAX_JOIN_OUTAGE)?;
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
        site.init(ElectionMethod::Raft)?;
        let clients = site.watch()?;
        for name in &NODES[1..] {
            site.join(name, ElectionMethod::Raft)?;
        }
        site.wait_ready(&NODES)?;
        clients.finish()?.expect_outage_below(MAX_JOIN_OUTAGE)
    })
}

/// This kubeadm grants `admin.conf` its RBAC permissions through the VIP, but the agent needs those permissions to
/// acquire the VIP.
#[test]
fn begins_with_the_kubeadm_of_the_oldest_release() -> Result<()> {
    alone(|| {
        let mut site = Site::earlier()?;
        site.init(ElectionMethod::Lease)?;
        site.wait_ready(&NODES[..1])
    })
}

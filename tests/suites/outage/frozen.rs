//! Without eBPF and ping, only the link tells a frozen owner from a dead one. It answers until its fence closes.

use anyhow::{Result, ensure};
use lab::Services;
use serde_json::Value;

use super::{LEASE, lab, settle, start, web};

/// Lower than the addresses that the owner has.
const NEW_ADDRESS: &str = "10.77.0.105";

#[test]
fn a_new_address_does_not_hide_a_frozen_owner() -> Result<()> {
    let test = |cluster: &mut Services| {
        let owner = settle(cluster, "link")?;
        let successor = if owner == "n1" { "n2" } else { "n1" };
        cluster.lab.limit_pings(Some(0))?;
        cluster.agent(successor).wait_until("filtered ping", is_ping_filtered)?;

        // This fails if two nodes answer.
        let gap = cluster.unanswered(web()[0], |cluster| {
            cluster.agent(&owner).process().freeze()?;
            let metadata = format!("annotations: {{kube-vip.io/loadbalancerIPs: {NEW_ADDRESS}}}");
            cluster.serve("new", "web", &metadata)?;
            cluster.owner_other_than(web()[0], &owner).map(drop)
        })?;
        ensure!(gap < LEASE, "unanswered for {gap:?}");

        cluster.owner_other_than(NEW_ADDRESS.parse()?, &owner).map(drop)
    };
    lab::without_bpf(|| start(lab(2)?, &[])?.explain(test))
}

fn is_ping_filtered(status: &Value) -> bool {
    status["kubernetes"]["outage"]["reason"].to_string().contains("does not answer pings")
}

//! VIP failover when a node reboots.

use std::time::Duration;

use anyhow::Result;

use super::shared::{NODES, on_cluster};

/// Less than the Lease's duration. It includes etcd's election and the health check of the lost API server.
const MAX_OUTAGE: Duration = Duration::from_secs(12);

#[test]
fn another_node_takes_over_when_the_owner_is_power_cycled() -> Result<()> {
    on_cluster(|shared| {
        let owner = shared.site.holder("n1")?;
        let clients = shared.site.watch()?;
        shared.site.node_mut(&owner).halt()?;
        shared.site.node_mut(&owner).boot()?;
        shared.site.wait_ready(&NODES)?;
        clients.finish()?.expect_outage_below(MAX_OUTAGE)
    })
}

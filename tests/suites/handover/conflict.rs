//! The control plane's `address` changes while its Lease stays.

use anyhow::{Context as _, Result, ensure};
use lab::{Launch, eventually, who_has};

use super::{ADDRESSES, NODES, TIMEOUT, addresses, cluster, expect_warning};

#[test]
fn a_new_address_is_not_taken_from_another_host() -> Result<()> {
    let control_plane = |launch: Launch| {
        launch.environment("cp_enable", "true").environment("address", "10.77.0.100")
    };
    cluster(control_plane)?.explain(|cluster| {
        cluster.expect_owner("10.77.0.100")?;
        let (foreign, address) = (cluster.lab.host("x1").clone(), ADDRESSES[0]);
        foreign.shell(&format!("ip address add {address}/32 dev eth0"))?;
        for node in NODES {
            cluster.agent(node).stop()?;
            cluster.agent(node).restart_with("address", address)?;
            cluster.agent(node).wait_ready()?;
        }
        // A holder that never answered does not vouch for the address.
        for _ in 0..2 {
            let holder = eventually(TIMEOUT, "a holder", || {
                cluster.server.holder("plndr-cp-lock")?.context("none")
            })?;
            expect_warning(
                cluster,
                &holder,
                &format!("{address} is already in use by {}", foreign.mac()),
            )?;
            ensure!(who_has(cluster.lab.host("c1"), addresses()[0])? == [foreign.mac()].into());
            cluster.agent(&holder).stop()?;
        }
        foreign.shell(&format!("ip address del {address}/32 dev eth0"))?;
        cluster.expect_owner(address)
    })
}

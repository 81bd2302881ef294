//! Port security and missing routes.

use anyhow::Result;
use lab::{Host, Lab};

use crate::run::addresses::{LINK_POOLS, POD_RANGES, ROUTED_POOLS, SERVICE_RANGES};

/// Port security, with the VIPs and the Pods as allowed address pairs.
pub(super) fn filter_sources(lab: &Lab, node: &Host) -> Result<()> {
    let port = node.name();
    let mac = node.mac();
    let v4 = format!("{}, {}, {}, {}", node.v4(), LINK_POOLS[0], ROUTED_POOLS[0], POD_RANGES[0]);
    let v6 = format!("{}, {}, {}, {}", node.v6(), LINK_POOLS[1], ROUTED_POOLS[1], POD_RANGES[1]);

    let table = format!(
        "table netdev port_security {{
             chain {port} {{
                 type filter hook ingress device {port} priority 0
                 ether saddr != {mac} drop
                 ip saddr != {{ {v4} }} drop
                 ip6 saddr != {{ ::, fe80::/10, {v6} }} drop
             }}
         }}\n"
    );
    lab.wire().feed(&["nft", "-f", "-"], &table)
}

pub(super) fn remove_default_routes(node: &Host) -> Result<()> {
    node.shell("ip -4 route delete default; ip -6 route delete default")?;

    // The node's own clients need a route to reach kube-proxy's rules.
    for range in [SERVICE_RANGES, ROUTED_POOLS].concat() {
        node.run(&["ip", "route", "add", range, "dev", "eth0"])?;
    }
    Ok(())
}

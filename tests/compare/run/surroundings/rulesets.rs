//! Loads a generated ruleset for the clients behind the router, in both families.

use std::fmt::Write as _;

use anyhow::Result;
use lab::{Lab, Rulesets};

use crate::plan::sequence::{Family, Round};
use crate::run::addresses::{Addresses, LINK_POOLS, NODE_NETWORKS, ROUTED_POOLS, TARGET_PORTS};
use crate::run::side::BANNED;

/// Replaces the ruleset of all nodes, and returns it.
pub(crate) fn load(lab: &Lab, seed: u64, round: u16, is_routed: bool) -> Result<String> {
    let addresses = Addresses { round, scenario: 0, is_routed };
    let mut text = String::new();
    for family in Family::ALL {
        let rulesets = rulesets(lab, addresses, family);
        writeln!(text, "{}\n{}", rulesets.clear(), rulesets.generate(seed))?;
    }

    for node in lab.nodes() {
        node.feed(&["nft", "-f", "-"], &text)?;
    }
    Ok(text)
}

fn rulesets(lab: &Lab, addresses: Addresses, family: Family) -> Rulesets {
    // The rules treat all scenarios alike, because a replay renumbers them.
    let mut vips = Vec::new();
    for scenario in 0..Round::MAX_SCENARIOS as u8 {
        vips.push(Addresses { scenario, ..addresses }.vip(0, family));
    }

    let banned = lab.host(BANNED).address_like(vips[0]);
    let prefix_length = if family == Family::V4 { 30 } else { 126 };
    let pools = if addresses.is_routed { ROUTED_POOLS } else { LINK_POOLS };
    let networks = if addresses.is_routed { ROUTED_POOLS } else { NODE_NETWORKS };

    Rulesets {
        client: lab.host("c2").address_like(banned),
        banned,
        banned_prefix: format!("{banned}/{prefix_length}"),
        vips,
        pool: pools[family as usize].to_owned(),
        network: networks[family as usize].to_owned(),
        port: addresses.port(0),
        target_ports: TARGET_PORTS.to_owned(),
    }
}

//! The status of peers and of the paths to them.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::Snapshot;
use crate::agent::state::State;
use crate::plan::{self, HopKind};
use crate::status::{Code, Condition, PeerPath, PeerStatus};
use crate::text::words::abridge;
use crate::view::{Hop, PathState, Probe};

pub(super) fn peers(state: &State) -> Vec<PeerStatus> {
    let mut probes = state.probes.borrow().clone();
    // The plan knows of a dead host before its probes time out.
    let silent = state.view.probes.iter().filter(|(_, it)| **it == Probe::Silent);
    probes.extend(silent.map(|(address, _)| (*address, Probe::Silent)));
    let roles = plan::peer_obstacles(&state.config, state.desired.dataplane.digest, &probes);
    let of = |(id, address, refusal): (&str, IpAddr, Option<String>)| {
        let node = state.desired.dataplane.nodes.get(id);
        let hop = node.and_then(|node| node.hop(address.is_ipv4()));
        let answer = match probes.get(&address) {
            Some(Probe::Answered(answer)) => Some(answer),
            _ => None,
        };
        let version = |[major, minor, patch]: [u8; 3]| format!("{major}.{minor}.{patch}");
        // Paths are those of the last plan, so that they agree with `way`.
        let planned = &state.view.probes;
        let peer = state.config.remote_peer(id);
        let verified = matches!(planned.get(&address), Some(Probe::Answered(it))
            if [it.paths.direct, it.paths.tunnel].contains(&PathState::Open)
                && it.paths.report.is_some_and(|report| !report.replies_blocked));
        // An agent that starts without an IPv6 VIP loads no IPv6 programs.
        let is_unused = address.is_ipv6()
            && state.desired.dataplane.vips.keys().next_back().is_none_or(IpAddr::is_ipv4)
            && peer.is_some_and(|peer| {
                peer.addresses.iter().any(|it| it.is_ipv4() && probes.contains_key(it))
            });
        PeerStatus {
            id: id.to_owned(),
            address,
            way: match hop.map(|hop| hop.through) {
                Some(HopKind::Link) => PeerPath::Link,
                Some(HopKind::Tunnel) => PeerPath::Tunnel,
                Some(HopKind::Nat) | None => PeerPath::None,
            },
            mtu: hop.map(|hop| hop.mtu),
            verified,
            degraded: peer.and_then(|peer| plan::degradation(planned, peer, address.is_ipv4())),
            // Only eBPF programs answer probes, and only they need an answer.
            reason: refusal
                .filter(|_| answer.is_some() || state.drivers.dataplane.unavailable.is_none())
                .filter(|_| !is_unused)
                .map(|reason| match state.view.hops.get(&address) {
                    Some(Hop::Unresolved { .. }) if answer.is_none() => {
                        format!("{id} is down or unreachable: {reason}")
                    }
                    _ => reason,
                })
                .or_else(|| {
                    let is_down =
                        matches!(state.view.hops.get(&address), Some(Hop::Unresolved { .. }));
                    (is_down && state.drivers.dataplane.has_rules())
                        .then(|| format!("{id} is down or unreachable"))
                }),
            version: answer.map(|answer| version(answer.version)),
            answered_ms: answer.map(|answer| answer.at.elapsed().as_millis() as u64),
        }
    };
    roles.into_iter().map(of).collect()
}

/// The nodes that are not listed as peers.
pub(super) fn agentless_notice(state: &State) -> Option<String> {
    let count = state.config.features.agentless_nodes.len();
    (count > 0).then(|| format!("nodes without an agent, which are not listed as peers: {count}"))
}

/// Only hosts with backends have a next hop.
pub(super) fn agentless_warning(state: &State) -> Option<String> {
    const MAX_NAMES: usize = 5;
    let is_down = |name: &&String| {
        let addresses = state.config.remote_peer(name).into_iter().flat_map(|it| &it.addresses);
        let mut hops = addresses.filter_map(|address| state.view.hops.get(address)).peekable();
        hops.peek().is_some() && hops.all(|hop| matches!(hop, Hop::Unresolved { .. }))
    };
    let down = Vec::from_iter(state.config.features.agentless_nodes.iter().filter(is_down));
    (!down.is_empty()).then(|| {
        let names = abridge(&down, MAX_NAMES);
        format!("nodes with Pods but no agent are down or unreachable: {names}; check them with `kubectl get nodes`")
    })
}

/// The addresses whose owner cannot send from a VIP. No other path helps their clients.
pub(in super::super) fn blocked_replies(
    snapshot: &Snapshot,
) -> impl Iterator<Item = (IpAddr, Condition)> {
    let (mut blocked, mut open) = (BTreeSet::new(), BTreeSet::new());
    for peer in &snapshot.config.remote_peers {
        for address in &peer.addresses {
            let Some(Probe::Answered(answer)) = snapshot.view.probes.get(address) else { continue };
            let [own, other] = [&snapshot.config.local_peer.id, &peer.id]
                .map(|id| (id.as_str(), address.is_ipv4()));
            blocked.extend(answer.paths.report.filter(|it| it.replies_blocked).map(|_| other));
            blocked.extend((answer.paths.from_vip == PathState::Blocked).then_some(own));
            open.extend((answer.paths.from_vip == PathState::Open).then_some(own));
        }
    }
    let blocked = &blocked - &open;
    snapshot.desired.dataplane.vips.iter().filter_map(move |(address, vip)| {
        let (owner, _) = blocked.get(&(vip.owner.as_deref()?, address.is_ipv4()))?;
        let evidence = format!(
            "the network drops packets with a VIP as their source address from the owner {owner}"
        );
        let fix = "allow the VIPs on its port, in the switch's or the cloud's port security";
        Some((*address, Code::RepliesBlocked.condition(address, evidence, fix)))
    })
}

//! The status of peers and of the paths to them.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::Snapshot;
use crate::agent::state::State;
use crate::config::Peer;
use crate::plan::{self, HopKind};
use crate::status::{Code, Condition, PeerPath, PeerStatus};
use crate::text::words::abridge;
use crate::view::{Hop, PathState, Probe, Probes, View};

/// The status of each address of each peer.
pub(super) fn peers(state: &State) -> Vec<PeerStatus> {
    // Start from the latest probe results. Ping reveals a failure sooner than probes do, and the last plan's view
    // includes it. So a host that is silent in that view counts as silent.
    let mut probes = state.probes.borrow().clone();
    for (address, probe) in &state.view.probes {
        if *probe == Probe::Silent {
            probes.insert(*address, Probe::Silent);
        }
    }

    // A peer is usable only if it shares this host's hash seed. `obstacle` says why packets cannot be forwarded to it.
    let seed_digest = state.desired.dataplane.digest;
    let mut all = Vec::new();
    for (id, address, obstacle) in plan::peer_obstacles(&state.config, seed_digest, &probes) {
        all.push(peer_status(state, &probes, id, address, obstacle));
    }
    all
}

/// Builds the status of the peer `id` at one of its addresses: how packets are forwarded to it, or why they cannot be.
/// `obstacle` is the problem that the probes have found, if any.
fn peer_status(
    state: &State,
    probes: &Probes,
    id: &str,
    address: IpAddr,
    obstacle: Option<String>,
) -> PeerStatus {
    let node = state.desired.dataplane.nodes.get(id);
    let hop = node.and_then(|node| node.hop(address.is_ipv4()));
    let answer = match probes.get(&address) {
        Some(Probe::Answered(answer)) => Some(answer),
        _ => None,
    };

    let hop_kind = hop.map(|hop| hop.through);
    let path = match hop_kind {
        Some(HopKind::Link) => PeerPath::Link,
        Some(HopKind::Tunnel) => PeerPath::Tunnel,
        // NAT is used for a host without an agent, so it is no path to a peer.
        Some(HopKind::Nat) | None => PeerPath::None,
    };

    // `path` comes from the last plan, so judge it by that plan's probe results instead of the latest ones.
    let is_path_verified = state.view.probes.get(&address).is_some_and(has_verified_path);
    let peer = state.config.remote_peer(id);
    let degradation =
        peer.and_then(|peer| plan::path_degradation(&state.view, peer, address.is_ipv4()));

    PeerStatus {
        id: id.to_owned(),
        address,
        way: path,
        mtu: hop.map(|hop| hop.mtu),
        verified: is_path_verified,
        degraded: degradation,
        reason: unusable_reason(state, probes, id, address, obstacle),
        version: answer.map(|answer| format_version(answer.version)),
        answered_ms: answer.map(|answer| answer.at.elapsed().as_millis() as u64),
    }
}

fn format_version([major, minor, patch]: [u8; 3]) -> String {
    format!("{major}.{minor}.{patch}")
}

/// Whether probes have shown that forwarded packets reach the peer, directly or through a tunnel, and that its replies
/// from a VIP are not dropped.
fn has_verified_path(probe: &Probe) -> bool {
    let Probe::Answered(answer) = probe else { return false };

    let paths = &answer.paths;
    let is_open = paths.direct == PathState::Open || paths.tunnel == PathState::Open;
    is_open && paths.report.is_some_and(|report| !report.replies_blocked)
}

/// Why this host cannot forward to the peer `id` at `address`. `obstacle` is what the probes have found.
fn unusable_reason(
    state: &State,
    probes: &Probes,
    id: &str,
    address: IpAddr,
    obstacle: Option<String>,
) -> Option<String> {
    let has_answered = matches!(probes.get(&address), Some(Probe::Answered(_)));
    let is_down = matches!(state.view.hops.get(&address), Some(Hop::Unresolved { .. }));

    // A problem in a peer's answer always counts. A missing answer means that the peer lacks eBPF programs, which
    // matters only if this host uses eBPF too. Neither counts for an unused address.
    let probe_matters = (has_answered || state.has_programs())
        && !is_unused_ipv6_address(state, probes, id, address);
    if probe_matters && let Some(obstacle) = obstacle {
        if is_down && !has_answered {
            return Some(format!("{id} is down or unreachable: {obstacle}"));
        }
        return Some(obstacle);
    }

    // With nftables, only an unresolved next hop shows that the peer is down.
    let uses_nftables = state.drivers.dataplane.has_rules();
    if is_down && uses_nftables {
        return Some(format!("{id} is down or unreachable"));
    }
    None
}

/// Whether `address` is an IPv6 address of the peer that no VIP needs. An agent that starts without an IPv6 VIP loads
/// no IPv6 programs, so only its IPv4 address answers.
fn is_unused_ipv6_address(state: &State, probes: &Probes, id: &str, address: IpAddr) -> bool {
    // The VIPs are sorted, with IPv6 addresses last.
    let has_ipv6_vip = state.desired.dataplane.vips.keys().next_back().is_some_and(IpAddr::is_ipv6);
    if address.is_ipv4() || has_ipv6_vip {
        return false;
    }

    let Some(peer) = state.config.remote_peer(id) else { return false };
    // The address is dispensable only if the peer is probed over IPv4 too.
    peer.addresses.iter().any(|other| other.is_ipv4() && probes.contains_key(other))
}

/// The nodes that are not listed as peers.
pub(super) fn agentless_nodes_notice(state: &State) -> Option<String> {
    let count = state.config.features.agentless_nodes.len();
    (count > 0).then(|| format!("nodes without an agent, which are not listed as peers: {count}"))
}

/// Warns of nodes that have Pods but no agent, and seem to be down because none of their next hops resolves. Next hops
/// are tracked only for hosts with backends.
pub(super) fn agentless_nodes_down_warning(state: &State) -> Option<String> {
    const MAX_NAMES: usize = 5;

    let mut down = Vec::new();
    for name in state.config.features.agentless_nodes.iter() {
        let Some(peer) = state.config.remote_peer(name) else { continue };
        if has_only_unresolved_hops(&state.view, peer) {
            down.push(name);
        }
    }
    if down.is_empty() {
        return None;
    }

    let names = abridge(&down, MAX_NAMES);
    Some(format!(
        "nodes with Pods but no agent are down or unreachable: {names}; check them with \
         `kubectl get nodes`"
    ))
}

/// Whether this host tracks some next hop to `peer`, and none of them resolves.
fn has_only_unresolved_hops(view: &View, peer: &Peer) -> bool {
    let mut hops = peer.addresses.iter().filter_map(|address| view.hops.get(address)).peekable();
    hops.peek().is_some() && hops.all(|hop| matches!(hop, Hop::Unresolved { .. }))
}

/// Returns a condition for each VIP whose owner cannot reply to clients, because the network drops its packets that
/// have a VIP as their source. No other forwarding path can work around that.
pub(in crate::agent) fn blocked_replies(
    snapshot: &Snapshot,
) -> impl Iterator<Item = (IpAddr, Condition)> {
    // A stateful firewall between peers suggests cloud security groups. These may drop the probes while replies do
    // reach the clients, so nothing is reported here. The firewall has a warning of its own.
    let may_have_security_groups = !snapshot.view.stateful_paths().is_empty();
    let blocked = if may_have_security_groups { BTreeSet::new() } else { blocked_hosts(snapshot) };

    snapshot.desired.dataplane.vips.iter().filter_map(move |(address, vip)| {
        let owner = vip.owner.as_deref()?;
        if !blocked.contains(&Sender::new(owner, address)) {
            return None;
        }

        let message = format!(
            "the network drops packets with a VIP as their source address from the owner {owner}"
        );
        let remedy = "allow the VIPs on its port, in the switch's or the cloud's port security";
        Some((*address, Code::RepliesBlocked.condition(address, message, remedy)))
    })
}

/// A host as the source of packets of one IP version.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Sender<'a> {
    host: &'a str,
    is_ipv4: bool,
}

impl<'a> Sender<'a> {
    fn new(host: &'a str, address: &IpAddr) -> Self {
        Self { host, is_ipv4: address.is_ipv4() }
    }
}

/// The hosts whose packets the network drops if they have a VIP as their source address, for each IP version.
///
/// Each peer reports its own result in its probe answers. This host's result comes from the probes that it sends. In
/// both cases, the probed address only selects the IP version.
fn blocked_hosts(snapshot: &Snapshot) -> BTreeSet<Sender<'_>> {
    let this_host = snapshot.config.local_peer.id.as_str();
    let mut blocked = BTreeSet::new();
    let mut unblocked = BTreeSet::new();

    for peer in &snapshot.config.remote_peers {
        for address in &peer.addresses {
            let Some(Probe::Answered(answer)) = snapshot.view.probes.get(address) else { continue };

            let peers_own_report = answer.paths.report;
            if peers_own_report.is_some_and(|report| report.replies_blocked) {
                blocked.insert(Sender::new(&peer.id, address));
            }

            let path_from_this_host = answer.paths.from_vip;
            if path_from_this_host == PathState::Blocked {
                blocked.insert(Sender::new(this_host, address));
            } else if path_from_this_host == PathState::Open {
                unblocked.insert(Sender::new(this_host, address));
            }
        }
    }

    // This host is not blocked if its packets from a VIP reach any peer.
    &blocked - &unblocked
}

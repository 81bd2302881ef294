//! The status of VIPs: owner, lease and conflicts.

use std::collections::BTreeMap;
use std::net::IpAddr;

use tokio::time::Instant;

use super::{Snapshot, routing};
use crate::agent::state::State;
use crate::plan;
use crate::status::history::owners::Changes;
use crate::status::{ConflictStatus, LeaseStatus, VipStatus};

/// Builds the status of each `planned` VIP. The plan also lists the host's own addresses that have balanced ports.
/// Those are no VIPs, and are skipped.
pub(super) fn vips<'a>(
    snapshot: &Snapshot,
    planned: impl Iterator<Item = (&'a IpAddr, &'a plan::Vip)>,
) -> Vec<VipStatus> {
    planned
        .filter(|(_, vip)| !vip.host_address)
        .map(|(address, vip)| vip_status(snapshot, address, vip))
        .collect()
}

/// Builds the status of one VIP: its owner, this host's lease on it, its route, its failovers and any address
/// conflicts.
///
/// `lease` is the ownership deadline in the kernel, while `lease_name` names the Kubernetes Lease. `held` means that
/// the address is on an interface, and `unassigned` that it is deliberately left off.
fn vip_status(snapshot: &Snapshot, address: &IpAddr, vip: &plan::Vip) -> VipStatus {
    let lease = lease_status(snapshot, address, vip);
    let route = routing::route(snapshot, address);

    // With anycast, all hosts announce the route.
    let is_anycast = route.as_ref().is_some_and(|route| route.everyone);

    let tunnel = snapshot.config.tunnel(address).map(|tunnel| &tunnel.name);
    let interface = tunnel.or(snapshot.config.interface_of(address));

    // A quorum member that reaches no majority cannot know the current owner.
    let owner = if snapshot.is_cut_off { None } else { vip.owner };
    let Changes { transitions, takeovers } = snapshot.owners.changes(address);

    // Where the kernel enforces ownership (`is_fenced`), the election's grant counts only while the kernel has a lease.
    let is_owned = vip.grant.is_some() && (lease.is_some() || !snapshot.is_fenced);

    VipStatus {
        address: *address,
        owned: is_owned,
        owner: owner.map(|owner| owner.to_string()),
        held: vip.held,
        unassigned: plan::is_unassigned(&snapshot.view, address),
        interface: interface.map_or("none", String::as_str).to_owned(),
        lease_name: if is_anycast { None } else { lease_name(snapshot, address) },
        route,
        lease,
        transitions,
        takeovers,
        conflicts: snapshot.conflicts.get(address).cloned().unwrap_or_default(),
    }
}

/// This host's lease on a VIP, with the time left before the kernel stops answering for it. `None` if it holds none.
fn lease_status(snapshot: &Snapshot, address: &IpAddr, vip: &plan::Vip) -> Option<LeaseStatus> {
    let epoch = vip.grant?.epoch;
    let remaining_ms = match snapshot.fence.remaining(address)? {
        // The lease never expires.
        u64::MAX => None,
        nanoseconds => Some(nanoseconds / 1_000_000),
    };
    Some(LeaseStatus { epoch, remaining_ms })
}

/// The name of the Kubernetes Lease through which the owner of `address` is elected: its own, or else the main one.
fn lease_name(snapshot: &Snapshot, address: &IpAddr) -> Option<String> {
    match snapshot.config.vips.lease(address) {
        Some(lease) => Some(lease.to_string()),
        None => snapshot.main_lease.clone(),
    }
}

/// The recent address conflicts of each VIP, one for each claim by another host.
pub(super) fn conflicts(state: &State) -> BTreeMap<IpAddr, Vec<ConflictStatus>> {
    let now = Instant::now();

    let mut all: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (claim, heard) in state.conflicts.recent(now) {
        let protocol = claim.by;
        let first_seen_ago = now.duration_since(heard.first);
        let last_seen_ago = now.duration_since(heard.last);
        all.entry(claim.address).or_default().push(ConflictStatus {
            mac: claim.mac.to_string(),
            peer: state.member_at(claim.mac).map(str::to_owned),
            interface: claim.interface.clone(),
            by: protocol.to_owned(),
            since_seconds: first_seen_ago.as_secs(),
            heard_seconds: last_seen_ago.as_secs(),
        });
    }
    all
}

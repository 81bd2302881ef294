//! The status of VIPs: owner, lease and conflicts.

use std::collections::BTreeMap;
use std::net::IpAddr;

use tokio::time::Instant;

use super::{Snapshot, routing};
use crate::agent::state::State;
use crate::plan;
use crate::status::history::owners::Changes;
use crate::status::{ConflictStatus, LeaseStatus, VipStatus};

pub(super) fn vips<'a>(
    snapshot: &Snapshot,
    planned: impl Iterator<Item = (&'a IpAddr, &'a plan::Vip)>,
) -> Vec<VipStatus> {
    let desired = planned.filter(|(_, vip)| !vip.host_address);
    let lease_name = |vip: &IpAddr| {
        let own = snapshot.config.vips.lease(vip).map(ToString::to_string);
        own.or_else(|| snapshot.main_lease.clone())
    };
    desired
        .map(|(address, vip)| {
            let lease =
                vip.grant.zip(snapshot.fence.remaining(address)).map(|(grant, nanoseconds)| {
                    LeaseStatus {
                        epoch: grant.epoch,
                        remaining_ms: (nanoseconds != u64::MAX).then_some(nanoseconds / 1_000_000),
                    }
                });
            let route = routing::route(snapshot, address);
            let tunnel = snapshot.config.tunnel(address).map(|it| &it.name);
            let is_elected = route.as_ref().is_none_or(|route| !route.everyone);
            let Changes { transitions, takeovers } = snapshot.owners.changes(address);
            VipStatus {
                address: *address,
                // Without a fence, the kernel holds no lease.
                owned: vip.grant.is_some() && (lease.is_some() || !snapshot.is_fenced),
                owner: vip.owner.map(|owner| owner.to_string()),
                held: vip.held,
                unassigned: plan::is_unassigned(&snapshot.view, address),
                interface: tunnel
                    .or(snapshot.config.interface_of(address))
                    .map_or("none", String::as_str)
                    .to_owned(),
                lease_name: lease_name(address).filter(|_| is_elected),
                route,
                lease,
                transitions,
                takeovers,
                conflicts: snapshot.conflicts.get(address).cloned().unwrap_or_default(),
            }
        })
        .collect()
}

pub(super) fn conflicts(state: &State) -> BTreeMap<IpAddr, Vec<ConflictStatus>> {
    let (now, mut all) = (Instant::now(), BTreeMap::<_, Vec<_>>::new());
    for (claim, heard) in state.conflicts.recent(now) {
        all.entry(claim.address).or_default().push(ConflictStatus {
            mac: claim.mac.to_string(),
            peer: state.member_at(claim.mac).map(str::to_owned),
            interface: claim.interface.clone(),
            by: claim.by.to_owned(),
            since_seconds: now.duration_since(heard.first).as_secs(),
            heard_seconds: now.duration_since(heard.last).as_secs(),
        });
    }
    all
}

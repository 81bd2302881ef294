//! Holder side of the grant protocol: turns the leader's grants into leases for the kernel.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use super::{GrantRequest, GrantResponse, Granted, Held};
use crate::cluster::{Assignment, Cluster, NodeId};
use crate::time::{Boot, shortened};

/// Ownership of a VIP during `since..until`, in this host's `CLOCK_BOOTTIME`. The kernel enforces it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    pub vip: IpAddr,
    pub since: Boot,
    /// End of ownership; 0 if the VIP is not owned.
    pub until: Boot,
    /// Epoch of the assignment.
    pub epoch: u64,
}

impl Lease {
    pub fn holds_at(&self, now: Boot) -> bool {
        self.since <= now && now < self.until
    }
}

/// The VIP leases of this host. The caller must write each returned lease to the kernel, in order, and confirm it
/// with [`Holder::written`]. This is the only way to become an owner.
#[derive(Clone, Debug)]
pub struct Holder {
    node: NodeId,
    fit: bool,
    reserve: bool,
    held: BTreeMap<IpAddr, Lease>,
    /// Per VIP, the newest epoch whose release has begun. It is never extended again.
    ended: BTreeMap<IpAddr, u64>,
    /// Per VIP, the newest epoch whose release is written to the kernel. Only these may be reported to the leader.
    released: BTreeMap<IpAddr, u64>,
}

impl Holder {
    pub fn new(node: NodeId) -> Self {
        Self {
            node,
            fit: true,
            reserve: false,
            held: BTreeMap::new(),
            ended: BTreeMap::new(),
            released: BTreeMap::new(),
        }
    }

    /// Sets whether this host can serve VIPs. The leader moves them off an ineligible host.
    pub fn set_eligible(&mut self, fit: bool) {
        self.fit = fit;
    }

    /// Sets whether other hosts are preferred when a VIP is placed.
    pub fn set_reserve(&mut self, reserve: bool) {
        self.reserve = reserve;
    }

    /// Builds a grant request. The caller must read the request's timestamp before this call.
    pub fn ask(&self, applied: u64) -> GrantRequest {
        let released = self.released.iter().map(|(vip, epoch)| Held { vip: *vip, epoch: *epoch });
        let Self { node, fit, reserve, .. } = *self;
        GrantRequest { node, fit, reserve, applied, released: released.collect() }
    }

    /// Handles the response to the request sent at `asked`, and returns the leases to write. `asked` must be recorded
    /// locally, never echoed by the leader: a late response may belong to a request from before a reboot. Only
    /// assignments that this host has applied (`cluster`) are accepted.
    pub fn answered(
        &mut self,
        asked: Boot,
        answer: &GrantResponse,
        cluster: &Cluster,
        now: Boot,
    ) -> Vec<Lease> {
        let mut leases = Vec::new();
        for held in &answer.release {
            if self.is_assigned(cluster, held) {
                leases.push(self.end(held.vip, held.epoch));
            }
        }

        for granted in &answer.granted {
            if let Some(lease) = self.extended_lease(granted, asked, cluster, now) {
                leases.push(lease);
            }
        }
        leases
    }

    /// The lease that follows from a grant. `None` if the grant is obsolete, or would not extend ownership.
    fn extended_lease(
        &self,
        granted: &Granted,
        asked: Boot,
        cluster: &Cluster,
        now: Boot,
    ) -> Option<Lease> {
        let held = &granted.held;
        let has_ended = self.ended.get(&held.vip).is_some_and(|epoch| *epoch >= held.epoch);
        if !self.is_assigned(cluster, held) || has_ended {
            return None;
        }

        // Count from the request's send time, so that network delay cannot extend the lease.
        let until = asked.plus(shortened(Duration::from_nanos(granted.remaining)));
        let last = self.held.get(&held.vip).filter(|last| last.epoch == held.epoch);
        if until <= now || last.is_some_and(|last| until <= last.until) {
            return None;
        }

        // An unbroken lease keeps its start time.
        let since = match last {
            Some(last) if last.holds_at(now) => last.since,
            _ => now,
        };
        Some(Lease { vip: held.vip, since, until, epoch: held.epoch })
    }

    /// Ends the leases whose assignments are no longer in `cluster`.
    pub fn applied(&mut self, cluster: &Cluster) -> Vec<Lease> {
        let held = self.held.values().filter(|lease| lease.until > Boot(0));
        let held = held.map(|lease| Held { vip: lease.vip, epoch: lease.epoch });
        let lost: Vec<_> = held.filter(|held| !self.is_assigned(cluster, held)).collect();
        lost.into_iter().map(|held| self.end(held.vip, held.epoch)).collect()
    }

    /// Confirms that `lease` was written to the kernel.
    pub fn written(&mut self, lease: Lease) {
        if lease.until == Boot(0) {
            raise(&mut self.released, lease.vip, lease.epoch);
        }
        self.held.insert(lease.vip, lease);
    }

    /// The leases that are valid at `now`.
    pub fn holding(&self, now: Boot) -> impl Iterator<Item = &Lease> {
        self.held.values().filter(move |lease| lease.holds_at(now))
    }

    fn is_assigned(&self, cluster: &Cluster, held: &Held) -> bool {
        let assignment = cluster.assignments.get(&held.vip);
        assignment == Some(&Assignment { node: self.node, epoch: held.epoch })
    }

    fn end(&mut self, vip: IpAddr, epoch: u64) -> Lease {
        raise(&mut self.ended, vip, epoch);
        Lease { vip, since: Boot(0), until: Boot(0), epoch }
    }
}

fn raise(epochs: &mut BTreeMap<IpAddr, u64>, vip: IpAddr, epoch: u64) {
    let newest = epochs.entry(vip).or_insert(epoch);
    *newest = (*newest).max(epoch);
}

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
    /// The lease that is written to the kernel to release `vip`. It is never valid.
    fn release(vip: IpAddr, epoch: u64) -> Self {
        Self { vip, since: Boot(0), until: Boot(0), epoch }
    }

    /// Whether writing this lease releases the VIP.
    pub(crate) fn is_release(&self) -> bool {
        self.until == Boot(0)
    }

    pub fn holds_at(&self, now: Boot) -> bool {
        self.since <= now && now < self.until
    }
}

/// The VIP leases of this host. The caller must write each returned lease to the kernel, in order, and confirm it
/// with [`Holder::written`]. This is the only way to become an owner.
#[derive(Clone, Debug)]
pub struct Holder {
    node: NodeId,
    is_eligible: bool,
    is_degraded: bool,
    /// Per VIP, the last lease that was written to the kernel. It may have expired, or be a release.
    last_written: BTreeMap<IpAddr, Lease>,
    /// Per VIP, the newest epoch whose release has begun. It is never extended again.
    release_begun_epochs: BTreeMap<IpAddr, u64>,
    /// Per VIP, the newest epoch whose release is written to the kernel. Only these may be reported to the leader.
    released_epochs: BTreeMap<IpAddr, u64>,
}

impl Holder {
    pub fn new(node: NodeId) -> Self {
        Self {
            node,
            is_eligible: true,
            is_degraded: false,
            last_written: BTreeMap::new(),
            release_begun_epochs: BTreeMap::new(),
            released_epochs: BTreeMap::new(),
        }
    }

    /// Sets whether this host can serve VIPs. The leader moves them off an ineligible host.
    pub fn set_eligible(&mut self, is_eligible: bool) {
        self.is_eligible = is_eligible;
    }

    /// Sets whether this host is degraded. A degraded host is only a reserve: it gets a VIP only if no other host can
    /// take it.
    pub fn set_reserve(&mut self, is_degraded: bool) {
        self.is_degraded = is_degraded;
    }

    /// Builds the request in which this host asks the leader for grants, the time-limited permissions to hold its VIPs.
    /// `applied_index` is the index of the last log entry that this host has applied.
    ///
    /// The caller must read the clock before this call, and pass that time to [`Holder::answered`] with the response.
    pub fn ask(&self, applied_index: u64) -> GrantRequest {
        // `Held` names an assignment by its VIP and epoch, here one that this host has released.
        let released =
            self.released_epochs.iter().map(|(vip, epoch)| Held { vip: *vip, epoch: *epoch });
        GrantRequest {
            node: self.node,
            fit: self.is_eligible,
            // A reserve host gets a VIP only if no other host can take it.
            reserve: self.is_degraded,
            applied: applied_index,
            released: released.collect(),
        }
    }

    /// Handles the leader's response to a grant request, and returns the leases to write to the kernel: an expired one
    /// for each VIP to release, and one with a later deadline for each grant. Assignments that are not in `cluster`,
    /// the state that this host has applied, are ignored.
    ///
    /// `sent_at` is this host's clock reading from before it sent the request. It must not be taken from the response,
    /// which may answer a request from before a reboot reset the clock.
    pub fn answered(
        &mut self,
        sent_at: Boot,
        response: &GrantResponse,
        cluster: &Cluster,
        now: Boot,
    ) -> Vec<Lease> {
        let mut leases = Vec::new();
        for held in &response.release {
            if self.is_assigned(cluster, held) {
                leases.push(self.begin_release(held.vip, held.epoch));
            }
        }

        for granted in &response.granted {
            if let Some(lease) = self.extended_lease(granted, sent_at, cluster, now) {
                leases.push(lease);
            }
        }
        leases
    }

    /// Converts a grant from the leader, which lasts for a duration, to a lease with a deadline on this host's clock.
    /// Returns `None` if the grant is for an outdated assignment of the VIP, or would not extend ownership.
    ///
    /// `sent_at` is when this host sent its request. All times count from boot.
    fn extended_lease(
        &self,
        granted: &Granted,
        sent_at: Boot,
        cluster: &Cluster,
        now: Boot,
    ) -> Option<Lease> {
        let assignment = &granted.held;
        let has_begun_release = self
            .release_begun_epochs
            .get(&assignment.vip)
            .is_some_and(|ended| *ended >= assignment.epoch);
        if !self.is_assigned(cluster, assignment) || has_begun_release {
            return None;
        }

        // Count from the request's send time, so that network delay cannot extend the lease.
        let duration_less_clock_drift = shortened(Duration::from_nanos(granted.remaining));
        let until = sent_at.plus(duration_less_clock_drift);
        let previous =
            self.last_written.get(&assignment.vip).filter(|lease| lease.epoch == assignment.epoch);
        if until <= now || previous.is_some_and(|previous| until <= previous.until) {
            return None;
        }

        // If the previous lease is still valid, the new one keeps its start time.
        let since = match previous {
            Some(previous) if previous.holds_at(now) => previous.since,
            _ => now,
        };
        Some(Lease { vip: assignment.vip, since, until, epoch: assignment.epoch })
    }

    /// Handles a newly applied `cluster` state: begins to release the VIPs that it no longer assigns to this host.
    /// Returns a release (an expired lease) for each, which the caller must write to the kernel.
    pub fn applied(&mut self, cluster: &Cluster) -> Vec<Lease> {
        let mut unassigned = Vec::new();
        for lease in self.last_written.values() {
            let held = Held { vip: lease.vip, epoch: lease.epoch };
            if !lease.is_release() && !self.is_assigned(cluster, &held) {
                unassigned.push(held);
            }
        }

        unassigned.into_iter().map(|held| self.begin_release(held.vip, held.epoch)).collect()
    }

    /// Confirms that `lease` was written to the kernel. If it is a release, grant requests report that from now on.
    pub fn written(&mut self, lease: Lease) {
        if lease.is_release() {
            record_newest_epoch(&mut self.released_epochs, lease.vip, lease.epoch);
        }
        self.last_written.insert(lease.vip, lease);
    }

    /// The leases that are valid at `now`.
    pub fn holding(&self, now: Boot) -> impl Iterator<Item = &Lease> {
        self.last_written.values().filter(move |lease| lease.holds_at(now))
    }

    fn is_assigned(&self, cluster: &Cluster, held: &Held) -> bool {
        let assignment = cluster.assignments.get(&held.vip);
        assignment == Some(&Assignment { node: self.node, epoch: held.epoch })
    }

    /// Stops extending `epoch` of `vip` for good, and returns the lease that releases it in the kernel.
    fn begin_release(&mut self, vip: IpAddr, epoch: u64) -> Lease {
        record_newest_epoch(&mut self.release_begun_epochs, vip, epoch);
        Lease::release(vip, epoch)
    }
}

fn record_newest_epoch(epochs: &mut BTreeMap<IpAddr, u64>, vip: IpAddr, epoch: u64) {
    let newest = epochs.entry(vip).or_insert(epoch);
    *newest = (*newest).max(epoch);
}

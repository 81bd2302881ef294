//! Shares a [`Group`] between the elections of all Leases and the task that does its I/O.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::{Group, LeaseId};

/// A handle to a [`Group`]. Clones share it.
#[derive(Clone, Debug)]
pub struct SharedGroup(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    state: Mutex<State>,
    /// The group's next message or check is due earlier than before.
    io_task_wakeup: Notify,
}

#[derive(Debug)]
struct State {
    group: Group,
    elections: BTreeMap<LeaseId, Arc<Notify>>,
}

impl SharedGroup {
    pub fn new(group: Group) -> Self {
        let state = Mutex::new(State { group, elections: BTreeMap::new() });
        Self(Arc::new(Inner { state, io_task_wakeup: Notify::new() }))
    }

    /// Runs `access` on the locked group. Then wakes the elections whose Leases it has affected,
    /// and the group's I/O task if that has new or earlier work.
    pub fn with<T>(&self, access: impl FnOnce(&mut Group) -> T) -> T {
        let State { group, elections } = &mut *self.0.state.lock();
        let previous_io_deadline = group.wake();
        let result = access(group);

        for lease in group.take_changed() {
            if let Some(election) = elections.get(&lease) {
                election.notify_one();
            }
        }

        let has_new_probe_targets = std::mem::take(&mut group.has_new_probe_targets);
        let io_deadline = group.wake();
        if has_new_probe_targets || io_deadline < previous_io_deadline {
            self.0.io_task_wakeup.notify_one();
        }
        result
    }

    /// Waits until the group's next deadline (see [`Group::wake`]) has become earlier, or this host has other nodes to
    /// monitor. Cancel safe.
    pub async fn rescheduled(&self) {
        self.0.io_task_wakeup.notified().await;
    }

    /// Registers the election of a Lease, replacing one that is still stopping.
    pub(super) fn join(&self, lease: LeaseId) -> Membership {
        let changed = Arc::new(Notify::new());
        self.0.state.lock().elections.insert(lease, Arc::clone(&changed));
        Membership { shared: self.clone(), lease, changed }
    }
}

/// One election's place in the group. Dropping it ends the election's claims without releasing the Lease.
#[derive(Debug)]
pub(super) struct Membership {
    shared: SharedGroup,
    lease: LeaseId,
    changed: Arc<Notify>,
}

impl Membership {
    /// Runs `access` on the shared group.
    ///
    /// If a newer election for the same Lease has replaced this one, `access` gets an empty group instead. The old
    /// election can then only finish its release.
    pub(super) fn with<T>(&self, access: impl FnOnce(&mut Group) -> T) -> T {
        let is_current = self.is_current(&self.shared.0.state.lock());
        if is_current { self.shared.with(access) } else { access(&mut Group::new(String::new())) }
    }

    /// Waits until the group has news for this election. Cancel safe.
    pub(super) async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Whether no newer election for the same Lease has replaced this one. Each election registers a notifier of its
    /// own, so the notifier's address identifies it.
    fn is_current(&self, state: &State) -> bool {
        state
            .elections
            .get(&self.lease)
            .is_some_and(|registered_notifier| Arc::ptr_eq(registered_notifier, &self.changed))
    }
}

impl Drop for Membership {
    /// Removes this election from the group, unless a newer election for the same Lease has
    /// replaced it.
    fn drop(&mut self) {
        let mut state = self.shared.0.state.lock();
        if self.is_current(&state) {
            state.elections.remove(&self.lease);
            state.group.leave(self.lease);
        }
    }
}

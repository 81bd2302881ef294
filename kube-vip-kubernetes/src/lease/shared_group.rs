//! Shares a [`Group`] between the elections of all Leases and the task that does its I/O.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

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
        let State { group, elections } = &mut *self.lock();
        // `wake` returns when the I/O task has to run next.
        let previous_deadline = group.wake();
        let result = access(group);

        for lease in group.take_changed() {
            if let Some(election) = elections.get(&lease) {
                election.notify_one();
            }
        }

        let has_new_probe_targets = std::mem::take(&mut group.has_new_probe_targets);
        if has_new_probe_targets || group.wake() < previous_deadline {
            self.0.io_task_wakeup.notify_one();
        }
        result
    }

    /// Waits until [`Group::wake`] has moved forward, or this host has other nodes to monitor. Cancel safe.
    pub async fn rescheduled(&self) {
        self.0.io_task_wakeup.notified().await;
    }

    /// Registers the election of a Lease, replacing one that is still stopping.
    pub(super) fn join(&self, lease: LeaseId) -> Membership {
        let changed = Arc::new(Notify::new());
        self.lock().elections.insert(lease, Arc::clone(&changed));
        Membership { shared: self.clone(), lease, changed }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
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
    /// Gives an election that has been replaced a group of its own, in which it can only finish its release.
    pub(super) fn with<T>(&self, access: impl FnOnce(&mut Group) -> T) -> T {
        let is_current = self.is_current(&self.shared.lock());
        if is_current { self.shared.with(access) } else { access(&mut Group::new(String::new())) }
    }

    /// Waits until the group has news for this election. Cancel safe.
    pub(super) async fn changed(&self) {
        self.changed.notified().await;
    }

    fn is_current(&self, state: &State) -> bool {
        state.elections.get(&self.lease).is_some_and(|changed| Arc::ptr_eq(changed, &self.changed))
    }
}

impl Drop for Membership {
    /// Removes this election from the group, unless a newer election for the same Lease has
    /// replaced it.
    fn drop(&mut self) {
        let mut state = self.shared.lock();
        if self.is_current(&state) {
            state.elections.remove(&self.lease);
            state.group.leave(self.lease);
        }
    }
}

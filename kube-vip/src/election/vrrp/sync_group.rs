//! Lets the tasks of a sync group see each other's condition, so that all its groups have one master.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tokio::sync::watch;

/// From worst to best.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Readiness {
    /// With the group's name.
    Fault(String),
    /// It is starting, or follows another master.
    Waiting,
    Ready,
}

/// Each task's sync group and condition.
pub(super) type Board = watch::Sender<BTreeMap<u64, Entry>>;

#[derive(Clone, PartialEq, Eq)]
pub(super) struct Entry {
    sync_group: Option<String>,
    readiness: Readiness,
}

pub(super) struct Member {
    key: u64,
    board: Board,
    entries: watch::Receiver<BTreeMap<u64, Entry>>,
}

impl Member {
    /// Adds an entry for one VRRP group to the `board`, on which the groups of a sync group see each other's readiness.
    /// It starts as waiting.
    pub(super) fn join(board: &Board, sync_group: Option<String>) -> Self {
        let key = board.borrow().last_key_value().map_or(0, |(key, _)| key + 1);
        let member = Self { key, board: board.clone(), entries: board.subscribe() };
        member.publish(sync_group, Readiness::Waiting);
        member
    }

    /// Updates this VRRP group's entry on the `board`, a map in which all groups on this host see each other's
    /// readiness.
    ///
    /// The other groups are woken only if the entry has changed, and is or was in a sync group. The first entry, which
    /// [`Self::join`] adds, wakes nobody.
    pub(super) fn publish(&self, sync_group: Option<String>, readiness: Readiness) {
        let new = Entry { sync_group, readiness };
        self.board.send_if_modified(|entries| {
            let Some(old) = entries.insert(self.key, new.clone()) else { return false };
            let concerns_others = old.sync_group.is_some() || new.sync_group.is_some();
            old != new && concerns_others
        });
    }

    pub(super) fn readiness(&self) -> Option<Readiness> {
        self.board.borrow().get(&self.key).map(|entry| entry.readiness.clone())
    }

    /// The worst readiness among the other VRRP groups in `sync_group`; `Ready` if there are none. Marks the groups'
    /// entries as seen, so that [`Self::changed`] waits for the next change.
    pub(super) fn worst_readiness_of_others(&mut self, sync_group: Option<&String>) -> Readiness {
        let entries = self.entries.borrow_and_update();
        if sync_group.is_none() {
            return Readiness::Ready;
        }

        let mut worst = Readiness::Ready;
        for (key, entry) in entries.iter() {
            if *key != self.key && entry.sync_group.as_ref() == sync_group {
                worst = worst.min(entry.readiness.clone());
            }
        }
        worst
    }

    pub(super) async fn changed(&mut self) {
        let _ = self.entries.changed().await;
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.board.send_modify(|entries| {
            entries.remove(&self.key);
        });
    }
}

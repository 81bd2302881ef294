//! The released forms of [`history`](crate::history), whose node indices are bytes.
#![expect(deprecated, reason = "the items refer to each other")]

use crate::history::{History, Past, PreviousSlot, to_reporter};
use crate::table::Slot;

#[deprecated = "limited to 251 hosts"]
pub type Hosts = [bool; Slot::MAX_NODES as usize];

#[deprecated = "limited to 251 hosts"]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OldSlot {
    pub past: Past,
    pub node: u8,
    pub was_here: bool,
}

impl OldSlot {
    pub const fn new(slot: Slot) -> Self {
        Self { past: Past::NONE, node: slot.node() as u8, was_here: false }
    }
}

impl Past {
    #[deprecated = "limited to 251 hosts"]
    pub fn names(self, node: u8) -> bool {
        History::from(self).names(node.into())
    }

    #[deprecated = "limited to 251 hosts"]
    #[must_use]
    pub fn after(self, old: u8, new: u8, kept: impl Fn(u8) -> bool) -> Self {
        History::from(self).after(old.into(), new.into(), |node| kept(node as u8)).into()
    }
}

/// Computes each slot's history of previous hosts for a new table, and returns whether any slot has one.
///
/// `slots` is the new table, and `old` is the table that it replaces. This writes the histories to `histories`, and
/// sets the history flags in `slots`. Only `kept_hosts` can stay in a history.
///
/// `nat_hops` are the next hops of NAT backends. This host tracks their flows itself, so a slot that leaves one is
/// flagged as having had connections here.
#[deprecated = "limited to 251 hosts"]
pub fn follow(
    slots: &mut [Slot],
    old: &[OldSlot],
    histories: &mut [Past],
    kept_hosts: &Hosts,
    nat_hops: &Hosts,
) -> bool {
    for ((slot, old), past) in slots.iter_mut().zip(old).zip(&mut *histories) {
        let previous_slot = PreviousSlot {
            history: old.past.into(),
            node: old.node.into(),
            was_here: old.was_here,
        };
        let is_kept = |node| contains(kept_hosts, node);
        let is_hop = |node| contains(nat_hops, node);
        *past = previous_slot.follow(slot, slot.node(), is_kept, is_hop);
    }

    histories.iter().any(|past| past.is_some())
}

fn contains(hosts: &Hosts, node: u16) -> bool {
    hosts.get(usize::from(node)) == Some(&true)
}

#[deprecated = "limited to 251 hosts"]
pub fn straight(position: u8, reporter: u8) -> Option<(u8, u8)> {
    to_reporter(position, reporter.into()).map(|(node, position)| (node as u8, position))
}

/// Returns the next host to ask for an unknown connection, and the new attempt number; `None` if there is none.
///
/// This is `History::next` for one-byte node indices. The candidates are the slot's `current_host` and its previous
/// hosts in `past`, the packed form of a `History`. All hosts try them in the same cyclic order: `own_rank` is this
/// host's place in it, and `rank` returns another host's.
#[deprecated = "limited to 251 hosts"]
pub fn next(
    attempt: u8,
    own_rank: u32,
    current_host: u8,
    past: Past,
    rank: impl Fn(u8) -> Option<u32>,
) -> Option<(u8, u8)> {
    let history = History::from(past);
    let (node, next_attempt) =
        history.next(attempt, own_rank, current_host.into(), |node| rank(node as u8))?;
    Some((node as u8, next_attempt))
}

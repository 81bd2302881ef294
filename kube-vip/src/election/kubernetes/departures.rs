//! Tracks the addresses that have left this node's configuration while another agent still answers for them. No I/O.
//!
//! Agents see an edit at different times. If the address goes to another program, such as MetalLB's speaker, a standby
//! that lifted its fence first would let that program answer beside the owner.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use tokio::time::Instant;

/// The time until which each address waits for its owner.
#[derive(Default)]
pub(super) struct Departures {
    deadlines: BTreeMap<IpAddr, Instant>,
}

impl Departures {
    pub(super) fn is_empty(&self) -> bool {
        self.deadlines.is_empty()
    }

    pub(super) fn addresses(&self) -> BTreeSet<IpAddr> {
        self.deadlines.keys().copied().collect()
    }

    /// Starts waiting for another agent to give up `address`, which has left the configuration. The wait ends at
    /// `until` at the latest, because a dead agent never gives it up.
    pub(super) fn add(&mut self, address: IpAddr, until: Instant) {
        self.deadlines.insert(address, until);
    }

    pub(super) fn remove(&mut self, address: &IpAddr) {
        self.deadlines.remove(address);
    }

    /// Stops waiting for each removed address whose deadline has passed, or that no other agent claims any more.
    pub(super) fn update(&mut self, claimed_by_others: &BTreeSet<IpAddr>, now: Instant) {
        self.deadlines.retain(|address, until| now < *until && claimed_by_others.contains(address));
    }

    /// The time until the first wait for a removed address expires; `None` if there is none.
    pub(super) fn time_until_change(&self, now: Instant) -> Option<Duration> {
        let earliest = self.deadlines.values().min()?;
        Some(earliest.saturating_duration_since(now))
    }
}

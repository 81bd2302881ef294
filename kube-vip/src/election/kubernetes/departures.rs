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
pub(super) struct Departures(BTreeMap<IpAddr, Instant>);

impl Departures {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn addresses(&self) -> BTreeSet<IpAddr> {
        self.0.keys().copied().collect()
    }

    /// A dead owner never removes its claim, so the wait ends at `until` in any case.
    pub(super) fn add(&mut self, address: IpAddr, until: Instant) {
        self.0.insert(address, until);
    }

    pub(super) fn remove(&mut self, address: &IpAddr) {
        self.0.remove(address);
    }

    /// Forgets the addresses that no other agent claims any more.
    pub(super) fn update(&mut self, claimed_by_others: &BTreeSet<IpAddr>, now: Instant) {
        self.0.retain(|address, until| now < *until && claimed_by_others.contains(address));
    }

    pub(super) fn time_until_change(&self, now: Instant) -> Option<Duration> {
        let earliest = self.0.values().min()?;
        Some(earliest.saturating_duration_since(now))
    }
}

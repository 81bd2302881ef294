//! Tracks which control-plane addresses have passed conflict detection on any node.
//!
//! The main Lease carries the list, so a failover needs no probe while a changed `address` gets one.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use kube_vip_kubernetes::lease::Snapshot;

/// Whether each control-plane address has passed conflict detection. Clones share the state.
#[derive(Clone, Default)]
pub(super) struct Verified(Arc<Mutex<BTreeMap<IpAddr, bool>>>);

impl Verified {
    pub(super) fn configure<'a>(&self, addresses: impl Iterator<Item = &'a IpAddr>) {
        let mut known = self.lock();
        *known = addresses.map(|it| (*it, known.get(it) == Some(&true))).collect();
    }

    /// A legacy holder keeps no list, and a probe could not tell it from a foreign host.
    pub(super) fn observe(&self, lease: &Snapshot) {
        self.mark(|address| lease.is_legacy || lease.verified.contains(address));
    }

    pub(super) fn mark(&self, has_passed: impl Fn(&IpAddr) -> bool) {
        self.lock()
            .iter_mut()
            .for_each(|(address, is_verified)| *is_verified |= has_passed(address));
    }

    pub(super) fn get(&self, address: &IpAddr) -> Option<bool> {
        self.lock().get(address).copied()
    }

    /// The verified addresses; `None` if there are no control-plane addresses.
    pub(super) fn addresses(&self) -> Option<BTreeSet<IpAddr>> {
        let known = self.lock();
        let verified =
            known.iter().filter_map(|(address, is_verified)| is_verified.then_some(*address));
        (!known.is_empty()).then(|| verified.collect())
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<IpAddr, bool>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

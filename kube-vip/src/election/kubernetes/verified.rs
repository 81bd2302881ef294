//! Tracks which control-plane addresses have passed conflict detection on any node.
//!
//! The main Lease carries the list, so a failover needs no probe while a changed `address` gets one.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use kube_vip_kubernetes::lease::Snapshot;
use parking_lot::Mutex;

/// Whether each control-plane address has passed conflict detection. Clones share the state.
#[derive(Clone, Default)]
pub(super) struct Verified {
    shared: Arc<Mutex<BTreeMap<IpAddr, bool>>>,
}

impl Verified {
    /// Sets the control plane's addresses. Those that have already passed conflict detection keep that state.
    pub(super) fn configure<'a>(&self, addresses: impl Iterator<Item = &'a IpAddr>) {
        let mut known = self.shared.lock();
        let previous = std::mem::take(&mut *known);
        for address in addresses {
            let is_verified = previous.get(address) == Some(&true);
            known.insert(*address, is_verified);
        }
    }

    /// Marks the addresses that the main Lease lists as having passed conflict detection.
    ///
    /// Go kube-vip keeps no such list. If it is the holder, every address is marked, because
    /// a probe would mistake that holder for a conflicting host.
    pub(super) fn observe(&self, lease: &Snapshot) {
        self.mark_passed(|address| lease.is_legacy || lease.verified.contains(address));
    }

    /// Marks each address for which `has_passed` is true as having passed conflict detection. Never removes a mark.
    pub(super) fn mark_passed(&self, has_passed: impl Fn(&IpAddr) -> bool) {
        for (address, is_verified) in self.shared.lock().iter_mut() {
            *is_verified |= has_passed(address);
        }
    }

    /// Whether `address` has passed conflict detection; `None` if it is not a control-plane address.
    pub(super) fn get(&self, address: &IpAddr) -> Option<bool> {
        self.shared.lock().get(address).copied()
    }

    /// The addresses that have passed conflict detection; `None` if there are no control-plane addresses.
    pub(super) fn addresses(&self) -> Option<BTreeSet<IpAddr>> {
        let known = self.shared.lock();
        if known.is_empty() {
            return None;
        }

        let verified = known.iter().filter(|(_, is_verified)| **is_verified);
        Some(verified.map(|(address, _)| *address).collect())
    }
}

//! What is known of each address of a peer, and which one is probed next. Performs no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use kube_vip_kubernetes::lease::Liveness;
use tokio::time::Instant;

use super::Results;
use super::heartbeat::Heartbeat;
use super::peer_state::PeerState;
use crate::view::{Probes, StatefulPaths, Target};

#[derive(Default)]
pub(super) struct Table {
    peers: BTreeMap<IpAddr, Peer>,
    queue: BTreeSet<(Instant, IpAddr)>,
    /// The rows that were borrowed mutably since the last [`Self::commit`].
    touched: BTreeSet<IpAddr>,
}

/// A row without either part is removed.
#[derive(Default)]
pub(super) struct Peer {
    pub(super) heartbeat: Option<Heartbeat>,
    pub(super) probed: Option<ProbedPeer>,
    /// Its place in the queue.
    due: Option<Instant>,
}

pub(super) struct ProbedPeer {
    pub(super) target: Target,
    pub(super) state: PeerState,
}

impl Table {
    /// Returns a peer's entry, creating it if necessary. Also marks it as `touched`, so that the next [`Self::commit`]
    /// reschedules the peer and publishes its state.
    pub(super) fn get_or_insert(&mut self, address: IpAddr) -> &mut Peer {
        self.touched.insert(address);
        self.peers.entry(address).or_default()
    }

    /// Returns a peer's entry, and notes that it may change, so that the next [`Self::commit`] covers it.
    pub(super) fn get_mut(&mut self, address: IpAddr) -> Option<&mut Peer> {
        let peer = self.peers.get_mut(&address)?;
        self.touched.insert(address);
        Some(peer)
    }

    pub(super) fn heartbeat_mut(&mut self, address: IpAddr) -> Option<&mut Heartbeat> {
        self.get_mut(address)?.heartbeat.as_mut()
    }

    pub(super) fn probed_peer_mut(&mut self, address: IpAddr) -> Option<&mut ProbedPeer> {
        self.get_mut(address)?.probed.as_mut()
    }

    /// Yields all entries. Also marks them as `touched`, so that the next [`Self::commit`] reschedules the peers and
    /// publishes their state.
    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = (&IpAddr, &mut Peer)> {
        self.touched.extend(self.peers.keys());
        self.peers.iter_mut()
    }

    pub(super) fn probed_peers(&self) -> impl Iterator<Item = (IpAddr, &ProbedPeer)> {
        self.peers.iter().filter_map(|(address, peer)| Some((*address, peer.probed.as_ref()?)))
    }

    pub(super) fn next_due(&self) -> Option<Instant> {
        self.queue.first().map(|(due, _)| *due)
    }

    pub(super) fn due_addresses(&self, now: Instant) -> Vec<IpAddr> {
        self.queue.iter().take_while(|(due, _)| *due <= now).map(|(_, address)| *address).collect()
    }

    /// For each peer whose entry may have changed since the last call, updates the time of its next probe and publishes
    /// its state to `results`.
    pub(super) fn commit(&mut self, results: &Results, now: Instant) {
        let touched = std::mem::take(&mut self.touched);
        for address in &touched {
            self.reschedule(*address);
        }

        // Publish the stateful firewalls before the probe results. Otherwise a reader could see that a new peer
        // answers, and use it without knowing that a firewall is in the way.
        results
            .stateful_paths
            .send_if_modified(|paths| self.update_stateful_paths(&touched, paths));
        results.probes.send_if_modified(|probes| self.update_probes(&touched, probes));
        results.liveness.send_if_modified(|liveness| self.update_liveness(&touched, liveness));
        results.down.send_if_modified(|down| self.update_down(&touched, down, now));
    }

    /// Moves a peer to its place in the queue, which is sorted by the time of the next heartbeat or probe. A peer that
    /// gets neither is removed from the table.
    fn reschedule(&mut self, address: IpAddr) {
        let Some(peer) = self.peers.get_mut(&address) else { return };
        if let Some(due) = peer.due {
            self.queue.remove(&(due, address));
        }

        let heartbeat = peer.heartbeat.as_ref().map(|heartbeat| heartbeat.due);
        let probe = peer.probed.as_ref().map(|probed| probed.state.next_timer());
        peer.due = [heartbeat, probe].into_iter().flatten().min();

        if let Some(due) = peer.due {
            self.queue.insert((due, address));
        } else {
            self.peers.remove(&address);
        }
    }

    /// Copies the probe status of the peers at `addresses` into `probes`, and removes those that are no longer probed.
    /// Returns whether any status has changed in more than its timestamp.
    fn update_probes(&self, addresses: &BTreeSet<IpAddr>, probes: &mut Probes) -> bool {
        let mut has_changed = false;
        for address in addresses {
            let probed_peer = self.peers.get(address).and_then(|peer| peer.probed.as_ref());
            has_changed |= match probed_peer.map(|peer| peer.state.status()) {
                Some(new) => {
                    let old = probes.insert(*address, new);
                    // `says` is a comparison that ignores timestamps.
                    let is_same_result = old.is_some_and(|old| old.says(&new));
                    !is_same_result
                }
                None => probes.remove(address).is_some(),
            };
        }
        has_changed
    }

    /// Updates the entries for `addresses` in `paths`, which lists the peers with a stateful firewall at either end of
    /// the path to them. Returns whether anything has changed.
    fn update_stateful_paths(
        &self,
        addresses: &BTreeSet<IpAddr>,
        paths: &mut StatefulPaths,
    ) -> bool {
        let mut has_changed = false;
        for address in addresses {
            let probed = self.peers.get(address).and_then(|peer| peer.probed.as_ref());
            let firewalls =
                probed.map(|probed| probed.state.stateful_firewalls()).unwrap_or_default();

            if firewalls.here || firewalls.at_peer {
                has_changed |= paths.insert(*address, firewalls) != Some(firewalls);
            } else {
                has_changed |= paths.remove(address).is_some();
            }
        }
        has_changed
    }

    /// Copies the liveness of the hosts at `addresses` into `liveness`. Hosts whose heartbeats are too rare for an
    /// election are removed instead. Returns whether anything has changed.
    fn update_liveness(
        &self,
        addresses: &BTreeSet<IpAddr>,
        liveness: &mut BTreeMap<IpAddr, Liveness>,
    ) -> bool {
        let mut has_changed = false;
        for address in addresses {
            let heartbeat =
                self.heartbeat(address).filter(|heartbeat| heartbeat.rate.is_used_by_election);
            has_changed |= match heartbeat.map(Heartbeat::liveness) {
                Some(new) => liveness.insert(*address, new) != Some(new),
                None => liveness.remove(address).is_some(),
            };
        }
        has_changed
    }

    /// Updates the entries for `addresses` in `down`, which lists the hosts that answer no heartbeats, and since when.
    /// Returns whether anything has changed.
    fn update_down(
        &self,
        addresses: &BTreeSet<IpAddr>,
        down: &mut BTreeMap<IpAddr, Instant>,
        now: Instant,
    ) -> bool {
        let mut has_changed = false;
        for address in addresses {
            let is_down = self.heartbeat(address).is_some_and(Heartbeat::is_silent);
            has_changed |= is_down != down.contains_key(address);

            if is_down {
                down.entry(*address).or_insert(now);
            } else {
                down.remove(address);
            }
        }
        has_changed
    }

    fn heartbeat(&self, address: &IpAddr) -> Option<&Heartbeat> {
        self.peers.get(address)?.heartbeat.as_ref()
    }
}

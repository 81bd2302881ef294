//! Keeps a UDP port's local Pods for a moment after they were replaced by some on a node that had none.
//!
//! While the tables differ, the old and the new Pods' hosts each send new flows to the other. TCP retransmits, but a
//! DNS request would be lost. The old Pods get no slot, so only a peer with the old table can reach them.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use kube_vip_common::node::THIS_NODE;

use crate::config::TransportAddr;
use crate::drivers::dataplane::ebpf::tables::{Entry, TableSpec};

/// The time that all hosts have to apply a change.
const CONVERGENCE_TIME: Duration = Duration::from_secs(2);

/// The kept backends of each frontend, with their deadline.
#[derive(Default)]
pub(super) struct Replaced {
    backends: BTreeMap<TransportAddr, (Vec<Entry>, Instant)>,
}

impl Replaced {
    /// The backends to add to a table that changes from `previous` to `entries`.
    pub(super) fn keep(
        &mut self,
        port: TransportAddr,
        previous: &TableSpec,
        entries: &[Entry],
        now: Instant,
    ) -> Vec<Entry> {
        let is_elsewhere =
            !entries.is_empty() && entries.iter().all(|entry| entry.node != THIS_NODE);
        if let Some((kept, _)) = self.backends.get_mut(&port) {
            // A backend that has left the table has lost its id.
            kept.retain(|entry| is_elsewhere && previous.entries().any(|old| old == *entry));
            return kept.clone();
        }

        let lost_local_pods = is_elsewhere && has_backend_on(previous, THIS_NODE);
        let moved_to_new_host =
            lost_local_pods && entries.iter().any(|entry| !has_backend_on(previous, entry.node));
        if !moved_to_new_host {
            return Vec::new();
        }

        let local = previous.entries().filter(|entry| entry.node == THIS_NODE && entry.weight > 0);
        let kept: Vec<_> = local.map(|entry| Entry { weight: 0, ..entry }).collect();
        if !kept.is_empty() {
            self.backends.insert(port, (kept.clone(), now + CONVERGENCE_TIME));
        }
        kept
    }

    /// Forgets the backends whose time is over, and returns their frontends.
    pub(super) fn expire(&mut self, now: Instant) -> Vec<TransportAddr> {
        let expired = self.backends.extract_if(.., |_, (_, deadline)| *deadline <= now);
        expired.map(|(port, _)| port).collect()
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.backends.values().map(|(_, deadline)| *deadline).min()
    }
}

fn has_backend_on(table: &TableSpec, node: u16) -> bool {
    table.entries().any(|entry| entry.node == node)
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv4Addr};

    use super::*;
    use crate::config::{Protocol, TableSize};

    const PORT: TransportAddr = (IpAddr::V4(Ipv4Addr::new(10, 0, 0, 100)), 53, Protocol::Udp);

    fn pod_on(node: u16) -> Entry {
        let address = [10, 244, node as u8, 2].into();
        Entry { address, port: 53, weight: 1, is_down: false, backend: node.into(), node }
    }

    fn table(entries: &[Entry]) -> TableSpec {
        TableSpec::new(TableSize::S251, 0, entries, None)
    }

    #[test]
    fn a_replaced_pod_stays_without_slots_until_the_hosts_have_converged() {
        let now = Instant::now();
        let mut replaced = Replaced::default();
        let kept = replaced.keep(PORT, &table(&[pod_on(THIS_NODE)]), &[pod_on(2)], now);
        assert_eq!(kept, [Entry { weight: 0, ..pod_on(THIS_NODE) }]);

        assert!(replaced.expire(now).is_empty());
        assert_eq!(replaced.expire(now + CONVERGENCE_TIME), [PORT]);
        assert!(replaced.keep(PORT, &table(&[pod_on(2), kept[0]]), &[pod_on(2)], now).is_empty());
    }

    #[test]
    fn a_replaced_pod_stays_although_a_third_host_keeps_a_pod() {
        let previous = table(&[pod_on(THIS_NODE), pod_on(2)]);
        let kept =
            Replaced::default().keep(PORT, &previous, &[pod_on(2), pod_on(3)], Instant::now());
        assert_eq!(kept, [Entry { weight: 0, ..pod_on(THIS_NODE) }]);
    }

    #[test]
    fn a_scale_down_keeps_no_pod() {
        let previous = table(&[pod_on(THIS_NODE), pod_on(2)]);
        for remaining in [&[pod_on(2)][..], &[]] {
            assert!(
                Replaced::default().keep(PORT, &previous, remaining, Instant::now()).is_empty()
            );
        }
    }
}

//! Keeps a UDP port's local Pods for a moment after they were replaced by some on a node that had none.
//!
//! While the tables differ, the old and the new Pods' hosts each send new flows to the other. TCP retransmits, but a
//! DNS request would be lost. The old Pods get no slot, so only a peer with the old table can reach them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use super::Frontends;
use crate::config::{Protocol, ServicePorts, TransportAddr};
use crate::plan::{DataPlane, Frontend};

/// The time that all hosts have to apply a change.
const CONVERGENCE_TIME: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct ReplacedPods {
    ports: BTreeMap<TransportAddr, Replaced>,
}

struct Replaced {
    pods: Vec<SocketAddr>,
    deadline: Instant,
}

impl ReplacedPods {
    /// Compares the frontends of UDP Service ports in `plan` with the `previous` ones, and records the local Pods that
    /// have just been replaced by Pods on other hosts.
    pub(super) fn track_changes(
        &mut self,
        previous: &Frontends,
        plan: &DataPlane,
        service_ports: &ServicePorts,
        now: Instant,
    ) {
        let Some((local_id, _)) = plan.local() else { return };

        for change in previous.changes(&plan.frontends) {
            let Some(old) = change.old else { continue };
            let Some(new) = change.new else { continue };

            let port = change.key;
            if matches!(port, (_, _, Protocol::Udp)) && service_ports.contains_key(port) {
                self.record_replaced_pods(*port, old, new, local_id, now);
            }
        }
    }

    /// Records the local Pods that a UDP port has just lost. That happens only if all its backends are now on other
    /// hosts, and at least one of these hosts is new to the port.
    ///
    /// Until the new host has the new table too, it still forwards new flows here. The old Pods are kept for a moment
    /// to serve those.
    fn record_replaced_pods(
        &mut self,
        port: TransportAddr,
        old: &Frontend,
        new: &Frontend,
        local_id: &str,
        now: Instant,
    ) {
        let new_hosts = backend_hosts(new);
        let has_only_remote_backends = !new_hosts.is_empty() && !new_hosts.contains(local_id);

        // A port that is already recorded never gets a later deadline. Its old Pods are no longer needed once it has a
        // local backend again, or no backend at all.
        if let Some(replaced) = self.ports.get_mut(&port) {
            if !has_only_remote_backends {
                replaced.pods.clear();
            }
            return;
        }

        let has_moved_to_new_host =
            has_only_remote_backends && !new_hosts.is_subset(&backend_hosts(old));
        if !has_moved_to_new_host {
            return;
        }

        let pods = serving_pods(old, local_id);
        if !pods.is_empty() {
            self.ports.insert(port, Replaced { pods, deadline: now + CONVERGENCE_TIME });
        }
    }

    /// Forgets the Pods whose time is over, and returns their ports.
    pub(super) fn expire(&mut self, now: Instant) -> BTreeSet<TransportAddr> {
        let expired = self.ports.extract_if(.., |_, replaced| replaced.deadline <= now);
        expired.map(|(port, _)| port).collect()
    }

    pub(super) fn by_port(&self) -> BTreeMap<TransportAddr, Vec<SocketAddr>> {
        self.ports.iter().map(|(port, replaced)| (*port, replaced.pods.clone())).collect()
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.ports.values().map(|replaced| replaced.deadline).min()
    }
}

/// The hosts of the frontend's reachable backends. Each is identified by the name of the path to it, which for this
/// host and for a peer's default path is the host's id.
fn backend_hosts(frontend: &Frontend) -> BTreeSet<String> {
    let mut hosts = BTreeSet::new();
    let backends = frontend.served_by();
    for backend in backends.values() {
        if let Some(name) = backend.path_name() {
            hosts.insert(name.into_owned());
        }
    }
    hosts
}

/// The backends on `host` that get new flows.
fn serving_pods(frontend: &Frontend, host: &str) -> Vec<SocketAddr> {
    let mut pods = Vec::new();
    let backends = frontend.served_by();
    for (address, backend) in backends.iter() {
        let gets_new_flows = backend.share() > 0;
        // The default path to a host is named after that host.
        let is_on_host = backend.path_name().as_deref() == Some(host);
        if gets_new_flows && is_on_host {
            pods.push(*address);
        }
    }
    pods
}

//! Reads the handshake counters, and requests probes of the backends that fail their clients.

use std::collections::{BTreeMap, BTreeSet};

use kube_vip_common::handshake::Handshakes;
use tokio::time::Instant;
use tracing::debug;

use super::Task;
use crate::config::TransportAddr;
use crate::connections::Port;
use crate::connections::counts::Behaviour;
use crate::connections::schedule::Reason;
use crate::drivers::dataplane::HandshakeCounters;

impl Task {
    pub(super) fn read_counters(&self) -> Option<Vec<(u32, Handshakes)>> {
        let result = self.counters.as_ref()?.read();
        result.inspect_err(|error| debug!(%error, "failed to read the handshake counters")).ok()
    }

    /// Reads the handshake counters. Clears the failures of backends that answer their clients, and requests probes of
    /// those that refuse or ignore them.
    ///
    /// If `is_cleanup_due`, the counters of all removed backends are deleted too.
    pub(super) fn process_counters(&mut self, is_cleanup_due: bool) {
        let Some(reading) = self.read_counters() else { return };
        // A single refusal whose reset the eBPF programs have dropped calls for an urgent probe.
        self.probe_refusing_backends(&reading);

        let now = Instant::now();
        self.record_activity(&reading, now);

        let Some(counters) = &self.counters else { return };
        // Beyond that, judge each backend by how it has treated most of its recent clients.
        let mut behaviours = self.shared.counts.lock().update(
            reading,
            |id| resolve_or_remove(counters, id),
            is_cleanup_due,
            now,
        );
        self.clear_failures_of_answering(&behaviours, now);

        behaviours.retain(|_, behaviour| *behaviour != Behaviour::Answers);
        self.request_probes(&behaviours);
    }

    /// Notes the time if a connection has been opened since the last `reading`, to tell when the task is idle.
    fn record_activity(&mut self, reading: &[(u32, Handshakes)], now: Instant) {
        let total_connections: u64 =
            reading.iter().map(|(_, counts)| u64::from(counts.opened)).sum();
        if total_connections != self.total_connections {
            self.total_connections = total_connections;
            self.last_connection_time = now;
        }
    }

    /// Withdraws the failed probe results of the backends that answer real clients.
    fn clear_failures_of_answering(
        &mut self,
        behaviours: &BTreeMap<TransportAddr, Behaviour>,
        now: Instant,
    ) {
        self.schedule.clear_failures(
            |(port, backend)| {
                behaviours.get(&port.backend_address(backend)) == Some(&Behaviour::Answers)
            },
            now,
        );
    }

    /// Schedules probes of the backends whose handshake counters show suspicious `behaviours`, in each frontend that
    /// uses them. Backends that another host has to probe are skipped.
    pub(super) fn request_probes(&mut self, behaviours: &BTreeMap<TransportAddr, Behaviour>) {
        if behaviours.is_empty() {
            return;
        }

        let now = Instant::now();
        let inputs = self.inputs();
        let targets = inputs.targets(|backend| behaviours.contains_key(backend));
        let ports: BTreeSet<Port> = targets.into_iter().map(|(port, _)| port).collect();
        for port in ports {
            for backend in inputs.own_backends(port) {
                if let Some(behaviour) = behaviours.get(&port.backend_address(backend.address)) {
                    self.schedule.request_probes(
                        port,
                        backend,
                        Reason::ClientsFail(*behaviour),
                        now,
                    );
                }
            }
        }
    }
}

/// Returns the backend with this id, or deletes the counters of one that is gone.
fn resolve_or_remove(counters: &HandshakeCounters, id: u32) -> Option<TransportAddr> {
    let backend = counters.backend(id);
    if backend.is_none() {
        counters.remove(id);
    }
    backend
}

//! Checks whether this node can forward connections to its Pods at all.

use std::collections::BTreeSet;

use tokio::time::Instant;

use super::{FORWARDING_SAMPLES, Task};
use crate::connections::schedule::{Entry, Reason};
use crate::connections::{Backend, Fault, Inputs, Port, Route, Verdict, forwarding};

/// The result of probing some of this node's Pods, to find out whether it forwards at all.
enum SampleResult {
    /// Some probes have not finished yet.
    Pending,
    NotAllBlocked,
    /// A firewall blocks all of the Pods. This is the fault of the last one.
    AllBlocked(Fault),
}

impl Task {
    /// Checks whether this node can forward connections to its Pods at all. If it cannot, `node_fault` gets the cause.
    ///
    /// The forwarding sysctls are always checked. Sample Pods are probed only if a firewall here stops clients, or if a
    /// peer has reported a forwarding fault of its own.
    pub(super) fn check_forwarding(&mut self) {
        let inputs = self.inputs();
        // This finds a fault if IP forwarding is off for the VIPs of all Services.
        if let Some(fault) = forwarding::sysctl_fault_of_all_vips(&inputs) {
            let has_pods = forwarding::forwarded_pods(&inputs).next().is_some();
            self.node_fault = has_pods.then_some(fault);
            self.tells_peers_it_forwards = false;
            return;
        }

        let firewall_stops_clients = self.firewall_stops_clients();
        let has_faulty_peer = self.peer_reports.values().any(|(report, _)| report.fault.is_some());
        if !firewall_stops_clients && !has_faulty_peer {
            self.node_fault = None;
            self.tells_peers_it_forwards = false;
            return;
        }

        let sample_fault = match self.probe_sample_pods(&inputs) {
            SampleResult::Pending => return,
            SampleResult::NotAllBlocked => None,
            SampleResult::AllBlocked(fault) => Some(fault),
        };

        // A faulty peer gives up its addresses only if it hears from a node that can forward.
        self.tells_peers_it_forwards =
            has_faulty_peer && sample_fault.is_none() && !inputs.is_drained;
        // Blocked probes count as this node's fault only if its clients fail too.
        self.node_fault = if firewall_stops_clients { sample_fault } else { None };
    }

    /// Whether a firewall on this host blocks the probe of some backend, while real clients of its frontend fail too.
    fn firewall_stops_clients(&self) -> bool {
        self.schedule
            .entries()
            .any(|(_, entry)| entry.do_probe_and_clients_fail() && firewall_fault(entry).is_some())
    }

    /// Requests probes of a sample of the local Pods, and returns whether a firewall blocks all of them.
    fn probe_sample_pods(&mut self, inputs: &Inputs) -> SampleResult {
        let mut has_all_results = true;
        let mut are_all_blocked = true;
        let mut last_fault = None;
        for (port, pod) in forwarding_samples(inputs) {
            let has_result =
                self.schedule.request_probes(port, pod, Reason::ForwardingCheck, Instant::now());
            has_all_results &= has_result;

            last_fault = self.schedule.get(port, &pod).and_then(firewall_fault);
            are_all_blocked &= last_fault.is_some();
        }

        if !has_all_results {
            return SampleResult::Pending;
        }
        match last_fault {
            Some(fault) if are_all_blocked => SampleResult::AllBlocked(fault),
            _ => SampleResult::NotAllBlocked,
        }
    }
}

fn firewall_fault(entry: &Entry) -> Option<Fault> {
    match entry.verdict() {
        Some(Verdict::Fails(fault @ Fault::Firewall(_))) => Some(fault),
        _ => None,
    }
}

/// Picks the local Pods whose probes decide whether this node forwards at all.
///
/// It takes one Pod for each Service, protocol and target port. A firewall that blocks a single port must not make the
/// whole node look faulty.
fn forwarding_samples(inputs: &Inputs) -> impl Iterator<Item = (Port, Backend)> {
    let mut sampled_groups = BTreeSet::new();
    forwarding::forwarded_pods(inputs)
        .filter(|(_, pod)| pod.route == Route::Local)
        .filter(move |(frontend, pod)| {
            let group = (inputs.name(*frontend), frontend.is_udp(), pod.address.port());
            // This is true only for the first Pod of each group.
            sampled_groups.insert(group)
        })
        .take(FORWARDING_SAMPLES)
}

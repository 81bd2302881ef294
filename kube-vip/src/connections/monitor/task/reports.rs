//! Exchanges reports of probe results with the peers.

use std::collections::BTreeSet;

use tokio::time::Instant;
use tracing::debug;

use super::{REPEAT_INTERVAL, Task};
use crate::connections::report::Report;
use crate::connections::{Port, Verdicts};

impl Task {
    /// Stores a peer's report, and returns whether it differs from that peer's previous one.
    pub(super) fn receive_report(&mut self, host: String, body: &[u8]) -> bool {
        let report: Report = serde_json::from_slice(body)
            .inspect_err(|error| debug!(host, %error, "failed to decode a peer's probe results"))
            .unwrap_or_default();

        let has_changed = self.peer_reports.get(&host).is_none_or(|(last, _)| *last != report);
        self.peer_reports.insert(host, (report, Instant::now()));
        has_changed
    }

    /// Sends `report` with only the probe results that the peers need: those of the frontends that `kube-vip doctor`
    /// has `requested`, and those with an alarm, where both real clients and a probe fail.
    pub(super) fn send_report_to_peers(
        &mut self,
        mut report: Report,
        requested: BTreeSet<Port>,
        verdicts: &Verdicts,
        now: Instant,
    ) {
        let mut shared_ports = requested;
        for (port, _) in verdicts.alarms() {
            shared_ports.insert(port);
        }
        report.verdicts.retain(|((port, _), _)| shared_ports.contains(port));
        self.send(report, now);
    }

    /// Builds this host's report to its peers: its probe results, its routing and forwarding state, and the progress of
    /// `kube-vip doctor` runs. `finished` has the ids of the runs whose probes this host has completed.
    pub(super) fn own_report(&self, finished: Vec<u32>) -> Report {
        let failing =
            self.schedule.entries().filter(|(_, entry)| entry.do_probe_and_clients_fail());
        let failing_ports: BTreeSet<_> = failing.map(|(port, _)| port).collect();
        let requests =
            self.doctor_requests.iter().map(|(id, request)| (*id, request.ports.clone()));

        Report {
            // Each backend's probe verdict, along with how its real clients have fared.
            verdicts: self.schedule.evidence_for_report(),
            alarms: failing_ports.into_iter().collect(),
            fault: self.node_fault.clone(),
            forwards: self.tells_peers_it_forwards,
            unrouted_clients: self.unrouted.list(),
            routed_clients: self.routed_clients(),
            requests: requests.collect(),
            finished,
        }
    }

    /// Sends `report` to the peers if it has changed. A report with content is also repeated periodically, because the
    /// peers let it expire.
    fn send(&mut self, report: Report, now: Instant) {
        let Some(peer_channel) = &mut self.peer_channel else { return };

        let needs_repeat =
            report != Report::default() && self.last_report_time + REPEAT_INTERVAL <= now;
        if report != self.last_report || needs_repeat {
            peer_channel.send(report.clone().encode());
            self.last_report = report;
            self.last_report_time = now;
        }
    }
}

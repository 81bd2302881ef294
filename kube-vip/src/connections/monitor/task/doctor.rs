//! Runs the probes that `kube-vip doctor` requests, and replies with their verdicts.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::{MAX_TRACED_BACKENDS, Task};
use crate::connections::monitor::Request;
use crate::connections::report::Report;
use crate::connections::schedule::{Reason, Schedule};
use crate::connections::{Inputs, Port, Verdicts};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

impl Task {
    /// Stores a request of `kube-vip doctor` under a random id, by which the peers report that they have finished it.
    pub(super) fn add_doctor_request(&mut self, request: Request) {
        let random_id = fastrand::u32(..);
        self.doctor_requests.insert(random_id, request);
    }

    /// Schedules the probes that runs of `kube-vip doctor`, on this host or on a peer, have requested.
    ///
    /// Returns the requested frontends, and the ids of the requests for which this host has all its results.
    pub(super) fn schedule_doctor_probes(
        &mut self,
        inputs: &Inputs,
        now: Instant,
    ) -> (BTreeSet<Port>, Vec<u32>) {
        let own_requests = self.doctor_requests.iter().map(|(id, request)| (id, &request.ports));
        let peer_requests = self
            .peer_reports
            .values()
            .flat_map(|(report, _)| &report.requests)
            .map(|(id, ports)| (id, ports));
        // The start times are rebuilt below, which drops those of requests that have ended.
        let known_start_times = std::mem::take(&mut self.doctor_start_times);

        let mut requested_ports = BTreeSet::new();
        let mut finished_ids = Vec::new();
        for (id, ports) in own_requests.chain(peer_requests) {
            let start_time = known_start_times.get(id).copied().unwrap_or(now);
            self.doctor_start_times.insert(*id, start_time);
            requested_ports.extend(ports);

            let has_all_results =
                request_fresh_results(&mut self.schedule, inputs, ports, start_time, now);
            if has_all_results {
                finished_ids.push(*id);
            }
        }

        (requested_ports, finished_ids)
    }

    /// Sends the `verdicts` to each run of `kube-vip doctor` on this host, once all hosts have finished its probes or
    /// it has timed out. The run is then forgotten.
    pub(super) fn reply_to_doctor(
        &mut self,
        own_report: &Report,
        verdicts: &Arc<Verdicts>,
        now: Instant,
    ) {
        let ended_requests = self.doctor_requests.extract_if(.., |id, request| {
            let is_finished = own_report.finished.contains(id)
                && have_peers_finished(&self.peer_reports, &request.peers, *id);
            let start_time = self.doctor_start_times.get(id);
            let has_timed_out = start_time.is_some_and(|start| *start + REQUEST_TIMEOUT <= now);
            is_finished || has_timed_out
        });

        for (_, request) in ended_requests {
            // The caller may have given up.
            let _ = request.reply.send(Arc::clone(verdicts));
        }
    }
}

/// Schedules probes of this host's backends of `ports`, unless they have a result from after `start_time`. Returns
/// whether all results are in.
///
/// The ports share a limit of one batch of packet traces, [`MAX_TRACED_BACKENDS`]. Further backends are skipped.
fn request_fresh_results(
    schedule: &mut Schedule,
    inputs: &Inputs,
    ports: &[Port],
    start_time: Instant,
    now: Instant,
) -> bool {
    let mut has_all_results = true;
    for &port in ports {
        let limit_per_port = MAX_TRACED_BACKENDS / ports.len();
        for backend in inputs.own_backends(port).take(limit_per_port) {
            let is_done = schedule.request_probes(port, backend, Reason::Doctor(start_time), now);
            has_all_results &= is_done;
        }
    }
    has_all_results
}

/// Whether all `peers` report that they have finished the probes for the run of `kube-vip doctor` with this `id`.
fn have_peers_finished(
    peer_reports: &BTreeMap<String, (Report, Instant)>,
    peers: &BTreeSet<String>,
    id: u32,
) -> bool {
    peers
        .iter()
        .all(|peer| peer_reports.get(peer).is_some_and(|(report, _)| report.finished.contains(&id)))
}

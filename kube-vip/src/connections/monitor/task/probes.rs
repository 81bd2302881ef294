//! Starts the probes that are due, records their results, and schedules follow-up probes.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::evidence::trace;
use super::{COMPARISON_BACKENDS, MAX_TRACED_BACKENDS, Task};
use crate::connections::report::{Evidence, Target};
use crate::connections::schedule::{Entry, Reason};
use crate::connections::{Fault, Inputs, Verdicts, listener};

const MAX_CONNECT_PROBES: usize = 128;

const TRACE_PAUSE: Duration = Duration::from_millis(250);

impl Task {
    /// Records whether a backend listens. One that has recovered has its earlier failed handshakes forgotten.
    pub(super) fn finish_connect_probe(&mut self, target: Target, result: Result<(), Fault>) {
        let has_recovered = self.schedule.finish_connect_probe(target, result, Instant::now());
        if has_recovered {
            self.end_failure_streak(target);
        }
    }

    /// Records the results of a batch of packet traces, and delays the next batch. A backend that has recovered has its
    /// earlier failed handshakes forgotten.
    pub(super) fn finish_traces(&mut self, results: Vec<(Target, Evidence)>) {
        self.next_trace = Instant::now() + TRACE_PAUSE;
        for (target, evidence) in results {
            let has_recovered = self.schedule.finish_trace(target, evidence, Instant::now());
            if has_recovered {
                self.end_failure_streak(target);
            }
        }
    }

    /// Forgets the failed handshakes of a backend that passes its probe again.
    fn end_failure_streak(&self, (port, backend): Target) {
        self.shared.counts.lock().end_failure_streak(&port.backend_address(backend));
    }

    /// If a backend has begun to fail since the `previous` verdicts, probes the other failed backends of its frontend
    /// again without the usual backoff. One of them may have recovered, and could take over the clients.
    pub(super) fn retry_failed_probes_after_new_failure(
        &mut self,
        inputs: &Inputs,
        verdicts: &Verdicts,
        previous: &Verdicts,
        now: Instant,
    ) {
        let ports_with_new_failure = verdicts.ports_with_new_failure(previous);
        if ports_with_new_failure.is_empty() {
            return;
        }

        for port in ports_with_new_failure {
            self.schedule.reset_backoff(port, now);
        }
        self.schedule.prune_entries_and_retry_probes(inputs, now);
    }

    /// For each frontend with a failing backend, probes a few of this host's other backends. A failing backend can be
    /// excluded only once another one is known to work.
    pub(super) fn probe_other_backends_for_comparison(
        &mut self,
        inputs: &Inputs,
        verdicts: &Verdicts,
        now: Instant,
    ) {
        // `alarms` lists the frontends where both a probe and real clients fail. If it took a packet trace to see the
        // fault, the other backends are traced too.
        for (port, needs_trace) in verdicts.alarms() {
            let other_backends: Vec<_> = inputs
                .own_backends(port)
                .filter(|backend| {
                    !self.schedule.get(port, backend).is_some_and(Entry::do_probe_and_clients_fail)
                })
                .take(COMPARISON_BACKENDS)
                .collect();

            for backend in other_backends {
                self.schedule.request_probes(
                    port,
                    backend,
                    Reason::SiblingFails { needs_trace },
                    now,
                );
            }
        }
    }

    /// Spawns the due probes that check whether a backend listens, up to [`MAX_CONNECT_PROBES`] at a time.
    pub(super) fn start_connect_probes(&mut self, inputs: &Arc<Inputs>) {
        let free_slots = MAX_CONNECT_PROBES - self.connect_probes.len();
        for (port, backend, is_suspect) in self.schedule.take_due_connect_probes(free_slots) {
            let inputs = Arc::clone(inputs);
            self.connect_probes.spawn(async move {
                let result = listener::probe(&inputs, port, backend, is_suspect).await;
                let target = (port, backend.address);
                (target, result)
            });
        }
    }

    /// Spawns a batch of the due traces, which follow a test packet through netfilter. Only one batch runs at a time,
    /// with a pause between batches.
    pub(super) fn start_traces(&mut self, inputs: &Arc<Inputs>, now: Instant) {
        let may_trace = self.traces.is_empty() && self.next_trace <= now;
        if !may_trace {
            return;
        }

        let backends = self.schedule.start_traces(MAX_TRACED_BACKENDS, now);
        if backends.is_empty() {
            return;
        }

        let shared = Arc::clone(&self.shared);
        let links = self.links.borrow().clone();
        let counters = self.counters.clone();
        self.traces.spawn(trace(shared, Arc::clone(inputs), links, counters, backends));
    }
}

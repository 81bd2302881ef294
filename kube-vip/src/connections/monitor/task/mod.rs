//! Reads the counters, runs the probes that are due, and exchanges reports with the peers.

mod doctor;
mod evidence;
mod forwarding_check;
mod handshakes;
mod probes;
mod refusals;
mod reports;
mod unrouted_clients;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use kube_vip_base::cadence::{ROUND, rounds};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use super::{MAX_REQUESTS, Request, Shared};
use crate::config::TransportAddr;
use crate::connections::counts::INTERVAL;
use crate::connections::refusals::Refusals;
use crate::connections::report::{Evidence, Report, Target};
use crate::connections::schedule::Schedule;
use crate::connections::unrouted::UnroutedClients;
use crate::connections::{Fault, Inputs, Verdicts};
use crate::drivers::dataplane::HandshakeCounters;
use crate::drivers::peers::Bulletin;
use crate::linux::beat;
use crate::sources::links::Links;

/// A report is repeated while it has content, and expires when its agent stops.
const REPEAT_INTERVAL: Duration = Duration::from_secs(1);
const REPORT_LIFETIME: Duration = Duration::from_millis(3500);

/// Results that arrive within this time are handled together.
const BATCH_WINDOW: Duration = Duration::from_millis(20);

const MAX_TRACED_BACKENDS: usize = 128;

/// The working backends that a host probes for an alarm, and the Pods that stand for its forwarding.
const COMPARISON_BACKENDS: usize = 2;
const FORWARDING_SAMPLES: usize = 8;

/// The entries of removed backends are deleted after at most this many readings.
const TICKS_PER_CLEANUP: u32 = 40;

/// After this long without a new connection, the counters are read only once a round.
const IDLE_AFTER: Duration = rounds(10.0);

pub(super) struct Task {
    shared: Arc<Shared>,
    links: watch::Receiver<Links>,
    counters: Option<Arc<HandshakeCounters>>,
    peer_channel: Option<Bulletin>,
    schedule: Schedule,
    refusals: Refusals,
    unrouted: UnroutedClients,
    /// The contents of `NO_RETRY`; `None` while they may be an earlier agent's.
    no_retry_map_contents: Option<BTreeSet<TransportAddr>>,
    connect_probes: JoinSet<(Target, Result<(), Fault>)>,
    /// At most one, because all use the same table.
    traces: JoinSet<Vec<(Target, Evidence)>>,
    next_trace: Instant,
    /// The peers' reports, with their arrival.
    peer_reports: BTreeMap<String, (Report, Instant)>,
    last_report: Report,
    last_report_time: Instant,
    /// This host's runs of `doctor`, by their random id.
    doctor_requests: BTreeMap<u32, Request>,
    /// When each run of `doctor` became known here.
    doctor_start_times: BTreeMap<u32, Instant>,
    /// Why this node forwards to no Pod, as [`Self::check_forwarding`] has last found.
    node_fault: Option<Fault>,
    /// This node tells its peers that it forwards, in answer to a peer that does not.
    tells_peers_it_forwards: bool,
    /// The last call of [`Self::reconcile`] had something to do. True before the first call.
    had_work_at_last_reconcile: bool,
    /// The sum of all opened connections, and when it last changed.
    total_connections: u64,
    last_connection_time: Instant,
}

impl Task {
    /// Creates the task that probes backends. `counters` are the handshake counters of the eBPF programs, and
    /// `peer_channel` exchanges probe results with the other hosts.
    pub(super) fn new(
        shared: Arc<Shared>,
        links: watch::Receiver<Links>,
        counters: Option<Arc<HandshakeCounters>>,
        peer_channel: Option<Bulletin>,
    ) -> Self {
        Self {
            shared,
            links,
            counters,
            peer_channel,
            schedule: Schedule::default(),
            refusals: Refusals::default(),
            unrouted: UnroutedClients::default(),
            // The eBPF map `NO_RETRY` lists the frontends whose clients get refusals at once. It may still have an
            // earlier agent's entries, so its contents are unknown.
            no_retry_map_contents: None,
            connect_probes: JoinSet::new(),
            traces: JoinSet::new(),
            next_trace: Instant::now(),
            peer_reports: BTreeMap::new(),
            last_report: Report::default(),
            last_report_time: Instant::now(),
            doctor_requests: BTreeMap::new(),
            doctor_start_times: BTreeMap::new(),
            node_fault: None,
            tells_peers_it_forwards: false,
            had_work_at_last_reconcile: true,
            total_connections: 0,
            last_connection_time: Instant::now(),
        }
    }

    /// Runs the task. Periodic work happens in [`Self::tick`]. Any other event brings new information, which
    /// [`Self::reconcile`] handles shortly afterwards, together with whatever else has arrived by then.
    pub(super) async fn run(mut self, mut requests: mpsc::Receiver<Request>) {
        let mut next_tick = Instant::now();
        let mut ticks_since_cleanup = 0;
        let mut next_reconcile = None;

        loop {
            let peer_report = OptionFuture::from(self.peer_channel.as_mut().map(Bulletin::receive));
            let needs_reconcile = tokio::select! {
                // The tick is aligned with the agent's other periodic work, to save wakeups.
                () = sleep_until(beat::nearest(next_tick)) => {
                    ticks_since_cleanup = (ticks_since_cleanup + 1) % TICKS_PER_CLEANUP;
                    self.tick(ticks_since_cleanup);
                    next_tick = self.next_tick(next_tick);
                    false
                }
                Some(()) = OptionFuture::from(next_reconcile.map(sleep_until)) => {
                    next_reconcile = None;
                    self.reconcile();
                    false
                }
                // A backend has refused a client, and the eBPF programs have dropped the reset.
                () = self.shared.refusal_signal.notified() => {
                    if let Some(reading) = self.read_counters() {
                        self.probe_refusing_backends(&reading);
                    }
                    true
                }
                Some(Ok((target, result))) = self.connect_probes.join_next() => {
                    self.finish_connect_probe(target, result);
                    true
                }
                Some(Ok(results)) = self.traces.join_next() => {
                    self.finish_traces(results);
                    true
                }
                // A report needs handling only if it differs from that peer's previous one.
                Some(Some((host, body))) = peer_report => self.receive_report(host, &body),
                Some(request) = requests.recv(), if self.doctor_requests.len() < MAX_REQUESTS => {
                    self.add_doctor_request(request);
                    true
                }
            };

            if needs_reconcile {
                // Reconcile soon, and shorten the long pause between the ticks of an idle task.
                next_reconcile.get_or_insert(Instant::now() + BATCH_WINDOW);
                next_tick = next_tick.min(Instant::now() + INTERVAL);
            }
        }
    }

    /// Does the periodic work: reads the eBPF maps, checks that this node forwards packets, and updates the probes.
    ///
    /// If `ticks_since_cleanup` is zero, it also deletes stale map entries.
    fn tick(&mut self, ticks_since_cleanup: u32) {
        let is_cleanup_due = ticks_since_cleanup == 0;
        self.process_counters(is_cleanup_due);
        self.read_unrouted_clients(is_cleanup_due);

        // Forwarding is checked at every other tick. Without work or recent connections, this task is idle and ticks
        // rarely, so it checks every time.
        if ticks_since_cleanup.is_multiple_of(2) || self.is_idle() {
            self.check_forwarding();
        }

        // Reconcile while there is something to probe or report, and once more afterwards to clear the last results.
        if self.has_work() || self.had_work_at_last_reconcile {
            self.reconcile();
        }
    }

    /// Returns the time of the next tick, which is normally [`INTERVAL`] after the previous one was due.
    fn next_tick(&self, previous_due: Instant) -> Instant {
        if self.is_idle() {
            // Tick only once a second (`ROUND`), together with the agent's other periodic work.
            return beat::after(Instant::now(), ROUND);
        }

        // After a pause of the process, skip the missed ticks instead of catching up.
        let on_schedule = previous_due + INTERVAL;
        let earliest = Instant::now() + INTERVAL / 2;
        on_schedule.max(earliest)
    }

    /// Whether the task has no work, and no connection has been opened for a while.
    fn is_idle(&self) -> bool {
        !self.has_work() && self.last_connection_time.elapsed() >= IDLE_AFTER
    }

    fn inputs(&self) -> Arc<Inputs> {
        Arc::clone(&self.shared.inputs.borrow())
    }

    /// Whether there is a backend to probe, a peer's report or a `doctor` request to handle, or something to tell the
    /// peers.
    fn has_work(&self) -> bool {
        let has_backends_to_probe = self.schedule.entries().next().is_some();
        let has_input = !self.peer_reports.is_empty() || !self.doctor_requests.is_empty();
        let has_news_for_peers =
            !self.unrouted.is_empty() || self.node_fault.is_some() || self.tells_peers_it_forwards;
        has_backends_to_probe || has_input || has_news_for_peers
    }

    /// Brings the probe schedule, the verdicts and the report to the peers up to date, and starts the probes that are
    /// due.
    fn reconcile(&mut self) {
        // `tick` reads this flag, to stop calling this function once the work has ended.
        self.had_work_at_last_reconcile = self.has_work();
        let inputs = self.inputs();
        let now = Instant::now();

        // Forget the reports of peers that have stopped repeating them.
        self.peer_reports.retain(|_, (_, arrived)| now < *arrived + REPORT_LIFETIME);

        // Update the schedule with the requests of `kube-vip doctor` and with how real clients have fared.
        let (requested_ports, finished_requests) = self.schedule_doctor_probes(&inputs, now);
        self.schedule.set_traffic(|(port, backend)| {
            self.shared.counts.lock().traffic(&port.backend_address(backend))
        });
        // The host's firewall may ban some clients on purpose, which is no fault of a backend.
        self.schedule.ignore_banned_clients(&inputs);

        // Repeat the probes of failing backends, and drop those that no longer matter. Old client failures expire,
        // unless clients are still being diverted from the backend.
        let previous = Arc::clone(&self.shared.verdicts.borrow());
        let are_clients_diverted = |target| previous.has_effect(target);
        self.schedule.expire_client_failures(are_clients_diverted, now);
        self.schedule.prune_entries_and_retry_probes(&inputs, now);

        // Merge the results of all hosts into new verdicts.
        let report = self.own_report(finished_requests);
        let verdicts = self.publish_verdicts(&inputs, &report, &previous);
        self.retry_failed_probes_after_new_failure(&inputs, &verdicts, &previous, now);

        // Act on the new verdicts.
        self.reply_to_doctor(&report, &verdicts, now);
        self.update_frontends_without_retry(&verdicts, now);
        self.probe_other_backends_for_comparison(&inputs, &verdicts, now);
        self.send_report_to_peers(report, requested_ports, &verdicts, now);
        self.start_connect_probes(&inputs);
        self.start_traces(&inputs, now);
    }

    /// Merges the probe results of this host and its peers into new verdicts, and publishes them. Wakes the agent if
    /// they call for another plan than the `previous` ones.
    fn publish_verdicts(
        &self,
        inputs: &Inputs,
        own_report: &Report,
        previous: &Verdicts,
    ) -> Arc<Verdicts> {
        let peer_reports =
            self.peer_reports.iter().map(|(host, (report, _))| (host.as_str(), report));
        let all_reports = peer_reports.chain([(inputs.host(), own_report)]);
        let merged = Verdicts::merge(inputs, all_reports);
        // A frontend whose backends all refuse connections stays marked as such, even if it gains a backend that is not
        // probed yet.
        let verdicts = Arc::new(merged.keep_ports_where_all_refuse(inputs, previous));

        self.shared.verdicts.send_replace(Arc::clone(&verdicts));
        if previous.effects_on_plan() != verdicts.effects_on_plan() {
            self.shared.changed.notify_one();
        }
        verdicts
    }
}

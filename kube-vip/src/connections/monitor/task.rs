//! Reads the counters, runs the probes that are due, and exchanges reports with the peers.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, RandomState};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{OptionFuture, join_all};
use kube_vip_base::cadence::{ROUND, rounds};
use kube_vip_common::handshake::Handshakes;
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, sleep, sleep_until};
use tracing::debug;

use super::{MAX_REQUESTS, Request, Shared};
use crate::config::TransportAddr;
use crate::connections::counts::{Behaviour, INTERVAL};
use crate::connections::path::Tracer;
use crate::connections::refusals::Refusals;
use crate::connections::report::{Evidence, Report, Target, Traffic};
use crate::connections::schedule::{Entry, Reason, Schedule};
use crate::connections::unrouted::UnroutedClients;
use crate::connections::{
    Backend, Fault, Inputs, Port, Route, Verdict, Verdicts, forwarding, listener, udp_requests,
};
use crate::drivers::dataplane::HandshakeCounters;
use crate::drivers::peers::Bulletin;
use crate::linux::beat;
use crate::sources::links::Links;
use crate::sources::neighbours;

/// A report is repeated while it has content, and expires when its agent stops.
const REPEAT_INTERVAL: Duration = Duration::from_secs(1);
const REPORT_LIFETIME: Duration = Duration::from_millis(3500);

/// Results that arrive within this time are handled together.
const BATCH_WINDOW: Duration = Duration::from_millis(20);

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_CONNECT_PROBES: usize = 128;
const MAX_TRACED_BACKENDS: usize = 128;
const TRACE_PAUSE: Duration = Duration::from_millis(250);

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

/// The result of probing some of this node's Pods, to find out whether it forwards at all.
enum SampleResult {
    /// Some probes have not finished yet.
    Pending,
    NotAllBlocked,
    /// A firewall blocks all of the Pods. This is the fault of the last one.
    AllBlocked(Fault),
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

    /// Stores a request of `kube-vip doctor` under a random id, by which the peers report that they have finished it.
    fn add_doctor_request(&mut self, request: Request) {
        let random_id = RandomState::new().hash_one(0) as u32;
        self.doctor_requests.insert(random_id, request);
    }

    /// Records whether a backend listens. One that has recovered has its earlier failed handshakes forgotten.
    fn finish_connect_probe(&mut self, target: Target, result: Result<(), Fault>) {
        let has_recovered = self.schedule.finish_connect_probe(target, result, Instant::now());
        if has_recovered {
            self.end_failure_streak(target);
        }
    }

    /// Records the results of a batch of packet traces, and delays the next batch. A backend that has recovered has its
    /// earlier failed handshakes forgotten.
    fn finish_traces(&mut self, results: Vec<(Target, Evidence)>) {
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
        self.shared.counts().end_failure_streak(&port.backend_address(backend));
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

    /// Stores a peer's report, and returns whether it differs from that peer's previous one.
    fn receive_report(&mut self, host: String, body: &[u8]) -> bool {
        let report: Report = serde_json::from_slice(body)
            .inspect_err(|error| debug!(host, %error, "failed to decode a peer's probe results"))
            .unwrap_or_default();

        let has_changed = self.peer_reports.get(&host).is_none_or(|(last, _)| *last != report);
        self.peer_reports.insert(host, (report, Instant::now()));
        has_changed
    }

    fn read_counters(&self) -> Option<Vec<(u32, Handshakes)>> {
        let result = self.counters.as_ref()?.read();
        result.inspect_err(|error| debug!(%error, "failed to read the handshake counters")).ok()
    }

    /// Requests urgent probes of the backends that have refused a connection whose reset the eBPF programs then
    /// dropped.
    ///
    /// Such a client retransmits its SYN after a second, and the backend should be excluded by then.
    fn probe_refusing_backends(&mut self, reading: &[(u32, Handshakes)]) {
        let Some(counters) = &self.counters else { return };
        let ids = self.refusals.update_counts(reading);
        let backends = ids.into_iter().filter_map(|id| counters.backend(id));
        let behaviours = backends.map(|backend| (backend, Behaviour::ResetDropped)).collect();
        self.request_probes(&behaviours);
    }

    /// Reads the handshake counters. Clears the failures of backends that answer their clients, and requests probes of
    /// those that refuse or ignore them.
    ///
    /// If `is_cleanup_due`, the counters of all removed backends are deleted too.
    fn process_counters(&mut self, is_cleanup_due: bool) {
        let Some(reading) = self.read_counters() else { return };
        // A single refusal whose reset the eBPF programs have dropped calls for an urgent probe.
        self.probe_refusing_backends(&reading);

        let now = Instant::now();
        self.record_activity(&reading, now);

        let Some(counters) = &self.counters else { return };
        // Beyond that, judge each backend by how it has treated most of its recent clients.
        let mut behaviours = self.shared.counts().update(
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
    fn request_probes(&mut self, behaviours: &BTreeMap<TransportAddr, Behaviour>) {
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

    /// Checks whether this node can forward connections to its Pods at all. If it cannot, `node_fault` gets the cause.
    ///
    /// The forwarding sysctls are always checked. Sample Pods are probed only if a firewall here stops clients, or if a
    /// peer has reported a forwarding fault of its own.
    fn check_forwarding(&mut self) {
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
            self.shared.counts().traffic(&port.backend_address(backend))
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

    /// If a backend has begun to fail since the `previous` verdicts, probes the other failed backends of its frontend
    /// again without the usual backoff. One of them may have recovered, and could take over the clients.
    fn retry_failed_probes_after_new_failure(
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

    /// Sends `report` with only the probe results that the peers need: those of the frontends that `kube-vip doctor`
    /// has `requested`, and those with an alarm, where both real clients and a probe fail.
    fn send_report_to_peers(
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
    fn own_report(&self, finished: Vec<u32>) -> Report {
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

    /// For each frontend with a failing backend, probes a few of this host's other backends. A failing backend can be
    /// excluded only once another one is known to work.
    fn probe_other_backends_for_comparison(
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

    /// Collects the clients that the eBPF programs have sent back to the VIP's owner, because this host has no route to
    /// them. Forgets a client once it has a route or its frontend is gone.
    ///
    /// If `is_cleanup_due`, it also deletes the eBPF map's entries for removed frontends.
    fn read_unrouted_clients(&mut self, is_cleanup_due: bool) {
        let inputs = self.inputs();
        let Some(counters) = &self.counters else { return };
        // This is only for clusters with a service proxy (kube-proxy), which serves those clients on the owner.
        if !inputs.has_service_proxy {
            return;
        }

        let is_frontend_gone = |key: &TransportAddr| !inputs.frontends.contains_key(key);
        let should_delete_entry = |key: &TransportAddr| is_cleanup_due && is_frontend_gone(key);
        // This returns the clients since the last call. The predicate only selects the map entries to delete.
        let clients = counters
            .take_unrouted_clients(should_delete_entry)
            .inspect_err(|error| debug!(%error, "failed to read unrouted clients"))
            .unwrap_or_default();

        let now = Instant::now();
        for (key, client) in clients {
            // The conversion fails only for SCTP, which is never probed.
            if let Some(port) = Port::of(&key) {
                self.unrouted.add(port, client, now);
            }
        }

        self.unrouted.prune(
            |port, client| is_frontend_gone(&port.key()) || forwarding::has_route(client),
            now,
        );
    }

    /// Of the clients to which some peer has no route, those to which this host has one.
    fn routed_clients(&self) -> Vec<IpAddr> {
        let unrouted_at_peers =
            self.peer_reports.values().flat_map(|(report, _)| &report.unrouted_clients);
        let clients: BTreeSet<_> = unrouted_at_peers.map(|(_, client)| *client).collect();
        clients.into_iter().filter(|client| forwarding::has_route(*client)).collect()
    }

    /// Updates the eBPF map `NO_RETRY`, which lists the frontends whose clients get a backend's refusal at once.
    ///
    /// Normally the programs drop ("withhold") the reset, so that the client retries and reaches another backend. If
    /// the refusing backend stays in use, however, the retry is refused too, and the client has waited for nothing.
    fn update_frontends_without_retry(&mut self, verdicts: &Verdicts, now: Instant) {
        let Some(counters) = &self.counters else { return };
        let refusing_backends_in_use =
            self.schedule.refusing().filter(|target| !verdicts.is_excluded(*target));
        let frontends = self.refusals.update_refusing(refusing_backends_in_use, now);
        if self.no_retry_map_contents.as_ref() == Some(&frontends) {
            return;
        }

        // After a failure, the map's contents count as unknown, so that the next call writes them again.
        self.no_retry_map_contents = match counters.set_no_retry(&frontends) {
            Ok(()) => Some(frontends),
            Err(error) => {
                debug!(%error, "failed to update the frontends that withhold no refusals");
                None
            }
        };
    }

    /// Schedules the probes that runs of `kube-vip doctor`, on this host or on a peer, have requested.
    ///
    /// Returns the requested frontends, and the ids of the requests for which this host has all its results.
    fn schedule_doctor_probes(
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
    fn reply_to_doctor(&mut self, own_report: &Report, verdicts: &Arc<Verdicts>, now: Instant) {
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

    /// Spawns the due probes that check whether a backend listens, up to [`MAX_CONNECT_PROBES`] at a time.
    fn start_connect_probes(&mut self, inputs: &Arc<Inputs>) {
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
    fn start_traces(&mut self, inputs: &Arc<Inputs>, now: Instant) {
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

/// Returns the backend with this id, or deletes the counters of one that is gone.
fn resolve_or_remove(counters: &HandshakeCounters, id: u32) -> Option<TransportAddr> {
    let backend = counters.backend(id);
    if backend.is_none() {
        counters.remove(id);
    }
    backend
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

/// Traces the clients' path through netfilter to each backend, and returns each backend's evidence: the verdict of its
/// trace, corrected by further checks.
///
/// Those look for a dead gateway, a UDP Pod that ignores its clients, and Pods that the service proxy cannot reach.
async fn trace(
    shared: Arc<Shared>,
    inputs: Arc<Inputs>,
    links: Links,
    counters: Option<Arc<HandshakeCounters>>,
    backends: Vec<(Port, Backend)>,
) -> Vec<(Target, Evidence)> {
    let verdicts =
        trace_on_blocking_thread(Arc::clone(&inputs), links, counters.clone(), backends.clone())
            .await;

    let mut targets = Vec::new();
    let mut checks = Vec::new();
    for ((port, backend), verdict) in backends.into_iter().zip(verdicts) {
        targets.push((port, backend.address));
        checks.push(complete_evidence(&shared, &inputs, counters.as_ref(), port, backend, verdict));
    }

    let evidence = join_all(checks).await;
    targets.into_iter().zip(evidence).collect()
}

/// Traces test packets through netfilter to each backend, and returns the verdicts in the same order.
///
/// If the trace fails, each verdict is `Listens`, which says nothing about the clients' path.
async fn trace_on_blocking_thread(
    inputs: Arc<Inputs>,
    links: Links,
    counters: Option<Arc<HandshakeCounters>>,
    backends: Vec<(Port, Backend)>,
) -> Vec<Verdict> {
    let backend_count = backends.len();
    let task = spawn_blocking(move || {
        let tracer = Tracer { inputs: &inputs, links: &links, counters: counters.as_deref() };
        tracer.judge(&backends)
    });

    let result = task.await.unwrap_or_else(|join_error| Err(join_error.into()));
    result.unwrap_or_else(|error| {
        debug!("failed to trace connections: {error:#}");
        vec![Verdict::Listens; backend_count]
    })
}

/// Completes the `verdict` of a packet trace with three checks that a trace cannot make:
///
/// * whether the gateway to the clients is dead,
/// * whether a UDP Pod answers this host but ignores its clients,
/// * whether the service proxy can reach the Pods on other nodes.
async fn complete_evidence(
    shared: &Shared,
    inputs: &Inputs,
    counters: Option<&Arc<HandshakeCounters>>,
    port: Port,
    backend: Backend,
    verdict: Verdict,
) -> Evidence {
    let traffic = shared.counts().traffic(&port.backend_address(backend.address));
    let fails_real_clients =
        matches!(traffic, Some(Traffic::Unanswered { has_real_clients: true, .. }));
    // The test packets have reached the backend, yet real clients get no answer. A dead gateway has the same effect as
    // a missing route, and `NoDefaultRoute` stands for both.
    if verdict.has_trace_reached_backend()
        && fails_real_clients
        && let Some(counters) = counters
        && has_dead_gateway_to_clients(Arc::clone(counters), port, backend).await
    {
        return Verdict::Fails(Fault::NoDefaultRoute).into();
    }

    // Unless the trace has already found a definite failure, check whether a local Pod ignores its UDP clients.
    let is_local_pod = backend.is_pod && backend.route == Route::Local;
    if is_local_pod
        && verdict.failure().is_none()
        && ignores_udp_clients(shared, port, backend.address).await
    {
        return Evidence::ignored_clients(verdict);
    }

    // Check whether the service proxy can reach the Pods on other nodes.
    listener::probe_behind_proxy(inputs, port, backend, verdict).await
}

/// Whether a UDP backend answers a request from this host, although it has replied to none of its recent clients.
async fn ignores_udp_clients(shared: &Shared, port: Port, backend: SocketAddr) -> bool {
    let key = port.backend_address(backend);
    let is_silent_to_clients = shared.counts().is_silent(&key);
    if !is_silent_to_clients || !udp_requests::answers(port, backend).await {
        return false;
    }

    // Wait before blaming the backend, since its replies to clients may only be slow.
    sleep(udp_requests::TIMEOUT).await;
    shared.counts().is_silent(&key)
}

/// Whether the gateway to some client with an unfinished handshake does not answer ARP or neighbour discovery.
///
/// A packet trace cannot show this, because it ends before the kernel resolves the next hop.
async fn has_dead_gateway_to_clients(
    counters: Arc<HandshakeCounters>,
    port: Port,
    backend: Backend,
) -> bool {
    // Half-open flows are recorded under the backend's address, or under the frontend's if netfilter translates them.
    let servers = [backend.address, port.address()];
    let clients = spawn_blocking(move || counters.waiting_clients(servers)).await;

    let checks = clients.unwrap_or_default().into_iter().map(neighbours::has_dead_gateway);
    join_all(checks).await.iter().any(|result| matches!(result, Ok(true)))
}

//! Reads the counters, runs the probes that are due, and exchanges reports with the peers.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, RandomState};
use std::net::IpAddr;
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
use crate::connections::counts::{INTERVAL, Sign};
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
const MAX_LISTENER_PROBES: usize = 128;
const MAX_TRACED_BACKENDS: usize = 128;
const TRACE_PAUSE: Duration = Duration::from_millis(250);

/// The working backends that a host probes for an alarm, and the Pods that stand for its forwarding.
const WITNESSES: usize = 2;
const FORWARDING_SAMPLES: usize = 8;

/// The entries of removed backends are deleted after at most this many readings.
const AUDIT_INTERVALS: u32 = 40;

/// After this long without a new connection, the counters are read only once a round.
const IDLE_AFTER: Duration = rounds(10.0);

pub(super) struct Task {
    shared: Arc<Shared>,
    links: watch::Receiver<Links>,
    counters: Option<Arc<HandshakeCounters>>,
    bulletin: Option<Bulletin>,
    schedule: Schedule,
    refusals: Refusals,
    unrouted: UnroutedClients,
    /// The contents of `NO_RETRY`; `None` while they may be an earlier agent's.
    no_retry: Option<BTreeSet<TransportAddr>>,
    listeners: JoinSet<(Target, Result<(), Fault>)>,
    /// At most one, because all use the same table.
    traces: JoinSet<Vec<(Target, Evidence)>>,
    next_trace: Instant,
    /// The peers' reports, with their arrival.
    reports: BTreeMap<String, (Report, Instant)>,
    last_report: Report,
    last_report_time: Instant,
    own_requests: BTreeMap<u32, Request>,
    /// When each run of `doctor` became known here.
    request_times: BTreeMap<u32, Instant>,
    /// The last results of [`Self::check_forwarding`].
    node_fault: Option<Fault>,
    is_known_to_forward: bool,
    /// The last step had nothing to do.
    was_quiet: bool,
    /// The sum of all opened connections, and since when it is unchanged.
    opened: u64,
    opened_since: Instant,
}

impl Task {
    pub(super) fn new(
        shared: Arc<Shared>,
        links: watch::Receiver<Links>,
        counters: Option<Arc<HandshakeCounters>>,
        bulletin: Option<Bulletin>,
    ) -> Self {
        Self {
            shared,
            links,
            counters,
            bulletin,
            schedule: Schedule::default(),
            refusals: Refusals::default(),
            unrouted: UnroutedClients::default(),
            no_retry: None,
            listeners: JoinSet::new(),
            traces: JoinSet::new(),
            next_trace: Instant::now(),
            reports: BTreeMap::new(),
            last_report: Report::default(),
            last_report_time: Instant::now(),
            own_requests: BTreeMap::new(),
            request_times: BTreeMap::new(),
            node_fault: None,
            is_known_to_forward: false,
            was_quiet: false,
            opened: 0,
            opened_since: Instant::now(),
        }
    }

    /// Reads the counters at each tick, and runs a [step](Self::step) shortly after any other event.
    pub(super) async fn run(mut self, mut requests: mpsc::Receiver<Request>) {
        let mut next_tick = Instant::now();
        let mut ticks = 0;
        let mut next_step = None;

        loop {
            let bulletin = OptionFuture::from(self.bulletin.as_mut().map(Bulletin::receive));
            tokio::select! {
                () = sleep_until(beat::nearest(next_tick)) => {
                    ticks = (ticks + 1) % AUDIT_INTERVALS;
                    self.tick(ticks);
                    next_tick = self.next_tick(next_tick);
                    continue;
                }
                Some(()) = OptionFuture::from(next_step.map(sleep_until)) => {
                    next_step = None;
                    self.step();
                    continue;
                }
                () = self.shared.refused.notified() => {
                    if let Some(reading) = self.reading() {
                        self.probe_refusing_backends(&reading);
                    }
                }
                Some(Ok((target, result))) = self.listeners.join_next() => {
                    let has_recovered = self.schedule.finish_listener(target, result, Instant::now());
                    if has_recovered {
                        self.end_streak(target);
                    }
                }
                Some(Ok(results)) = self.traces.join_next() => self.finish_traces(results),
                Some(Some((host, body))) = bulletin => {
                    let has_changed = self.receive(host, &body);
                    if !has_changed {
                        continue;
                    }
                }
                Some(request) = requests.recv(), if self.own_requests.len() < MAX_REQUESTS => {
                    let random_id = RandomState::new().hash_one(0) as u32;
                    self.own_requests.insert(random_id, request);
                }
            }

            next_step.get_or_insert(Instant::now() + BATCH_WINDOW);
            next_tick = next_tick.min(Instant::now() + INTERVAL);
        }
    }

    /// Does the periodic work. `ticks` counts the ticks since the last audit, which deletes stale map entries.
    fn tick(&mut self, ticks: u32) {
        let is_audit = ticks == 0;
        self.read_counters(is_audit);
        self.read_unrouted_clients(is_audit);

        if ticks.is_multiple_of(2) || self.is_idle() {
            self.check_forwarding();
        }
        // One more step after the last activity withdraws the verdicts and the report.
        if !self.is_quiet() || !self.was_quiet {
            self.step();
        }
    }

    fn finish_traces(&mut self, results: Vec<(Target, Evidence)>) {
        self.next_trace = Instant::now() + TRACE_PAUSE;
        for (target, evidence) in results {
            let has_recovered = self.schedule.finish_trace(target, evidence, Instant::now());
            if has_recovered {
                self.end_streak(target);
            }
        }
    }

    fn end_streak(&self, (port, backend): Target) {
        self.shared.counts().end_streak(&port.backend_address(backend));
    }

    fn next_tick(&self, last: Instant) -> Instant {
        if self.is_idle() {
            return beat::after(Instant::now(), ROUND);
        }

        // Ticks that a pause has missed are skipped.
        last.max(Instant::now() - INTERVAL / 2) + INTERVAL
    }

    fn is_idle(&self) -> bool {
        self.is_quiet() && self.opened_since.elapsed() >= IDLE_AFTER
    }

    fn inputs(&self) -> Arc<Inputs> {
        Arc::clone(&self.shared.inputs.borrow())
    }

    /// Returns whether the peer's report has changed.
    fn receive(&mut self, host: String, body: &[u8]) -> bool {
        let report: Report = serde_json::from_slice(body)
            .inspect_err(|error| debug!(host, %error, "failed to decode a peer's probe results"))
            .unwrap_or_default();

        let has_changed = self.reports.get(&host).is_none_or(|(last, _)| *last != report);
        self.reports.insert(host, (report, Instant::now()));
        has_changed
    }

    fn reading(&self) -> Option<Vec<(u32, Handshakes)>> {
        let result = self.counters.as_ref()?.read();
        result.inspect_err(|error| debug!(%error, "failed to read the handshake counters")).ok()
    }

    /// Probes the backends whose refusals the programs have withheld. Their clients return in a second.
    fn probe_refusing_backends(&mut self, reading: &[(u32, Handshakes)]) {
        let Some(counters) = &self.counters else { return };
        let ids = self.refusals.update_counts(reading);
        let backends = ids.into_iter().filter_map(|id| counters.backend(id));
        self.request_probes(&backends.map(|backend| (backend, Sign::Withheld)).collect());
    }

    /// Reads the handshake counters, clears the failures of backends that answer, and has the suspects probed.
    fn read_counters(&mut self, is_audit: bool) {
        let Some(reading) = self.reading() else { return };
        self.probe_refusing_backends(&reading);

        let Some(counters) = &self.counters else { return };
        let now = Instant::now();
        let opened = reading.iter().map(|(_, counts)| u64::from(counts.opened)).sum();
        if opened != self.opened {
            self.opened = opened;
            self.opened_since = now;
        }

        let mut signs = self.shared.counts().update(
            reading,
            |id| resolve_or_remove(counters, id),
            is_audit,
            now,
        );
        self.schedule.clear_failures(
            |(port, backend)| signs.get(&port.backend_address(backend)) == Some(&Sign::Answers),
            now,
        );
        signs.retain(|_, sign| *sign != Sign::Answers);
        self.request_probes(&signs);
    }

    /// Schedules probes of this host's backends that have a sign, in each frontend that uses them.
    fn request_probes(&mut self, signs: &BTreeMap<TransportAddr, Sign>) {
        if signs.is_empty() {
            return;
        }

        let now = Instant::now();
        let inputs = self.inputs();
        let targets = inputs.targets(|backend| signs.contains_key(backend));
        let ports: BTreeSet<Port> = targets.into_iter().map(|(port, _)| port).collect();
        for port in ports {
            for backend in inputs.own_backends(port) {
                if let Some(sign) = signs.get(&port.backend_address(backend.address)) {
                    self.schedule.request_probes(port, backend, Reason::Counts(*sign), now);
                }
            }
        }
    }

    /// Finds out whether this node forwards at all, if there is a reason to doubt it or a peer does not.
    fn check_forwarding(&mut self) {
        let inputs = self.inputs();
        if let Some(sysctl) = forwarding::disabled_for_all(&inputs) {
            let has_pods = forwarding::pods(&inputs).next().is_some();
            self.node_fault = has_pods.then_some(sysctl);
            self.is_known_to_forward = false;
            return;
        }

        let has_firewall_alarm = self
            .schedule
            .entries()
            .any(|(_, entry)| entry.is_alarm() && firewall_fault(entry).is_some());
        let has_faulty_peer = self.reports.values().any(|(report, _)| report.fault.is_some());
        if !has_firewall_alarm && !has_faulty_peer {
            self.node_fault = None;
            self.is_known_to_forward = false;
            return;
        }

        let mut has_all_results = true;
        let mut faults = Vec::new();
        for (port, pod) in forwarding_samples(&inputs) {
            has_all_results &=
                self.schedule.request_probes(port, pod, Reason::Forwarding, Instant::now());
            faults.push(self.schedule.get(port, &pod).and_then(firewall_fault));
        }
        if !has_all_results {
            return;
        }

        let are_all_blocked = faults.iter().all(Option::is_some);
        let node_fault = if are_all_blocked { faults.pop().flatten() } else { None };
        self.is_known_to_forward = has_faulty_peer && node_fault.is_none() && !inputs.is_drained;
        self.node_fault = if has_firewall_alarm { node_fault } else { None };
    }

    /// Whether there is nothing to probe or report.
    fn is_quiet(&self) -> bool {
        self.schedule.entries().next().is_none()
            && self.reports.is_empty()
            && self.unrouted.is_empty()
            && self.own_requests.is_empty()
            && self.node_fault.is_none()
            && !self.is_known_to_forward
    }

    /// Updates the schedule, publishes the merged verdicts of all hosts, reports to the peers, and starts due probes.
    fn step(&mut self) {
        self.was_quiet = self.is_quiet();
        let inputs = self.inputs();
        let now = Instant::now();

        self.reports.retain(|_, (_, arrived)| now < *arrived + REPORT_LIFETIME);
        let (requested, finished) = self.serve_requests(&inputs, now);
        self.schedule.set_traffic(|(port, backend)| {
            self.shared.counts().traffic(&port.backend_address(backend))
        });
        self.schedule.ignore_banned_clients(&inputs);

        let previous = Arc::clone(&self.shared.verdicts.borrow());
        self.schedule.end_alarms(|target| previous.has_effect(target), now);
        self.schedule.retry_and_prune(&inputs, now);

        let report = self.own_report(finished);
        let verdicts = self.publish_verdicts(&inputs, &report, &previous);
        self.retry_newly_failing(&inputs, &verdicts, &previous, now);

        self.answer_requests(&report, &verdicts, now);
        self.update_no_retry(&verdicts, now);

        self.probe_witnesses(&inputs, &verdicts, now);
        self.send_needed(report, requested, &verdicts, now);
        self.start_probes(&inputs, now);
    }

    /// Merges this host's `report` with those of the peers, publishes the result, and signals any new effect.
    fn publish_verdicts(
        &self,
        inputs: &Inputs,
        report: &Report,
        previous: &Verdicts,
    ) -> Arc<Verdicts> {
        let peers = self.reports.iter().map(|(host, (report, _))| (host.as_str(), report));
        let verdicts = Verdicts::merge(inputs, peers.chain([(inputs.host(), report)]));
        let verdicts = Arc::new(verdicts.following(inputs, previous));

        self.shared.verdicts.send_replace(Arc::clone(&verdicts));
        if previous.effects() != verdicts.effects() {
            self.shared.changed.notify_one();
        }
        verdicts
    }

    /// Resets the probe backoff of the frontends that have begun to fail since the `previous` verdicts.
    fn retry_newly_failing(
        &mut self,
        inputs: &Inputs,
        verdicts: &Verdicts,
        previous: &Verdicts,
        now: Instant,
    ) {
        let newly_failing = verdicts.newly_failing(previous);
        if !newly_failing.is_empty() {
            for port in newly_failing {
                self.schedule.reset_backoff(port, now);
            }
            self.schedule.retry_and_prune(inputs, now);
        }
    }

    /// Sends `report` with only the verdicts that the peers need: those of the frontends that `doctor` has `requested`,
    /// or that have an alarm.
    fn send_needed(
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

    fn own_report(&self, finished: Vec<u32>) -> Report {
        let alarms = self.schedule.entries().filter(|(_, entry)| entry.is_alarm());
        let alarms: BTreeSet<_> = alarms.map(|(port, _)| port).collect();
        let requests = self.own_requests.iter().map(|(id, request)| (*id, request.ports.clone()));

        Report {
            verdicts: self.schedule.verdicts(),
            alarms: alarms.into_iter().collect(),
            fault: self.node_fault.clone(),
            forwards: self.is_known_to_forward,
            unrouted_clients: self.unrouted.list(),
            routed_clients: self.routed_clients(),
            requests: requests.collect(),
            finished,
        }
    }

    /// Probes working backends of the frontends with an alarm, for comparison.
    fn probe_witnesses(&mut self, inputs: &Inputs, verdicts: &Verdicts, now: Instant) {
        for (port, traces) in verdicts.alarms() {
            let working = inputs
                .own_backends(port)
                .filter(|backend| !self.schedule.get(port, backend).is_some_and(Entry::is_alarm));
            let witnesses: Vec<_> = working.take(WITNESSES).collect();
            for backend in witnesses {
                self.schedule.request_probes(port, backend, Reason::Alarm { traces }, now);
            }
        }
    }

    /// Takes over the clients to which the programs have found no route, and forgets those that no longer matter.
    fn read_unrouted_clients(&mut self, is_audit: bool) {
        let inputs = self.inputs();
        let Some(counters) = &self.counters else { return };
        if !inputs.has_service_proxy {
            return;
        }

        let is_gone = |key: &TransportAddr| !inputs.frontends.contains_key(key);
        let clients = counters.take_unrouted_clients(|key| is_audit && is_gone(key));
        let clients =
            clients.inspect_err(|error| debug!(%error, "failed to read unrouted clients"));

        let now = Instant::now();
        for (key, client) in clients.unwrap_or_default() {
            if let Some(port) = Port::of(&key) {
                self.unrouted.add(port, client, now);
            }
        }
        self.unrouted
            .prune(|port, client| is_gone(&port.key()) || forwarding::has_route(client), now);
    }

    /// See [`Report::routed_clients`].
    fn routed_clients(&self) -> Vec<IpAddr> {
        let unrouted = self.reports.values().flat_map(|(report, _)| &report.unrouted_clients);
        let clients: BTreeSet<_> = unrouted.map(|(_, client)| *client).collect();
        clients.into_iter().filter(|client| forwarding::has_route(*client)).collect()
    }

    /// Tells the programs for which frontends they should pass refusals on, because a client's retry would fail too.
    fn update_no_retry(&mut self, verdicts: &Verdicts, now: Instant) {
        let Some(counters) = &self.counters else { return };
        let unresolved = self.schedule.refusing().filter(|target| !verdicts.is_excluded(*target));
        let ports = self.refusals.update_unresolved(unresolved, now);
        if self.no_retry.as_ref() == Some(&ports) {
            return;
        }

        self.no_retry = match counters.set_no_retry(&ports) {
            Ok(()) => Some(ports),
            Err(error) => {
                debug!(%error, "failed to update the frontends that withhold no refusals");
                None
            }
        };
    }

    /// Schedules the probes for all runs of `doctor`. Returns their frontends, and the runs that are finished.
    fn serve_requests(&mut self, inputs: &Inputs, now: Instant) -> (BTreeSet<Port>, Vec<u32>) {
        let own_requests = self.own_requests.iter().map(|(id, request)| (id, &request.ports));
        let peer_requests = self
            .reports
            .values()
            .flat_map(|(report, _)| &report.requests)
            .map(|(id, ports)| (id, ports));
        let known_since = std::mem::take(&mut self.request_times);

        let mut requested = BTreeSet::new();
        let mut finished = Vec::new();
        for (id, ports) in own_requests.chain(peer_requests) {
            let since = known_since.get(id).copied().unwrap_or(now);
            self.request_times.insert(*id, since);

            let mut is_finished = true;
            for port in ports {
                let limit_per_port = MAX_TRACED_BACKENDS / ports.len();
                for backend in inputs.own_backends(*port).take(limit_per_port) {
                    is_finished &=
                        self.schedule.request_probes(*port, backend, Reason::Request(since), now);
                }
            }

            requested.extend(ports);
            if is_finished {
                finished.push(*id);
            }
        }

        (requested, finished)
    }

    /// Replies to this host's runs of `doctor` that all hosts have finished, or that have timed out.
    fn answer_requests(&mut self, own: &Report, verdicts: &Arc<Verdicts>, now: Instant) {
        let ended = self.own_requests.extract_if(.., |id, request| {
            let has_finished = |peer| {
                self.reports.get(peer).is_some_and(|(report, _)| report.finished.contains(id))
            };
            let is_finished = own.finished.contains(id) && request.peers.iter().all(has_finished);
            let has_timed_out =
                self.request_times.get(id).is_some_and(|since| *since + REQUEST_TIMEOUT <= now);
            is_finished || has_timed_out
        });

        for (_, request) in ended {
            // The caller may have given up.
            let _ = request.reply.send(Arc::clone(verdicts));
        }
    }

    fn send(&mut self, report: Report, now: Instant) {
        let Some(bulletin) = &mut self.bulletin else { return };

        let needs_repeat =
            report != Report::default() && self.last_report_time + REPEAT_INTERVAL <= now;
        if report != self.last_report || needs_repeat {
            bulletin.send(report.clone().encode());
            self.last_report = report;
            self.last_report_time = now;
        }
    }

    /// Spawns the listener probes that are due, and one batch of traces unless another is running or has just ended.
    fn start_probes(&mut self, inputs: &Arc<Inputs>, now: Instant) {
        let room = MAX_LISTENER_PROBES - self.listeners.len();
        for (port, backend, is_suspect) in self.schedule.start_listeners(room) {
            let inputs = Arc::clone(inputs);
            self.listeners.spawn(async move {
                let result = listener::probe(&inputs, port, backend, is_suspect).await;
                ((port, backend.address), result)
            });
        }

        let may_trace = self.traces.is_empty() && self.next_trace <= now;
        let limit = if may_trace { MAX_TRACED_BACKENDS } else { 0 };
        let backends = self.schedule.start_traces(limit, now);
        if backends.is_empty() {
            return;
        }

        let shared = Arc::clone(&self.shared);
        let links = self.links.borrow().clone();
        self.traces.spawn(trace(
            shared,
            Arc::clone(inputs),
            links,
            self.counters.clone(),
            backends,
        ));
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

fn firewall_fault(entry: &Entry) -> Option<Fault> {
    match entry.verdict() {
        Some(Verdict::Fails(fault @ Fault::Firewall(_))) => Some(fault),
        _ => None,
    }
}

/// Local Pods with different ports. One port that the firewall does not know must not stand for the node.
fn forwarding_samples(inputs: &Inputs) -> impl Iterator<Item = (Port, Backend)> {
    let mut seen = BTreeSet::new();
    let samples = forwarding::pods(inputs).filter(move |(port, pod)| {
        pod.route == Route::Local
            && seen.insert((inputs.name(*port), port.is_udp(), pod.address.port()))
    });
    samples.take(FORWARDING_SAMPLES)
}

/// Traces the clients' path to each backend on a blocking thread, and completes the verdicts with other checks.
async fn trace(
    shared: Arc<Shared>,
    inputs: Arc<Inputs>,
    links: Links,
    counters: Option<Arc<HandshakeCounters>>,
    backends: Vec<(Port, Backend)>,
) -> Vec<(Target, Evidence)> {
    let tracing = spawn_blocking({
        let inputs = Arc::clone(&inputs);
        let backends = backends.clone();
        let counters = counters.clone();
        move || {
            Tracer { inputs: &inputs, links: &links, counters: counters.as_deref() }
                .judge(&backends)
        }
    });
    let result = tracing.await.unwrap_or_else(|error| Err(error.into()));
    let verdicts = result.unwrap_or_else(|error| {
        debug!("failed to trace connections: {error:#}");
        vec![Verdict::Listens; backends.len()]
    });

    let targets: Vec<_> = backends.iter().map(|(port, backend)| (*port, backend.address)).collect();
    let mut checks = Vec::new();
    for ((port, backend), verdict) in backends.into_iter().zip(verdicts) {
        checks.push(complete_evidence(&shared, &inputs, counters.as_ref(), port, backend, verdict));
    }
    targets.into_iter().zip(join_all(checks).await).collect()
}

/// Adds what a trace cannot see: a dead gateway, a UDP Pod that ignores clients, and the way to other nodes' Pods.
async fn complete_evidence(
    shared: &Shared,
    inputs: &Inputs,
    counters: Option<&Arc<HandshakeCounters>>,
    port: Port,
    backend: Backend,
    verdict: Verdict,
) -> Evidence {
    let traffic = shared.counts().traffic(&port.backend_address(backend.address));
    let has_trace_passed =
        matches!(verdict, Verdict::Works | Verdict::OnLinkOnly(Fault::NoDefaultRoute));
    let fails_real_clients =
        matches!(traffic, Some(Traffic::Unanswered { has_real_clients: true, .. }));
    if has_trace_passed
        && fails_real_clients
        && let Some(counters) = counters
        && replies_meet_dead_gateway(Arc::clone(counters), port, backend).await
    {
        return Verdict::Fails(Fault::NoDefaultRoute).into();
    }

    let is_silent = || shared.counts().is_silent(&port.backend_address(backend.address));
    let may_ignore_clients = backend.is_pod
        && backend.route == Route::Local
        && verdict.failure().is_none()
        && is_silent();

    if may_ignore_clients && udp_requests::answers(port, backend.address).await {
        // The clients' own replies may have been on their way.
        sleep(udp_requests::TIMEOUT).await;
        if is_silent() {
            return Evidence::ignored_clients(verdict);
        }
    }
    listener::behind_proxy(inputs, port, backend, verdict).await
}

/// Replies that wait for ARP or ND never reach the egress program, and a trace ends before that.
async fn replies_meet_dead_gateway(
    counters: Arc<HandshakeCounters>,
    port: Port,
    backend: Backend,
) -> bool {
    // Where netfilter translates, the record of the replies has the frontend's address.
    let servers = [backend.address, port.address()];
    let clients = spawn_blocking(move || counters.waiting_clients(servers)).await;

    let checks = clients.unwrap_or_default().into_iter().map(neighbours::has_dead_gateway);
    join_all(checks).await.iter().any(|result| matches!(result, Ok(true)))
}

//! Decides which backends this host probes and when, and keeps the results. No I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

use super::counts::{Behaviour, MEMORY};
use super::report::{Evidence, Target, Traffic};
use super::{Backend, Fault, Inputs, Port, Route, Verdict};

/// The first pause between probes of a listener that fails or is suspected to. It is also the greatest age of a trace
/// that is reused when a backend begins to fail.
const SHORT_INTERVAL: Duration = Duration::from_secs(1);

/// The pause between probes for withheld refusals, which clients can cause at any rate.
const URGENT_INTERVAL: Duration = Duration::from_millis(200);

/// The first pause between probes of a TCP port that refuses.
const REFUSED_INTERVAL: Duration = Duration::from_millis(400);

/// The first pause between traces, which change the ruleset.
const TRACE_INTERVAL: Duration = Duration::from_secs(2);

/// A firewall's drop must last this long. It may be reloading, or kube-proxy may lag behind a Service's change.
const CONFIRMATION_DELAY: Duration = Duration::from_millis(1500);

/// The pause between two probes grows up to this while their result stays the same.
const MAX_INTERVAL: Duration = Duration::from_secs(60);

/// A failure that changes no table is dropped this long after its last client.
const CLIENT_FAILURE_LIFETIME: Duration = Duration::from_mins(10);

/// How long a backend stays in the schedule after its counters last looked suspicious.
const SUSPICION_LIFETIME: Duration = MEMORY;

/// How long a result outlives the need for it.
const RESULT_LIFETIME: Duration = Duration::from_secs(1);

const MAX_BACKENDS: usize = 1024;
const MAX_BACKENDS_PER_PORT: usize = 32;

/// Why a backend is probed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reason {
    /// Its handshake counters look suspicious.
    ClientsFail(Behaviour),
    /// Another backend of its frontend fails. It is probed once, in the same way.
    SiblingFails { needs_trace: bool },
    /// A node's forwarding is in question. It is probed once.
    ForwardingCheck,
    /// `doctor` wants a result that is newer than this.
    Doctor(Instant),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Idle,
    Due(Instant),
    Running,
}

#[derive(Debug)]
struct Probe<T> {
    phase: Phase,
    result: Option<T>,
    /// When the result last changed, or the backoff was reset.
    backoff_start: Instant,
    /// When the last run finished.
    last_run: Instant,
}

/// The order in which due probes start: first those without a result, and then those that have waited longest.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct QueuePosition {
    has_result: bool,
    due_since: Instant,
}

impl<T: PartialEq> Probe<T> {
    fn new(now: Instant) -> Self {
        Self { phase: Phase::Idle, result: None, backoff_start: now, last_run: now }
    }

    /// Asks for a run, unless the result is younger than `max_age`.
    fn schedule_if_older_than(&mut self, max_age: Duration, now: Instant) {
        if self.phase == Phase::Idle && (self.result.is_none() || now - self.last_run > max_age) {
            self.phase = Phase::Due(now);
        }
    }

    /// Asks for a run, unless there is a result of any age.
    fn schedule_if_no_result(&mut self, now: Instant) {
        self.schedule_if_older_than(Duration::MAX, now);
    }

    /// Returns `None` unless the probe is waiting to be started.
    fn queue_position(&self) -> Option<QueuePosition> {
        let Phase::Due(due_since) = self.phase else { return None };
        Some(QueuePosition { has_result: self.result.is_some(), due_since })
    }

    /// Stores the result of a probe run, and makes the probe idle. A changed result resets the backoff between runs.
    fn finish(&mut self, result: T, now: Instant) {
        let previous = self.result.replace(result);
        if previous != self.result {
            self.backoff_start = now;
        }
        self.phase = Phase::Idle;
        self.last_run = now;
    }

    /// The pause before the next run: half the time for which the result has stayed the same, within limits.
    fn backoff(&self, min_interval: Duration) -> Duration {
        ((self.last_run - self.backoff_start) / 2).clamp(min_interval, MAX_INTERVAL)
    }

    /// Marks the probe as due if the backoff since its last run, at least `min_interval`, has passed.
    fn schedule_after_backoff(&mut self, min_interval: Duration, now: Instant) {
        self.schedule_if_older_than(self.backoff(min_interval), now);
    }
}

#[derive(Debug)]
pub(super) struct Entry {
    pub(super) backend: Backend,
    expires: Instant,
    /// Clients of its frontend have failed. Otherwise a failed probe is only reported.
    affects_clients: bool,
    /// From then on, only its own clients can set `affects_clients`. Two hosts would otherwise renew each other's flag
    /// for ever.
    affects_clients_until: Instant,
    has_refused_most_clients: bool,
    /// A refusal was withheld since the last probe of its listener began.
    has_unprobed_refusal: bool,
    /// It has answered clients since it was last suspected, so earlier results say nothing.
    was_answering_clients: bool,
    /// Connects to the backend from this host.
    connect_probe: Probe<Result<(), Fault>>,
    /// Follows a test packet through this host's netfilter rules.
    trace: Probe<Evidence>,
    /// The last trace has met a firewall, and the next one decides.
    awaits_second_trace: bool,
    /// What the traces have assumed; `None` before the first.
    delivery: Option<Delivery>,
    traffic: Option<Traffic>,
}

/// The settings that decide which rules a port's packets meet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Delivery {
    uses_netfilter: bool,
    has_local_policy: bool,
}

impl Entry {
    /// Creates the schedule entry of a backend that has not been probed yet.
    fn new(backend: Backend, now: Instant) -> Self {
        Self {
            backend,
            // `record_reason` extends this, by a time that depends on why the backend is probed.
            expires: now,
            affects_clients: false,
            // For this long, failing clients of another backend of the frontend can set `affects_clients` too.
            affects_clients_until: now + CLIENT_FAILURE_LIFETIME,
            has_refused_most_clients: false,
            has_unprobed_refusal: false,
            // Assume that the backend has worked so far, so that its first failure is probed at once.
            was_answering_clients: true,
            connect_probe: Probe::new(now),
            trace: Probe::new(now),
            awaits_second_trace: false,
            delivery: None,
            traffic: None,
        }
    }

    /// Schedules the probe that connects to the backend from this host, unless its result is recent enough for
    /// `reason`.
    fn refresh_connect_probe(&mut self, port: Port, reason: Reason, now: Instant) {
        let max_age = match reason {
            // A UDP server need not reply, and an empty datagram would only disturb it.
            Reason::ClientsFail(Behaviour::IgnoresClients) if port.is_udp() => return,
            // The backend has refused a client, and the eBPF programs have dropped the reset to make the client retry.
            // The result is needed before that retry.
            Reason::ClientsFail(Behaviour::ResetDropped) => URGENT_INTERVAL,
            // The backend has answered clients until just now, so an earlier result says nothing.
            Reason::ClientsFail(_) if self.was_answering_clients => Duration::ZERO,
            Reason::ClientsFail(_) => SHORT_INTERVAL,
            // The backend itself is not suspected, so one result of any age will do.
            Reason::SiblingFails { .. } | Reason::ForwardingCheck => Duration::MAX,
            Reason::Doctor(request_time) => now - request_time,
        };
        self.connect_probe.schedule_if_older_than(max_age, now);
    }

    /// Schedules the trace of a test packet through this host's netfilter rules, if `reason` calls for one and the last
    /// result is too old for it.
    fn refresh_trace(&mut self, port: Port, reason: Reason, now: Instant) {
        match reason {
            // Missing replies are normal for UDP, so they are no reason to hurry.
            Reason::ClientsFail(Behaviour::IgnoresClients) if port.is_udp() => {
                self.trace.schedule_after_backoff(TRACE_INTERVAL, now);
            }
            // The backend has refused a client, or another backend fails to listen. Connecting is enough to test that.
            Reason::ClientsFail(Behaviour::ResetDropped)
            | Reason::SiblingFails { needs_trace: false } => {}
            // The backend has answered clients until just now, so only a very recent trace says anything about it.
            Reason::ClientsFail(_) if self.was_answering_clients => {
                // Reset the backoff: this trace may meet a firewall in mid-reload, and then needs a prompt repeat.
                self.trace.backoff_start = now;
                self.trace.schedule_if_older_than(SHORT_INTERVAL, now);
            }
            Reason::ClientsFail(_) => self.trace.schedule_after_backoff(TRACE_INTERVAL, now),
            Reason::SiblingFails { needs_trace: true } => self.trace.schedule_if_no_result(now),
            Reason::ForwardingCheck => self.trace.schedule_if_older_than(MAX_INTERVAL, now),
            // `kube-vip doctor` needs a result from after its request.
            Reason::Doctor(request_time) => {
                self.trace.schedule_if_older_than(now - request_time, now);
            }
        }
    }

    /// Records why the backend is being probed. This keeps its entry in the schedule for longer, and notes whether real
    /// clients are affected.
    ///
    /// A failed probe can get the backend excluded only while `affects_clients` is set.
    fn record_reason(&mut self, reason: Reason, now: Instant) {
        let is_suspect = matches!(reason, Reason::ClientsFail(_));
        let lifetime = if is_suspect { SUSPICION_LIFETIME } else { RESULT_LIFETIME };
        self.expires = self.expires.max(now + lifetime);

        match reason {
            Reason::ClientsFail(behaviour) => self.record_failing_clients(behaviour, now),
            // Another backend of the frontend fails its clients, which counts for this one only for a limited time. The
            // peers learn of the flag, so two hosts with failing probes would otherwise keep setting each other's for
            // ever.
            Reason::SiblingFails { .. } => self.affects_clients |= now < self.affects_clients_until,
            Reason::ForwardingCheck | Reason::Doctor(_) => {}
        }
    }

    /// Records that the handshake counters show the backend's own clients failing, in the way that `behaviour` says.
    fn record_failing_clients(&mut self, behaviour: Behaviour, now: Instant) {
        // Extend the time for which a failed probe counts as affecting clients.
        self.affects_clients_until = now + CLIENT_FAILURE_LIFETIME;
        self.affects_clients = true;
        self.has_refused_most_clients |= behaviour == Behaviour::Refuses;

        // A dropped reset may be a single refusal, which the eBPF programs hide so that the client retries. That calls
        // for a prompt probe, but does not show that the backend has stopped answering.
        if behaviour == Behaviour::ResetDropped {
            self.has_unprobed_refusal = true;
        } else {
            self.was_answering_clients = false;
        }
    }

    /// Combines what is known about the backend from three sources: connecting to it from this host, tracing a test
    /// packet through netfilter, and counting real clients' handshakes. Returns `None` if it is too early to tell.
    fn evidence(&self) -> Option<Evidence> {
        let probed = match (&self.connect_probe.result, &self.trace.result) {
            (Some(Err(fault)), _) => self.explain_connect_fault(fault),
            (Some(Ok(())), Some(trace_result)) => trace_result.clone(),
            (Some(Ok(())), None) => Verdict::Listens.into(),
            (None, Some(trace_result)) => {
                // A trace without a failure is not final while the connect probe may still find one.
                let awaits_connect_probe = self.connect_probe.phase != Phase::Idle;
                if awaits_connect_probe && trace_result.verdict.failure().is_none() {
                    return None;
                }
                trace_result.clone()
            }
            (None, None) => return None,
        };
        // `self.traffic` comes from the current handshake counters. A probe reports traffic only for UDP, which has no
        // handshakes.
        Some(Evidence { traffic: self.traffic.or(probed.traffic), ..probed })
    }

    /// Returns the evidence for a backend to which this host cannot connect because of `fault`.
    ///
    /// Unless the backend is a Pod, a firewall rule that the packet trace has found is the more precise cause.
    fn explain_connect_fault(&self, fault: &Fault) -> Evidence {
        if !self.backend.is_pod
            && let Some(trace) = &self.trace.result
            && matches!(trace.verdict, Verdict::Fails(Fault::Firewall(_)))
        {
            return trace.clone();
        }
        Verdict::Fails(fault.clone()).into()
    }

    pub(super) fn verdict(&self) -> Option<Verdict> {
        self.evidence().map(|evidence| evidence.verdict)
    }

    fn trace_verdict(&self) -> Option<&Verdict> {
        self.trace.result.as_ref().map(|evidence| &evidence.verdict)
    }

    /// Whether a second trace must confirm `verdict` before it counts.
    ///
    /// That is so if it newly blames a firewall for a Pod's failing clients. Such a verdict diverts clients from the
    /// Pod or to the service proxy, while the firewall may only be reloading.
    fn needs_confirmation(&self, verdict: &Verdict) -> bool {
        let blames_firewall = matches!(verdict.failure(), Some(Fault::Firewall(_)));
        let is_new = self.trace_verdict() != Some(verdict);
        self.backend.is_pod && self.affects_clients && blames_firewall && is_new
    }

    /// Schedules a second trace to confirm the last one, and keeps the entry until its result is in.
    fn schedule_confirmation(&mut self, now: Instant) {
        self.awaits_second_trace = true;
        self.trace.phase = Phase::Due(now + CONFIRMATION_DELAY);
        self.expires = self.expires.max(now + CONFIRMATION_DELAY + RESULT_LIFETIME);
    }

    /// Whether the last packet trace has found a firewall rule that stops all or some of the backend's clients.
    fn is_blocked_by_firewall(&self) -> bool {
        matches!(
            self.trace_verdict(),
            Some(
                Verdict::Fails(Fault::Firewall(_))
                    | Verdict::Restricted(Fault::Firewall(_))
                    | Verdict::AllowList(Fault::Firewall(_))
            )
        )
    }

    /// Whether the probes have found a fault that keeps clients from the backend.
    fn fails(&self) -> bool {
        self.evidence().is_some_and(|evidence| evidence.blocking_fault().is_some())
    }

    /// Whether both the backend's probe and real clients of its frontend fail.
    pub(super) fn do_probe_and_clients_fail(&self) -> bool {
        self.affects_clients && self.fails()
    }

    /// Whether a probe is due or running. A trace that `may_trace` rules out does not count, because it is not started.
    pub(super) fn is_pending(&self) -> bool {
        self.connect_probe.phase != Phase::Idle
            || (self.may_trace() && self.trace.phase != Phase::Idle)
    }

    /// Schedules another run of the failed probe, once its backoff has passed. That is the connect probe if it has
    /// failed, and otherwise the packet trace.
    fn repeat_failed_probe(&mut self, port: Port, now: Instant) {
        match self.connect_probe.result {
            // A closed TCP port is probed again sooner than any other failure.
            Some(Err(Fault::Refused)) if !port.is_udp() => {
                self.connect_probe.schedule_after_backoff(REFUSED_INTERVAL, now);
            }
            Some(Err(_)) => self.connect_probe.schedule_after_backoff(SHORT_INTERVAL, now),
            _ => self.trace.schedule_after_backoff(TRACE_INTERVAL, now),
        }
    }

    /// Returns the time of the failed probe's latest run. That is the connect probe if it has failed, and otherwise the
    /// packet trace.
    fn failure_time(&self) -> Instant {
        match self.connect_probe.result {
            Some(Err(_)) => self.connect_probe.last_run,
            _ => self.trace.last_run,
        }
    }

    /// Whether tracing a client's packet through this host can add anything to the connect probe, which only connects
    /// from the host itself. It cannot while that probe is pending.
    fn may_trace(&self) -> bool {
        if self.connect_probe.phase != Phase::Idle {
            return false;
        }

        let may_listen = !matches!(self.connect_probe.result, Some(Err(_)));
        match self.backend.route {
            // A Pod's failed connect probe is conclusive. For another backend, the trace may name a firewall rule as
            // the cause.
            Route::Local => may_listen || !self.backend.is_pod,
            // The backend is on this host, behind the DNAT rules of netfilter. The trace only looks for a firewall
            // between those rules and a working Pod.
            Route::LocalViaNetfilter => may_listen && self.backend.is_pod,
            // This is a pseudo-backend for the netfilter rules of kube-proxy or of the nftables data plane. It has no
            // socket, so only a trace can test it.
            Route::Proxy => true,
            // The backend is on another host, where a trace cannot follow.
            Route::RemoteViaNat | Route::Peer => false,
        }
    }
}

#[derive(Default)]
pub(super) struct Schedule {
    entries: BTreeMap<Target, Entry>,
}

impl Schedule {
    pub(super) fn entries(&self) -> impl Iterator<Item = (Port, &Entry)> + Clone {
        self.entries.iter().map(|((port, _), entry)| (*port, entry))
    }

    pub(super) fn get(&self, port: Port, backend: &Backend) -> Option<&Entry> {
        self.entries.get(&(port, backend.address))
    }

    /// Returns the backends that refuse all real clients, and those that refuse the probe while clients of their
    /// frontend fail.
    pub(super) fn refusing(&self) -> impl Iterator<Item = Target> {
        let refusing = self.entries.iter().filter(|(_, entry)| {
            let refuses_clients = entry.traffic == Some(Traffic::Refused);
            let refuses_probe = entry.connect_probe.result == Some(Err(Fault::Refused));
            refuses_clients || (entry.do_probe_and_clients_fail() && refuses_probe)
        });
        refusing.map(|(target, _)| *target)
    }

    /// Adds a backend to the probe schedule if there is room, and schedules the probes that `reason` calls for.
    ///
    /// Returns whether the caller can stop waiting: the results are known, or the schedule is full and none will come.
    pub(super) fn request_probes(
        &mut self,
        port: Port,
        backend: Backend,
        reason: Reason,
        now: Instant,
    ) -> bool {
        // Without room for the backend, no result will come, so the caller need not wait.
        if self.get(port, &backend).is_none() && self.is_full(port) {
            return true;
        }
        let entry =
            self.entries.entry((port, backend.address)).or_insert_with(|| Entry::new(backend, now));

        // `Route::Proxy` marks a pseudo-backend for netfilter rules, such as those of kube-proxy. It has no socket to
        // connect to.
        if backend.route != Route::Proxy {
            entry.refresh_connect_probe(port, reason, now);
        }
        entry.refresh_trace(port, reason, now);
        entry.record_reason(reason, now);

        let is_known_to_fail = entry.do_probe_and_clients_fail();
        match reason {
            // `doctor` accepts only a failure that was seen after its request.
            Reason::Doctor(request_time) if is_known_to_fail => {
                entry.failure_time() >= request_time
            }
            _ => is_known_to_fail || !entry.is_pending(),
        }
    }

    fn is_full(&self, port: Port) -> bool {
        let of_port = self.entries.keys().filter(|(other, _)| *other == port);
        self.entries.len() >= MAX_BACKENDS || of_port.count() >= MAX_BACKENDS_PER_PORT
    }

    /// Withdraws the failed probe results of the backends that answer real clients, since that is better evidence than
    /// a probe.
    pub(super) fn clear_failures(
        &mut self,
        answers_clients: impl Fn(Target) -> bool,
        now: Instant,
    ) {
        for (target, entry) in &mut self.entries {
            if !answers_clients(*target) {
                continue;
            }

            entry.has_refused_most_clients = false;
            entry.was_answering_clients = true;
            // Count it as a successful connection from this host, and discard a packet trace that contradicts it.
            entry.connect_probe.finish(Ok(()), now);
            entry.trace.result.take_if(|evidence| {
                evidence.are_clients_turned_away() || matches!(evidence.verdict, Verdict::Fails(_))
            });
        }
    }

    /// Records how each backend's real clients have fared.
    pub(super) fn set_traffic(&mut self, traffic: impl Fn(Target) -> Option<Traffic>) {
        let mut blocked = BTreeSet::new();
        for ((port, backend), entry) in &self.entries {
            if entry.is_blocked_by_firewall() {
                blocked.insert(port.backend_address(*backend));
            }
        }

        // Frontends share a backend's counters. If a firewall blocks the backend for one frontend, the counted failures
        // belong to that one, and must not be held against the others.
        for (&(port, backend), entry) in &mut self.entries {
            let is_blocked_for_other_frontend =
                !entry.is_blocked_by_firewall() && blocked.contains(&port.backend_address(backend));
            entry.traffic =
                if is_blocked_for_other_frontend { None } else { traffic((port, backend)) };
        }
    }

    /// Disregards unanswered connections where the host's firewall may ban some clients on purpose, provided that the
    /// traced test packets pass.
    pub(super) fn ignore_banned_clients(&mut self, inputs: &Inputs) {
        for ((port, _), entry) in &mut self.entries {
            let is_unanswered = matches!(entry.traffic, Some(Traffic::Unanswered { .. }));
            let has_passed = entry.trace_verdict().is_some_and(Verdict::has_trace_reached_backend);
            if is_unanswered && has_passed && inputs.may_ban_clients(*port) {
                entry.traffic = None;
            }
        }
    }

    /// Stops counting a failed backend as affecting clients, once no client has failed for [`CLIENT_FAILURE_LIFETIME`].
    ///
    /// That time does not run while `are_clients_diverted` from the backend, because it then gets no clients that could
    /// fail.
    pub(super) fn expire_client_failures(
        &mut self,
        are_clients_diverted: impl Fn(Target) -> bool,
        now: Instant,
    ) {
        for (target, entry) in
            self.entries.iter_mut().filter(|(_, entry)| entry.do_probe_and_clients_fail())
        {
            if are_clients_diverted(*target) {
                entry.affects_clients_until = now + CLIENT_FAILURE_LIFETIME;
            } else if entry.affects_clients_until <= now {
                entry.affects_clients = false;
                // Keep the entry and its result for a moment longer.
                entry.expires = entry.expires.max(now + RESULT_LIFETIME);
            }
        }
    }

    /// Resets the backoff of a frontend's connect probes, so that its failed backends are probed at the shortest
    /// interval again.
    ///
    /// This is for rolling restarts: when one server stops, the one before it may be back. That must be known before
    /// the refused clients retry.
    pub(super) fn reset_backoff(&mut self, frontend: Port, now: Instant) {
        for (_, entry) in self.entries.iter_mut().filter(|((other, _), _)| *other == frontend) {
            entry.connect_probe.backoff_start = now;
        }
    }

    /// Removes outdated entries from the probe schedule, and then schedules failed probes again.
    ///
    /// An entry stays only if this host is still responsible for the same backend. It must also be unexpired, unless
    /// both its probe and real clients fail.
    pub(super) fn prune_entries_and_retry_probes(&mut self, inputs: &Inputs, now: Instant) {
        let ports: BTreeSet<Port> = self.entries().map(|(port, _)| port).collect();
        self.forget_outdated_traces(inputs, &ports, now);

        let mut own_backends = BTreeMap::new();
        for port in ports {
            for backend in inputs.own_backends(port) {
                own_backends.insert((port, backend.address), backend);
            }
        }
        self.entries.retain(|target, entry| {
            let is_unchanged = own_backends.get(target) == Some(&entry.backend);
            is_unchanged && (now < entry.expires || entry.do_probe_and_clients_fail())
        });

        self.repeat_probes(now);
    }

    /// Schedules the probes that need repeating, once their pause is over.
    fn repeat_probes(&mut self, now: Instant) {
        for ((port, _), entry) in &mut self.entries {
            // The backend has refused a client, and the eBPF programs have dropped the reset so that the client
            // retries.
            if entry.has_unprobed_refusal {
                entry.connect_probe.schedule_if_older_than(URGENT_INTERVAL, now);
            }
            if entry.do_probe_and_clients_fail() {
                entry.repeat_failed_probe(*port, now);
            }
        }
    }

    /// Discards the stored packet traces of each port whose delivery settings have changed. Its packets now pass
    /// through different netfilter rules, so those results no longer apply.
    fn forget_outdated_traces(&mut self, inputs: &Inputs, ports: &BTreeSet<Port>, now: Instant) {
        let mut deliveries = BTreeMap::new();
        for &port in ports {
            let uses_netfilter = inputs.uses_netfilter(port);
            let has_local_policy = inputs.has_local_policy(port);
            deliveries.insert(port, Delivery { uses_netfilter, has_local_policy });
        }

        for ((port, _), entry) in &mut self.entries {
            let current = deliveries[port];
            let previous = entry.delivery.replace(current);
            if previous.is_some_and(|previous| previous != current) {
                entry.trace = Probe::new(now);
                entry.awaits_second_trace = false;
            }
        }
    }

    /// Returns up to `limit` due probes that connect to a backend, and marks them as running. The caller runs them.
    ///
    /// Each comes with whether it is expected to fail, because the backend has refused clients or failed the last
    /// probe.
    pub(super) fn take_due_connect_probes(&mut self, limit: usize) -> Vec<(Port, Backend, bool)> {
        let due = self.next_due(limit, |entry| entry.connect_probe.queue_position());

        let mut started = Vec::new();
        for (port, entry) in due {
            entry.connect_probe.phase = Phase::Running;
            // This run covers the refusals so far, so they call for no further probe.
            entry.has_unprobed_refusal = false;
            let has_refused_most_clients = std::mem::take(&mut entry.has_refused_most_clients);
            let has_failed = matches!(entry.connect_probe.result, Some(Err(_)));
            let is_expected_to_fail = has_refused_most_clients || has_failed;
            started.push((port, entry.backend, is_expected_to_fail));
        }
        started
    }

    /// Marks up to `limit` due traces as running and returns them, beginning with those that have no result yet.
    pub(super) fn start_traces(&mut self, limit: usize, now: Instant) -> Vec<(Port, Backend)> {
        let due = self.next_due(limit, |entry| {
            let position = entry.trace.queue_position()?;
            // A trace that confirms an earlier one is scheduled for a later time.
            let may_start = position.due_since <= now && entry.may_trace();
            may_start.then_some(position)
        });

        let mut started = Vec::new();
        for (port, entry) in due {
            entry.trace.phase = Phase::Running;
            started.push((port, entry.backend));
        }
        started
    }

    /// Returns up to `limit` entries whose probes are due, the most urgent first. `queue_position` ranks an entry, or
    /// returns `None` if it is not due.
    fn next_due(
        &mut self,
        limit: usize,
        queue_position: impl Fn(&Entry) -> Option<QueuePosition>,
    ) -> impl Iterator<Item = (Port, &mut Entry)> {
        let mut due = Vec::new();
        for ((port, _), entry) in &mut self.entries {
            if queue_position(entry).is_some() {
                due.push((*port, entry));
            }
        }

        due.sort_by_key(|(_, entry)| queue_position(entry));
        due.into_iter().take(limit)
    }

    /// Records the result of a connect probe, unless the schedule has stopped waiting for it. Returns whether the
    /// backend has recovered from a failure of that probe.
    pub(super) fn finish_connect_probe(
        &mut self,
        target: Target,
        result: Result<(), Fault>,
        now: Instant,
    ) -> bool {
        let entry = self
            .entries
            .get_mut(&target)
            .filter(|entry| entry.connect_probe.phase == Phase::Running);
        let Some(entry) = entry else { return false };

        let has_recovered = result.is_ok() && matches!(entry.connect_probe.result, Some(Err(_)));
        entry.connect_probe.finish(result, now);
        if has_recovered {
            // The last packet trace is outdated too.
            entry.trace = Probe::new(now);
        }
        has_recovered
    }

    /// Records the result of a packet trace, unless the schedule has stopped waiting for it or a second trace must
    /// confirm it.
    ///
    /// Returns whether a failing backend has got a different verdict, so that the caller can forget its earlier failed
    /// handshakes.
    pub(super) fn finish_trace(
        &mut self,
        target: Target,
        mut evidence: Evidence,
        now: Instant,
    ) -> bool {
        let Some(entry) = self.entries.get_mut(&target) else { return false };
        if entry.trace.phase != Phase::Running {
            return false;
        }

        let is_second_trace = std::mem::take(&mut entry.awaits_second_trace);
        if !is_second_trace && entry.needs_confirmation(&evidence.verdict) {
            entry.schedule_confirmation(now);
            return false;
        }

        // A firewall rule is recognised as an allow list only while a client on that list is connected. At other times
        // it looks like any restriction, so keep the earlier, more precise verdict.
        if let Verdict::Restricted(fault) = &evidence.verdict
            && entry.trace_verdict() == Some(&Verdict::AllowList(fault.clone()))
        {
            evidence.verdict = Verdict::AllowList(fault.clone());
        }

        let has_changed = entry.trace_verdict().is_some_and(|last| *last != evidence.verdict);
        let replaces_failure = has_changed && entry.fails();
        entry.trace.finish(evidence, now);
        replaces_failure
    }

    /// The evidence about all backends, in round-robin order, so that a truncated report still covers each frontend.
    ///
    /// A frontend's failing and working backends take turns separately, so that the report has both kinds. Peers
    /// exclude a failing backend only if they know of one that works.
    pub(super) fn evidence_for_report(&self) -> Vec<(Target, Evidence)> {
        let mut group_sizes = BTreeMap::<(Port, bool), usize>::new();
        let mut by_round = BTreeMap::new();
        for (&(port, backend), entry) in &self.entries {
            // The nth backend of each group goes into round n.
            let group = (port, entry.fails());
            let group_size = group_sizes.entry(group).or_default();
            *group_size += 1;
            let round = *group_size;

            if let Some(evidence) = entry.evidence() {
                let target = (port, backend);
                by_round.insert((round, target), evidence);
            }
        }

        // The map is sorted by round first.
        by_round.into_iter().map(|((_round, target), evidence)| (target, evidence)).collect()
    }
}

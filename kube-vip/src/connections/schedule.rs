//! Decides which backends this host probes and when, and keeps the results. No I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

use super::counts::{MEMORY, Sign};
use super::report::{Evidence, Target, Traffic};
use super::{Backend, Fault, Inputs, Port, Route, Verdict};

/// The first pause between probes of a listener that fails or is suspected to.
const LISTENER_INTERVAL: Duration = Duration::from_secs(1);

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
const ALARM_LIFETIME: Duration = Duration::from_mins(10);

/// How long a result outlives the need for it.
const LINGER: Duration = Duration::from_secs(1);

const MAX_BACKENDS: usize = 1024;
const MAX_BACKENDS_PER_PORT: usize = 32;

/// Why a backend is probed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reason {
    Counts(Sign),
    /// Another backend of its frontend fails. It is probed once, in the same way.
    Alarm {
        traces: bool,
    },
    /// A node's forwarding is in question. It is probed once.
    Forwarding,
    /// `doctor` wants a result that is newer than this.
    Request(Instant),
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
    /// When the backoff began, and when the result was last confirmed.
    changed: Instant,
    finished: Instant,
}

impl<T: PartialEq> Probe<T> {
    fn new(now: Instant) -> Self {
        Self { phase: Phase::Idle, result: None, changed: now, finished: now }
    }

    /// Asks for a run, unless the result is younger than `max_age`.
    fn refresh(&mut self, max_age: Duration, now: Instant) {
        if self.phase == Phase::Idle && (self.result.is_none() || now - self.finished > max_age) {
            self.phase = Phase::Due(now);
        }
    }

    fn finish(&mut self, result: T, now: Instant) {
        let previous = self.result.replace(result);
        if previous != self.result {
            self.changed = now;
        }
        self.phase = Phase::Idle;
        self.finished = now;
    }

    fn backoff(&self, least: Duration) -> Duration {
        ((self.finished - self.changed) / 2).clamp(least, MAX_INTERVAL)
    }

    fn repeat(&mut self, least: Duration, now: Instant) {
        self.refresh(self.backoff(least), now);
    }
}

#[derive(Debug)]
pub(super) struct Entry {
    pub(super) backend: Backend,
    expires: Instant,
    /// Clients of its frontend have failed. Otherwise a failed probe is only reported.
    affects_clients: bool,
    /// From then on, only its own clients can raise an alarm. Two hosts would otherwise renew each other's for ever.
    alarm_ends: Instant,
    has_refused: bool,
    /// A refusal was withheld since the last probe of its listener began.
    is_urgent: bool,
    /// It has answered clients since it was last suspected, so earlier results say nothing.
    has_answered: bool,
    listener: Probe<Result<(), Fault>>,
    path: Probe<Evidence>,
    /// The last trace has met a firewall, and the next one decides.
    awaits_confirmation: bool,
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
    fn new(backend: Backend, now: Instant) -> Self {
        Self {
            backend,
            expires: now,
            affects_clients: false,
            alarm_ends: now + ALARM_LIFETIME,
            has_refused: false,
            is_urgent: false,
            has_answered: true,
            listener: Probe::new(now),
            path: Probe::new(now),
            awaits_confirmation: false,
            delivery: None,
            traffic: None,
        }
    }

    /// Schedules the probes of the listener and of the path whose results are too old for `reason`.
    fn refresh_probes(&mut self, port: Port, route: Route, reason: Reason, now: Instant) {
        // A probe runs if its result is missing or older than this, and never for `None`.
        let (max_listener_age, max_path_age) = match reason {
            // A datagram needs no reply, and an empty one would only disturb the server.
            Reason::Counts(Sign::Ignores) if port.is_udp() => {
                (None, Some(self.path.backoff(TRACE_INTERVAL)))
            }
            Reason::Counts(Sign::Withheld) => (Some(URGENT_INTERVAL), None),
            Reason::Counts(_) if self.has_answered => {
                // A firewall may be half loaded, so a long run of equal results must not delay the next trace.
                self.path.changed = now;
                (Some(Duration::ZERO), Some(LISTENER_INTERVAL))
            }
            Reason::Counts(_) => (Some(LISTENER_INTERVAL), Some(self.path.backoff(TRACE_INTERVAL))),
            Reason::Alarm { traces } => (Some(Duration::MAX), traces.then_some(Duration::MAX)),
            Reason::Forwarding => (Some(Duration::MAX), Some(MAX_INTERVAL)),
            Reason::Request(since) => (Some(now - since), Some(now - since)),
        };

        if let Some(max_age) = max_listener_age
            && route != Route::Proxy
        {
            self.listener.refresh(max_age, now);
        }
        if let Some(max_age) = max_path_age {
            self.path.refresh(max_age, now);
        }
    }

    /// Extends the entry's life, and notes what `reason` says about the backend's clients.
    fn record_reason(&mut self, reason: Reason, now: Instant) {
        let is_suspect = matches!(reason, Reason::Counts(_));
        let lifetime = if is_suspect { MEMORY } else { LINGER };
        self.expires = self.expires.max(now + lifetime);

        match reason {
            Reason::Counts(sign) => {
                self.alarm_ends = now + ALARM_LIFETIME;
                self.affects_clients = true;
                self.has_refused |= sign == Sign::Refuses;
                if sign == Sign::Withheld {
                    self.is_urgent = true;
                } else {
                    self.has_answered = false;
                }
            }
            Reason::Alarm { .. } => self.affects_clients |= now < self.alarm_ends,
            Reason::Forwarding | Reason::Request(_) => {}
        }
    }

    /// Combines the results of the listener probe and of the trace; `None` while they allow no verdict.
    fn evidence(&self) -> Option<Evidence> {
        let evidence = match (&self.listener.result, &self.path.result) {
            (Some(Err(fault)), Some(path)) => {
                // A rule that stops the host's own connections too is the more precise cause.
                let meets_firewall = matches!(path.verdict, Verdict::Fails(Fault::Firewall(_)));
                if meets_firewall && !self.backend.is_pod {
                    path.clone()
                } else {
                    Verdict::Fails(fault.clone()).into()
                }
            }
            (Some(Err(fault)), None) => Verdict::Fails(fault.clone()).into(),
            (Some(Ok(())), Some(path)) => path.clone(),
            (Some(Ok(())), None) => Verdict::Listens.into(),
            (None, Some(path)) => {
                let awaits_listener = self.listener.phase != Phase::Idle;
                if awaits_listener && path.verdict.failure().is_none() {
                    return None;
                }
                path.clone()
            }
            (None, None) => return None,
        };
        Some(Evidence { traffic: self.traffic.or(evidence.traffic), ..evidence })
    }

    pub(super) fn verdict(&self) -> Option<Verdict> {
        self.evidence().map(|evidence| evidence.verdict)
    }

    fn traced(&self) -> Option<&Verdict> {
        self.path.result.as_ref().map(|evidence| &evidence.verdict)
    }

    /// Whether a new verdict would move a Pod's clients because of a firewall.
    fn needs_confirmation(&self, verdict: &Verdict) -> bool {
        self.backend.is_pod
            && self.affects_clients
            && matches!(verdict.failure(), Some(Fault::Firewall(_)))
            && self.traced() != Some(verdict)
    }

    fn meets_firewall(&self) -> bool {
        matches!(
            self.traced(),
            Some(
                Verdict::Fails(Fault::Firewall(_))
                    | Verdict::Restricted(Fault::Firewall(_))
                    | Verdict::AllowList(Fault::Firewall(_))
            )
        )
    }

    fn fails(&self) -> bool {
        self.evidence().is_some_and(|evidence| evidence.blocking_fault().is_some())
    }

    pub(super) fn is_alarm(&self) -> bool {
        self.affects_clients && self.fails()
    }

    pub(super) fn is_pending(&self) -> bool {
        self.listener.phase != Phase::Idle || self.may_trace() && self.path.phase != Phase::Idle
    }

    /// When the probe that has failed last ran.
    fn failure_time(&self) -> Instant {
        match self.listener.result {
            Some(Err(_)) => self.listener.finished,
            _ => self.path.finished,
        }
    }

    /// Whether a trace can add anything to the listener probe, which must have finished.
    fn may_trace(&self) -> bool {
        if self.listener.phase != Phase::Idle {
            return false;
        }

        let listens = !matches!(self.listener.result, Some(Err(_)));
        match self.backend.route {
            Route::Local => listens || !self.backend.is_pod,
            Route::Translated => listens && self.backend.is_pod,
            Route::Proxy => true,
            Route::Nat | Route::Peer => false,
        }
    }
}

#[derive(Default)]
pub(super) struct Schedule(BTreeMap<Target, Entry>);

impl Schedule {
    pub(super) fn entries(&self) -> impl Iterator<Item = (Port, &Entry)> + Clone {
        self.0.iter().map(|((port, _), entry)| (*port, entry))
    }

    pub(super) fn get(&self, port: Port, backend: &Backend) -> Option<&Entry> {
        self.0.get(&(port, backend.address))
    }

    /// The backends that refuse all clients, or their probe.
    pub(super) fn refusing(&self) -> impl Iterator<Item = Target> {
        let refusing = self.0.iter().filter(|(_, entry)| {
            entry.traffic == Some(Traffic::Refused)
                || entry.is_alarm() && entry.listener.result == Some(Err(Fault::Refused))
        });
        refusing.map(|(target, _)| *target)
    }

    /// Schedules the probes that `reason` calls for. Returns `false` while the caller should wait for their results.
    pub(super) fn request_probes(
        &mut self,
        port: Port,
        backend: Backend,
        reason: Reason,
        now: Instant,
    ) -> bool {
        // Without room for the backend, no result will come.
        if self.get(port, &backend).is_none() && self.is_full(port) {
            return true;
        }
        let entry =
            self.0.entry((port, backend.address)).or_insert_with(|| Entry::new(backend, now));

        entry.refresh_probes(port, backend.route, reason, now);
        entry.record_reason(reason, now);

        if !entry.is_alarm() {
            return !entry.is_pending();
        }
        // A failure is a result, but `doctor` needs one from after its request.
        match reason {
            Reason::Request(since) => since <= entry.failure_time(),
            _ => true,
        }
    }

    fn is_full(&self, port: Port) -> bool {
        let of_port = self.0.keys().filter(|(other, _)| *other == port);
        self.0.len() >= MAX_BACKENDS || of_port.count() >= MAX_BACKENDS_PER_PORT
    }

    /// Withdraws the failures of backends that answer clients, which is better evidence than a probe.
    pub(super) fn clear_failures(&mut self, answers: impl Fn(Target) -> bool, now: Instant) {
        for (_, entry) in self.0.iter_mut().filter(|(target, _)| answers(**target)) {
            entry.has_refused = false;
            entry.has_answered = true;
            entry.listener.finish(Ok(()), now);
            entry.path.result.take_if(|evidence| {
                evidence.rejects_clients() || matches!(evidence.verdict, Verdict::Fails(_))
            });
        }
    }

    /// Records how each backend's real clients have fared.
    pub(super) fn set_traffic(&mut self, traffic: impl Fn(Target) -> Option<Traffic>) {
        let mut blocked = BTreeSet::new();
        for ((port, backend), entry) in &self.0 {
            if entry.meets_firewall() {
                blocked.insert(port.backend_address(*backend));
            }
        }

        // Frontends share a backend's counters. A rule that stops one of them explains the failures.
        for (&(port, backend), entry) in &mut self.0 {
            let is_explained =
                !entry.meets_firewall() && blocked.contains(&port.backend_address(backend));
            entry.traffic = if is_explained { None } else { traffic((port, backend)) };
        }
    }

    /// Where the stand-ins pass, a ban explains the connections that get no answer.
    pub(super) fn ignore_banned_clients(&mut self, inputs: &Inputs) {
        for ((port, _), entry) in &mut self.0 {
            let is_unanswered = matches!(entry.traffic, Some(Traffic::Unanswered { .. }));
            let has_passed = matches!(
                entry.traced(),
                Some(Verdict::Works | Verdict::OnLinkOnly(Fault::NoDefaultRoute))
            );
            if is_unanswered && has_passed && inputs.may_ban_clients(*port) {
                entry.traffic = None;
            }
        }
    }

    /// Ends the alarms that have had no client for long, unless they have an effect that keeps the clients away.
    pub(super) fn end_alarms(&mut self, has_effect: impl Fn(Target) -> bool, now: Instant) {
        for (target, entry) in self.0.iter_mut().filter(|(_, entry)| entry.is_alarm()) {
            if has_effect(*target) {
                entry.alarm_ends = now + ALARM_LIFETIME;
            } else if entry.alarm_ends <= now {
                entry.affects_clients = false;
                entry.expires = entry.expires.max(now + LINGER);
            }
        }
    }

    /// Probes a frontend's failed listeners at the first pace again.
    ///
    /// If the next server of a rolling restart stops, the last one's return must be known before clients retransmit.
    pub(super) fn reset_backoff(&mut self, port: Port, now: Instant) {
        for (_, entry) in self.0.iter_mut().filter(|((other, _), _)| *other == port) {
            entry.listener.changed = now;
        }
    }

    /// Repeats failed probes, and forgets what is no longer needed.
    pub(super) fn retry_and_prune(&mut self, inputs: &Inputs, now: Instant) {
        let ports: BTreeSet<Port> = self.entries().map(|(port, _)| port).collect();
        self.forget_outdated_traces(inputs, &ports, now);

        let mut own = BTreeMap::new();
        for port in ports {
            for backend in inputs.own_backends(port) {
                own.insert((port, backend.address), backend);
            }
        }
        self.0.retain(|target, entry| {
            let is_unchanged = own.get(target) == Some(&entry.backend);
            is_unchanged && (now < entry.expires || entry.is_alarm())
        });

        self.repeat_probes(now);
    }

    /// Schedules the next probe of each backend with a withheld refusal or an alarm, once its pause is over.
    fn repeat_probes(&mut self, now: Instant) {
        for entry in self.0.values_mut().filter(|entry| entry.is_urgent) {
            entry.listener.refresh(URGENT_INTERVAL, now);
        }
        for ((port, _), entry) in self.0.iter_mut().filter(|(_, entry)| entry.is_alarm()) {
            match entry.listener.result {
                Some(Err(Fault::Refused)) if !port.is_udp() => {
                    entry.listener.repeat(REFUSED_INTERVAL, now);
                }
                Some(Err(_)) => entry.listener.repeat(LISTENER_INTERVAL, now),
                _ => entry.path.repeat(TRACE_INTERVAL, now),
            }
        }
    }

    /// Discards the traces of ports whose packets now meet other rules.
    fn forget_outdated_traces(&mut self, inputs: &Inputs, ports: &BTreeSet<Port>, now: Instant) {
        let mut deliveries = BTreeMap::new();
        for &port in ports {
            let uses_netfilter = inputs.uses_netfilter(port);
            let has_local_policy = inputs.has_local_policy(port);
            deliveries.insert(port, Delivery { uses_netfilter, has_local_policy });
        }

        for ((port, _), entry) in &mut self.0 {
            let current = deliveries[port];
            let previous = entry.delivery.replace(current);
            if previous.is_some_and(|previous| previous != current) {
                entry.path = Probe::new(now);
                entry.awaits_confirmation = false;
            }
        }
    }

    /// Starts up to `limit` probes of listeners, beginning with those that have no result yet.
    ///
    /// Each comes with whether it is expected to fail.
    pub(super) fn start_listeners(&mut self, limit: usize) -> Vec<(Port, Backend, bool)> {
        let due = self.due(limit, |entry| match entry.listener.phase {
            Phase::Due(since) => Some((entry.listener.result.is_some(), since)),
            _ => None,
        });

        let mut started = Vec::new();
        for (port, entry) in due {
            entry.listener.phase = Phase::Running;
            entry.is_urgent = false;
            let has_refused = std::mem::take(&mut entry.has_refused);
            let has_failed = matches!(entry.listener.result, Some(Err(_)));
            started.push((port, entry.backend, has_refused || has_failed));
        }
        started
    }

    /// Marks up to `limit` due traces as running and returns them, beginning with those that have no result yet.
    pub(super) fn start_traces(&mut self, limit: usize, now: Instant) -> Vec<(Port, Backend)> {
        let due = self.due(limit, |entry| match entry.path.phase {
            Phase::Due(since) if since <= now && entry.may_trace() => {
                Some((entry.path.result.is_some(), since))
            }
            _ => None,
        });

        let mut started = Vec::new();
        for (port, entry) in due {
            entry.path.phase = Phase::Running;
            started.push((port, entry.backend));
        }
        started
    }

    /// The first `limit` entries by `order`, which is `None` for those that are not due.
    fn due<K: Ord>(
        &mut self,
        limit: usize,
        order: impl Fn(&Entry) -> Option<K>,
    ) -> impl Iterator<Item = (Port, &mut Entry)> {
        let mut due: Vec<_> =
            self.0.iter_mut().filter(|(_, entry)| order(entry).is_some()).collect();
        due.sort_by_key(|(_, entry)| order(entry));
        due.into_iter().take(limit).map(|((port, _), entry)| (*port, entry))
    }

    /// Records the result of a listener probe. Returns whether a failure has ended.
    pub(super) fn finish_listener(
        &mut self,
        target: Target,
        result: Result<(), Fault>,
        now: Instant,
    ) -> bool {
        let entry = self.0.get_mut(&target).filter(|entry| entry.listener.phase == Phase::Running);
        let Some(entry) = entry else { return false };

        let has_recovered = result.is_ok() && matches!(entry.listener.result, Some(Err(_)));
        entry.listener.finish(result, now);
        if has_recovered {
            entry.path = Probe::new(now);
        }
        has_recovered
    }

    /// Records the result of a trace, unless a second trace must confirm it. Returns whether a failure has ended.
    pub(super) fn finish_trace(
        &mut self,
        target: Target,
        mut evidence: Evidence,
        now: Instant,
    ) -> bool {
        let entry = self.0.get_mut(&target).filter(|entry| entry.path.phase == Phase::Running);
        let Some(entry) = entry else { return false };

        let is_confirmed = std::mem::take(&mut entry.awaits_confirmation);
        if !is_confirmed && entry.needs_confirmation(&evidence.verdict) {
            entry.awaits_confirmation = true;
            entry.path.phase = Phase::Due(now + CONFIRMATION_DELAY);
            entry.expires = entry.expires.max(now + CONFIRMATION_DELAY + LINGER);
            return false;
        }

        // An allow list stays one while none of its clients is connected.
        if let Verdict::Restricted(fault) = &evidence.verdict
            && entry.traced() == Some(&Verdict::AllowList(fault.clone()))
        {
            evidence.verdict = Verdict::AllowList(fault.clone());
        }

        let has_changed =
            entry.path.result.as_ref().is_some_and(|last| last.verdict != evidence.verdict);
        // The entry still has the previous result here.
        let has_recovered = has_changed && entry.fails();
        entry.path.finish(evidence, now);
        has_recovered
    }

    /// All verdicts. Frontends take turns, so that one of them cannot crowd the others out of a message.
    pub(super) fn verdicts(&self) -> Vec<(Target, Evidence)> {
        let mut turns = BTreeMap::<(Port, bool), usize>::new();
        let mut ranked = BTreeMap::new();
        for (&(port, backend), entry) in &self.0 {
            let turn = turns.entry((port, entry.fails())).or_default();
            *turn += 1;
            if let Some(evidence) = entry.evidence() {
                ranked.insert((*turn, (port, backend)), evidence);
            }
        }

        ranked.into_iter().map(|((_, target), verdict)| (target, verdict)).collect()
    }
}

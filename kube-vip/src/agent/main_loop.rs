//! Waits for events, and reconciles after each.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use tokio::signal::unix::SignalKind;
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until};
use tracing::{debug, info, warn};

use super::conflict_detection::ConflictDetector;
use super::shutdown::ShutdownMode;
use super::signals::Signals;
use super::state::Agent;
use crate::config::ConfigError;
use crate::drivers::dataplane::Driver;
use crate::election::LoopIteration;
use crate::linux::{beat, memory};
use crate::plan;
use crate::sources::Change;
use crate::sources::ebpf_events;
use crate::status::history::conflicts::Claim;

/// Interval between checks for changes that raise no event, such as a detached program or an edited map.
const RESYNC: Duration = Duration::from_secs(10);

/// Delay before retrying a failed reconciliation.
const RETRY: Duration = Duration::from_secs(1);

/// Interval between heartbeats of the main loop.
const TICK: Duration = Duration::from_secs(1);

/// External events that wake the main loop.
pub(super) struct Events {
    pub(super) changes: mpsc::Receiver<Result<Change, ConfigError>>,
    /// Foreign claims to VIPs.
    pub(super) claims: mpsc::Receiver<Claim>,
    /// VIPs of this host for which another agent has answered, as during a partition.
    pub(super) contested: mpsc::Receiver<Vec<IpAddr>>,
    /// Signalled when the clock stalled long enough for the eBPF programs to consider the agent gone.
    pub(super) late: Arc<Notify>,
    /// Signalled by `kube-vip drain` and `drain --undo`.
    pub(super) ordered: Arc<Notify>,
}

/// Background tasks, stopped before the handover at shutdown.
pub(super) struct Tasks {
    pub(super) set: JoinSet<()>,
    pub(super) claims: mpsc::Sender<Claim>,
    /// Clients of NAT flows whose packets arrive from a new MAC address.
    pub(super) moved: mpsc::Sender<IpAddr>,
    /// Signalled when a backend's refusal was withheld.
    pub(super) refused: Arc<Notify>,
}

impl Tasks {
    /// Reads the events of newly loaded programs.
    pub(super) fn spawn_event_listener(&mut self, dataplane: &mut Driver) {
        if let Some(buffer) = dataplane.events() {
            self.set.spawn(ebpf_events::dispatch(
                buffer,
                self.claims.clone(),
                self.moved.clone(),
                Arc::clone(&self.refused),
            ));
        }
    }
}

impl Agent {
    /// Runs until a signal ends the agent.
    pub(super) async fn main_loop(
        &mut self,
        events: &mut Events,
        tasks: &mut Tasks,
        signals: &mut Signals,
        keep_on_exit: bool,
    ) -> ShutdownMode {
        let mut tick = beat::interval(TICK);
        let mut resync = interval(RESYNC);
        resync.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut due = None;
        let connections = self.state.lock().await.connections.clone();
        loop {
            tokio::select! {
                biased;
                signal = signals.end() => {
                    let keep = keep_on_exit || self.written.keep_on_exit;
                    let keep = keep && signal == SignalKind::terminate();
                    return if keep { ShutdownMode::Keep } else { ShutdownMode::Clear };
                }
                _ = tick.tick() => {
                    self.tick().await;
                    if !self.peers.tick(&*self.state.lock().await, &self.sources) {
                        continue;
                    }
                }
                Some(change) = events.changes.recv() => {
                    if self.apply_change(change).await {
                        self.record_heartbeat();
                        continue;
                    }
                }
                Some(claim) = events.claims.recv() => {
                    self.defend(claim).await;
                    continue;
                }
                Some(addresses) = events.contested.recv() => {
                    let drivers = &self.state.lock().await.drivers;
                    addresses.into_iter().for_each(|address| drivers.defend(address));
                    continue;
                }
                () = events.late.notified() => {}
                () = events.ordered.notified() => {}
                () = self.election.changed(self.last_turn) => {}
                () = self.sessions.strayed() => {}
                () = connections.changed() => {}
                loaded = self.ipv6_upgrade.loaded() => {
                    if let Some(programs) = loaded {
                        let dataplane = &mut self.state.lock().await.drivers.dataplane;
                        dataplane.take_up(programs);
                        tasks.spawn_event_listener(dataplane);
                    }
                }
                Some(()) = OptionFuture::from(self.conflict_detector.as_mut().map(ConflictDetector::changed)) => {}
                () = self.sources.changed() => {
                    if self.awaits_uplinks().await {
                        self.retry_deferred().await;
                    }
                }
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {}
                _ = resync.tick() => {
                    self.is_audit_due = true;
                    self.retry_deferred().await;
                    memory::return_freed();
                }
            }
            let began = Instant::now();
            let succeeded = self.reconcile().await;
            self.last_turn = LoopIteration::since(began);
            if !succeeded {
                resync.reset_after(RETRY);
            }
            let time = self.changes_in().await.filter(|_| succeeded);
            due = time.map(|time| Instant::now() + time.min(RESYNC));
            self.record_heartbeat();
        }
    }

    /// Whether a Service may be waiting for an interface that a feature creates.
    async fn awaits_uplinks(&self) -> bool {
        let features = &self.state.lock().await.drivers.features;
        features.iter().any(|feature| feature.creates_uplinks(&self.written))
    }

    /// Housekeeping that runs once a second.
    async fn tick(&mut self) {
        self.record_heartbeat();
        self.snapshot.clear();
        let state = Arc::clone(&self.state).lock_owned().await;
        self.set_priority(&state, &state.view);
        self.set_move_costs(&state);
        let ports = state.view.ports.clone();
        drop(state);
        self.election.tick(&self.written, &ports).await;
        // A successful first health check does not wake the main loop, so report it here.
        if let Some(member) = self.election.member().filter(|member| member.has_undecided_checks())
        {
            member
                .report_health(&plan::check_results(&self.written, &self.sources.health.borrow()));
        }
        let state = &mut *self.state.lock().await;
        state.drivers.tick(&state.desired).await;
        let events = self
            .connection_events
            .due_events(&state.connections, &state.desired, |vip| state.is_off_link(vip));
        if let Some(cluster) = &mut state.cluster {
            events.into_iter().for_each(|event| cluster.reporter.event(event));
            cluster.reporter.sessions(&state.drivers.sessions());
        }
    }

    /// Time until the next timer-driven reconciliation.
    async fn changes_in(&self) -> Option<Duration> {
        let state = self.state.lock().await;
        let report = state.cluster.as_ref().and_then(|it| it.reporter.settles_in(Instant::now()));
        let report = report.into_iter().chain(state.path_events.due_in(Instant::now())).min();
        // A report that cannot be sent must not make the loop spin.
        let report = report.map(|time| time.max(RETRY));
        let ipv6 = self.ipv6_upgrade.retry_in();
        let reset =
            state.drivers.dataplane.attachments().filter_map(|(_, it)| it.reset_remaining()).min();
        let routes = self.convergence.changes_in(state.has_routes() || state.awaits_server());
        let handover = self.handover.changes_in(Instant::now());
        let silence = self.peers.changes_in(Instant::now());
        let inheritance = self.inheritance.changes_in();
        [
            self.election.summary().changes_in,
            report,
            ipv6,
            reset,
            routes,
            handover,
            silence,
            inheritance,
            state.drivers.dataplane.changes_in(),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Deals with a foreign claim to a VIP.
    async fn defend(&mut self, claim: Claim) {
        if let Some(member) = self.election.member() {
            member.hear(&claim);
        }
        let mut state = self.state.lock().await;
        let (address, mac) = (claim.address, claim.mac);
        if let Some(group) = state.cluster.as_ref().and_then(|it| it.group.as_ref()) {
            group.report_claim(address, mac);
            // The election settles conflicts between agents.
            if group.is_agent(mac) {
                return debug!(%address, %mac, protocol = claim.by, "an agent announced the VIP");
            }
        }
        let dataplane = &state.desired.dataplane;
        let owned = dataplane.vips.get(&address).is_some_and(|vip| vip.grant.is_some());
        let known = dataplane.vips.get(&address).is_some_and(|vip| vip.owner.is_some());
        let is_its_mac = state.config.vips.macvlan(&address).is_some_and(|it| it.mac == mac.0);
        if !owned && !known || is_its_mac {
            debug!(%address, %mac, protocol = claim.by, "ignoring VIP announcement");
            return;
        }
        let peer = state.member_at(mac);
        // A new owner's announcement may arrive before the election reports the failover.
        if let Some(peer) = peer.filter(|_| state.config.election.fails_over()) {
            debug!(%address, %peer, protocol = claim.by, "peer announced the VIP");
            return;
        }
        // A VRRP master need not be a peer, so a backup cannot recognise its MAC address.
        if state.config.election.vrrp().is_some()
            && state.drivers.dataplane.fence().remaining(&address).is_none()
        {
            return;
        }
        let of_ours = peer.is_some();
        warn!(
            %address, %mac, interface = claim.interface,
            "address conflict: another host claims the VIP by {}", claim.by
        );
        if let Some(cluster) = &state.cluster {
            cluster.reporter.conflict(&claim);
        }
        if state.conflicts.note(claim, of_ours || !owned, Instant::now()) {
            info!(%address, %mac, "defending the VIP with an announcement (RFC 5227 §2.4)");
            state.drivers.defend(address);
        }
    }
}

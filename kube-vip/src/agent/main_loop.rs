//! Waits for events, and reconciles after each.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use tokio::signal::unix::SignalKind;
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, Interval, MissedTickBehavior, interval, sleep_until};

use super::conflict_detection::ConflictDetector;
use super::kubernetes::Cluster;
use super::shutdown::ShutdownMode;
use super::signals::Signals;
use super::state::{Agent, State};
use super::tasks::Tasks;
use super::upgrade::Upgrade;
use crate::config::ConfigError;
use crate::connections::Monitor;
use crate::drivers::dataplane::Loaded;
use crate::election::LoopIteration;
use crate::linux::{beat, memory};
use crate::plan;
use crate::sources::Change;
use crate::status::api::ConnectionEvents;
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
    pub(super) contested_vips: mpsc::Receiver<Vec<IpAddr>>,
    /// Signalled when the clock stalled long enough for the eBPF programs to consider the agent gone.
    pub(super) clock_stalled: Arc<Notify>,
    /// Signalled by `kube-vip drain`, `move`, `server` and `reload`.
    pub(super) plan_requested: Arc<Notify>,
    pub(super) upgrades: mpsc::Receiver<Upgrade>,
}

/// What the main loop does after it has handled an event.
#[derive(PartialEq, Eq)]
enum Next {
    Reconcile,
    Wait,
}

/// Why the main loop has ended.
pub(super) enum Exit {
    Shutdown(ShutdownMode),
    Upgrade(Upgrade),
}

impl Agent {
    /// Waits for events, and reconciles after each one that may change the plan. Runs until a signal or an upgrade ends
    /// the agent.
    pub(super) async fn main_loop(
        &mut self,
        events: &mut Events,
        tasks: &mut Tasks,
        signals: &mut Signals,
        keep_on_exit: bool,
    ) -> Exit {
        // `beat` aligns the ticks with the agent's other timers, to save wakeups.
        let mut tick = beat::interval(TICK);
        let mut resync = interval(RESYNC);
        resync.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut next_plan_at = None;
        let connection_monitor = self.state.lock().await.connections.clone();

        loop {
            let conflict_probe_changed =
                OptionFuture::from(self.conflict_detector.as_mut().map(ConflictDetector::changed));

            let next = tokio::select! {
                biased;
                signal = signals.end() => return Exit::Shutdown(self.shutdown_mode(signal, keep_on_exit).await),
                Some(upgrade) = events.upgrades.recv() => return Exit::Upgrade(upgrade),
                _ = tick.tick() => self.tick().await,
                Some(change) = events.changes.recv() => self.handle_change(change).await,

                // Another host has announced a VIP by ARP or neighbour discovery.
                Some(claim) = events.claims.recv() => {
                    self.handle_claim(claim).await;
                    Next::Wait
                }
                // Another agent has answered for VIPs of this host, as during a partition.
                Some(addresses) = events.contested_vips.recv() => {
                    self.defend(addresses).await;
                    Next::Wait
                }

                // This agent was paused for so long that the eBPF programs took it for gone.
                () = events.clock_stalled.notified() => Next::Reconcile,
                // A command such as `kube-vip drain` has changed the state.
                () = events.plan_requested.notified() => Next::Reconcile,
                // The election's state may have changed since the last iteration.
                () = self.election.changed(self.last_iteration) => Next::Reconcile,
                // The eBPF map of the clients that session affinity binds to another backend needs an update.
                () = self.sessions.strayed() => Next::Reconcile,
                () = connection_monitor.changed() => Next::Reconcile,
                loaded = self.ipv6_upgrade.loaded() => self.handle_ipv6_programs(loaded, tasks).await,
                Some(()) = conflict_probe_changed => Next::Reconcile,
                () = self.sources.changed() => self.handle_network_change().await,

                () = sleep_until(next_plan_at.unwrap_or_else(Instant::now)), if next_plan_at.is_some() => {
                    Next::Reconcile
                }
                _ = resync.tick() => self.prepare_resync().await,
            };
            if next == Next::Wait {
                continue;
            }

            next_plan_at = self.reconcile_and_schedule(&mut resync).await;
            self.record_heartbeat();
        }
    }

    /// Handles an update from the configuration source. It needs no reconciliation if it could be applied directly.
    async fn handle_change(&mut self, change: Result<Change, ConfigError>) -> Next {
        let has_reached_data_plane = self.apply_change(change).await;
        if !has_reached_data_plane {
            return Next::Reconcile;
        }

        self.record_heartbeat();
        Next::Wait
    }

    /// Handles the end of a background load of the eBPF programs with IPv6 support. If it has succeeded, the data plane
    /// adopts the `loaded` programs, which the next reconciliation attaches.
    async fn handle_ipv6_programs(&mut self, loaded: Option<Loaded>, tasks: &mut Tasks) -> Next {
        if let Some(programs) = loaded {
            let dataplane = &mut self.state.lock().await.drivers.dataplane;
            dataplane.take_up(programs);
            tasks.spawn_event_listener(dataplane);
        }
        Next::Reconcile
    }

    /// Handles a change in the host's interfaces, its peers or its backends' health. An interface may have appeared
    /// that a Service has waited for, so the configuration is tried again.
    async fn handle_network_change(&mut self) -> Next {
        if self.awaits_uplinks().await {
            self.retry_configuration().await;
        }
        Next::Reconcile
    }

    /// Prepares a periodic reconciliation, which compares the whole plan with the kernel's state. Also retries any
    /// configuration that did not fit the host, and returns freed memory to the system.
    async fn prepare_resync(&mut self) -> Next {
        self.is_audit_due = true;
        self.retry_configuration().await;
        memory::return_freed();
        Next::Reconcile
    }

    /// Reconciles, and returns the time at which a timer needs the next reconciliation, if any. After a failure it
    /// returns `None`, and brings the next tick of `resync` forward as a retry.
    async fn reconcile_and_schedule(&mut self, resync: &mut Interval) -> Option<Instant> {
        let start = Instant::now();
        let has_succeeded = self.reconcile().await;
        self.last_iteration = LoopIteration::since(start);

        if !has_succeeded {
            resync.reset_after(RETRY);
            return None;
        }

        let delay = self.time_to_next_plan().await?;
        Some(Instant::now() + delay.min(RESYNC))
    }

    /// Decides whether the data plane stays in the kernel after the agent has exited. Only SIGTERM can keep it; SIGINT
    /// always removes it. `keep_on_exit` comes from the flags or the environment, and the configuration file has a
    /// setting of the same name.
    async fn shutdown_mode(&self, signal: SignalKind, keep_on_exit: bool) -> ShutdownMode {
        let may_keep = keep_on_exit
            || self.configs.active.keep_on_exit
            || self.keeps_data_plane_by_default().await;
        if may_keep && signal == SignalKind::terminate() {
            ShutdownMode::Keep
        } else {
            ShutdownMode::Clear
        }
    }

    /// Whether the data plane stays in the kernel at exit although `vip_keeponexit` is unset. That is so in a Pod whose
    /// eBPF programs are pinned: it mounts the host's bpffs so that connections survive its restart.
    async fn keeps_data_plane_by_default(&self) -> bool {
        let state = self.state.lock().await;
        let Some(cluster) = &state.cluster else { return false };

        let is_pod = std::env::var_os("KUBERNETES_SERVICE_HOST").is_some();
        is_pod && cluster.options.keeps_pinned_programs && state.drivers.dataplane.is_pinned()
    }

    /// Announces VIPs of this host again by ARP or NDP, because another agent has answered for them.
    async fn defend(&self, addresses: Vec<IpAddr>) {
        let state = self.state.lock().await;
        for address in addresses {
            state.drivers.defend(address);
        }
    }

    /// Whether the configuration needs interfaces that an optional feature creates, such as VLAN links. A Service
    /// cannot be served until its interface exists.
    async fn awaits_uplinks(&self) -> bool {
        let features = &self.state.lock().await.drivers.features;
        features.iter().any(|feature| feature.creates_uplinks(&self.configs.active))
    }

    /// Housekeeping that runs once a second. It asks for a reconciliation if the state of some peer has changed.
    async fn tick(&mut self) -> Next {
        self.record_heartbeat();

        // No change is being applied, so status requests need no saved copy of the state.
        self.snapshot.clear();
        self.tick_election().await;

        let state = &mut *self.state.lock().await;
        state.drivers.tick(&state.desired).await;

        // From the Services, the conntrack driver finds new UDP ports, whose stale entries it must delete. It does so
        // only in the next tick, when the plan has those ports too.
        if let Some(services) = state.cluster.as_ref().and_then(Cluster::services) {
            state.drivers.conntrack.update_services(services);
        }

        // Report the results of the connection monitor.
        let monitor = state.connections.for_report();
        report_to_kubernetes(state, &monitor, &mut self.connection_events);
        report_stray_connections(state, &monitor);

        let have_peers_changed = self.peers.tick(state, &self.sources);
        if have_peers_changed { Next::Reconcile } else { Next::Wait }
    }

    /// Tells the election how suitable an owner this host is, and which VIPs could not move without ending connections.
    /// Then runs the election's periodic work.
    async fn tick_election(&mut self) {
        let state = Arc::clone(&self.state).lock_owned().await;
        self.set_priority(&state, &state.view);
        self.set_move_costs(&state);
        let ports = state.view.ports.clone();
        drop(state);

        self.election.tick(&self.configs.active, &ports).await;

        // In a Raft quorum, each member reports its health check results to the leader. The main loop is not woken when
        // a new check passes. So the results are sent again here, until every check has one.
        if let Some(member) = self.election.member()
            && member.has_undecided_checks()
        {
            let results = plan::check_results(&self.configs.active, &self.sources.health.borrow());
            member.report_health(&results);
        }
    }

    /// The time until the earliest timer expires that needs a reconciliation. `None` if no timer is running.
    async fn time_to_next_plan(&self) -> Option<Duration> {
        let state = self.state.lock().await;
        let dataplane = &state.drivers.dataplane;
        let now = Instant::now();

        // Routes are also held back until the local API server's health is known.
        let has_or_expects_routes = state.has_routes() || state.awaits_api_server_health();

        // Each entry is the time after which one component must be evaluated again.
        let mut timers = vec![
            self.election.summary().changes_in,
            self.ipv6_upgrade.retry_in(),
            // Routes that are held back at startup.
            self.convergence.time_to_next_update(has_or_expects_routes),
            // Addresses that are offered to the peers.
            self.handover.time_to_next_update(now),
            self.peers.time_to_next_update(now),
            // Addresses that stay assigned until their owner is known.
            self.inheritance.time_to_next_update(),
            dataplane.changes_in(),
        ];
        for (_, attachment) in dataplane.attachments() {
            // Attaching a program may reset the link, whose carrier is then ignored for a while.
            let link_reset_ends_in = attachment.reset_remaining();
            timers.push(link_reset_ends_in);
        }

        // Problems of Services, and of the network paths to peers, are reported to Kubernetes once they have lasted a
        // while. The minimum delay keeps a report that cannot be sent from making the main loop spin.
        let service_problem_due_in =
            state.cluster.as_ref().and_then(|cluster| cluster.reporter.next_problem_due_in(now));
        for due_in in [service_problem_due_in, state.path_events.due_in(now)] {
            timers.push(due_in.map(|delay| delay.max(RETRY)));
        }

        timers.into_iter().flatten().min()
    }
}

/// Passes the due Events about failing connections, and the state of the BGP sessions, to the task that writes to the
/// Kubernetes API. Outside Kubernetes, the Events are discarded.
fn report_to_kubernetes(
    state: &mut State,
    monitor: &Monitor,
    connection_events: &mut ConnectionEvents,
) {
    // This also logs the failures, so it runs outside Kubernetes too.
    let is_outside_network_of = |vip: IpAddr| state.is_off_link(vip);
    let events = connection_events.due_events(monitor, &state.desired, is_outside_network_of);
    let Some(cluster) = &mut state.cluster else { return };

    for event in events {
        cluster.reporter.event(event);
    }
    cluster.reporter.sessions(&state.drivers.sessions());
}

/// Tells the peers of any "strays": connections that this host serves although the hash tables assign them to a peer.
/// Otherwise that peer could not pass on the ICMP errors for those connections.
fn report_stray_connections(state: &State, monitor: &Monitor) {
    let has_strays = monitor.verdicts().has_returned_flows;
    if has_strays && let Some(peers) = &state.drivers.peers {
        peers.report_strays();
    }
}

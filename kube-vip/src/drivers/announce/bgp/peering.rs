//! The per-router task: connects, runs a BGP session, and reconnects with backoff.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use futures_util::future::OptionFuture;
use kube_vip_base::CowMap;
use kube_vip_bgp::{
    ANY_EXTERNAL_AS, Aggregates, End, NextHops, Notification, Offer, Restart, Routes, Session,
    Settings, State, bfd,
};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tracing::{info, warn};

use super::bfd::{Bfd, Monitor};
use super::listener::{AcceptResult, Passive};
use super::next_hops::Tracker;
use super::{socket, unnumbered};
use crate::config::{AddressRule, Peering, Reaches, Router, RouterAddress};
use crate::linux::socket_table;
use crate::plan::{aggregates_for, routes_for};

/// Time for routers to move to other paths before a drained host withdraws its own (RFC 8326 §4.2).
pub(super) const DRAIN_DELAY: Duration = Duration::from_millis(500);

/// The reconnect delay doubles up to the maximum. Routers with a listen range never initiate a connection.
const MIN_BACKOFF: Duration = Duration::from_millis(250);
const MAX_BACKOFF: Duration = Duration::from_secs(10);

/// A session that has lasted this long reconnects without backoff.
const STABLE_UPTIME: Duration = Duration::from_secs(5);

/// Delay before announcing after a partition: the host needs two peer probes to rebuild the same forwarding tables.
const HOLD_DOWN: Duration = Duration::from_secs(2);

/// How long a new connection's routes wait for BFD, without which the router would keep a dead host's for the hold
/// time. It is not longer, because the router may have no BFD.
const BFD_WAIT: Duration = Duration::from_secs(2);

/// Interval between checks of the agent's heartbeat and the host's addresses.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// How long to wait for the router to read the final messages.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(300);

const READ_BUFFER_SIZE: usize = 16 << 10;
/// The error code of a Cease NOTIFICATION (RFC 4271 §4.5).
const CEASE: u8 = 6;
/// The Cease of a router that already has a session with this host (RFC 4486 §4).
const COLLISION: Notification = Notification(CEASE, 7);

/// State shared by all router tasks.
pub(super) struct Shared {
    pub(super) is_stalled: Box<dyn Fn() -> bool + Send + Sync>,
    pub(super) bfd: Bfd,
}

/// The routes to announce, and which routers get each.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct DesiredRoutes {
    /// `None` until the agent has converged or is drained.
    pub(super) routes: Option<Arc<Routes>>,
    pub(super) rules: CowMap<IpAddr, Arc<AddressRule>>,
    /// The aggregate routes that each address asks for.
    pub(super) aggregate_requests: Reaches,
    /// When draining began. Routes then carry `GRACEFUL_SHUTDOWN`, and are withdrawn after [`DRAIN_DELAY`].
    pub(super) drained_at: Option<Instant>,
}

impl DesiredRoutes {
    /// Starts the graceful withdrawal of the routes, unless it has begun already.
    pub(super) fn drain(&mut self) {
        // If the routes are not known yet (`None`), settle on an empty set.
        self.routes.get_or_insert_default();
        self.drained_at.get_or_insert_with(Instant::now);
    }

    /// Selects the routes and aggregates that `router` should get, along with the time at which a drain withdraws them.
    /// Returns `None` while the routes are not known yet.
    fn for_router(&self, router: &Router) -> Option<RouterRoutes> {
        let all = self.routes.as_ref()?;
        Some(RouterRoutes {
            routes: routes_for(router, all, &self.rules),
            aggregates: Arc::new(aggregates_for(router, all, &self.aggregate_requests)),
            withdraw_at: self.drained_at.map(|time| time + DRAIN_DELAY),
        })
    }
}

/// The routes of one session.
struct RouterRoutes {
    routes: Arc<Routes>,
    aggregates: Arc<Aggregates>,
    /// When a drain withdraws the routes; `None` unless the host is being drained.
    withdraw_at: Option<Instant>,
}

impl RouterRoutes {
    /// Tells the BGP session which routes to announce: none if the agent is stalled or a drain has ended, and otherwise
    /// all, along with their aggregates (shorter prefixes that cover them). During a drain they carry the
    /// `GRACEFUL_SHUTDOWN` community.
    ///
    /// Returns the time at which they must be withdrawn, if that is still to come.
    fn offer(&self, session: &mut Session, is_stalled: bool, now: Instant) -> Option<Instant> {
        if is_stalled || self.withdraw_at.is_some_and(|time| time <= now) {
            session.offer(Offer::default());
            return None;
        }

        let is_draining = self.withdraw_at.is_some();
        let offer = Offer { routes: Arc::clone(&self.routes), shutting_down: is_draining };
        session.offer_with(offer, Arc::clone(&self.aggregates));
        self.withdraw_at
    }
}

/// Why this host ends a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ShutdownReason {
    /// The agent is stopping.
    Shutdown,
    /// Graceful restart: the router should retain the routes for the next agent.
    Restart,
    /// The router is not in the configuration any more, or needs a new connection.
    Deconfigured,
}

/// The status of one BGP session.
#[derive(Clone, Debug)]
pub struct SessionReport {
    /// The router's configured address or interface.
    pub router: String,
    /// The router's IP address, if known, and the BGP port.
    pub address: (Option<IpAddr>, u16),
    /// The router's AS number, if known.
    pub remote_as: Option<u32>,
    /// The session's FSM state (RFC 4271).
    pub state: State,
    /// When the session last entered or left `Established`.
    pub since: Instant,
    /// Why the last attempt or session has failed.
    pub error: Option<String>,
    /// `None` if BFD is disabled.
    pub bfd: Option<bfd::State>,
    /// The number of routes announced to the router.
    pub announced: usize,
    /// Reasons why routes are withheld or BFD is not running.
    pub obstacles: Vec<String>,
}

impl SessionReport {
    /// The status before the first connection to `router`.
    fn idle(router: &Router) -> Self {
        let address = match router.address {
            RouterAddress::Numbered(address) => Some(address),
            RouterAddress::Unnumbered(_) => None,
        };
        Self {
            router: router.address.to_string(),
            address: (address, router.port),
            remote_as: router.remote_as.filter(|number| *number != ANY_EXTERNAL_AS),
            state: State::Idle,
            since: Instant::now(),
            error: None,
            bfd: router.bfd.map(|_| bfd::State::Down),
            announced: 0,
            obstacles: Vec::new(),
        }
    }
}

/// Handle of a running router task.
pub(super) struct Handle {
    pub(super) peering: Peering,
    updates: watch::Sender<Peering>,
    report: watch::Receiver<SessionReport>,
    shutdown_reason: watch::Sender<Option<ShutdownReason>>,
    connection_sender: mpsc::Sender<AcceptResult>,
    task: JoinHandle<()>,
}

impl Handle {
    /// Spawns the task for one router.
    ///
    /// `predecessor` is a task that is still closing an earlier session with the same router. The new task waits for
    /// it.
    pub(super) fn start(
        peering: Peering,
        shared: Arc<Shared>,
        desired_routes: watch::Receiver<DesiredRoutes>,
        predecessor: Option<JoinHandle<()>>,
    ) -> Self {
        let (report_sender, report) = watch::channel(SessionReport::idle(&peering.router));
        let (shutdown_reason, stop_request) = watch::channel(None);
        // The BGP listener passes on the connections that a passive router opens.
        let (connection_sender, incoming_connections) = mpsc::channel(1);
        let updates = watch::Sender::new(peering.clone());
        let task = Task {
            peering: peering.clone(),
            peering_updates: updates.subscribe(),
            shared,
            desired_routes,
            report_sender,
            incoming_connections,
            bfd_monitor: None,
            bfd_error: None,
            has_been_established: false,
            last_notification: None,
            hold_down: Duration::ZERO,
        };

        Self {
            peering,
            updates,
            report,
            shutdown_reason,
            connection_sender,
            task: tokio::spawn(task.run(stop_request, predecessor)),
        }
    }

    /// Applies changes that need no new connection.
    pub(super) fn update(self, peering: &Peering) -> Self {
        self.updates.send_replace(peering.clone());
        Self { peering: peering.clone(), ..self }
    }

    pub(super) fn report(&self) -> SessionReport {
        self.report.borrow().clone()
    }

    /// Returns what the BGP listener needs to accept this router's connections. Returns `None` unless the session is
    /// passive, meaning that the router connects to this host, and the router has a configured IP address.
    pub(super) fn passive(&self) -> Option<Passive> {
        let Peering { router, .. } = &self.peering;
        let RouterAddress::Numbered(address) = router.address else { return None };
        router.passive.then(|| Passive {
            address,
            peering: self.peering.clone(),
            connection_sender: self.connection_sender.clone(),
        })
    }

    pub(super) async fn stop(self, shutdown_reason: ShutdownReason) {
        self.shutdown_reason.send_replace(Some(shutdown_reason));
        let _ = self.task.await;
    }
}

struct Task {
    peering: Peering,
    peering_updates: watch::Receiver<Peering>,
    shared: Arc<Shared>,
    desired_routes: watch::Receiver<DesiredRoutes>,
    report_sender: watch::Sender<SessionReport>,
    incoming_connections: mpsc::Receiver<AcceptResult>,
    /// BFD outlives the BGP session, so that the router sees the path recover.
    bfd_monitor: Option<Monitor>,
    bfd_error: Option<String>,
    has_been_established: bool,
    /// The last NOTIFICATION since a session was established.
    last_notification: Option<End>,
    /// How long the next session waits before it announces routes.
    hold_down: Duration,
}

/// What the event loop of one BGP connection keeps between its iterations.
struct ConnectionState {
    local: SocketAddr,
    remote: SocketAddr,
    /// When the next periodic check is due.
    next_check: Instant,
    /// The last event was data from the router.
    was_woken_by_input: bool,
    host_addresses: Tracker,
    /// `None` while the routes are not known yet.
    routes: Option<RouterRoutes>,
    /// When the routes stop waiting for BFD to come up; `None` once the wait is over.
    bfd_deadline: Option<Instant>,
    /// The BFD monitor's count of path failures in the last iteration; `None` without a monitor.
    bfd_failures: Option<u64>,
}

/// Why a connection ended.
enum Outcome {
    StoppedByThisHost(ShutdownReason),
    /// A NOTIFICATION was sent or received.
    EndedByNotification(End),
    /// The router closed the connection without a NOTIFICATION.
    ClosedByRouter,
    /// The connection failed or could not be established.
    ConnectionFailed(String),
}

type ShutdownReceiver = watch::Receiver<Option<ShutdownReason>>;

/// Waits for a stop request. Dropping the announcer counts as a restart: like a crash, it sends no NOTIFICATION.
async fn stop_requested(stop_request: &mut ShutdownReceiver) -> ShutdownReason {
    match stop_request.wait_for(Option::is_some).await.as_deref() {
        Ok(Some(reason)) => *reason,
        Ok(None) | Err(_) => ShutdownReason::Restart,
    }
}

/// Queues the last messages of a session that this host stops.
fn close_session(session: &mut Session, reason: ShutdownReason) {
    match reason {
        ShutdownReason::Shutdown => {
            // Withdraw the routes by offering none, and let `tick` queue those UPDATEs. Then queue the Cease
            // NOTIFICATION.
            session.offer(Offer::default());
            session.tick(Instant::now().into_std());
            session.close(Notification::SHUTDOWN);
        }
        ShutdownReason::Deconfigured => session.close(Notification::DECONFIGURED),
        // Without a withdrawal or a Cease, the router keeps the routes.
        ShutdownReason::Restart => {}
    }
}

/// Sends a session's last messages (`output`), closes the sending side, and discards input until the router closes too.
///
/// Closing the socket with unread input would send a TCP reset, which may overtake the final NOTIFICATION.
async fn close_stream(stream: &mut TcpStream, output: &[u8]) -> io::Result<()> {
    stream.write_all(output).await?;
    stream.shutdown().await?;
    tokio::io::copy(stream, &mut tokio::io::sink()).await?;
    Ok(())
}

/// Returns the delay before the next connection attempt. It doubles, unless the session that has just ended was stable.
fn next_backoff(backoff: Duration, was_stable: bool) -> Duration {
    if was_stable { Duration::ZERO } else { (backoff * 2).clamp(MIN_BACKOFF, MAX_BACKOFF) }
}

impl Task {
    /// Connects to the router and runs BGP sessions, with backoff between them, until a stop is requested.
    ///
    /// `predecessor` is a task that is still closing an earlier session with the same router.
    async fn run(
        mut self,
        mut stop_request: ShutdownReceiver,
        predecessor: Option<JoinHandle<()>>,
    ) {
        let mut backoff = Duration::ZERO;
        // If the old and the new connection overlap, the routing daemon FRR stops sending BFD packets for the new one.
        if let Some(predecessor) = predecessor {
            let _ = predecessor.await;
            backoff = 2 * MIN_BACKOFF;
        }

        loop {
            let connected = tokio::select! {
                connected = self.connect(backoff) => connected,
                _ = stop_requested(&mut stop_request) => break,
            };
            let outcome = match connected {
                Ok(stream) => self.run_session(stream, &mut stop_request).await,
                Err(error) => Outcome::ConnectionFailed(error.to_string()),
            };

            let router_has_other_session =
                matches!(outcome, Outcome::EndedByNotification(End::Received(COLLISION)));
            if router_has_other_session {
                self.end_orphaned_session().await;
            }

            let SessionReport { state, since, .. } = *self.report_sender.borrow();
            let Some(error) = self.record_outcome(outcome, state) else {
                // A stop was requested during the session.
                break;
            };
            let was_stable = state == State::Established && since.elapsed() >= STABLE_UPTIME;
            backoff = next_backoff(backoff, was_stable);
            self.report_failure(error);
        }

        if let Some(monitor) = self.bfd_monitor {
            monitor.stop().await;
        }
    }

    /// Makes the router drop a BGP session from before a crash of this host, by no longer sending BFD packets.
    ///
    /// The router refuses new sessions until the old one's hold time ends, and BFD packets make the old one look alive.
    /// A TCP reset cannot end it either if it has a password, which a rebooted kernel does not know (RFC 2385 §4.1).
    async fn end_orphaned_session(&mut self) {
        let (Some(router), port) = self.report_sender.borrow().address else { return };
        let is_bfd_running = self.bfd_monitor.is_some();
        let is_bfd_up = is_bfd_running && !self.is_bfd_running_but_not_up();
        if !is_bfd_up {
            return;
        }

        // If this host has a connection to the router, the session belongs to another BGP speaker and must stay.
        let lookup = spawn_blocking(move || socket_table::is_connected(router, port));
        let may_have_other_speaker = lookup.await.unwrap_or(true);
        if may_have_other_speaker {
            return;
        }

        if let Some(monitor) = self.bfd_monitor.take() {
            monitor.fall_silent().await;
        }
    }

    /// Records how a connection has ended while the BGP session was in `state`, and returns the error message for the
    /// status. Returns `None` if this host stopped the session.
    fn record_outcome(&mut self, outcome: Outcome, state: State) -> Option<String> {
        // Unless the router has ended the session on purpose, this host may have been cut off from the network. The
        // next session then delays its routes (`hold_down`), so that the host can first rebuild its forwarding tables.
        if state == State::Established && !outcome.is_deliberate_cease() {
            self.hold_down = HOLD_DOWN;
        }

        let message = match (outcome, state) {
            (Outcome::StoppedByThisHost(_), _) => return None,
            (Outcome::EndedByNotification(end), _) => {
                let message = end.to_string();
                self.last_notification = Some(end);
                message
            }
            (Outcome::ClosedByRouter, State::Established) => {
                "the router closed the connection".to_owned()
            }
            // Routers refuse connections for a while after an error, so report that error.
            (Outcome::ClosedByRouter, _) => match &self.last_notification {
                Some(end) => format!("{end}; since then the router refuses connections"),
                None => {
                    "the router closed the connection at once; is this node one of its neighbours?"
                        .to_owned()
                }
            },
            (Outcome::ConnectionFailed(error), _) => error,
        };
        Some(message)
    }

    /// Returns a TCP connection with the router, and reports the progress in the session's status.
    ///
    /// In a passive session, it waits for the router to connect. Otherwise it dials after `backoff`; an unnumbered
    /// router's address is first discovered on its interface.
    async fn connect(&mut self, backoff: Duration) -> anyhow::Result<TcpStream> {
        if self.peering.router.passive {
            self.report_state(State::Active);
            let accepted = self.incoming_connections.recv().await;
            return accepted.context("the BGP listener has stopped")?;
        }

        sleep(backoff).await;
        self.report_state(State::Connect);

        let port = self.peering.router.port;
        let remote = match &self.peering.router.address {
            RouterAddress::Numbered(address) => SocketAddr::new(*address, port),
            RouterAddress::Unnumbered(interface) => unnumbered::find(interface, port).await?,
        };

        self.report_sender.send_modify(|report| {
            let (address, _port) = &mut report.address;
            *address = Some(remote.ip());
        });
        socket::dial(&self.peering, remote).await
    }

    /// Runs a BGP session on `stream` until it ends or a stop is requested, and then closes the connection.
    async fn run_session(
        &mut self,
        mut stream: TcpStream,
        stop_request: &mut ShutdownReceiver,
    ) -> Outcome {
        let local = match stream.local_addr() {
            Ok(local) => local,
            Err(error) => return Outcome::from_io_error(&error),
        };
        let remote = match stream.peer_addr() {
            Ok(remote) => remote,
            Err(error) => return Outcome::from_io_error(&error),
        };

        self.peering = self.peering_updates.borrow_and_update().clone();
        let mut session =
            Session::new(self.settings(local), NextHops::default(), Instant::now().into_std());

        let outcome = tokio::select! {
            outcome = self.run_event_loop(&mut session, &mut stream, local, remote) => outcome,
            shutdown_reason = stop_requested(stop_request) => Outcome::StoppedByThisHost(shutdown_reason),
        };

        if let Outcome::StoppedByThisHost(reason) = outcome {
            close_session(&mut session, reason);
        }
        let _ = timeout(CLOSE_TIMEOUT, close_stream(&mut stream, session.output())).await;
        outcome
    }

    /// Runs the event loop of one BGP connection until it ends. Cancel safe.
    ///
    /// `session` is the protocol's state machine, which does no I/O. Each iteration gives it the current routes and
    /// time, and then handles one event, such as socket I/O.
    async fn run_event_loop(
        &mut self,
        session: &mut Session,
        stream: &mut TcpStream,
        local: SocketAddr,
        remote: SocketAddr,
    ) -> Outcome {
        let mut buffer = vec![0; READ_BUFFER_SIZE];
        let mut connection = ConnectionState {
            local,
            remote,
            next_check: Instant::now(),
            was_woken_by_input: false,
            host_addresses: Tracker::new(local.ip()),
            routes: self.latest_routes(),
            bfd_deadline: Some(Instant::now() + BFD_WAIT),
            bfd_failures: None,
        };

        loop {
            let deadline = match self.advance_session(session, &mut connection).await {
                ControlFlow::Continue(deadline) => deadline,
                ControlFlow::Break(outcome) => return outcome,
            };

            let event =
                self.handle_next_event(session, &mut connection, stream, &mut buffer, deadline);
            if let ControlFlow::Break(outcome) = event.await {
                return outcome;
            }
        }
    }

    /// Gives the BGP state machine, `session`, the current next hops, routes and time, and reports its status.
    ///
    /// Returns `Continue` with the deadline for the next call, or `Break` if the session has ended.
    async fn advance_session(
        &mut self,
        session: &mut Session,
        connection: &mut ConnectionState,
    ) -> ControlFlow<Outcome, Instant> {
        let now = Instant::now();
        let is_check_due = connection.next_check <= now;
        if is_check_due {
            connection.next_check = now + CHECK_INTERVAL;
            self.run_periodic_check(connection).await?;
        }

        session.set_next_hops(connection.host_addresses.next_hops(&self.peering.router));
        let routes_change_at = self.offer_routes(session, connection, now);

        self.end_session_if_path_failed(session, connection)?;
        session.tick(now.into_std());
        if let Some(end) = session.end() {
            return ControlFlow::Break(Outcome::EndedByNotification(end.clone()));
        }

        // The router may send a full routing table, which takes many reads and is ignored. To keep those cheap, input
        // updates the status only if the session's state has changed.
        let is_status_due = !connection.was_woken_by_input || is_check_due;
        if is_status_due || session.state() != self.report_sender.borrow().state {
            self.report_session(session);
        }
        connection.was_woken_by_input = false;

        let deadlines = [session.deadline().map(Instant::from_std), routes_change_at];
        let earliest = deadlines.into_iter().flatten().fold(connection.next_check, Instant::min);
        ControlFlow::Continue(earliest)
    }

    /// Makes sure that BFD runs if it is configured, and rereads the host's addresses. Breaks if the connection's local
    /// address was removed.
    async fn run_periodic_check(
        &mut self,
        connection: &mut ConnectionState,
    ) -> ControlFlow<Outcome> {
        self.ensure_bfd(connection.local, connection.remote);

        connection.host_addresses.refresh().await;
        if connection.host_addresses.is_local_removed() {
            let error = format!("local address {} was removed", connection.local.ip());
            return ControlFlow::Break(Outcome::ConnectionFailed(error));
        }
        ControlFlow::Continue(())
    }

    /// Waits for one event of a BGP connection and handles it: socket I/O, a change of the routes, the configuration or
    /// the BFD state, or the `deadline`. Breaks if the connection has closed or failed.
    async fn handle_next_event(
        &mut self,
        session: &mut Session,
        connection: &mut ConnectionState,
        stream: &mut TcpStream,
        buffer: &mut [u8],
        deadline: Instant,
    ) -> ControlFlow<Outcome> {
        let (mut reader, mut writer) = stream.split();
        let has_output = !session.output().is_empty();

        tokio::select! {
            read = reader.read(buffer) => match read {
                Ok(0) => return ControlFlow::Break(Outcome::ClosedByRouter),
                Ok(count) => {
                    session.receive(&buffer[..count], Instant::now().into_std());
                    connection.was_woken_by_input = true;
                }
                Err(error) => return ControlFlow::Break(Outcome::from_io_error(&error)),
            },
            written = writer.write(session.output()), if has_output => match written {
                Ok(count) => session.sent(count, Instant::now().into_std()),
                Err(error) => return ControlFlow::Break(Outcome::from_io_error(&error)),
            },
            Ok(()) = self.desired_routes.changed() => connection.routes = self.latest_routes(),
            Ok(()) = self.peering_updates.changed() => {
                self.peering = self.peering_updates.borrow_and_update().clone();
                session.set_attributes(&self.peering.router.attributes);
            }
            // The caller's next iteration acts on the new BFD state.
            Some(()) = OptionFuture::from(self.bfd_monitor.as_mut().map(Monitor::changed)) => {}
            // A second connection from the router is closed while this one lives (RFC 4271 §6.8).
            Some(_) = self.incoming_connections.recv() => {}
            () = sleep_until(deadline) => {}
        }
        ControlFlow::Continue(())
    }

    /// Returns the routes that this router should get, and marks them as seen. `None` while they are not known yet.
    fn latest_routes(&mut self) -> Option<RouterRoutes> {
        self.desired_routes.borrow_and_update().for_router(&self.peering.router)
    }

    /// Gives the BGP session the routes to announce, once they are known. While the agent is stalled, the session gets
    /// none. The result is the time at which to call this again, if any.
    ///
    /// A new connection first waits for BFD to come up, until its `bfd_deadline`. Without BFD, the router would keep a
    /// dead host's routes for the whole hold time.
    fn offer_routes(
        &self,
        session: &mut Session,
        connection: &mut ConnectionState,
        now: Instant,
    ) -> Option<Instant> {
        let is_agent_stalled = (self.shared.is_stalled)();

        if let Some(deadline) = connection.bfd_deadline
            && now < deadline
            && self.is_bfd_running_but_not_up()
        {
            return Some(deadline);
        }
        connection.bfd_deadline = None;

        let routes = connection.routes.as_ref()?;
        routes.offer(session, is_agent_stalled, now)
    }

    /// Closes the BGP session and breaks if BFD has counted a path failure since the last call for this connection.
    /// Failures from before the connection do not count.
    fn end_session_if_path_failed(
        &self,
        session: &mut Session,
        connection: &mut ConnectionState,
    ) -> ControlFlow<Outcome> {
        let previous_failures = connection.bfd_failures;
        connection.bfd_failures =
            self.bfd_monitor.as_ref().map(|monitor| monitor.health().failures);

        if let Some(previous) = previous_failures
            && let Some(current) = connection.bfd_failures
            && current > previous
        {
            session.close(Notification::BFD_DOWN);
            return ControlFlow::Break(Outcome::ConnectionFailed(
                "BFD detected a path failure".to_owned(),
            ));
        }
        ControlFlow::Continue(())
    }

    /// Builds the protocol settings for a BGP session on a connection from the address `local`.
    fn settings(&self, local: SocketAddr) -> Settings {
        let Peering { speaker, router } = &self.peering;
        // For graceful restart, only the first session of this process tells the router that it has restarted.
        let restarted = !self.has_been_established;

        Settings {
            local_as: speaker.local_as,
            router_id: speaker.router_id,
            remote_as: router.remote_as,
            hold_time: speaker.hold_time,
            keepalive: speaker.keepalive,
            over_ipv6: local.is_ipv6(),
            restart: speaker.restart_time.map(|time| Restart { time, restarted }),
            attributes: router.attributes.clone(),
            hold_down: self.hold_down,
        }
    }

    /// Whether BFD is running, but is not up.
    fn is_bfd_running_but_not_up(&self) -> bool {
        self.bfd_monitor.as_ref().is_some_and(|monitor| monitor.health().state != bfd::State::Up)
    }

    /// Starts BFD between the connection's endpoints, if it is configured and does not run there yet.
    ///
    /// BGP continues if BFD fails to start. The error is kept for the status, and logged if it is new.
    fn ensure_bfd(&mut self, local: SocketAddr, remote: SocketAddr) {
        let Some(timers) = self.peering.router.bfd else { return };
        if self.bfd_monitor.as_ref().is_some_and(|monitor| monitor.is_between(local, remote)) {
            return;
        }

        match self.shared.bfd.monitor(local, remote, timers) {
            Ok(monitor) => {
                self.bfd_monitor = Some(monitor);
                self.bfd_error = None;
            }
            Err(error) => {
                let error = format!("failed to start BFD: {error}");
                if self.bfd_error.as_ref() != Some(&error) {
                    warn!(router = %self.peering.router.address, "{error}");
                }
                self.bfd_monitor = None;
                self.bfd_error = Some(error);
            }
        }
    }

    /// Copies the BGP session's state to the status report. If the session has just been established, this also logs
    /// that, and forgets how earlier sessions have failed.
    fn report_session(&mut self, session: &Session) {
        let is_newly_established = session.state() == State::Established
            && self.report_sender.borrow().state != State::Established;
        if is_newly_established {
            info!(router = %self.peering.router.address, "BGP session established");
            self.has_been_established = true;
            self.hold_down = Duration::ZERO;
            self.last_notification = None;
        }

        self.report_state(session.state());
        self.report_sender.send_modify(|report| {
            report.remote_as = session.remote_as().or(report.remote_as);
            report.announced = session.announced();
            report.obstacles =
                session.obstacles().into_iter().chain(self.bfd_error.clone()).collect();
        });
    }

    /// Reports that there is no session, and logs `error` unless it repeats the last one.
    fn report_failure(&self, error: String) {
        let is_repeat = {
            let report = self.report_sender.borrow();
            report.state != State::Established && report.error.as_ref() == Some(&error)
        };
        if !is_repeat {
            warn!(router = %self.peering.router.address, %error, "no BGP session");
        }

        self.report_sender.send_modify(|report| {
            report.error = Some(error);
            report.announced = 0;
            report.obstacles = Vec::new();
        });
        self.report_state(State::Idle);
    }

    /// Reports the session's new FSM `state`, along with the current BFD state. The report's `since` changes only when
    /// the session enters or leaves `Established`.
    fn report_state(&self, state: State) {
        self.report_sender.send_modify(|report| {
            let was_established = report.state == State::Established;
            let is_established = state == State::Established;
            if was_established != is_established {
                report.since = Instant::now();
            }
            report.state = state;
            if let Some(monitor) = &self.bfd_monitor {
                report.bfd = Some(monitor.health().state);
            }
        });
    }
}

impl Outcome {
    /// Whether the router has ended the session on purpose: with a Cease NOTIFICATION that reports no BFD failure.
    fn is_deliberate_cease(&self) -> bool {
        let Self::EndedByNotification(End::Received(notification)) = self else { return false };
        let Notification(code, _subcode) = *notification;
        code == CEASE && *notification != Notification::BFD_DOWN
    }

    fn from_io_error(error: &io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::ConnectionReset
            | io::ErrorKind::BrokenPipe
            | io::ErrorKind::NotConnected => Self::ClosedByRouter,
            _ => Self::ConnectionFailed(format!("connection lost: {error}")),
        }
    }
}

//! The per-router task: connects, runs a BGP session, and reconnects with backoff.

mod connection;
mod outcome;
mod report;
mod routes;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use kube_vip_bgp::{End, Notification, State};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::sleep;

use self::outcome::Outcome;
use super::bfd::{Bfd, Monitor};
use super::listener::{AcceptResult, Passive};
use super::{socket, unnumbered};
use crate::config::{Peering, RouterAddress};
use crate::linux::socket_table;

pub(crate) use self::report::SessionReport;
pub(super) use self::routes::{DRAIN_DELAY, DesiredRoutes};

/// The reconnect delay doubles up to the maximum. Routers with a listen range never initiate a connection.
const MIN_BACKOFF: Duration = Duration::from_millis(250);
const MAX_BACKOFF: Duration = Duration::from_secs(10);

/// A session that has lasted this long reconnects without backoff.
const STABLE_UPTIME: Duration = Duration::from_secs(5);

/// The error code of a Cease NOTIFICATION (RFC 4271 §4.5).
const CEASE: u8 = 6;
/// The Cease of a router that already has a session with this host (RFC 4486 §4).
const COLLISION: Notification = Notification(CEASE, 7);

/// State shared by all router tasks.
pub(super) struct Shared {
    pub(super) is_stalled: Box<dyn Fn() -> bool + Send + Sync>,
    pub(super) bfd: Bfd,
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

type ShutdownReceiver = watch::Receiver<Option<ShutdownReason>>;

/// Waits for a stop request. Dropping the announcer counts as a restart: like a crash, it sends no NOTIFICATION.
async fn stop_requested(stop_request: &mut ShutdownReceiver) -> ShutdownReason {
    match stop_request.wait_for(Option::is_some).await.as_deref() {
        Ok(Some(reason)) => *reason,
        Ok(None) | Err(_) => ShutdownReason::Restart,
    }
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
}

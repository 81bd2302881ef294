//! Runs a BGP session on one TCP connection, from its first message to its close.

use std::io;
use std::net::SocketAddr;
use std::ops::ControlFlow;
use std::time::Duration;

use futures_util::future::OptionFuture;
use kube_vip_bgp::{NextHops, Notification, Offer, Restart, Session, Settings, bfd};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep_until, timeout};
use tracing::warn;

use super::outcome::Outcome;
use super::routes::RouterRoutes;
use super::{ShutdownReason, ShutdownReceiver, Task, stop_requested};
use crate::config::Peering;
use crate::drivers::announce::bgp::bfd::Monitor;
use crate::drivers::announce::bgp::next_hops::Tracker;

/// How long a new connection's routes wait for BFD, without which the router would keep a dead host's for the hold
/// time. It is not longer, because the router may have no BFD.
const BFD_WAIT: Duration = Duration::from_secs(2);

/// Interval between checks of the agent's heartbeat and the host's addresses.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// How long to wait for the router to read the final messages.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(300);

const READ_BUFFER_SIZE: usize = 16 << 10;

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

impl Task {
    /// Runs a BGP session on `stream` until it ends or a stop is requested, and then closes the connection.
    pub(super) async fn run_session(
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
    pub(super) fn is_bfd_running_but_not_up(&self) -> bool {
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
}

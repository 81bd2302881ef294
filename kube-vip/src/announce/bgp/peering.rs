//! The task of one router: connects, runs a session, and connects again.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use kube_vip_bgp::{
    End, NextHops, Notification, Offer, Restart, Routes, Session, Settings, State, bfd,
};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tracing::{info, warn};

use super::bfd::{Bfd, Monitor};
use super::listener::{Arrival, Passive};
use super::next_hops::Tracker;
use super::{socket, unnumbered};
use crate::config::{Peering, RouterAddress};

/// Time for routers to move to other paths before a drained host withdraws its own (RFC 8326 §4.2).
pub(super) const LINGER: Duration = Duration::from_millis(500);

/// The pause between attempts doubles from the first to the last. Routers with a listen range never dial.
const FIRST_PAUSE: Duration = Duration::from_millis(250);
const LONGEST_PAUSE: Duration = Duration::from_secs(10);

/// A session that has lasted this long is dialled again at once.
const STABLE: Duration = Duration::from_secs(5);

/// A host that was cut off has lost its peers too, and needs two of their probes before it forwards as they do.
const HOLD_DOWN: Duration = Duration::from_secs(2);

/// Interval between checks of the agent's heartbeat and the host's addresses.
const LOOK: Duration = Duration::from_secs(2);

/// Time for the router to take the last messages.
const PARTING: Duration = Duration::from_millis(300);

/// What the tasks of all routers have in common.
pub(super) struct Shared {
    pub(super) is_stalled: Box<dyn Fn() -> bool + Send + Sync>,
    pub(super) bfd: Bfd,
}

/// What all routers are to be told.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Order {
    /// Nothing while the agent has yet to decide.
    pub(super) routes: Option<Arc<Routes>>,
    /// From then on the routes carry `GRACEFUL_SHUTDOWN`, and after [`LINGER`] they are withdrawn.
    pub(super) drained_at: Option<Instant>,
}

impl Order {
    pub(super) fn drain(&mut self) {
        self.routes.get_or_insert_default();
        self.drained_at.get_or_insert_with(Instant::now);
    }

    /// The offer at a moment, and when it changes by itself.
    fn at(&self, now: Instant) -> Option<(Offer, Option<Instant>)> {
        let routes = Arc::clone(self.routes.as_ref()?);
        Some(match self.drained_at.map(|at| at + LINGER) {
            Some(end) if end <= now => (Offer::default(), None),
            end => (Offer { routes, shutting_down: end.is_some() }, end),
        })
    }
}

/// Why this host ends a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Farewell {
    /// The agent ends.
    Shutdown,
    /// The agent ends, and the router is to keep its routes for the next one.
    Restart,
    /// The router is not in the configuration any more, or needs a new connection.
    Deconfigured,
}

/// How the session with a router is.
#[derive(Clone, Debug)]
pub struct SessionReport {
    /// The router, as the settings name it.
    pub router: String,
    /// Its address, where that is known, and the port that is dialled or listened at.
    pub address: (Option<IpAddr>, u16),
    /// Its autonomous system, where that is known.
    pub remote_as: Option<u32>,
    /// The state of RFC 4271.
    pub state: State,
    /// Since when it is established, or is not.
    pub since: Instant,
    /// Why the last attempt or session has failed.
    pub error: Option<String>,
    /// The state of BFD, where that is on.
    pub bfd: Option<bfd::State>,
    /// The number of routes that the router has.
    pub announced: usize,
    /// Why it has fewer than it should, or BFD does not run.
    pub obstacles: Vec<String>,
}

/// A running task.
pub(super) struct Handle {
    pub(super) peering: Peering,
    updates: watch::Sender<Peering>,
    report: watch::Receiver<SessionReport>,
    farewell: watch::Sender<Option<Farewell>>,
    arrivals: mpsc::Sender<Arrival>,
    task: JoinHandle<()>,
}

impl Handle {
    pub(super) fn start(
        peering: Peering,
        shared: Arc<Shared>,
        order: watch::Receiver<Order>,
    ) -> Self {
        let router = &peering.router;
        let address = match router.address {
            RouterAddress::Numbered(address) => Some(address),
            RouterAddress::Unnumbered(_) => None,
        };
        let (reports, report) = watch::channel(SessionReport {
            router: router.address.to_string(),
            address: (address, router.port),
            remote_as: router.remote_as,
            state: State::Idle,
            since: Instant::now(),
            error: None,
            bfd: router.bfd.map(|_| bfd::State::Down),
            announced: 0,
            obstacles: Vec::new(),
        });
        let ((farewell, told), (arrivals, arrived)) = (watch::channel(None), mpsc::channel(1));
        let updates = watch::Sender::new(peering.clone());
        let task = Task {
            peering: peering.clone(),
            updates: updates.subscribe(),
            shared,
            order,
            reports,
            arrived,
            monitor: None,
            bfd_error: None,
            has_been_established: false,
            last_end: None,
            hold_down: Duration::ZERO,
        };
        Self { peering, updates, report, farewell, arrivals, task: tokio::spawn(task.run(told)) }
    }

    /// Applies changes that need no new connection.
    pub(super) fn update(self, peering: &Peering) -> Self {
        self.updates.send_replace(peering.clone());
        Self { peering: peering.clone(), ..self }
    }

    pub(super) fn report(&self) -> SessionReport {
        self.report.borrow().clone()
    }

    /// What a listener needs, where the router dials.
    pub(super) fn passive(&self) -> Option<Passive> {
        let Peering { router, .. } = &self.peering;
        let RouterAddress::Numbered(address) = router.address else { return None };
        let (peering, arrivals) = (self.peering.clone(), self.arrivals.clone());
        router.passive.then_some(Passive { address, peering, arrivals })
    }

    pub(super) async fn stop(self, farewell: Farewell) {
        self.farewell.send_replace(Some(farewell));
        let _ = self.task.await;
    }
}

struct Task {
    peering: Peering,
    updates: watch::Receiver<Peering>,
    shared: Arc<Shared>,
    order: watch::Receiver<Order>,
    reports: watch::Sender<SessionReport>,
    arrived: mpsc::Receiver<Arrival>,
    /// It outlasts BGP sessions, so that the router sees the path come back.
    monitor: Option<Monitor>,
    bfd_error: Option<String>,
    has_been_established: bool,
    /// The last NOTIFICATION since a session was established.
    last_end: Option<End>,
    hold_down: Duration,
}

/// Why a connection is over.
enum Outcome {
    Told(Farewell),
    /// By a NOTIFICATION.
    Ended(End),
    /// By the router, without one.
    Closed,
    /// The path is dead, or there never was a connection.
    Broken(String),
}

type Told = watch::Receiver<Option<Farewell>>;

/// An announcer that is dropped has said nothing, as one that was killed.
async fn farewell(told: &mut Told) -> Farewell {
    told.wait_for(Option::is_some).await.ok().and_then(|it| *it).unwrap_or(Farewell::Restart)
}

impl Task {
    async fn run(mut self, mut told: Told) {
        let mut pause = Duration::ZERO;
        loop {
            let connected = tokio::select! {
                connected = self.connect(pause) => connected,
                _ = farewell(&mut told) => break,
            };
            let outcome = match connected {
                Ok(stream) => self.converse(stream, &mut told).await,
                Err(error) => Outcome::Broken(error),
            };
            let SessionReport { state, since, .. } = *self.reports.borrow();
            let Some(error) = self.explain(outcome, state) else { break };
            let was_stable = state == State::Established && since.elapsed() >= STABLE;
            pause = if was_stable {
                Duration::ZERO
            } else {
                (pause * 2).clamp(FIRST_PAUSE, LONGEST_PAUSE)
            };
            self.fail(error);
        }
        if let Some(monitor) = self.monitor {
            monitor.stop().await;
        }
    }

    /// Why a connection in that state is over, for people; nothing where this host has ended it for good.
    fn explain(&mut self, outcome: Outcome, state: State) -> Option<String> {
        // Anything but a deliberate Cease may mean that this host was cut off.
        let is_decided = matches!(
            outcome,
            Outcome::Ended(End::Received(Notification(6, code))) if Notification(6, code) != Notification::BFD_DOWN
        );
        if state == State::Established && !is_decided {
            self.hold_down = HOLD_DOWN;
        }
        Some(match (outcome, state) {
            (Outcome::Told(_), _) => return None,
            (Outcome::Ended(end), _) => self.last_end.insert(end).to_string(),
            (Outcome::Closed, State::Established) => "the router closed the connection".to_owned(),
            // Routers refuse connections for a while after an error, which is the thing to know.
            (Outcome::Closed, _) => match &self.last_end {
                Some(end) => format!("{end}; since then the router refuses connections"),
                None => {
                    "the router closed the connection at once; is this node one of its neighbours?"
                        .to_owned()
                }
            },
            (Outcome::Broken(error), _) => error,
        })
    }

    async fn connect(&mut self, pause: Duration) -> Result<TcpStream, String> {
        if self.peering.router.passive {
            self.enter(State::Active);
            return self.arrived.recv().await.unwrap_or_else(|| Err("nobody listens".to_owned()));
        }
        sleep(pause).await;
        self.enter(State::Connect);
        let port = self.peering.router.port;
        let remote = match &self.peering.router.address {
            RouterAddress::Numbered(address) => SocketAddr::new(*address, port),
            RouterAddress::Unnumbered(interface) => unnumbered::find(interface, port).await?,
        };
        self.reports.send_modify(|report| report.address.0 = Some(remote.ip()));
        socket::dial(&self.peering, remote).await
    }

    /// Runs a session to its end.
    async fn converse(&mut self, mut stream: TcpStream, told: &mut Told) -> Outcome {
        let (local, remote) = match stream.local_addr().and_then(|it| Ok((it, stream.peer_addr()?)))
        {
            Ok(ends) => ends,
            Err(error) => return Outcome::broken(&error),
        };
        self.peering = self.updates.borrow_and_update().clone();
        let mut session =
            Session::new(self.settings(local), NextHops::default(), Instant::now().into_std());
        let outcome = tokio::select! {
            outcome = self.exchange(&mut session, &mut stream, (local, remote)) => outcome,
            farewell = farewell(told) => Outcome::Told(farewell),
        };
        match outcome {
            Outcome::Told(Farewell::Shutdown) => {
                session.offer(Offer::default());
                session.tick(Instant::now().into_std());
                session.close(Notification::SHUTDOWN);
            }
            Outcome::Told(Farewell::Deconfigured) => session.close(Notification::DECONFIGURED),
            _ => {}
        }
        // Closing with unread input would send a reset, which may overtake the NOTIFICATION.
        let part = async {
            stream.write_all(session.output()).await?;
            stream.shutdown().await?;
            tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
        };
        let _ = timeout(PARTING, part).await;
        outcome
    }

    /// Moves bytes, offers and time between the session and the world. Cancel safe.
    async fn exchange(
        &mut self,
        session: &mut Session,
        stream: &mut TcpStream,
        (local, remote): (SocketAddr, SocketAddr),
    ) -> Outcome {
        let (mut reader, mut writer) = stream.split();
        let (mut buffer, mut look) = (vec![0; 16 << 10], Instant::now());
        let (mut failures, mut is_news) = (None, true);
        let mut addresses = Tracker::new(local.ip());
        loop {
            let now = Instant::now();
            if look <= now {
                (look, is_news) = (now + LOOK, true);
                self.watch_path(local, remote);
                addresses.refresh().await;
                if addresses.is_local_removed() {
                    return Outcome::Broken(format!("local address {} was removed", local.ip()));
                }
            }
            session.set_next_hops(addresses.next_hops(&self.peering.router));
            let (offer, changes_at) = self.order.borrow_and_update().at(now).unzip();
            if let Some(offer) = offer {
                session.offer(if (self.shared.is_stalled)() { Offer::default() } else { offer });
            }
            let counted = self.monitor.as_ref().map(|monitor| monitor.health().failures);
            if std::mem::replace(&mut failures, counted).is_some_and(|it| Some(it) < counted) {
                session.close(Notification::BFD_DOWN);
                return Outcome::Broken("BFD has found the path to the router dead".to_owned());
            }
            session.tick(now.into_std());
            if let Some(end) = session.end() {
                return Outcome::Ended(end.clone());
            }
            if std::mem::replace(&mut is_news, true)
                || session.state() != self.reports.borrow().state
            {
                self.publish(session);
            }
            let deadlines = [session.deadline().map(Instant::from_std), changes_at.flatten()];
            let wake = deadlines.into_iter().flatten().fold(look, Instant::min);
            tokio::select! {
                read = reader.read(&mut buffer) => match read {
                    Ok(0) => return Outcome::Closed,
                    Ok(count) => {
                        session.receive(&buffer[..count], Instant::now().into_std());
                        // The router's routes, by the hundred thousand, change nothing here.
                        is_news = false;
                    }
                    Err(error) => return Outcome::broken(&error),
                },
                written = writer.write(session.output()), if !session.output().is_empty() => match written {
                    Ok(count) => session.sent(count, Instant::now().into_std()),
                    Err(error) => return Outcome::broken(&error),
                },
                Ok(()) = self.order.changed() => {}
                Ok(()) = self.updates.changed() => {
                    self.peering = self.updates.borrow_and_update().clone();
                    session.set_attributes(&self.peering.router.attributes);
                }
                Some(()) = OptionFuture::from(self.monitor.as_mut().map(Monitor::changed)) => {}
                // A second connection is refused while this one lives (RFC 4271 §6.8).
                Some(_) = self.arrived.recv() => {}
                () = sleep_until(wake) => {}
            }
        }
    }

    fn settings(&self, local: SocketAddr) -> Settings {
        let Peering { speaker, router } = &self.peering;
        Settings {
            local_as: speaker.local_as,
            router_id: speaker.router_id,
            remote_as: router.remote_as,
            hold_time: speaker.hold_time,
            keepalive: speaker.keepalive,
            over_ipv6: local.is_ipv6(),
            restart: speaker
                .restart_time
                .map(|time| Restart { time, restarted: !self.has_been_established }),
            attributes: router.attributes.clone(),
            hold_down: self.hold_down,
        }
    }

    /// Has BFD run between the ends of the connection. BGP goes on without it where it cannot.
    fn watch_path(&mut self, local: SocketAddr, remote: SocketAddr) {
        let Some(timers) = self.peering.router.bfd else { return };
        if self.monitor.as_ref().is_some_and(|monitor| monitor.is_between(local, remote)) {
            return;
        }
        let started = self.shared.bfd.monitor(local, remote, timers);
        let error = started.as_ref().err().map(|error| format!("BFD does not run: {error}"));
        if let Some(error) = error.as_ref().filter(|_| error != self.bfd_error) {
            warn!(router = %self.peering.router.address, "{error}");
        }
        (self.monitor, self.bfd_error) = (started.ok(), error);
    }

    fn publish(&mut self, session: &Session) {
        if session.state() == State::Established
            && self.reports.borrow().state != State::Established
        {
            info!(router = %self.peering.router.address, "BGP session established");
            (self.has_been_established, self.hold_down, self.last_end) =
                (true, Duration::ZERO, None);
        }
        self.enter(session.state());
        self.reports.send_modify(|report| {
            report.remote_as = session.remote_as().or(report.remote_as);
            report.announced = session.announced();
            report.obstacles =
                session.obstacles().into_iter().chain(self.bfd_error.clone()).collect();
        });
    }

    fn fail(&self, error: String) {
        let is_known = |it: &SessionReport| {
            it.state != State::Established && it.error.as_ref() == Some(&error)
        };
        if !is_known(&self.reports.borrow()) {
            warn!(router = %self.peering.router.address, "no BGP session: {error}");
        }
        self.reports.send_modify(|report| {
            (report.error, report.announced, report.obstacles) = (Some(error), 0, Vec::new());
        });
        self.enter(State::Idle);
    }

    fn enter(&self, state: State) {
        self.reports.send_modify(|report| {
            if (report.state == State::Established) != (state == State::Established) {
                report.since = Instant::now();
            }
            report.state = state;
            report.bfd = self.monitor.as_ref().map(|it| it.health().state).or(report.bfd);
        });
    }
}

impl Outcome {
    fn broken(error: &io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::ConnectionReset
            | io::ErrorKind::BrokenPipe
            | io::ErrorKind::NotConnected => Self::Closed,
            _ => Self::Broken(format!("the connection broke: {error}")),
        }
    }
}

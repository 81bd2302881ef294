//! Runs one BGP session task per router and distributes the routes to announce.

use std::sync::Arc;

use futures_util::future::{BoxFuture, join_all};
use kube_vip_bgp::State;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until};

use super::bfd::Bfd;
use super::listener::Listeners;
use super::peering::{DRAIN_DELAY, DesiredRoutes, Handle, SessionReport, Shared, ShutdownReason};
use crate::config::{Config, FeatureOptions, Peering, Router, RouterAddress, Speaker};
use crate::drivers::announce::Announcer;
use crate::plan::{Announcements, Routing};

/// The BGP speaker.
pub(crate) struct BgpAnnouncer {
    shared: Arc<Shared>,
    desired_routes: watch::Sender<DesiredRoutes>,
    sessions: Vec<Handle>,
    listeners: Listeners,
    feature_options: Arc<FeatureOptions>,
    /// Set once the agent starts shutting down.
    shutdown_reason: Option<ShutdownReason>,
}

impl BgpAnnouncer {
    /// Creates a BGP speaker without sessions.
    ///
    /// `is_stalled` tells whether the agent has stopped making progress. All routes are withdrawn while it returns
    /// true, because the data plane may then be out of date.
    pub(crate) fn new(is_stalled: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        Self {
            shared: Arc::new(Shared { is_stalled: Box::new(is_stalled), bfd: Bfd::default() }),
            desired_routes: watch::Sender::default(),
            sessions: Vec::new(),
            listeners: Listeners::default(),
            feature_options: Arc::default(),
            shutdown_reason: None,
        }
    }

    /// Starts, updates and stops BGP sessions to match `peerings`, the configured routers. Then it listens for the
    /// routers that open the connection themselves (passive sessions).
    fn reconcile_sessions(&mut self, peerings: &[Peering]) {
        if self.sessions.iter().map(|session| &session.peering).eq(peerings) {
            return;
        }

        let mut old_sessions = std::mem::take(&mut self.sessions);
        let mut stopping = stop_obsolete_sessions(&mut old_sessions, peerings);

        for peering in peerings {
            let running =
                take_first(&mut old_sessions, |old| is_same_session(&old.peering, peering));
            if let Some(session) = running {
                self.sessions.push(session.update(peering));
                continue;
            }

            // A new session waits until the old one with the same router has ended.
            let predecessor = take_first(&mut stopping, |old| old.router == peering.router.address);
            let predecessor = predecessor.map(|session| session.task);
            let shared = Arc::clone(&self.shared);
            let routes = self.desired_routes.subscribe();
            self.sessions.push(Handle::start(peering.clone(), shared, routes, predecessor));
        }

        let passive_sessions = self.sessions.iter().filter_map(Handle::passive).collect();
        self.listeners.serve(passive_sessions);
    }

    /// Updates the routes that the sessions should announce to match the plan, `routing`.
    ///
    /// A drained host starts to withdraw its routes gracefully. Any other host announces the plan's routes while it has
    /// `converged`, and none otherwise. Converged means that it forwards packets as the other hosts do.
    fn update_routes(&self, desired_routes: &mut DesiredRoutes, routing: &Routing) {
        if routing.drained {
            desired_routes.drain();
            return;
        }

        // Before the first convergence the routes stay unknown (`None`) instead of empty, so that routers keep those of
        // a graceful restart.
        if !routing.converged && desired_routes.routes.is_none() {
            return;
        }

        let planned_routes = &routing.bgp;
        let routes = if routing.converged { Arc::clone(planned_routes) } else { Arc::default() };
        *desired_routes = DesiredRoutes {
            routes: Some(routes),
            rules: self.feature_options.rules.clone(),
            // `reaches` has the aggregate routes (shorter prefixes) that each address asks for.
            aggregate_requests: self.feature_options.reaches(),
            drained_at: None,
        };
    }
}

/// A session that is being closed in the background.
struct StoppingSession {
    router: RouterAddress,
    task: JoinHandle<()>,
}

/// Removes the sessions that are not in `peerings` any more, or that need a new connection, and stops them in the
/// background.
fn stop_obsolete_sessions(
    sessions: &mut Vec<Handle>,
    peerings: &[Peering],
) -> Vec<StoppingSession> {
    let obsolete = sessions.extract_if(.., |session| {
        !peerings.iter().any(|peering| is_same_session(&session.peering, peering))
    });

    let mut stopping = Vec::new();
    for session in obsolete {
        let router = session.peering.router.address.clone();
        let task = tokio::spawn(session.stop(ShutdownReason::Deconfigured));
        stopping.push(StoppingSession { router, task });
    }
    stopping
}

/// Removes and returns the first item that matches.
fn take_first<T>(items: &mut Vec<T>, is_match: impl Fn(&T) -> bool) -> Option<T> {
    let index = items.iter().position(is_match)?;
    Some(items.remove(index))
}

/// Whether a session that runs with `old` can switch to `new` without reconnecting.
///
/// The two may differ only in the next hops, the route attributes, the node selection and the router ID. The router ID
/// can change along with a host address, and a new one simply takes effect in the next session's OPEN message.
fn is_same_session(old: &Peering, new: &Peering) -> bool {
    // Copy the fields that may differ into `old`. The result equals `new` if nothing else has changed.
    let speaker = Speaker { router_id: new.speaker.router_id, ..old.speaker.clone() };
    let Router { next_hop4, next_hop6, attributes, nodes, .. } = new.router.clone();
    let router = Router { next_hop4, next_hop6, attributes, nodes, ..old.router.clone() };
    Peering { speaker, router } == *new
}

impl Announcer for BgpAnnouncer {
    /// Stores the options that the plan does not carry, such as which routers get each address, and its aggregate
    /// routes.
    fn configure(&mut self, config: &Config) {
        self.feature_options = Arc::clone(&config.features);
    }

    /// Publishes the routes to the session tasks if they have changed, and matches the sessions to the configured
    /// routers. Does nothing once the agent is shutting down.
    fn apply(&mut self, desired: &Announcements) {
        if self.shutdown_reason.is_some() {
            return;
        }
        let Some(routing) = &desired.routing else {
            self.reconcile_sessions(&[]);
            return;
        };

        self.desired_routes.send_if_modified(|desired_routes| {
            let before = desired_routes.clone();
            self.update_routes(desired_routes, routing);
            *desired_routes != before
        });

        self.reconcile_sessions(&routing.peerings);
    }

    /// Explains why no route can be announced. Returns `None` if a session is established, or if none is needed.
    fn trouble(&self) -> Option<String> {
        let sessions = self.sessions();
        if sessions.is_empty() {
            // An agent that may also announce by ARP or NDP can do without a router.
            if self.feature_options.is_mixed {
                return None;
            }
            return Some("no BGP router is configured for this node yet".to_owned());
        }

        if sessions.iter().any(|session| session.state == State::Established) {
            return None;
        }
        Some("no BGP session is established".to_owned())
    }

    /// Whether routes can be announced: a BGP session is established, or none is needed.
    fn is_heard(&self) -> bool {
        self.trouble().is_none()
    }

    fn sessions(&self) -> Vec<SessionReport> {
        self.sessions.iter().map(Handle::report).collect()
    }

    /// Starts the agent's shutdown, and decides what becomes of its routes.
    ///
    /// They are left to the next agent by BGP graceful restart if a session is configured for that, the host goes on
    /// forwarding packets (`keeps_data_plane`), and it is not drained. Otherwise their graceful withdrawal begins.
    fn leave(&mut self, keeps_data_plane: bool) {
        let has_graceful_restart =
            self.sessions.iter().any(|session| session.peering.speaker.restart_time.is_some());
        let is_drained = self.desired_routes.borrow().drained_at.is_some();

        if has_graceful_restart && keeps_data_plane && !is_drained {
            self.shutdown_reason = Some(ShutdownReason::Restart);
        } else {
            self.shutdown_reason = Some(ShutdownReason::Shutdown);
            self.desired_routes.send_modify(DesiredRoutes::drain);
        }
    }

    /// Closes all sessions and listeners, once the routers have had time to move away from any drained routes.
    fn stop(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            let drained_at = self.desired_routes.borrow().drained_at;
            // Routers get the rest of the drain delay to move to other paths.
            if self.sessions().iter().any(|session| session.announced > 0) {
                let drain_ends = drained_at.map_or_else(Instant::now, |at| at + DRAIN_DELAY);
                sleep_until(drain_ends).await;
            }

            self.listeners = Listeners::default();
            let shutdown_reason = *self.shutdown_reason.get_or_insert(ShutdownReason::Shutdown);
            join_all(self.sessions.drain(..).map(|session| session.stop(shutdown_reason))).await;
        })
    }
}

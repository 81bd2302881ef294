//! Runs one BGP session task per router and distributes the routes to announce.

use std::sync::Arc;

use futures_util::future::{BoxFuture, join_all};
use kube_vip_bgp::State;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use super::bfd::Bfd;
use super::listener::Listeners;
use super::peering::{DRAIN_DELAY, DesiredRoutes, Handle, SessionReport, Shared, ShutdownReason};
use crate::config::{Config, FeatureOptions, Peering, Router, Speaker};
use crate::drivers::announce::Announcer;
use crate::plan::Announcements;

/// The BGP speaker.
pub struct BgpAnnouncer {
    shared: Arc<Shared>,
    desired_routes: watch::Sender<DesiredRoutes>,
    sessions: Vec<Handle>,
    listeners: Listeners,
    options: Arc<FeatureOptions>,
    /// Set once the agent starts shutting down.
    shutdown_reason: Option<ShutdownReason>,
}

impl BgpAnnouncer {
    /// Creates a BGP speaker without sessions.
    ///
    /// `is_stalled` tells whether the agent has stopped making progress. All routes are withdrawn while it returns
    /// true, because the data plane may then be out of date.
    pub fn new(is_stalled: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        Self {
            shared: Arc::new(Shared { is_stalled: Box::new(is_stalled), bfd: Bfd::default() }),
            desired_routes: watch::Sender::default(),
            sessions: Vec::new(),
            listeners: Listeners::default(),
            options: Arc::default(),
            shutdown_reason: None,
        }
    }

    /// Starts, updates and stops sessions to match `peerings`.
    fn peer_with(&mut self, peerings: &[Peering]) {
        if self.sessions.iter().map(|session| &session.peering).eq(peerings) {
            return;
        }

        // Stop the sessions that are no longer configured, or that need a new connection.
        let mut old = std::mem::take(&mut self.sessions);
        let is_obsolete = |session: &mut Handle| {
            !peerings.iter().any(|new| is_same_session(&session.peering, new))
        };
        let mut stopping = Vec::new();
        for session in old.extract_if(.., is_obsolete) {
            let address = session.peering.router.address.clone();
            let task = tokio::spawn(session.stop(ShutdownReason::Deconfigured));
            stopping.push((address, task));
        }

        // Update the remaining sessions, and start the missing ones.
        for peering in peerings {
            let running =
                old.extract_if(.., |session| is_same_session(&session.peering, peering)).next();
            if let Some(session) = running {
                self.sessions.push(session.update(peering));
                continue;
            }

            // A new session waits until the old one with the same router has ended.
            let replaced =
                stopping.extract_if(.., |(address, _)| *address == peering.router.address).next();
            let predecessor = replaced.map(|(_, task)| task);
            let shared = Arc::clone(&self.shared);
            let routes = self.desired_routes.subscribe();
            self.sessions.push(Handle::start(peering.clone(), shared, routes, predecessor));
        }

        let passive_sessions = self.sessions.iter().filter_map(Handle::passive).collect();
        self.listeners.serve(passive_sessions);
    }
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
    fn configure(&mut self, config: &Config) {
        self.options = Arc::clone(&config.features);
    }

    /// Publishes the routes to the session tasks, and matches the sessions to the configured routers.
    ///
    /// A drained host starts a graceful withdrawal of its routes instead. Otherwise routes are announced only while the
    /// agent's state has converged.
    fn apply(&mut self, desired: &Announcements) {
        if self.shutdown_reason.is_some() {
            return;
        }
        let Some(routing) = &desired.routing else {
            self.peer_with(&[]);
            return;
        };

        self.desired_routes.send_if_modified(|desired_routes| {
            let before = desired_routes.clone();
            if routing.drained {
                desired_routes.drain();
            } else if routing.converged || desired_routes.routes.is_some() {
                // Before the first convergence the routes stay unknown, so that routers keep those of a graceful
                // restart. Losing convergence later withdraws them.
                let routes =
                    if routing.converged { Arc::clone(&routing.bgp) } else { Arc::default() };
                *desired_routes = DesiredRoutes {
                    routes: Some(routes),
                    rules: self.options.rules.clone(),
                    reaches: self.options.reaches(),
                    drained_at: None,
                };
            }
            *desired_routes != before
        });

        self.peer_with(&routing.peerings);
    }

    /// Explains why no route can be announced. Returns `None` if a session is established, or if none is needed.
    fn trouble(&self) -> Option<String> {
        let sessions = self.sessions();
        if sessions.is_empty() {
            // An agent that may also announce by ARP or NDP can do without a router.
            if self.options.is_mixed {
                return None;
            }
            return Some("no BGP router is configured for this node yet".to_owned());
        }

        if sessions.iter().any(|session| session.state == State::Established) {
            return None;
        }
        Some("no BGP session is established".to_owned())
    }

    fn is_heard(&self) -> bool {
        self.trouble().is_none()
    }

    fn sessions(&self) -> Vec<SessionReport> {
        self.sessions.iter().map(Handle::report).collect()
    }

    /// Keeps the routes for the next agent if graceful restart allows it; otherwise starts to drain them.
    fn leave(&mut self, keeps_data_plane: bool) {
        let is_graceful = |session: &Handle| session.peering.speaker.restart_time.is_some();
        let is_drained = self.desired_routes.borrow().drained_at.is_some();
        if keeps_data_plane && !is_drained && self.sessions.iter().any(is_graceful) {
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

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
    /// Routes are withdrawn while `is_stalled` returns true, because the data plane may then be out of date.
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

        self.listeners.serve(self.sessions.iter().filter_map(Handle::passive).collect());
    }
}

/// Whether a running session can adopt `new`. The router ID may follow an address, and waits for the next OPEN.
fn is_same_session(old: &Peering, new: &Peering) -> bool {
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

    fn trouble(&self) -> Option<String> {
        let sessions = self.sessions();
        if sessions.is_empty() {
            // An agent that may also announce on a link can do without a router.
            if self.options.is_mixed {
                return None;
            }
            return Some("no BGP router is configured for this node yet".to_owned());
        }

        let is_heard = sessions.iter().any(|session| session.state == State::Established);
        (!is_heard).then(|| "no BGP session is established".to_owned())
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

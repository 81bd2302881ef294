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
        if self.sessions.iter().map(|it| &it.peering).eq(peerings) {
            return;
        }
        let mut old = std::mem::take(&mut self.sessions);
        let gone =
            old.extract_if(.., |it| !peerings.iter().any(|new| is_same_session(&it.peering, new)));
        let mut ending = Vec::from_iter(gone.map(|it| {
            (it.peering.router.address.clone(), tokio::spawn(it.stop(ShutdownReason::Deconfigured)))
        }));
        for peering in peerings {
            let running = old.extract_if(.., |it| is_same_session(&it.peering, peering)).next();
            self.sessions.push(if let Some(session) = running {
                session.update(peering)
            } else {
                let replaced = ending.extract_if(.., |it| it.0 == peering.router.address).next();
                let (shared, routes) = (Arc::clone(&self.shared), self.desired_routes.subscribe());
                Handle::start(peering.clone(), shared, routes, replaced.map(|it| it.1))
            });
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

    fn apply(&mut self, desired: &Announcements) {
        if self.shutdown_reason.is_some() {
            return;
        }
        let Some(routing) = &desired.routing else { return self.peer_with(&[]) };
        self.desired_routes.send_if_modified(|desired_routes| {
            let before = desired_routes.clone();
            if routing.drained {
                desired_routes.drain();
            } else if routing.converged || desired_routes.routes.is_some() {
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
        let is_heard = sessions.iter().any(|it| it.state == State::Established);
        let words = match sessions.len() {
            0 if self.options.is_mixed => return None,
            0 => "no BGP router is configured for this node yet",
            _ => "no BGP session is established",
        };
        (!is_heard).then(|| words.to_owned())
    }

    fn is_heard(&self) -> bool {
        self.trouble().is_none()
    }

    fn sessions(&self) -> Vec<SessionReport> {
        self.sessions.iter().map(Handle::report).collect()
    }

    fn leave(&mut self, keeps_data_plane: bool) {
        let is_graceful = |it: &Handle| it.peering.speaker.restart_time.is_some();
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
            if self.sessions().iter().any(|it| it.announced > 0) {
                sleep_until(drained_at.map_or_else(Instant::now, |at| at + DRAIN_DELAY)).await;
            }
            self.listeners = Listeners::default();
            let shutdown_reason = *self.shutdown_reason.get_or_insert(ShutdownReason::Shutdown);
            join_all(self.sessions.drain(..).map(|session| session.stop(shutdown_reason))).await;
        })
    }
}

//! One task for each router, and the offer that all of them announce.

use std::sync::Arc;

use futures_util::future::{BoxFuture, join_all};
use kube_vip_bgp::State;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use super::bfd::Bfd;
use super::listener::Listeners;
use super::peering::{Farewell, Handle, LINGER, Order, SessionReport, Shared};
use crate::announce::Announcer;
use crate::config::{Peering, Router, Speaker};
use crate::plan::Announcements;

/// The BGP speaker.
pub struct BgpAnnouncer {
    shared: Arc<Shared>,
    order: watch::Sender<Order>,
    sessions: Vec<Handle>,
    listeners: Listeners,
    /// How the sessions are to end, once the agent does.
    farewell: Option<Farewell>,
}

impl BgpAnnouncer {
    /// Routes are withdrawn while `is_stalled` says that the agent does not keep the data plane up to date.
    pub fn new(is_stalled: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        Self {
            shared: Arc::new(Shared { is_stalled: Box::new(is_stalled), bfd: Bfd::default() }),
            order: watch::Sender::default(),
            sessions: Vec::new(),
            listeners: Listeners::default(),
            farewell: None,
        }
    }

    /// Starts, updates and stops sessions to match `peerings`.
    fn peer_with(&mut self, peerings: &[Peering]) {
        if self.sessions.iter().map(|it| &it.peering).eq(peerings) {
            return;
        }
        let mut old = std::mem::take(&mut self.sessions);
        for peering in peerings {
            self.sessions.push(
                match old.iter().position(|it| is_same_session(&it.peering, peering)) {
                    Some(index) => old.swap_remove(index).update(peering),
                    None => Handle::start(
                        peering.clone(),
                        Arc::clone(&self.shared),
                        self.order.subscribe(),
                    ),
                },
            );
        }
        for gone in old {
            tokio::spawn(gone.stop(Farewell::Deconfigured));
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
    fn apply(&mut self, desired: &Announcements) {
        let Some(routing) = desired.routing.as_ref().filter(|_| self.farewell.is_none()) else {
            return;
        };
        self.order.send_if_modified(|order| {
            let before = order.clone();
            if routing.drained {
                order.drain();
            } else if routing.converged || order.routes.is_some() {
                let routes =
                    if routing.converged { Arc::clone(&routing.bgp) } else { Arc::default() };
                *order = Order { routes: Some(routes), drained_at: None };
            }
            *order != before
        });
        self.peer_with(&routing.peerings);
    }

    fn trouble(&self) -> Option<String> {
        let sessions = self.sessions();
        let is_heard = sessions.iter().any(|it| it.state == State::Established);
        let words = match sessions.len() {
            0 => "no BGP router is named for this node yet",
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
        let is_drained = self.order.borrow().drained_at.is_some();
        if keeps_data_plane && !is_drained && self.sessions.iter().any(is_graceful) {
            self.farewell = Some(Farewell::Restart);
        } else {
            self.farewell = Some(Farewell::Shutdown);
            self.order.send_modify(Order::drain);
        }
    }

    fn stop(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            let drained_at = self.order.borrow().drained_at;
            if self.sessions().iter().any(|it| it.announced > 0) {
                sleep_until(drained_at.map_or_else(Instant::now, |at| at + LINGER)).await;
            }
            self.listeners = Listeners::default();
            let farewell = *self.farewell.get_or_insert(Farewell::Shutdown);
            join_all(self.sessions.drain(..).map(|session| session.stop(farewell))).await;
        })
    }
}

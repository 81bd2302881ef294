//! The routes to announce, and their selection for one router.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use kube_vip_base::CowMap;
use kube_vip_bgp::{Aggregates, Offer, Routes, Session};
use tokio::time::Instant;

use crate::config::{AddressRule, Reaches, Router};
use crate::plan::{aggregates_for, routes_for};

/// Time for routers to move to other paths before a drained host withdraws its own (RFC 8326 §4.2).
pub(in crate::drivers::announce::bgp) const DRAIN_DELAY: Duration = Duration::from_millis(500);

/// The routes to announce, and which routers get each.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::drivers::announce::bgp) struct DesiredRoutes {
    /// `None` until the agent has converged or is drained.
    pub(in crate::drivers::announce::bgp) routes: Option<Arc<Routes>>,
    pub(in crate::drivers::announce::bgp) rules: CowMap<IpAddr, Arc<AddressRule>>,
    /// The aggregate routes that each address asks for.
    pub(in crate::drivers::announce::bgp) aggregate_requests: Reaches,
    /// When draining began. Routes then carry `GRACEFUL_SHUTDOWN`, and are withdrawn after [`DRAIN_DELAY`].
    pub(in crate::drivers::announce::bgp) drained_at: Option<Instant>,
}

impl DesiredRoutes {
    /// Starts the graceful withdrawal of the routes, unless it has begun already.
    pub(in crate::drivers::announce::bgp) fn drain(&mut self) {
        // If the routes are not known yet (`None`), settle on an empty set.
        self.routes.get_or_insert_default();
        self.drained_at.get_or_insert_with(Instant::now);
    }

    /// Selects the routes and aggregates that `router` should get, along with the time at which a drain withdraws them.
    /// Returns `None` while the routes are not known yet.
    pub(super) fn for_router(&self, router: &Router) -> Option<RouterRoutes> {
        let all = self.routes.as_ref()?;
        Some(RouterRoutes {
            routes: routes_for(router, all, &self.rules),
            aggregates: Arc::new(aggregates_for(router, all, &self.aggregate_requests)),
            withdraw_at: self.drained_at.map(|time| time + DRAIN_DELAY),
        })
    }
}

/// The routes of one session.
pub(super) struct RouterRoutes {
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
    pub(super) fn offer(
        &self,
        session: &mut Session,
        is_stalled: bool,
        now: Instant,
    ) -> Option<Instant> {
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

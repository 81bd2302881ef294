//! The status of BGP sessions and announced routes.

use std::net::IpAddr;

use kube_vip_bgp::{State as Bgp, bfd};

use super::Snapshot;
use crate::agent::state::State;
use crate::config::Owner;
use crate::drivers::announce::bgp::SessionReport;
use crate::plan;
use crate::status::{RouteStatus, RouterStatus, RoutingStatus, SessionState};

pub(super) fn routing(state: &State) -> Option<RoutingStatus> {
    let routing = state.desired.announcements.routing.as_ref()?;
    Some(RoutingStatus {
        table: routing.table.as_ref().map(|table| table.id),
        drained: routing.drained,
        routers: state.drivers.sessions().into_iter().map(router).collect(),
    })
}

/// Reports whether the route of the VIP `address` is announced, and if not, why. Returns `None` if the VIP has no
/// route.
pub(super) fn route(snapshot: &Snapshot, address: &IpAddr) -> Option<RouteStatus> {
    let config = &snapshot.view.config;
    let vip = config.vips.get(address)?;
    let has_route = vip.is_routed() || config.routes_of(address).is_some();
    if config.routing.is_none() || !has_route {
        return None;
    }

    // The route is announced unless there is no router for it, the plan withholds it, or no router receives any route.
    let withheld = plan::withheld(&snapshot.view, &snapshot.desired.dataplane.vips, address);
    let reason = if config.lacks_router_for(address) {
        Some("this node is not selected for it, or has no router for its pool and IP version")
    } else if let Some(withheld) = withheld {
        Some(withheld.words())
    } else {
        snapshot.announce_error.as_deref()
    };

    Some(RouteStatus {
        everyone: vip.owner == Owner::Everyone || config.is_also_anycast(address),
        announced: reason.is_none(),
        reason: reason.map(str::to_owned),
        communities: vip.attributes.communities.iter().map(ToString::to_string).collect(),
    })
}

/// Converts the report of a BGP session for the status.
fn router(report: SessionReport) -> RouterStatus {
    let (address, port) = report.address;
    RouterStatus {
        name: report.router,
        address,
        port,
        asn: report.remote_as,
        state: match report.state {
            Bgp::Idle => SessionState::Idle,
            Bgp::Connect => SessionState::Connect,
            Bgp::Active => SessionState::Active,
            Bgp::OpenSent => SessionState::OpenSent,
            Bgp::OpenConfirm => SessionState::OpenConfirm,
            Bgp::Established => SessionState::Established,
        },
        since_seconds: report.since.elapsed().as_secs(),
        last_error: report.error,
        bfd: report.bfd.map(|state| bfd_state_name(state).to_owned()),
        announced: report.announced,
        obstacles: report.obstacles,
    }
}

fn bfd_state_name(state: bfd::State) -> &'static str {
    match state {
        bfd::State::AdminDown => "admin-down",
        bfd::State::Down => "down",
        bfd::State::Init => "init",
        bfd::State::Up => "up",
    }
}

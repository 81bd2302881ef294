//! Plans the kernel routes that follow a VIP: that of its subnet, and the configured ones.

use std::net::IpAddr;

use anyhow::Context as _;
use ipnet::IpNet;

use crate::config::VipRoute;
use crate::plan::{Desired, HeldAddress, uplinks, vips};
use crate::view::View;

const MAIN_TABLE: u32 = 254;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Route {
    pub destination: IpNet,
    pub gateway: Option<IpAddr>,
    /// `None` lets the gateway decide.
    pub interface: Option<u32>,
    pub source: Option<IpAddr>,
    pub metric: u32,
    pub table: u32,
}

/// Plans the kernel routes that accompany this host's VIPs: those to the VIPs' subnets, and those that the user has
/// configured.
///
/// Returns the routes in the order in which they must be added, and an error for each configured route that cannot
/// exist.
pub fn plan(view: &View, desired: &Desired) -> (Vec<Route>, Vec<String>) {
    let mut routes = subnet_routes(view, desired);
    let mut errors = Vec::new();

    for route in &view.config.features.host.routes {
        if !is_assigned_here(view, desired, route.vip) {
            continue;
        }
        match configured_route(view, route) {
            Ok(route) => routes.push(route),
            Err(error) => errors.push(error.to_string()),
        }
    }

    // A gateway may be reachable only through one of the direct routes, so those come first.
    routes.sort_by_key(|route| route.gateway.is_some());
    (routes, errors)
}

fn is_assigned_here(view: &View, desired: &Desired, address: IpAddr) -> bool {
    let Some(interface) = view.config.interface_of(&address) else { return false };
    desired.addresses.contains(&HeldAddress { interface: interface.into(), address })
}

/// Plans an on-link route to the configured subnet of each VIP for which this host sends replies, unless an address of
/// the VIP's interface covers that subnet already.
fn subnet_routes(view: &View, desired: &Desired) -> Vec<Route> {
    let mut routes = Vec::<Route>::new();
    for vip_with_prefix in vips_needing_subnet_route(view, desired) {
        let vip = vip_with_prefix.addr();
        let destination = vip_with_prefix.trunc();
        let Some(link) = vips::main_link(view, &vip).filter(|link| link.up) else { continue };
        let interface = Some(link.index);

        let is_covered = link.addresses.iter().any(|own| own.contains(&destination));
        let is_duplicate = routes
            .iter()
            .any(|route| route.destination == destination && route.interface == interface);
        if is_covered || is_duplicate {
            continue;
        }

        let source = is_assigned_here(view, desired, vip).then_some(vip);
        routes.push(Route {
            destination,
            gateway: None,
            interface,
            source,
            metric: 0,
            table: MAIN_TABLE,
        });
    }
    routes
}

/// The VIPs, each with its configured prefix length, to whose subnets this host needs a route. Those that are assigned
/// to this host come first.
fn vips_needing_subnet_route<'a>(view: &'a View, desired: &Desired) -> Vec<&'a IpNet> {
    let configured = &view.config.features.host.subnets;
    let (mut vips, assigned_elsewhere): (Vec<&IpNet>, _) =
        configured.iter().partition(|vip| is_assigned_here(view, desired, vip.addr()));

    // A backend's host answers the clients directly, so it needs the route even without the VIP.
    if !view.config.remote_peers.is_empty() && uplinks::is_balancing(view) {
        vips.extend(assigned_elsewhere);
    }
    vips
}

/// Converts a route from the configuration into a kernel route, and fails if it names an interface that does not exist.
/// A route that names neither an interface nor a gateway uses the VIP's interface.
fn configured_route(view: &View, route: &VipRoute) -> anyhow::Result<Route> {
    let VipRoute { vip, destination, gateway, source, .. } = *route;
    let link = match &route.interface {
        Some(name) => {
            let link = uplinks::find_link(view, name).with_context(|| {
                format!("failed to add the route to {destination}: interface {name} does not exist")
            })?;
            Some(link)
        }
        None if gateway.is_none() => vips::main_link(view, &vip),
        None => None,
    };

    Ok(Route {
        destination,
        gateway,
        interface: link.map(|link| link.index),
        source,
        metric: route.metric.unwrap_or(0),
        table: route.table.unwrap_or(MAIN_TABLE),
    })
}

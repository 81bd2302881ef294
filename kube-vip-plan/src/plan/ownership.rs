//! Plans the state that depends on VIP ownership: addresses, announcements, statuses and events.

use std::collections::HashSet;
use std::net::IpAddr;
use std::sync::Arc;

use kube_vip_base::{CowMap, CowSet};
use kube_vip_kubernetes::services::Name;

use super::changes::{Changes, replace_in_set};
use super::vips::Vips;
use super::{
    Announcements, HeldAddress, PreviousPlan, Status, announcements, events, routes, statuses, vips,
};
use crate::config::{Forwarding, Protocol, Service, ServicePorts, Vip};
use crate::view::View;

/// The ownership-dependent parts of the plan.
pub(super) struct Ownership {
    pub(super) addresses: CowSet<HeldAddress>,
    pub(super) announcements: Announcements,
    pub(super) vips: Vips,
    pub(super) statuses: CowMap<Name, Status>,
    pub(super) news: CowMap<Name, Arc<Service>>,
}

pub(super) fn plan(view: &View) -> Ownership {
    let vips = vips::plan(view);
    let all = view.config.vips.addresses();
    Ownership {
        addresses: all.flat_map(|vip| held_addresses(view, &vips, vip)).collect(),
        announcements: announcements::plan(view, &vips),
        statuses: statuses::plan(view, &vips),
        news: events::plan(view, &vips),
        vips,
    }
}

/// Updates the last plan for the changed addresses and Services.
pub(super) fn replan(view: &View, last: &PreviousPlan<'_>, changes: &Changes<'_>) -> Ownership {
    let PreviousPlan { view: old, desired } = *last;
    let before = &desired.dataplane.vips;
    let mut vips = before.clone();
    for vip in &changes.addresses {
        vips.set(vip, vips::of(view, vip));
    }
    let announcements = announcements::replan(view, &vips, last, &changes.addresses);
    let mut addresses = desired.addresses.clone();
    let with_changed_ports = old.ports.changes(&view.ports).map(|change| &change.key.0);
    for vip in changes.addresses.iter().chain(with_changed_ports) {
        replace_in_set(
            &mut addresses,
            &held_addresses(old, before, vip),
            held_addresses(view, &vips, vip),
        );
    }
    let (mut statuses, mut event_services) = (desired.statuses.clone(), desired.news.clone());
    for (name, service) in &changes.services {
        statuses.set(name, service.and_then(|it| statuses::of(view, &vips, it)));
        event_services
            .set(name, service.filter(|it| events::emits_events(view, &vips, it)).cloned());
    }
    Ownership { addresses, announcements, vips, statuses, news: event_services }
}

fn held_addresses(view: &View, vips: &Vips, vip: &IpAddr) -> Vec<HeldAddress> {
    let Some(first) = held_address(view, vips, vip) else { return Vec::new() };

    let mut all = vec![first];
    for (name, _) in vips::other_links(view, vip) {
        all.push(HeldAddress { interface: name.into(), address: *vip });
    }
    all
}

/// The first interface assignment of a VIP, if this host should have it.
fn held_address(view: &View, vips: &Vips, vip: &IpAddr) -> Option<HeldAddress> {
    let planned = vips.get(vip)?;
    let owns = planned.grant.is_some();
    let interface = match planned.routed {
        true => routes::device(view, vip, view.config.vips.get(vip)?, owns)?,
        false if is_unassigned(view, vip) => return None,
        false => view.config.interface_of(vip).filter(|_| planned.held || owns)?,
    };
    let interface = view.config.vips.macvlan(vip).map_or(interface, |it| &it.name);
    view.links.get(interface)?;
    Some(HeldAddress { interface: interface.into(), address: *vip })
}

/// Whether there are too many VIPs to assign them all. For each one, the kernel walks the interface's whole list
/// (Linux net/ipv4/devinet.c, `__inet_insert_ifa`), so 10,000 take seconds.
pub(super) fn omits_addresses(view: &View) -> bool {
    const MAX_ASSIGNED: usize = 1024;
    view.config.vips.len() > MAX_ASSIGNED && view.forwards.is_none()
}

/// Whether the eBPF programs serve a VIP without its address.
pub fn is_unassigned(view: &View, vip: &IpAddr) -> bool {
    let config = &view.config;
    // Conntrack is flushed when the address is added.
    let is_plain = |it: &Vip| {
        it.of_service && !it.is_routed() && !it.egress && !it.flushed && it.macvlan.is_none()
    };
    let ports =
        || view.ports.starting_at(&(*vip, 0, Protocol::Tcp)).take_while(|(port, _)| port.0 == *vip);
    omits_addresses(view)
        && config.vips.get(vip).is_some_and(is_plain)
        && ports().next().is_some()
        && ports().all(|(_, port)| port.forwarding != Forwarding::Bypass)
}

/// The assigned addresses that have no Service port.
pub fn unbalanced(addresses: &CowSet<HeldAddress>, ports: &ServicePorts) -> CowSet<HeldAddress> {
    let balanced: HashSet<IpAddr> = ports.keys().map(|(address, ..)| *address).collect();
    addresses.iter().filter(|held| !balanced.contains(&held.address)).cloned().collect()
}

//! Plans the state that depends on VIP ownership: addresses, announcements, statuses and events.

use std::collections::HashSet;
use std::net::IpAddr;
use std::sync::Arc;

use kube_vip_base::{CowMap, CowSet};
use kube_vip_types::services::Name;

use super::changes::{Changes, replace_in_set};
use super::vips::Vips;
use super::{
    Announcements, HeldAddress, PreviousPlan, Status, announcements, events, routes, statuses, vips,
};
use crate::config::{Forwarding, Service, ServicePorts};
use crate::view::View;

/// The ownership-dependent parts of the plan.
pub(super) struct Ownership {
    pub(super) addresses: CowSet<HeldAddress>,
    pub(super) announcements: Announcements,
    pub(super) vips: Vips,
    pub(super) statuses: CowMap<Name, Status>,
    pub(super) event_services: CowMap<Name, Arc<Service>>,
}

pub(super) fn plan(view: &View) -> Ownership {
    let vips = vips::plan(view);
    let addresses = view.config.vips.addresses().flat_map(|vip| held_addresses(view, &vips, vip));

    Ownership {
        addresses: addresses.collect(),
        announcements: announcements::plan(view, &vips),
        statuses: statuses::plan(view, &vips),
        event_services: events::plan(view, &vips),
        vips,
    }
}

/// Updates the last plan for the changed addresses and Services.
pub(super) fn replan(view: &View, last: &PreviousPlan<'_>, changes: &Changes<'_>) -> Ownership {
    let PreviousPlan { view: old_view, desired } = *last;
    let old_vips = &desired.dataplane.vips;

    let mut vips = old_vips.clone();
    for vip in &changes.addresses {
        vips.set(vip, vips::of(view, vip));
    }
    let announcements = announcements::replan(view, &vips, last, &changes.addresses);

    let mut addresses = desired.addresses.clone();
    let changed_ports = old_view.ports.changes(&view.ports).map(|change| change.key);
    let vips_of_changed_ports = changed_ports.map(|(vip, ..)| vip);
    for vip in changes.addresses.iter().chain(vips_of_changed_ports) {
        let held_before = held_addresses(old_view, old_vips, vip);
        replace_in_set(&mut addresses, &held_before, held_addresses(view, &vips, vip));
    }

    let mut statuses = desired.statuses.clone();
    let mut event_services = desired.news.clone();
    for (name, service) in &changes.services {
        let status = service.and_then(|service| statuses::of(view, &vips, service));
        statuses.set(name, status);

        let reported = service.filter(|service| events::emits_events(view, &vips, service));
        event_services.set(name, reported.cloned());
    }

    Ownership { addresses, announcements, vips, statuses, event_services }
}

fn held_addresses(view: &View, vips: &Vips, vip: &IpAddr) -> Vec<HeldAddress> {
    let Some(first) = held_address(view, vips, vip) else { return Vec::new() };

    let mut addresses = vec![first];
    for (name, _) in vips::other_links(view, vip) {
        addresses.push(HeldAddress { interface: name.into(), address: *vip });
    }
    addresses
}

/// The first interface assignment of a VIP, if this host should have it.
fn held_address(view: &View, vips: &Vips, vip: &IpAddr) -> Option<HeldAddress> {
    let planned = vips.get(vip)?;
    let owns = planned.grant.is_some();

    let interface = if planned.routed {
        routes::device(view, vip, view.config.vips.get(vip)?, owns)?
    } else if (planned.held || owns) && !is_unassigned(view, vip) {
        view.config.interface_of(vip)?
    } else {
        return None;
    };

    let interface = view.config.vips.macvlan(vip).map_or(interface, |macvlan| &macvlan.name);
    if !view.links.contains_key(interface) {
        return None;
    }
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
    if !omits_addresses(view) {
        return false;
    }
    let Some(record) = view.config.vips.get(vip) else { return false };

    // A `flushed` VIP needs its address, because conntrack is flushed when that is added.
    let needs_address =
        record.is_routed() || record.egress || record.flushed || record.macvlan.is_some();
    if !record.of_service || needs_address {
        return false;
    }

    let mut ports = vips::ports_at(&view.ports, *vip).peekable();
    ports.peek().is_some() && ports.all(|(_, balancer)| balancer.forwarding != Forwarding::Bypass)
}

/// The assigned addresses that have no Service port.
pub fn unbalanced(addresses: &CowSet<HeldAddress>, ports: &ServicePorts) -> CowSet<HeldAddress> {
    let balanced: HashSet<IpAddr> = ports.keys().map(|(address, ..)| *address).collect();
    addresses.iter().filter(|held| !balanced.contains(&held.address)).cloned().collect()
}

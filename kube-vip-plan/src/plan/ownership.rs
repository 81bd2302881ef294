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

/// Plans everything that follows from who owns each VIP: the VIPs' state, the addresses to assign to interfaces, the
/// announcements, and the Services whose status and events this host writes.
pub(super) fn plan(view: &View) -> Ownership {
    let vips = vips::plan(view);
    let addresses =
        view.config.vips.addresses().flat_map(|vip| interface_assignments(view, &vips, vip));

    Ownership {
        addresses: addresses.collect(),
        announcements: announcements::plan(view, &vips),
        statuses: statuses::plan(view, &vips),
        event_services: events::plan(view, &vips),
        vips,
    }
}

/// Updates the last plan for the changed addresses and Services: first the VIPs' state and announcements, then their
/// assignments to interfaces, then the Services' statuses and events.
pub(super) fn replan(view: &View, last: &PreviousPlan<'_>, changes: &Changes<'_>) -> Ownership {
    let PreviousPlan { view: old_view, desired } = *last;
    let old_planned_vips = &desired.dataplane.vips;

    let mut planned_vips = old_planned_vips.clone();
    for vip in &changes.addresses {
        planned_vips.set(vip, vips::of(view, vip));
    }
    let announcements = announcements::replan(view, &planned_vips, last, &changes.addresses);

    let mut assignments = desired.addresses.clone();
    let changed_ports = old_view.ports.changes(&view.ports).map(|change| change.key);
    let vips_of_changed_ports = changed_ports.map(|(vip, ..)| vip);
    for vip in changes.addresses.iter().chain(vips_of_changed_ports) {
        let assigned_before = interface_assignments(old_view, old_planned_vips, vip);
        replace_in_set(
            &mut assignments,
            &assigned_before,
            interface_assignments(view, &planned_vips, vip),
        );
    }

    let mut statuses = desired.statuses.clone();
    // `news` holds the Services for which this host emits Kubernetes events.
    let mut event_services = desired.news.clone();
    for (name, service) in &changes.services {
        let status = service.and_then(|service| statuses::of(view, &planned_vips, service));
        statuses.set(name, status);

        let reported = service.filter(|service| events::emits_events(view, &planned_vips, service));
        event_services.set(name, reported.cloned());
    }

    Ownership {
        addresses: assignments,
        announcements,
        vips: planned_vips,
        statuses,
        event_services,
    }
}

/// All interfaces to which this host should assign a VIP: its main interface, followed by any further ones that answer
/// for it. The list is empty if the host should not have the address.
fn interface_assignments(view: &View, vips: &Vips, vip: &IpAddr) -> Vec<HeldAddress> {
    let Some(first) = main_assignment(view, vips, vip) else { return Vec::new() };

    let mut addresses = vec![first];
    for (name, _) in vips::other_links(view, vip) {
        addresses.push(HeldAddress { interface: name.into(), address: *vip });
    }
    addresses
}

/// The interface to which this host should assign a VIP; `None` if it should not have the address. The VIP may also be
/// assigned to further interfaces.
fn main_assignment(view: &View, planned_vips: &Vips, vip: &IpAddr) -> Option<HeldAddress> {
    let planned = planned_vips.get(vip)?;
    let is_owner = planned.grant.is_some();
    // `held` can also be true for a former owner that may keep the address for now.
    let may_have_address = is_owner || planned.held;

    let interface = if planned.routed {
        routes::device(view, vip, view.config.vips.get(vip)?, is_owner)?
    } else if may_have_address && !is_unassigned(view, vip) {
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

/// Whether some VIPs are left off the interfaces, because there are too many to assign them all. Only the eBPF programs
/// can serve a VIP that is not assigned.
///
/// For each new address, the kernel walks the interface's whole list (Linux net/ipv4/devinet.c, `__inet_insert_ifa`),
/// so 10,000 take seconds.
pub(super) fn omits_addresses(view: &View) -> bool {
    const MAX_ASSIGNED: usize = 1024;
    view.config.vips.len() > MAX_ASSIGNED && view.uses_ebpf()
}

/// Whether a VIP is deliberately not assigned to any interface. Where there are too many VIPs to assign, that applies
/// to each Service VIP whose traffic the eBPF programs can handle without the kernel.
pub fn is_unassigned(view: &View, vip: &IpAddr) -> bool {
    if !omits_addresses(view) {
        return false;
    }
    let Some(record) = view.config.vips.get(vip) else { return false };

    // These features need the address in the kernel. `flushed` asks to delete the VIP's conntrack entries on takeover,
    // which happens when the address is added.
    let needs_address =
        record.is_routed() || record.egress || record.flushed || record.macvlan.is_some();
    if !record.of_service || needs_address {
        return false;
    }

    // The VIP must have ports, and none may be left to the kernel (`Bypass`).
    let mut ports = vips::ports_at(&view.ports, *vip).peekable();
    ports.peek().is_some() && ports.all(|(_, balancer)| balancer.forwarding != Forwarding::Bypass)
}

/// The assigned addresses that have no Service port.
pub fn unbalanced(addresses: &CowSet<HeldAddress>, ports: &ServicePorts) -> CowSet<HeldAddress> {
    let balanced: HashSet<IpAddr> = ports.keys().map(|(address, ..)| *address).collect();
    addresses.iter().filter(|held| !balanced.contains(&held.address)).cloned().collect()
}

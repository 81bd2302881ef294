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

/// Like [`plan`], but starts from the `last` plan, and plans only the changed addresses and Services again.
pub(super) fn replan(view: &View, last: &PreviousPlan<'_>, changes: &Changes<'_>) -> Ownership {
    let mut vips = last.desired.dataplane.vips.clone();
    for address in &changes.addresses {
        vips.set(address, vips::plan_one(view, address));
    }

    let announcements = announcements::replan(view, &vips, last, &changes.addresses);
    let addresses = replan_assignments(view, &vips, last, changes);

    let mut statuses = last.desired.statuses.clone();
    // `news` holds the Services for which this host emits Kubernetes events.
    let mut event_services = last.desired.news.clone();
    // `service` is `None` for a deleted Service, and setting `None` removes an entry.
    for (name, service) in &changes.services {
        let status = service.and_then(|service| statuses::plan_one(view, &vips, service));
        statuses.set(name, status);

        let event_service = service.filter(|service| events::emits_events(view, &vips, service));
        event_services.set(name, event_service.cloned());
    }

    Ownership { addresses, announcements, vips, statuses, event_services }
}

/// Updates the `last` plan's assignments of VIPs to interfaces, for each VIP that has changed or whose Service ports
/// have.
fn replan_assignments(
    view: &View,
    vips: &Vips,
    last: &PreviousPlan<'_>,
    changes: &Changes<'_>,
) -> CowSet<HeldAddress> {
    let changed_ports = last.view.ports.changes(&view.ports).map(|change| change.key);
    let vips_of_changed_ports = changed_ports.map(|(vip, ..)| vip);

    let mut assignments = last.desired.addresses.clone();
    for vip in changes.addresses.iter().chain(vips_of_changed_ports) {
        let old = interface_assignments(last.view, &last.desired.dataplane.vips, vip);
        let new = interface_assignments(view, vips, vip);
        replace_in_set(&mut assignments, &old, new);
    }
    assignments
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
    // Only the winner of the VIP's election has a grant.
    let is_owner = planned.grant.is_some();
    // `held` says that the address is on an interface already. A former owner may keep it there for now.
    let may_have_address = is_owner || planned.held;

    let interface = if planned.routed {
        let vip_config = view.config.vips.get(vip)?;
        routes::device_to_assign(view, vip, vip_config, is_owner)?
    } else if may_have_address && !is_unassigned(view, vip) {
        // `is_unassigned` has excluded the VIPs that are left off on purpose, because there are too many.
        view.config.interface_of(vip)?
    } else {
        return None;
    };

    // A VIP with a MAC address of its own is assigned to its macvlan instead.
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

/// Whether a VIP is deliberately not assigned to any interface.
///
/// That happens only if there are too many VIPs to assign. It then applies to each Service VIP whose traffic the eBPF
/// programs can handle without the kernel.
pub fn is_unassigned(view: &View, vip: &IpAddr) -> bool {
    if !omits_addresses(view) {
        return false;
    }
    let Some(record) = view.config.vips.get(vip) else { return false };

    // These features need the address in the kernel. Conntrack entries are flushed when the address is added.
    let flushes_conntrack = record.flushed;
    let needs_address =
        record.is_routed() || record.egress || flushes_conntrack || record.macvlan.is_some();
    let belongs_to_service = record.of_service;
    if !belongs_to_service || needs_address {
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

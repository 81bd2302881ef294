//! Finds the Services and VIPs that changed since the last plan, so that only those are replanned.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use kube_vip_base::CowSet;
use kube_vip_types::services::Name;

use super::vips::ports_at;
use super::{HeldAddress, PreviousPlan, features, ownership, reporter, routes};
use crate::config::{Config, Service, TransportAddr};
use crate::view::{Link, View};

/// Above this many changes, a full plan is faster.
const MAX_CHANGES: usize = 64;

/// The new definition of each Service, by name; `None` if the Service was deleted.
type ChangedServices<'a> = BTreeMap<&'a Name, Option<&'a Arc<Service>>>;

/// The changes that affect VIP ownership and Service statuses.
pub(super) struct Changes<'a> {
    /// Addresses whose configuration, owner or assignment changed.
    pub(super) addresses: BTreeSet<IpAddr>,
    /// Services that changed or use a changed address.
    pub(super) services: ChangedServices<'a>,
}

impl<'a> Changes<'a> {
    /// Finds the addresses and Services that must be planned again because their inputs have changed since the `last`
    /// plan.
    ///
    /// Returns `None` if a full plan is needed: the changes are too many, or affect all addresses.
    pub(super) fn since(last: &PreviousPlan<'a>, view: &'a View) -> Option<Self> {
        if !has_same_global_inputs(last.view, view) {
            return None;
        }

        let mut addresses = changed_vips(last.view, view)?;
        let services = changed_services(last.view, view, &addresses)?;

        // Addresses that appeared on or left an interface do not affect any Service's status, so they are added after
        // the Services have been found. Both views have the same interfaces in the same order.
        for (old_link, new_link) in last.view.links.values().zip(view.links.values()) {
            let diff = AddressDiff::between(&old_link.addresses, &new_link.addresses)?;
            addresses.extend(diff.removed.iter().chain(&diff.added).map(IpNet::addr));
        }

        Some(Self { addresses, services })
    }

    /// The Service ports that must be planned again: those that have changed since the `last` plan, and all old and new
    /// ports on a changed address. Returns `None` if so many have changed that a full plan is faster.
    pub(super) fn affected_ports(
        &self,
        last: &PreviousPlan<'_>,
        view: &View,
    ) -> Option<BTreeSet<TransportAddr>> {
        let changed = last.view.ports.changes(&view.ports).map(|change| *change.key);
        let mut ports = BTreeSet::from_iter(collect_bounded(changed)?);

        let old_frontends = &last.desired.dataplane.frontends;
        for address in &self.addresses {
            ports.extend(ports_at(old_frontends, *address).map(|(port, _)| *port));
            ports.extend(ports_at(&view.ports, *address).map(|(port, _)| *port));
        }
        Some(ports)
    }
}

/// The VIPs whose election result or configuration differs between the views; `None` if there are too many.
fn changed_vips(old: &View, new: &View) -> Option<BTreeSet<IpAddr>> {
    let old_roles = &old.standings;
    let new_roles = &new.standings;
    let with_new_role = old_roles.changes(new_roles).map(|change| change.key);
    let reconfigured = old.config.vips.differences(&new.config.vips);
    let mut vips = collect_bounded(with_new_role.chain(reconfigured).copied())?;

    // Also add the VIPs whose extra interfaces or aggregate routes have changed, however many they are.
    let old_extra_announcements = old.config.features.reaches();
    let new_extra_announcements = new.config.features.reaches();
    vips.extend(
        old_extra_announcements.changes(&new_extra_announcements).map(|change| *change.key),
    );

    Some(BTreeSet::from_iter(vips))
}

/// Finds the Services that must be planned again: those that have changed, those that an optional feature names, and
/// those that use one of `changed_vips`. Returns `None` if a full plan is needed.
fn changed_services<'a>(
    old: &'a View,
    new: &'a View,
    changed_vips: &BTreeSet<IpAddr>,
) -> Option<ChangedServices<'a>> {
    let services = &new.config.services;
    let changes = collect_bounded(old.config.services.changes(services))?;
    let mut changed: ChangedServices<'a> =
        changes.iter().map(|change| (change.key, change.new)).collect();

    for feature in features::ALL {
        for name in feature.changed_services(old, new)? {
            changed.insert(name, services.get(name));
        }
    }

    // Skip the VIPs that were added or removed. That happens only with a change of their Services, which are in
    // `changed` already.
    let mut other_vips = Vec::from_iter(changed_vips);
    other_vips.retain(|vip| {
        let was_added_or_removed = old.config.vips.contains(vip) != new.config.vips.contains(vip);
        !was_added_or_removed
    });
    add_services_using(new, &other_vips, &mut changed);

    Some(changed)
}

/// Adds to `changed` each Service that uses one of `vips`.
fn add_services_using<'a>(view: &'a View, vips: &[&IpAddr], changed: &mut ChangedServices<'a>) {
    if vips.is_empty() {
        return;
    }

    for service in view.config.services.values() {
        if service.vips.iter().any(|vip| vips.contains(&vip)) {
            changed.insert(&service.name, Some(service));
        }
    }
}

/// Whether the interfaces may have addresses that the `last` plan does not account for, so that the address driver must
/// list them again.
///
/// That is so if another process may have changed the host's addresses, or if a reconfigured VIP is on an interface
/// where the last plan did not put it.
pub fn has_foreign_addresses(last: &PreviousPlan<'_>, view: &View) -> bool {
    let changed_vips = last.view.config.vips.differences(&view.config.vips);
    // With too many changes to examine, relisting is the safe answer.
    let Some(changed_vips) = collect_bounded(changed_vips) else { return true };
    if !has_same_links(last.view, view) {
        return true;
    }

    // Both views have the same interfaces in the same order, so they can be compared in pairs.
    for ((name, old_link), new_link) in last.view.links.iter().zip(view.links.values()) {
        if has_unplanned_change(last, name, old_link, new_link) {
            return true;
        }

        for vip in &changed_vips {
            let mut assignments = new_link.addresses.iter().filter(|net| net.addr() == **vip);
            if assignments.any(|net| !is_planned(last, name, net)) {
                return true;
            }
        }
    }
    false
}

/// Whether an interface's addresses changed in a way that applying the last plan does not explain, so that another
/// program must have changed them.
fn has_unplanned_change(last: &PreviousPlan<'_>, name: &str, before: &Link, now: &Link) -> bool {
    let Some(diff) = AddressDiff::between(&before.addresses, &now.addresses) else { return true };

    // An address that is in both lists has only changed its position, and is ignored.
    //
    // The agent removes only /32 and /128 addresses that its plan does not have. Any other removal is foreign.
    let mut removed = diff.removed.iter().filter(|net| !diff.added.contains(net));
    if removed.any(|net| !is_host_prefix(net) || is_planned(last, name, net)) {
        return true;
    }

    // The agent adds only the addresses that its plan has.
    let mut added = diff.added.iter().filter(|net| !diff.removed.contains(net));
    added.any(|net| !is_planned(last, name, net))
}

fn is_planned(last: &PreviousPlan<'_>, interface: &str, net: &IpNet) -> bool {
    let held = HeldAddress { interface: interface.into(), address: net.addr() };
    is_host_prefix(net) && last.desired.addresses.contains(&held)
}

/// Removes the items in `old` from a set, and inserts those in `new`. If the two lists are equal, the set is not
/// touched, and thus not copied.
pub(super) fn replace_in_set<T: Ord + Clone>(set: &mut CowSet<T>, old: &[T], new: Vec<T>) {
    if old == new {
        return;
    }

    for item in old {
        set.remove(item);
    }
    for item in new {
        set.insert(item);
    }
}

fn is_host_prefix(net: &IpNet) -> bool {
    net.prefix_len() == net.max_prefix_len()
}

/// Whether the inputs that affect all addresses and Services are unchanged, so that the plan can be updated in parts.
fn has_same_global_inputs(old: &View, new: &View) -> bool {
    let has_same_main_lease_role = old.leads == new.leads;
    let has_same_kernel_fence = old.fenced == new.fenced;
    let has_same_ip_forwarding = old.forwards == new.forwards;
    // A load balancer that is not bound to VIPs needs entries for the hosts' own addresses, which only a full plan
    // computes.
    let binds_only_vips = new.config.load_balancers.iter().all(|balancer| balancer.bind_to_vip);

    binds_only_vips
        && has_same_main_lease_role
        && has_same_kernel_fence
        && has_same_ip_forwarding
        && old.inherited_addresses() == new.inherited_addresses()
        // Whether there are too many VIPs to assign them all to interfaces.
        && ownership::omits_addresses(old) == ownership::omits_addresses(new)
        // The health of this node's API server.
        && routes::is_server_up(old) == routes::is_server_up(new)
        && has_same_global_settings(&old.config, &new.config)
        && agent_liveness(old).eq(agent_liveness(new))
        && has_same_links(old, new)
}

/// Whether the settings that affect the plan of every VIP are unchanged.
fn has_same_global_settings(old: &Config, new: &Config) -> bool {
    old.election == new.election
        // IPv6 Service addresses are not VIPs while the programs lack IPv6 support.
        && old.limits.ipv6 == new.limits.ipv6
        && old.interface == new.interface
        && old.gratuitous_arp == new.gratuitous_arp
        && old.local_peer == new.local_peer
        && old.load_balancers == new.load_balancers
}

/// Each peer's id, and whether its agent runs.
fn agent_liveness(view: &View) -> impl Iterator<Item = (&String, bool)> {
    view.config.probed_peers().map(|peer| (&peer.id, reporter::has_live_agent(view, peer)))
}

/// Whether the interfaces are unchanged, ignoring their addresses.
fn has_same_links(old: &View, new: &View) -> bool {
    /// The properties of an interface whose change requires a full plan.
    fn compared_properties<'a>((name, link): (&'a String, &Link)) -> impl PartialEq + use<'a> {
        (name, link.index, link.mac, link.up, link.carrier, link.group)
    }

    old.links.iter().map(compared_properties).eq(new.links.iter().map(compared_properties))
}

/// Collects the items; `None` if they exceed the limit for incremental planning.
fn collect_bounded<T>(items: impl Iterator<Item = T>) -> Option<Vec<T>> {
    let items: Vec<T> = items.take(MAX_CHANGES + 1).collect();
    (items.len() <= MAX_CHANGES).then_some(items)
}

/// The changes to an interface's addresses. A reordered address is in both lists.
struct AddressDiff {
    removed: Vec<IpNet>,
    added: Vec<IpNet>,
}

impl AddressDiff {
    /// Finds the addresses that were removed from and added to an interface, given both lists in the kernel's order.
    /// Returns `None` if there are too many changes.
    fn between(mut old: &[IpNet], mut new: &[IpNet]) -> Option<Self> {
        // Skip the common suffix.
        while !old.is_empty() && old.last() == new.last() {
            old = &old[..old.len() - 1];
            new = &new[..new.len() - 1];
        }

        // Walk both lists in step. An old address counts as removed unless it is the next new one.
        let mut rest_of_new = new.iter().copied().peekable();
        let mut removed = Vec::new();
        for address in old {
            let is_kept = rest_of_new.next_if_eq(address).is_some();
            if !is_kept {
                removed.push(*address);
            }
            if removed.len() > MAX_CHANGES {
                return None;
            }
        }

        let added = collect_bounded(rest_of_new)?;
        Some(Self { removed, added })
    }
}

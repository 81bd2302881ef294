//! Finds the Services and VIPs that changed since the last plan, so that only those are replanned.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use kube_vip_base::CowSet;
use kube_vip_kubernetes::services::Name;

use super::{HeldAddress, PreviousPlan, features, ownership, reporter, routes};
use crate::config::{Protocol, Service, TransportAddr};
use crate::view::{Link, View};

/// Above this many changes, a full plan is faster.
const MAX_CHANGES: usize = 64;

/// The changes that affect VIP ownership and Service statuses.
pub(super) struct Changes<'a> {
    /// Addresses whose configuration, owner or assignment changed.
    pub(super) addresses: BTreeSet<IpAddr>,
    /// Services that changed or use a changed address; `None` if deleted.
    pub(super) services: BTreeMap<&'a Name, Option<&'a Arc<Service>>>,
}

impl<'a> Changes<'a> {
    /// Returns `None` if a full plan is needed: the changes are too many, or affect all addresses.
    pub(super) fn since(last: &PreviousPlan<'a>, view: &'a View) -> Option<Self> {
        if !has_same_global_inputs(last.view, view) {
            return None;
        }
        let (old, new) = (&last.view.config, &view.config);
        let roles = last.view.standings.changes(&view.standings).map(|it| it.key);
        let mut addresses: BTreeSet<IpAddr> =
            collect_bounded(roles.chain(old.vips.differences(&new.vips)).copied())?
                .into_iter()
                .collect();
        addresses.extend(old.features.reaches().changes(&new.features.reaches()).map(|it| *it.key));
        let changed = collect_bounded(old.services.changes(&new.services))?;
        let mut services: BTreeMap<_, _> = changed.iter().map(|it| (it.key, it.new)).collect();
        for feature in features::ALL {
            let names = feature.changed_services(last.view, view)?;
            services.extend(names.into_iter().map(|name| (name, new.services.get(name))));
        }
        // Services whose VIP was added or removed are already in `changed`.
        let stays = |address: &&IpAddr| old.vips.contains(address) == new.vips.contains(address);
        let sought: Vec<&IpAddr> = addresses.iter().filter(stays).collect();
        if !sought.is_empty() {
            let there = new.services.values();
            let there = there.filter(|it| it.vips.iter().any(|vip| sought.contains(&vip)));
            services.extend(there.map(|service| (&service.name, Some(service))));
        }
        // Added last, because Service statuses do not depend on address assignment.
        for (before, now) in last.view.links.values().zip(view.links.values()) {
            let [gone, come] = differences(&before.addresses, &now.addresses)?;
            addresses.extend(gone.iter().chain(&come).map(IpNet::addr));
        }
        Some(Self { addresses, services })
    }

    /// The Service ports that changed or are on a changed address; `None` if there are too many.
    pub(super) fn affected_ports(
        &self,
        last: &PreviousPlan<'_>,
        view: &View,
    ) -> Option<BTreeSet<TransportAddr>> {
        let (old, new) = (&last.view.ports, &view.ports);
        let mut ports = BTreeSet::from_iter(collect_bounded(old.changes(new).map(|it| *it.key))?);
        let known = &last.desired.dataplane.frontends;
        for address in &self.addresses {
            let first = (*address, 0, Protocol::Tcp);
            let known = known.starting_at(&first).map(|(transport_addr, _)| *transport_addr);
            ports.extend(known.take_while(|transport_addr| transport_addr.0 == *address));
            let now = new.starting_at(&first).map(|(transport_addr, _)| *transport_addr);
            ports.extend(now.take_while(|transport_addr| transport_addr.0 == *address));
        }
        Some(ports)
    }
}

/// Whether the address driver must relist: another process may have changed the host's addresses, or a changed VIP is
/// on an interface where the last plan did not put it.
pub fn has_foreign_addresses(last: &PreviousPlan<'_>, view: &View) -> bool {
    let (old, new) = (&last.view.config.vips, &view.config.vips);
    let Some(changed) = collect_bounded(old.differences(new).copied()) else { return true };
    let is_foreign = |((name, before), now): ((&String, &Link), &Link)| {
        let is_held = |net: &IpNet| {
            let held = HeldAddress { interface: name.into(), address: net.addr() };
            is_host_prefix(net) && last.desired.addresses.contains(&held)
        };
        let Some([gone, come]) = differences(&before.addresses, &now.addresses) else {
            return true;
        };
        let is_found =
            |vip: &IpAddr| now.addresses.iter().any(|it| it.addr() == *vip && !is_held(it));
        gone.iter().any(|it| !come.contains(it) && (!is_host_prefix(it) || is_held(it)))
            || come.iter().any(|it| !gone.contains(it) && !is_held(it))
            || changed.iter().any(is_found)
    };
    !has_same_links(last.view, view)
        || last.view.links.iter().zip(view.links.values()).any(is_foreign)
}

/// Replaces `old` with `new` in a set.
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

/// Whether the inputs that affect all addresses and Services are unchanged.
fn has_same_global_inputs(old: &View, new: &View) -> bool {
    let of_config = |view: &View| {
        let config = &view.config;
        (config.interface.clone(), config.gratuitous_arp, config.local_peer.clone())
    };
    let is_on_hosts = |view: &View| view.config.load_balancers.iter().any(|it| !it.bind_to_vip);
    let others = |view: &View| -> Vec<(String, bool)> {
        let others = view.config.probed_peers();
        others.map(|peer| (peer.id.clone(), reporter::has_live_agent(view, peer))).collect()
    };
    (old.leads, old.fenced) == (new.leads, new.fenced) && old.config.election == new.config.election
        && old.forwards == new.forwards
        && old.inherited_addresses() == new.inherited_addresses()
        && ownership::omits_addresses(old) == ownership::omits_addresses(new)
        && routes::is_server_up(old) == routes::is_server_up(new)
        // IPv6 Service addresses are not VIPs while the programs lack IPv6 support.
        && old.config.limits.ipv6 == new.config.limits.ipv6
        && of_config(old) == of_config(new)
        && old.config.load_balancers == new.config.load_balancers
        && !is_on_hosts(new)
        && others(old) == others(new)
        && has_same_links(old, new)
}

/// Whether the interfaces are unchanged, ignoring their addresses.
fn has_same_links(old: &View, new: &View) -> bool {
    fn state<'a>((name, it): (&'a String, &Link)) -> impl PartialEq + use<'a> {
        (name, it.index, it.mac, it.up, it.carrier, it.group)
    }
    old.links.iter().map(state).eq(new.links.iter().map(state))
}

/// Collects the items; `None` if they exceed the limit for incremental planning.
fn collect_bounded<T>(all: impl Iterator<Item = T>) -> Option<Vec<T>> {
    Some(all.take(MAX_CHANGES + 1).collect::<Vec<_>>()).filter(|all| all.len() <= MAX_CHANGES)
}

/// An interface's removed and added addresses; a reordered address is in both. `None` if there are too many.
fn differences(mut old: &[IpNet], mut new: &[IpNet]) -> Option<[Vec<IpNet>; 2]> {
    while let ([old_rest @ .., one], [new_rest @ .., two]) = (old, new)
        && one == two
    {
        (old, new) = (old_rest, new_rest);
    }
    let mut new = new.iter().copied().peekable();
    let gone = collect_bounded(old.iter().copied().filter(|it| new.next_if_eq(it).is_none()))?;
    Some([gone, collect_bounded(new)?])
}

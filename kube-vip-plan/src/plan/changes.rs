//! What has changed of Services since the last plan. They come and go one at a time among thousands, and only what a
//! change concerns is planned again.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use kube_vip_kubernetes::services::Name;

use super::{Last, routes, speaker};
use crate::config::{Protocol, Service, TransportAddr};
use crate::view::View;

/// With more it is sooner to plan everything.
const FEW: usize = 32;

/// What ownership depends on and is not as it was.
pub(super) struct Changes<'a> {
    /// Addresses of which something is different.
    pub(super) addresses: BTreeSet<IpAddr>,
    /// Services that are different or have such an address; nothing in place of those that are gone.
    pub(super) services: BTreeMap<&'a Name, Option<&'a Arc<Service>>>,
}

impl<'a> Changes<'a> {
    /// Nothing where they are many, or concern all addresses.
    pub(super) fn since(last: &Last<'a>, view: &'a View) -> Option<Self> {
        if !has_same_rest(last.view, view) {
            return None;
        }
        let (old, new) = (&last.view.config, &view.config);
        let mut addresses = BTreeSet::new();
        let [before, now] = last.view.standings.unshared(&view.standings);
        let (gone, come) = differences(before, now)?;
        addresses.extend(gone.into_iter().chain(come).map(|(address, _)| *address));
        for (before, now) in last.view.links.values().zip(view.links.values()) {
            let (gone, come) = differences(before.addresses.iter(), now.addresses.iter())?;
            addresses.extend(gone.into_iter().chain(come).map(IpNet::addr));
        }
        let mut services = BTreeMap::new();
        // A Service with an address that is no VIP any more, or was none, is different itself.
        let mut moved: Vec<IpAddr> = Vec::new();
        if !Arc::ptr_eq(old, new) {
            let changed: Vec<IpAddr> =
                old.vips.differences(&new.vips).take(FEW + 1).copied().collect();
            if changed.len() > FEW {
                return None;
            }
            moved
                .extend(changed.iter().filter(|it| old.vips.contains(it) != new.vips.contains(it)));
            addresses.extend(changed);
            let (gone, come) = differences(old.services.iter(), new.services.iter())?;
            services.extend(gone.into_iter().map(|service| (&service.name, None)));
            services.extend(come.into_iter().map(|service| (&service.name, Some(service))));
        }
        let sought: Vec<&IpAddr> = addresses.iter().filter(|it| !moved.contains(it)).collect();
        if !sought.is_empty() {
            let there = new.services.iter();
            let there = there.filter(|it| it.vips.iter().any(|vip| sought.contains(&vip)));
            services.extend(there.map(|service| (&service.name, Some(service))));
        }
        Some(Self { addresses, services })
    }

    /// Balanced ports of Services that others serve now, and all on such an address. Nothing where they are many.
    pub(super) fn places(&self, last: &Last<'_>, view: &View) -> Option<BTreeSet<TransportAddr>> {
        let (old, new) = (&last.view.ports, &view.ports);
        let mut places = BTreeSet::new();
        let served = |(place, balancer): (&TransportAddr, _)| (*place, Arc::as_ptr(balancer));
        let [before, now] = old.unshared(new).map(|ports| ports.map(served));
        let (gone, come) = differences(before, now)?;
        places.extend(gone.into_iter().chain(come).map(|(place, _)| place));
        let known = &last.desired.dataplane.frontends;
        for address in &self.addresses {
            let first = (*address, 0, Protocol::Tcp);
            let known = known.starting_at(&first).map(|(place, _)| *place);
            places.extend(known.take_while(|place| place.0 == *address));
            let now = new.starting_at(&first).map(|(place, _)| *place);
            places.extend(now.take_while(|place| place.0 == *address));
        }
        Some(places)
    }
}

/// Whether nothing is different that may concern all addresses and Services.
fn has_same_rest(old: &View, new: &View) -> bool {
    let of_config = |view: &View| {
        let config = &view.config;
        (config.interface.clone(), config.gratuitous_arp, config.local_peer.clone())
    };
    let is_on_hosts = |view: &View| view.config.load_balancers.iter().any(|it| !it.bind_to_vip);
    let others = |view: &View| -> Vec<(String, bool)> {
        let others = view.config.remote_peers.iter();
        others.map(|peer| (peer.id.clone(), speaker::is_there(view, peer))).collect()
    };
    let links = |view: &View| -> Vec<_> {
        let links = view.links.iter();
        links.map(|(name, it)| (name.clone(), it.index, it.mac, it.up, it.carrier)).collect()
    };
    (old.leads, old.fenced) == (new.leads, new.fenced) && old.config.election == new.config.election
        && old.forwards == new.forwards
        && routes::is_server_up(old) == routes::is_server_up(new)
        // While programs know only IPv4, other addresses of Services are no VIPs.
        && old.config.limits.ipv6 == new.config.limits.ipv6
        && of_config(old) == of_config(new)
        && old.config.load_balancers == new.config.load_balancers
        && !is_on_hosts(new)
        && others(old) == others(new)
        && links(old) == links(new)
}

/// What is between the first and the last difference, before and now: all that is different, and mostly little else.
/// Nothing where that is much.
fn differences<T: PartialEq>(
    mut old: impl DoubleEndedIterator<Item = T>,
    mut new: impl DoubleEndedIterator<Item = T>,
) -> Option<(Vec<T>, Vec<T>)> {
    let (mut gone, mut come) = (Vec::new(), Vec::new());
    let mut differs = |pair| match pair {
        (Some(old), Some(new)) if old == new => false,
        (old, new) => {
            gone.extend(old);
            come.extend(new);
            true
        }
    };
    while !differs((old.next(), new.next())) {}
    while !differs((old.next_back(), new.next_back())) {}
    gone.extend(old.take(FEW));
    come.extend(new.take(FEW));
    (gone.len().max(come.len()) <= FEW).then_some((gone, come))
}

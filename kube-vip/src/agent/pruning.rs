//! Removes Service addresses that this host cannot serve from a configuration, so that the rest still applies.

use std::collections::BTreeSet;
use std::net::IpAddr;

use kube_vip_base::{Change, CowSet};

use crate::config::{Config, ServicesByName};
use crate::plan::HeldAddress;
use crate::sources::links::Links;
use crate::sources::preflight::{
    add_backend_links, find_vip_interfaces, use_primary_names, vip_error,
};
use crate::status::VipLocks;

/// With more changed addresses than this, full validation is faster.
const MAX_INCREMENTAL_CHANGES: usize = 64;

/// Returns `links` without the VIPs held on them, since a VIP may need to move to another interface.
pub(super) fn without_held_vips(mut links: Links, held: &CowSet<HeldAddress>) -> Links {
    for (name, link) in &mut links {
        let here = held.iter().filter(|it| it.interface == name.as_str()).map(|it| it.address);
        let here: BTreeSet<IpAddr> = here.collect();
        let is_vip =
            |it: &ipnet::IpNet| it.prefix_len() == it.max_prefix_len() && here.contains(&it.addr());
        link.addresses.retain(|it| !is_vip(it));
    }
    links
}

/// Assigns Service addresses to interfaces and removes those that this host cannot serve. Returns whether a later
/// attempt could give a different result.
pub(super) fn prune(config: &mut Config, links: &Links, locks: &mut VipLocks) -> bool {
    use_primary_names(config, links);
    let has_interfaces = config.vips.interfaces().next().is_some();
    find_vip_interfaces(config, links);
    let whole = config.leave_out(|config, vip| {
        let taken = || locks.take(vip).err().map(|error| error.to_string());
        vip_error(vip, config, links).or_else(taken)
    });
    add_backend_links(config, links) || has_interfaces || whole.is_some()
}

/// Prunes `new` incrementally, given that `read` was pruned to `written`. Returns `None` if full validation is
/// needed; [`VipLocks::change`] then releases the locks taken here.
pub(super) fn prune_incrementally(
    (read, written): (&Config, &Config),
    new: &Config,
    links: &Links,
    locks: &mut VipLocks,
) -> Option<Config> {
    let changed: Vec<IpAddr> =
        read.vips.differences(&new.vips).take(MAX_INCREMENTAL_CHANGES + 1).copied().collect();
    if changed.len() > MAX_INCREMENTAL_CHANGES || !read.has_same_rest(new) {
        return None;
    }
    let (mut config, mut of_services) = (written.clone(), BTreeSet::new());
    for change @ Change { key: name, old, new } in read.services.changes(&new.services) {
        if written.services.get(name) != old {
            return None;
        }
        of_services.extend(change.values().flat_map(|service| &service.vips));
        config.services.set(name, new.cloned());
    }
    let is_served = |config: &Config, vip: &IpAddr| {
        config.vips.get(vip).is_some_and(|it| config.interface_for(it).is_some())
    };
    let was_pruned = |vip: &IpAddr| read.vips.contains(vip) && !is_served(written, vip);
    // Any other added or removed address belongs to the control plane.
    let is_known = |vip: &IpAddr| {
        of_services.contains(vip) || read.vips.contains(vip) && new.vips.contains(vip)
    };
    if of_services.iter().chain(&changed).any(was_pruned) || !changed.iter().all(is_known) {
        return None;
    }

    let vips = changed.iter().filter_map(|vip| Some((*vip, new.vips.get(vip)?.clone()))).collect();
    let mut part = Config { vips, services: ServicesByName::new(), ..written.clone() };
    use_primary_names(&mut part, links);
    find_vip_interfaces(&mut part, links);
    changed.iter().for_each(|vip| config.vips.set(*vip, part.vips.get(vip)));
    let mut fits = |vip: &IpAddr| {
        is_served(&config, vip)
            && vip_error(*vip, &config, links).is_none()
            && locks.take(*vip).is_ok()
    };
    if !part.has_same_rest(written) || !part.vips.addresses().all(&mut fits) {
        return None;
    }
    changed.iter().filter(|vip| !new.vips.contains(vip)).for_each(|vip| locks.release(vip));
    Some(config)
}

#[cfg(test)]
mod tests {
    use kube_vip_kubernetes::services::Name;
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::config::{Service, Vip, VipInterface};
    use crate::sources::preflight::keep_uplinks;
    use crate::testing::{TempDir, link};

    /// Builds a configuration with one Service per (last address byte, interface); `None` entries are skipped.
    fn config(services: &[Option<(u8, &str)>]) -> Config {
        let text = "localPeer: {id: a, address: 10.0.0.1}\ninterface: eth0\nvip: 10.0.0.9\n";
        let mut config = Config::parse(text, "test", "a").unwrap();
        for (number, service) in services.iter().enumerate() {
            let Some((last, interface)) = service else { continue };
            let vip = IpAddr::from([10, 0, 0, *last]);
            config
                .vips
                .insert(vip, Vip { interface: VipInterface::read(interface), ..Vip::default() });
            config.add_service(Service {
                name: Name { namespace: "shop".into(), name: number.to_string().into() },
                uid: "".into(),
                policy: Default::default(),
                vips: vec![vip],
                ports: Vec::new(),
                last_owner: None,
                true_status: None,
                troubles: Vec::new(),
            });
        }
        config
    }

    proptest! {
        #[test]
        fn incremental_pruning_equals_full_pruning(
            changes in vec((0..4_usize, proptest::option::of((
                1..6_u8,
                proptest::sample::select(vec!["", "", "", "auto", "eth0", "eth1", "eth9"]),
            ))), 1..20),
        ) {
            // 10.0.0.1 is the host's own address, and 10.0.0.2 is on another interface.
            let links = [("eth0", link(1, &["10.0.0.1/24"])), ("eth1", link(2, &["10.1.0.1/24", "10.0.0.2/32"]))];
            let links: Links = links.map(|(name, link)| (name.to_owned(), link)).into();
            let scratch = TempDir::new();
            let mut locks = VipLocks::acquire(scratch.path(), "test", [[10, 0, 0, 9].into()]).unwrap();
            let mut services = [None; 4];
            let (mut read, mut written) = (config(&services), config(&services));
            for (number, service) in changes {
                let is_first = services == [None; 4] && service.is_some_and(|it| it.0 > 2 && it.1.is_empty());
                services[number] = service;
                let (new, mut whole) = (config(&services), config(&services));
                let revised = prune_incrementally((&read, &written), &new, &links, &mut locks);
                let locked: Vec<IpAddr> = locks.vips().collect();
                prune(&mut whole, &links, &mut locks);
                keep_uplinks(&mut whole, &written, &links);
                locks.change(whole.vips.addresses().copied()).unwrap();
                prop_assert!(revised.is_some() || !is_first);
                if let Some(revised) = revised {
                    prop_assert_eq!(&revised, &whole);
                    prop_assert!(locks.vips().eq(locked));
                }
                (read, written) = (new, whole);
            }
        }
    }
}

//! Removes Service addresses that this host cannot serve from a configuration, so that the rest still applies.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;
use kube_vip_base::CowSet;

use crate::config::{Config, ServicesByName, Vips};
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
        let on_link = held.iter().filter(|vip| vip.interface == name.as_str());
        let vips: BTreeSet<IpNet> = on_link.map(|vip| IpNet::from(vip.address)).collect();
        link.addresses.retain(|address| !vips.contains(address));
    }
    links
}

/// Assigns Service addresses to interfaces, and removes ("prunes") those that this host cannot serve.
///
/// Returns whether the result depends on the host's interfaces or on other instances' locks. The caller must then prune
/// again from time to time, because those may change.
pub(super) fn prune(config: &mut Config, links: &Links, locks: &mut VipLocks) -> bool {
    // Replace alternative interface names (altnames) with the primary ones.
    use_primary_names(config, links);

    // Read this first, because `find_vip_interfaces` replaces the interfaces that the VIPs have requested.
    let has_vips_with_own_interface = config.vips.interfaces().next().is_some();
    find_vip_interfaces(config, links);

    // Remove each VIP for which the closure gives a reason.
    let old_config_if_changed = config.leave_out(|config, vip| {
        if let Some(error) = vip_error(vip, config, links) {
            return Some(error);
        }

        // Lock the VIP for this instance. That fails if another instance has it.
        locks.take(vip).err().map(|error| error.to_string())
    });
    let has_removed_vips = old_config_if_changed.is_some();

    let backend_links_may_change = add_backend_links(config, links);
    backend_links_may_change || has_vips_with_own_interface || has_removed_vips
}

/// Does the work of [`prune`] for a small change: returns `new_requested` without the addresses that this host cannot
/// serve. It checks only what differs from `old_requested`, whose result was `old_pruned`.
///
/// Returns `None` if full validation is needed, as it is if a changed address cannot be served. [`VipLocks::change`]
/// then releases the locks taken here.
pub(super) fn prune_incrementally(
    old_requested: &Config,
    old_pruned: &Config,
    new_requested: &Config,
    links: &Links,
    locks: &mut VipLocks,
) -> Option<Config> {
    let changed = changed_vips_if_few(old_requested, new_requested)?;
    let mut new_pruned = with_changed_services(old_requested, old_pruned, new_requested, &changed)?;

    let new_vips = assign_interfaces(&changed, old_pruned, new_requested, links)?;
    for vip in &changed {
        new_pruned.vips.set(*vip, new_vips.get(vip));
    }

    // Lock the addresses that are new or changed, and release those that are gone.
    for vip in new_vips.addresses() {
        if !has_interface(&new_pruned, vip) || vip_error(*vip, &new_pruned, links).is_some() {
            return None;
        }
        locks.take(*vip).ok()?;
    }
    for vip in changed.iter().filter(|vip| !new_requested.vips.contains(vip)) {
        locks.release(vip);
    }
    Some(new_pruned)
}

/// The VIPs that were added, removed or altered between two configurations. Returns `None` if there are more than
/// [`MAX_INCREMENTAL_CHANGES`], or if anything but VIPs and Services differs.
fn changed_vips_if_few(old: &Config, new: &Config) -> Option<Vec<IpAddr>> {
    let differences = old.vips.differences(&new.vips);
    let changed: Vec<IpAddr> = differences.take(MAX_INCREMENTAL_CHANGES + 1).copied().collect();
    // `has_same_rest` compares everything but VIPs and Services.
    if changed.len() > MAX_INCREMENTAL_CHANGES || !old.has_same_rest(new) {
        return None;
    }
    Some(changed)
}

/// Assigns each `changed` VIP to an interface of this host, and returns these VIPs. One that `requested` lacks was
/// removed, and is skipped.
///
/// Returns `None` if that would alter another setting of the `active` configuration, such as its list of uplinks.
fn assign_interfaces(
    changed: &[IpAddr],
    active: &Config,
    requested: &Config,
    links: &Links,
) -> Option<Vips> {
    // Work on a scratch configuration that has only these VIPs.
    let vips =
        changed.iter().filter_map(|vip| Some((*vip, requested.vips.get(vip)?.clone()))).collect();
    let mut scratch = Config { vips, services: ServicesByName::new(), ..active.clone() };

    // Resolve alternative interface names (altnames), and then each VIP's requested interface.
    use_primary_names(&mut scratch, links);
    find_vip_interfaces(&mut scratch, links);

    let differs_only_in_vips_and_services = scratch.has_same_rest(active);
    if !differs_only_in_vips_and_services {
        return None;
    }
    Some(scratch.vips)
}

/// Returns a copy of `old_pruned` with the changes of Services between `old_requested` and `new_requested` applied.
/// `old_pruned` is `old_requested` without what this host cannot serve.
///
/// Returns `None` if a change touches the control plane, or a Service or address that pruning has removed or altered.
/// The `changed_vips` are only checked for that; the caller applies them.
fn with_changed_services(
    old_requested: &Config,
    old_pruned: &Config,
    new_requested: &Config,
    changed_vips: &[IpAddr],
) -> Option<Config> {
    let mut config = old_pruned.clone();
    let mut vips_of_changed_services = BTreeSet::new();
    for change in old_requested.services.changes(&new_requested.services) {
        let was_service_pruned = old_pruned.services.get(change.key) != change.old;
        if was_service_pruned {
            return None;
        }
        vips_of_changed_services.extend(change.values().flat_map(|service| &service.vips));
        config.services.set(change.key, change.new.cloned());
    }

    for vip in vips_of_changed_services.iter().chain(changed_vips) {
        let was_address_pruned =
            old_requested.vips.contains(vip) && !has_interface(old_pruned, vip);
        if was_address_pruned {
            return None;
        }

        // An address that is added or removed without a changed Service is the control plane's.
        let is_missing_on_one_side =
            !old_requested.vips.contains(vip) || !new_requested.vips.contains(vip);
        if is_missing_on_one_side && !vips_of_changed_services.contains(vip) {
            return None;
        }
    }
    Some(config)
}

fn has_interface(config: &Config, address: &IpAddr) -> bool {
    config.vips.get(address).is_some_and(|vip| config.interface_for(vip).is_some())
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
            let mut read = config(&services);
            let mut written = config(&services);
            for (number, service) in changes {
                let is_first = services == [None; 4] && service.is_some_and(|it| it.0 > 2 && it.1.is_empty());
                services[number] = service;
                let new = config(&services);
                let mut whole = config(&services);
                let revised = prune_incrementally(&read, &written, &new, &links, &mut locks);
                let locked: Vec<IpAddr> = locks.vips().collect();
                prune(&mut whole, &links, &mut locks);
                keep_uplinks(&mut whole, &written, &links);
                locks.change(whole.vips.addresses().copied()).unwrap();
                prop_assert!(revised.is_some() || !is_first);
                if let Some(revised) = revised {
                    prop_assert_eq!(&revised, &whole);
                    prop_assert!(locks.vips().eq(locked));
                }
                read = new;
                written = whole;
            }
        }
    }
}

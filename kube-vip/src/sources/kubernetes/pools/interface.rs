//! Chooses the interface for an address of a named pool.

use std::net::IpAddr;

use kube_vip_kubernetes::pools::policy::Advertisement;

use super::super::uplink::carries_traffic;
use super::Announcement;
use crate::config::{ServiceCondition, VipInterface, is_network};
use crate::sources::links::Links;
use crate::sources::preflight::primary_name;
use crate::view::Link;

/// The interfaces that these advertisements name; empty if one of them allows any.
pub(super) fn allowed<'a>(advertisements: &[&'a Advertisement]) -> Vec<&'a String> {
    if advertisements.iter().any(|advertisement| advertisement.interfaces.is_empty()) {
        return Vec::new();
    }
    advertisements.iter().flat_map(|advertisement| &advertisement.interfaces).collect()
}

/// Chooses the interface on which a pool's `address` is announced, and stores it in `announcement`. `allowed` lists the
/// pool's interfaces; if it is empty, any will do.
///
/// An interface that was requested stays if it is allowed, and is then the only one. Otherwise the choice is the
/// allowed interface in the address's subnet, then the first allowed one, then the `uplink`. After such a choice, the
/// other allowed interfaces answer for the address too.
pub(super) fn choose(
    announcement: &mut Announcement,
    address: IpAddr,
    allowed: &[&String],
    links: &Links,
    uplink: &String,
) {
    let allows_any = allowed.is_empty();
    // If the pool lists interfaces, the node must not answer ARP or NDP for the address on any other.
    announcement.rule.is_confined = !allows_any;

    if let Some(VipInterface::Named(name)) = &announcement.interface
        && (allows_any || allowed.contains(&name))
    {
        return;
    }

    let existing = existing_interfaces(allowed, links);
    let candidates = links.iter().filter(|(name, _)| allows_any || existing.contains(name));
    // The smallest matching subnet wins, and the uplink wins a tie.
    let in_subnet = longest_match(candidates, address, uplink);
    let first_allowed = existing.first().or(allowed.first()).copied();
    let chosen = in_subnet.or(first_allowed).unwrap_or(uplink);

    // A guess deserves a warning, unless routes lead the clients to the address anyway.
    let is_guess = in_subnet.is_none() && allows_any;
    if is_guess && announcement.rule.routes.is_none() {
        announcement.warnings.push(guessed_interface_warning(address, chosen));
    }

    // `None` stands for the uplink.
    announcement.interface =
        if chosen == uplink { None } else { Some(VipInterface::Named(chosen.clone())) };
    // These are the further interfaces that answer for the address.
    announcement.reach.interfaces = other_interfaces(existing, chosen, links);
}

/// Returns the primary names of those interfaces in `names` that this node has. `names` may have alternative names.
fn existing_interfaces<'a>(names: &[&'a String], links: &'a Links) -> Vec<&'a String> {
    let mut existing: Vec<&String> =
        names.iter().map(|name| primary_name(name, links).unwrap_or(name)).collect();
    existing.retain(|name| links.contains_key(*name));
    existing
}

/// The `existing` interfaces besides `chosen` that carry traffic, sorted and without duplicates.
fn other_interfaces(mut existing: Vec<&String>, chosen: &str, links: &Links) -> Vec<String> {
    existing.sort_unstable();
    existing.dedup();
    existing.retain(|name| *name != chosen && carries_traffic(&links[*name]));
    existing.into_iter().cloned().collect()
}

/// Returns the interface among `links` that carries traffic and has the smallest subnet containing `address`. The
/// `uplink` wins a tie.
fn longest_match<'a>(
    links: impl Iterator<Item = (&'a String, &'a Link)>,
    address: IpAddr,
    uplink: &str,
) -> Option<&'a String> {
    let mut best = None;
    for (name, link) in links.filter(|(_, link)| carries_traffic(link)) {
        for subnet in &link.addresses {
            if is_network(subnet) && subnet.contains(&address) {
                let rank = (subnet.prefix_len(), name == uplink, name);
                best = best.max(Some(rank));
            }
        }
    }

    best.map(|(.., name)| name)
}

fn guessed_interface_warning(address: IpAddr, interface: &str) -> ServiceCondition {
    let text = format!(
        "{address} is in no subnet of this node, which would announce it on {interface}; name the \
         clients' interface in the field interfaces, or select only the nodes on that network"
    );
    ServiceCondition::new("InterfaceGuessed", text)
}

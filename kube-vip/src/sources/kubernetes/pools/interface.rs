//! Chooses the interface for an address of a named pool.

use std::net::IpAddr;

use kube_vip_kubernetes::pools::policy::Advertisement;

use super::super::uplink::carries_traffic;
use super::Exposure;
use crate::config::{ServiceCondition, VipInterface, is_network};
use crate::sources::links::Links;
use crate::sources::preflight::primary_name;

/// The interfaces that these advertisements name; empty if one of them allows any.
pub(super) fn allowed<'a>(advertisements: &[&'a Advertisement]) -> Vec<&'a String> {
    if advertisements.iter().any(|it| it.interfaces.is_empty()) {
        return Vec::new();
    }
    advertisements.iter().flat_map(|it| &it.interfaces).collect()
}

/// An allowed interface that was asked for stays. Otherwise it is the one in the address's subnet, else the first.
/// The pool's other interfaces then answer too.
pub(super) fn choose(
    exposure: &mut Exposure,
    address: IpAddr,
    allowed: &[&String],
    (links, uplink): (&Links, &String),
) {
    exposure.rule.is_confined = !allowed.is_empty();
    if matches!(&exposure.interface, Some(VipInterface::Named(name)) if allowed.is_empty() || allowed.contains(&name))
    {
        return;
    }
    let mut present =
        Vec::from_iter(allowed.iter().map(|name| primary_name(name, links).unwrap_or(name)));
    present.retain(|name| links.contains_key(*name));
    let usable = links.iter().filter(|(name, link)| {
        carries_traffic(link) && (allowed.is_empty() || present.contains(name))
    });
    let around = usable.flat_map(|(name, link)| {
        let networks = link.addresses.iter().filter(|it| is_network(it) && it.contains(&address));
        networks.map(move |network| (network.prefix_len(), name == uplink, name))
    });
    let chosen = around.max().map(|(.., name)| name).unwrap_or_else(|| {
        let first = present.first().or(allowed.first()).map_or(uplink, |name| name);
        if allowed.is_empty() && exposure.rule.routes.is_none() {
            let text = format!(
                "{address} is in no subnet of this node, which would announce it on {first}; name the \
                 clients' interface in the field interfaces, or select only the nodes on that network"
            );
            exposure.warnings.push(ServiceCondition::new("InterfaceGuessed", text));
        }
        first
    });
    exposure.interface = (chosen != uplink).then(|| VipInterface::Named(chosen.clone()));

    present.sort_unstable();
    present.dedup();
    present.retain(|name| *name != chosen && carries_traffic(&links[*name]));
    exposure.reach.interfaces = present.into_iter().cloned().collect();
}

//! Parses `routes`, which follow a VIP.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;

use super::reader::Section;
use crate::config::VipRoute;
use crate::text::quote;

const KEYS: [&str; 7] = ["to", "via", "interface", "source", "metric", "table", "vip"];
const MAX_ROUTES: usize = 1024;

pub(super) fn read(top: &Section<'_>, vips: &[IpAddr]) -> Vec<VipRoute> {
    top.sections("routes", &KEYS, MAX_ROUTES)
        .iter()
        .filter_map(|section| route(section, vips))
        .collect()
}

/// Parses one entry of `routes`: a route that exists while this host holds the entry's `vip`. That key may be omitted
/// if the file has only one VIP. Returns `None` after reporting an invalid `vip` or `to`.
fn route(section: &Section<'_>, vips: &[IpAddr]) -> Option<VipRoute> {
    let selected = section.selected_vips("vip", vips);
    let candidates = selected.as_deref().unwrap_or(vips);
    let &[vip] = candidates else {
        section.problem("vip", "expected the one VIP that the route follows");
        return None;
    };

    let gateway = section.address("via");
    let source = section.address("source");
    let destination_text = section.required_text("to", "set a network, or default")?.value;

    let destination = if section.has_value("to", "default") {
        default_network(gateway.unwrap_or(vip))
    } else {
        parse_network(&destination_text)
    };
    let destination = destination
        .filter(|network| is_same_family(network, gateway) && is_same_family(network, source));
    let Some(destination) = destination else {
        let expected = "a network like 10.1.0.0/16, of the same IP version as `via` and `source`";
        let message = format!("{} is invalid: expected {expected}", quote(&destination_text));
        section.problem("to", message);
        return None;
    };

    Some(VipRoute {
        vip,
        destination: destination.trunc(),
        gateway,
        interface: section.text("interface").map(|text| text.value),
        source,
        metric: section.number("metric", 0, u32::MAX),
        table: section.number("table", 1, u32::MAX),
    })
}

/// The destination of a default route in the IP version of `address`.
fn default_network(address: IpAddr) -> Option<IpNet> {
    let unspecified: IpAddr = match address {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    IpNet::new(unspecified, 0).ok()
}

/// Parses a CIDR or a single address.
fn parse_network(text: &str) -> Option<IpNet> {
    text.parse().ok().or_else(|| text.parse::<IpAddr>().ok().map(IpNet::from))
}

/// Whether `address`, if there is one, has the IP version of `network`.
fn is_same_family(network: &IpNet, address: Option<IpAddr>) -> bool {
    address.is_none_or(|address| address.is_ipv4() == network.addr().is_ipv4())
}

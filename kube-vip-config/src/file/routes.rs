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

/// Parses one route. Its `vip` may be omitted if the file has only one.
fn route(section: &Section<'_>, vips: &[IpAddr]) -> Option<VipRoute> {
    let [vip] = section.subset("vip", vips).as_deref().unwrap_or(vips)[..] else {
        section.problem("vip", "expected the one VIP that the route follows");
        return None;
    };

    let gateway = section.address("via");
    let source = section.address("source");
    let text = section.required_text("to", "set a network, or default")?.value;
    // `default` has the IP version of the gateway, or else of the VIP.
    let destination = match (section.is("to", "default"), gateway.unwrap_or(vip)) {
        (true, IpAddr::V4(_)) => IpNet::new(Ipv4Addr::UNSPECIFIED.into(), 0).ok(),
        (true, IpAddr::V6(_)) => IpNet::new(Ipv6Addr::UNSPECIFIED.into(), 0).ok(),
        (false, _) => text.parse().ok().or(text.parse::<IpAddr>().ok().map(IpNet::from)),
    };
    let destination = destination.filter(|net| {
        [gateway, source]
            .into_iter()
            .flatten()
            .all(|address| address.is_ipv4() == net.addr().is_ipv4())
    });
    let Some(destination) = destination else {
        let expected = "a network like 10.1.0.0/16, of the same IP version as `via` and `source`";
        section.problem("to", format!("{} is invalid: expected {expected}", quote(&text)));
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

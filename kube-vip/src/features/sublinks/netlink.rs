//! The netlink requests for sublinks. Nothing is written to `/proc/sys`, which is read-only in most containers.

use std::collections::BTreeSet;
use std::fs;
use std::net::IpAddr;

use anyhow::{Context as _, anyhow};
use ipnet::IpNet;
use nix::net::if_::if_nametoindex;
use rtnetlink::packet_core::{NLM_F_CREATE, NLM_F_EXCL};
use rtnetlink::packet_route::RouteNetlinkMessage::{
    DelLink, DelRoute, GetRoute, NewLink, NewRoute, SetLink,
};
use rtnetlink::packet_route::link::{
    AfSpecInet6, AfSpecUnspec, In6AddrGenMode, LinkAttribute, MacVlanMode,
};
use rtnetlink::packet_route::route::{RouteAttribute, RouteMessage, RouteScope};
use rtnetlink::{LinkMacVlan, LinkUnspec, LinkVlan, RouteMessageBuilder};

use crate::config::LinkGroups;
use crate::linux::netlink::{NetlinkError, Requests, set_ipv4_parameter};
use crate::plan::{Sublink, SublinkKind};

/// `IPV4_DEVCONF_*` in include/uapi/linux/ip.h.
const RP_FILTER: u16 = 8;
const ARP_IGNORE: u16 = 19;
/// The value of `arp_ignore` with which an interface answers only for its own addresses.
const OWN_ADDRESSES_ONLY: u32 = 1;

/// The base metric, to which the VLAN ID is added. It is high, so that an administrator's route for the subnet wins.
const ROUTE_METRIC: u32 = 1 << 20;

/// Creates a macvlan or VLAN link that is down, in its link group, and returns its index. Returns `None` if a link with
/// this name exists already.
pub(super) async fn create(
    requests: &Requests,
    name: &str,
    link: &Sublink,
    groups: LinkGroups,
) -> anyhow::Result<Option<u32>> {
    let (kernel_module, message) = match &link.kind {
        SublinkKind::Macvlan(macvlan) => {
            let builder = LinkMacVlan::new(name, link.parent, MacVlanMode::Bridge)
                .address(macvlan.mac.into())
                .link_group(groups.macvlan);
            ("macvlan", builder.down().build())
        }
        SublinkKind::Vlan(vlan_id, _) => {
            let builder = LinkVlan::new(name, link.parent, *vlan_id).link_group(groups.vlan);
            ("8021q", builder.down().build())
        }
    };

    let result = requests.change("create it", NewLink(message), NLM_F_CREATE | NLM_F_EXCL).await;
    match result {
        Ok(()) => Ok(Some(if_nametoindex(name)?)),
        // `EEXIST` can also mean that a link with another name has the VLAN ID.
        Err(error) if error.errno() == Some(libc::EEXIST) && if_nametoindex(name).is_ok() => {
            Ok(None)
        }
        Err(error) => Err(explain_refusal(error, kernel_module)),
    }
}

/// Gives the cause and remedy for the kernel's refusal to create a link, whose kind the kernel `module` implements.
fn explain_refusal(error: NetlinkError, module: &str) -> anyhow::Error {
    match error.errno() {
        Some(libc::EEXIST) => {
            anyhow!("another link has this VLAN ID; name it in kube-vip.io/serviceInterface")
        }
        Some(libc::EOPNOTSUPP) => {
            anyhow!("the kernel or the parent does not support it; load the module {module}")
        }
        Some(libc::EBUSY) => {
            anyhow!("the parent is a port of a bridge or bond; use that interface instead")
        }
        _ => error.into(),
    }
}

/// Sets the IP parameters of a macvlan or VLAN link and brings it up. A VLAN link also gets the routes to its subnets.
pub(super) async fn configure(
    requests: &Requests,
    index: u32,
    kind: &SublinkKind,
) -> anyhow::Result<()> {
    let mut rp_filter = non_strict_rp_filter();
    if let SublinkKind::Macvlan(macvlan) = kind {
        rp_filter = macvlan.rp_filter.unwrap_or(rp_filter);
        // The macvlan must not answer ARP for the node's own addresses, because its MAC address moves between nodes.
        set_ipv4_parameter(index, ARP_IGNORE, OWN_ADDRESSES_ONLY)
            .context("failed to set arp_ignore")?;
        disable_link_local_address(requests, index).await;
    }
    set_ipv4_parameter(index, RP_FILTER, rp_filter.into()).context("failed to set rp_filter")?;

    let message = LinkUnspec::new_with_ifindex(index).up().build();
    requests.change("bring it up", SetLink(message), 0).await?;

    match kind {
        SublinkKind::Vlan(vlan_id, subnets) => {
            let wanted = add_routes(requests, index, *vlan_id, subnets).await?;
            delete_other_routes(requests, index, *vlan_id, &wanted).await
        }
        SublinkKind::Macvlan(_) => Ok(()),
    }
}

/// The `rp_filter` value that lets a link receive packets whose replies leave by another interface, which strict
/// reverse path filtering forbids.
///
/// The kernel uses the larger of the link's value and that of `all`. If `all` filters, only loose mode overrides it.
fn non_strict_rp_filter() -> u8 {
    const OFF: u8 = 0;
    const LOOSE: u8 = 2;

    let is_filtered = fs::read_to_string("/proc/sys/net/ipv4/conf/all/rp_filter")
        .is_ok_and(|value| value.trim() != "0");
    if is_filtered { LOOSE } else { OFF }
}

/// Keeps the kernel from generating an IPv6 link-local address for the interface `index`.
async fn disable_link_local_address(requests: &Requests, index: u32) {
    let mode = AfSpecUnspec::Inet6(vec![AfSpecInet6::AddrGenMode(In6AddrGenMode::None)]);
    let attribute = LinkAttribute::AfSpecUnspec(vec![mode]);
    let message = LinkUnspec::new_with_ifindex(index).append_attribute(attribute).build();

    // This fails where IPv6 is disabled.
    let _ = requests.change("disable its link-local address", SetLink(message), 0).await;
}

/// Adds an on-link route to each of `subnets` through the interface `index` of a VLAN, unless it exists. Returns
/// all these routes, new or not.
pub(super) async fn add_routes(
    requests: &Requests,
    index: u32,
    vlan_id: u16,
    subnets: &BTreeSet<IpNet>,
) -> anyhow::Result<Vec<RouteMessage>> {
    let mut routes = Vec::new();
    for subnet in subnets {
        let route = RouteMessageBuilder::<IpAddr>::new_static()
            .destination_prefix(subnet.addr(), subnet.prefix_len())
            .output_interface(index)
            .scope(RouteScope::Link)
            .priority(route_metric(vlan_id))
            .build();

        // Without `NLM_F_EXCL`, only an identical route counts as existing (net/ipv4/fib_trie.c, `fib_table_insert`).
        let action = format!("route {subnet}");
        match requests.change(&action, NewRoute(route.clone()), NLM_F_CREATE).await {
            Err(error) if error.errno() != Some(libc::EEXIST) => return Err(error.into()),
            _ => routes.push(route),
        }
    }
    Ok(routes)
}

fn route_metric(vlan_id: u16) -> u32 {
    ROUTE_METRIC + u32::from(vlan_id)
}

/// Deletes the routes that this agent has added to a VLAN link, except the `wanted` ones.
async fn delete_other_routes(
    requests: &Requests,
    index: u32,
    vlan_id: u16,
    wanted: &[RouteMessage],
) -> anyhow::Result<()> {
    // This agent's routes are recognised by their interface and metric.
    let own_attributes =
        [RouteAttribute::Oif(index), RouteAttribute::Priority(route_metric(vlan_id))];
    for message in requests.dump("list routes", GetRoute(RouteMessage::default())).await? {
        let NewRoute(route) = message else { continue };
        if !has_attributes(&route, &own_attributes) {
            continue;
        }

        let is_wanted = wanted.iter().any(|wanted_route| {
            has_attributes(&route, &wanted_route.attributes)
                && wanted_route.header.destination_prefix_length
                    == route.header.destination_prefix_length
        });
        if !is_wanted {
            requests.change("delete a route", DelRoute(route), 0).await?;
        }
    }
    Ok(())
}

fn has_attributes(route: &RouteMessage, attributes: &[RouteAttribute]) -> bool {
    attributes.iter().all(|attribute| route.attributes.contains(attribute))
}

/// Deletes links by moving them into one group. Deleting a group waits for RCU once instead of once per link
/// (net/core/rtnetlink.c, `rtnl_group_dellink`).
pub(super) async fn delete(
    requests: &Requests,
    indices: &[u32],
    groups: LinkGroups,
) -> Result<(), NetlinkError> {
    for index in indices {
        let message = LinkUnspec::new_with_ifindex(*index).link_group(groups.deleted).build();
        let result = requests.change("mark a link for deletion", SetLink(message), 0).await;
        tolerate_missing_link(result)?;
    }

    delete_group(requests, groups.deleted).await?;
    Ok(())
}

/// Deletes all links in a link group, and returns whether there were any.
pub(super) async fn delete_group(requests: &Requests, group: u32) -> Result<bool, NetlinkError> {
    let message = LinkUnspec::new_with_ifindex(0).link_group(group).build();
    tolerate_missing_link(
        requests.change("delete macvlan and VLAN links", DelLink(message), 0).await,
    )
}

/// Turns the result of a request about a link into whether that link existed. A missing link (`ENODEV`) is no error.
fn tolerate_missing_link(result: Result<(), NetlinkError>) -> Result<bool, NetlinkError> {
    match result {
        Err(error) if error.errno() == Some(libc::ENODEV) => Ok(false),
        result => result.map(|()| true),
    }
}

//! Policy routing that returns replies through their tunnel. Tables and priority are those of Go kube-vip.

use std::net::IpAddr;

use ipnet::IpNet;
use rtnetlink::RouteMessageBuilder;
use rtnetlink::packet_core::{NLM_F_CREATE, NLM_F_EXCL};
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::RouteNetlinkMessage::{
    self, DelRoute, DelRule, GetRoute, GetRule, NewRoute, NewRule,
};
use rtnetlink::packet_route::route::{RouteAttribute, RouteMessage, RouteProtocol, RouteScope};
use rtnetlink::packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};

use crate::config::{Tunnel, is_network};
use crate::linux::netlink::{NetlinkError, Requests};

const PRIORITY: u32 = 100;
/// kube-proxy adds this bit before a firewall checks the reverse path.
const MASQUERADE_MARK: u32 = 0x4000;
/// Tells our rules from an administrator's.
const PROTOCOL: RouteProtocol = RouteProtocol::Other(0x6b);
/// Plus the listen port, since tunnels may share a network. An administrator's route wins.
const METRIC: u32 = 1 << 21;
/// Go kube-vip uses this number plus the table's as a tunnel's mark.
const LEGACY_MARK_BASE: u32 = 0x1_0000;

/// If `rule` is the routing rule of a kube-vip tunnel, returns its routing table and its firewall mark. Such a rule has
/// kube-vip's priority, and either its protocol number or the mark that Go kube-vip uses.
fn tunnel_table_and_mark(rule: &RuleMessage) -> Option<(u32, u32)> {
    let mut table = 0;
    let mut mark = 0;
    for attribute in &rule.attributes {
        match attribute {
            RuleAttribute::Table(number) => table = *number,
            RuleAttribute::FwMark(number) => mark = *number,
            _ => {}
        }
    }

    let has_our_protocol = rule.attributes.contains(&RuleAttribute::Protocol(PROTOCOL));
    // Go kube-vip adds the table's number to a fixed base to get the mark.
    let has_legacy_mark = mark.checked_sub(table) == Some(LEGACY_MARK_BASE);
    let has_our_priority = rule.attributes.contains(&RuleAttribute::Priority(PRIORITY));
    (has_our_priority && (has_our_protocol || has_legacy_mark)).then_some((table, mark))
}

/// Sets up a tunnel's routes and routing rule afresh. It first deletes the earlier routes of its device, whose
/// interface index is `index`, and the rules that use its routing table or its firewall mark.
pub(super) async fn replace(tunnel: &Tunnel, mark: u8, index: u32) -> anyhow::Result<()> {
    let requests = Requests::open()?;
    for route in list_routes(&requests).await? {
        if route.header.protocol == RouteProtocol::Static
            && route.attributes.contains(&RouteAttribute::Oif(index))
        {
            requests.change("delete a route", DelRoute(route), 0).await?;
        }
    }

    // A tunnel's listen port is also the ID of its routing table.
    let own_table = u32::from(tunnel.listen_port);
    for rule in list_rules(&requests).await? {
        let Some((table, rule_mark)) = tunnel_table_and_mark(&rule) else { continue };
        if table == own_table || rule_mark == u32::from(mark) {
            requests.change("delete a routing rule", DelRule(rule), 0).await?;
        }
    }

    add(tunnel, mark, index).await
}

/// Adds the policy routing for a tunnel whose device has the interface `index`, as far as it is missing.
///
/// Packets with the firewall `mark` use the tunnel's own table, which routes its allowed IPs to the device. If the VIP
/// has a subnet, the main table gets a route to that too.
pub(super) async fn add(tunnel: &Tunnel, mark: u8, index: u32) -> anyhow::Result<()> {
    let requests = Requests::open()?;
    // A tunnel's listen port is also the ID of its routing table.
    let table = u32::from(tunnel.listen_port);

    for network in &tunnel.allowed_ips {
        let route = link_route(network, index).table_id(table);
        create(&requests, &format!("route {network}"), NewRoute(route.build())).await?;
    }

    let vip = tunnel.vip.addr();
    if is_network(&tunnel.vip) {
        // Tunnels may share a subnet, so each one's route gets a metric of its own.
        let route = link_route(&tunnel.vip, index).pref_source(vip).priority(METRIC + table);
        create(&requests, "route the VIP's network", NewRoute(route.build())).await?;
    }

    let rule = routing_rule(vip, mark, table);
    Ok(create(&requests, "add its routing rule", NewRule(rule)).await?)
}

/// Builds the routing rule that makes packets with the firewall `mark` use the routing `table`, in the IP family of
/// `vip`. It ignores the bit that kube-proxy may add to the mark.
fn routing_rule(vip: IpAddr, mark: u8, table: u32) -> RuleMessage {
    let mut rule = RuleMessage::default();
    rule.header.family = if vip.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
    rule.header.action = RuleAction::ToTable;
    rule.attributes = vec![
        RuleAttribute::Priority(PRIORITY),
        RuleAttribute::FwMark(mark.into()),
        RuleAttribute::FwMask(!MASQUERADE_MARK),
        RuleAttribute::Table(table),
        RuleAttribute::Protocol(PROTOCOL),
    ];
    rule
}

/// Starts to build an on-link route to the network `to` through the interface `index`.
fn link_route(to: &IpNet, index: u32) -> RouteMessageBuilder<IpAddr> {
    RouteMessageBuilder::<IpAddr>::new_static()
        .destination_prefix(to.network(), to.prefix_len())
        .output_interface(index)
        .scope(RouteScope::Link)
}

/// Sends a request that creates a route or a routing rule. It is no error if that exists already.
async fn create(
    requests: &Requests,
    action: &str,
    message: RouteNetlinkMessage,
) -> Result<(), NetlinkError> {
    match requests.change(action, message, NLM_F_CREATE | NLM_F_EXCL).await {
        Err(error) if error.errno() == Some(libc::EEXIST) => Ok(()),
        result => result,
    }
}

/// Deletes the tunnels' routing rules whose table has no routes.
///
/// This cannot hit a tunnel that another instance is just setting up. An instance adds its routes before its rule, and
/// this function lists the rules before the routes, so it sees the routes of every new rule that it sees.
pub(super) async fn remove_unused_rules() -> Result<(), NetlinkError> {
    let requests = Requests::open()?;
    let rules = list_rules(&requests).await?;
    let routes = list_routes(&requests).await?;

    for rule in rules {
        let Some((table, _)) = tunnel_table_and_mark(&rule) else { continue };
        let is_used = routes.iter().any(|route| {
            route.header.address_family == rule.header.family
                && route.attributes.contains(&RouteAttribute::Table(table))
        });
        if !is_used {
            requests.change("delete a routing rule", DelRule(rule), 0).await?;
        }
    }
    Ok(())
}

async fn list_rules(requests: &Requests) -> Result<Vec<RuleMessage>, NetlinkError> {
    let mut rules = Vec::new();
    for message in requests.dump("list routing rules", GetRule(RuleMessage::default())).await? {
        if let NewRule(rule) = message {
            rules.push(rule);
        }
    }
    Ok(rules)
}

async fn list_routes(requests: &Requests) -> Result<Vec<RouteMessage>, NetlinkError> {
    let mut routes = Vec::new();
    for message in requests.dump("list routes", GetRoute(RouteMessage::default())).await? {
        if let NewRoute(route) = message {
            routes.push(route);
        }
    }
    Ok(routes)
}

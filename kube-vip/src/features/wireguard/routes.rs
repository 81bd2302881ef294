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

/// The table and mark of a tunnel's rule. Go kube-vip and version 0.1.0 use the mark 0x10000 + table.
fn selector(rule: &RuleMessage) -> Option<(u32, u32)> {
    let mut table = 0;
    let mut mark = 0;
    for attribute in &rule.attributes {
        match attribute {
            RuleAttribute::Table(number) => table = *number,
            RuleAttribute::FwMark(number) => mark = *number,
            _ => {}
        }
    }

    let is_ours = rule.attributes.contains(&RuleAttribute::Protocol(PROTOCOL))
        || mark.checked_sub(table) == Some(0x1_0000);
    let has_our_priority = rule.attributes.contains(&RuleAttribute::Priority(PRIORITY));
    (is_ours && has_our_priority).then_some((table, mark))
}

/// Like [`add`], after deleting the device's earlier routes, and the rules with its table or mark.
pub(super) async fn replace(tunnel: &Tunnel, mark: u8, index: u32) -> anyhow::Result<()> {
    let requests = Requests::open()?;
    for route in list_routes(&requests).await? {
        if route.header.protocol == RouteProtocol::Static
            && route.attributes.contains(&RouteAttribute::Oif(index))
        {
            requests.change("delete a route", DelRoute(route), 0).await?;
        }
    }

    for rule in list_rules(&requests).await? {
        let Some((table, rule_mark)) = selector(&rule) else { continue };
        if table == u32::from(tunnel.listen_port) || rule_mark == u32::from(mark) {
            requests.change("delete a routing rule", DelRule(rule), 0).await?;
        }
    }

    add(tunnel, mark, index).await
}

/// Adds the routes and the rule that are missing.
pub(super) async fn add(tunnel: &Tunnel, mark: u8, index: u32) -> anyhow::Result<()> {
    let requests = Requests::open()?;
    let table = u32::from(tunnel.listen_port);

    for network in &tunnel.allowed_ips {
        let route = link_route(network, index)?.table_id(table);
        create(&requests, &format!("route {network}"), NewRoute(route.build())).await?;
    }

    let vip = tunnel.vip.addr();
    if is_network(&tunnel.vip) {
        let route = link_route(&tunnel.vip, index)?.pref_source(vip)?.priority(METRIC + table);
        create(&requests, "route the VIP's network", NewRoute(route.build())).await?;
    }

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
    Ok(create(&requests, "add its routing rule", NewRule(rule)).await?)
}

fn link_route(to: &IpNet, index: u32) -> anyhow::Result<RouteMessageBuilder<IpAddr>> {
    let route =
        RouteMessageBuilder::<IpAddr>::new().destination_prefix(to.network(), to.prefix_len())?;
    Ok(route.output_interface(index).scope(RouteScope::Link))
}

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

/// Deletes the rules whose table is empty. Another instance's are safe: they are listed first, and added last.
pub(super) async fn remove_unused_rules() -> Result<(), NetlinkError> {
    let requests = Requests::open()?;
    let rules = list_rules(&requests).await?;
    let routes = list_routes(&requests).await?;

    for rule in rules {
        let Some((table, _)) = selector(&rule) else { continue };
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

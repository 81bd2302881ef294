//! Converts a `vrrp_instance` to a group.

use std::net::IpAddr;

use anyhow::Result;

use super::seconds;
use crate::config::is_link_local;
use crate::file::import::draft::{Draft, Map};
use crate::file::import::statement::Statement;

pub(super) struct Globals {
    version: Option<u8>,
    omits_pseudo_header: bool,
}

impl Globals {
    pub(super) fn read(block: &Statement) -> Result<Self> {
        if let Some(it) =
            block.child("vrrp_mcast_group4").filter(|it| !it.take("vrrp_mcast_group4 224.0.0.18"))
        {
            return Err(it.error(
                "only 224.0.0.18 is supported; use it, or unicast_peer, on all hosts first",
            ));
        }
        if let Some(it) =
            block.child("vrrp_mcast_group6").filter(|it| !it.take("vrrp_mcast_group6 ff02::12"))
        {
            return Err(
                it.error("only ff02::12 is supported; use it, or unicast_peer, on all hosts first")
            );
        }
        // Both are always in effect.
        block.child("enable_script_security");
        block.child("script_user root");
        Ok(Self {
            version: block.value("vrrp_version")?,
            omits_pseudo_header: is_on(block, "v3_checksum_as_v2"),
        })
    }
}

fn is_on(block: &Statement, keyword: &str) -> bool {
    block.child(keyword).is_some_and(|it| !matches!(it.word(1), Ok("false" | "off" | "no")))
}

pub(super) fn convert(
    instance: &Statement,
    globals: &Globals,
    draft: &mut Draft,
) -> Result<Option<Map>> {
    let interface: String =
        instance.value("interface")?.ok_or_else(|| instance.error("missing `interface`"))?;
    let mut devices = Vec::new();
    let mut vips =
        addresses(instance.entries("virtual_ipaddress"), &interface, &mut devices, draft)?;
    let Some(is_ipv4) = vips.first().map(IpAddr::is_ipv4) else {
        instance.skip("it has no usable virtual_ipaddress");
        return Ok(None);
    };
    let unadvertised =
        addresses(instance.entries("virtual_ipaddress_excluded"), &interface, &mut devices, draft)?;
    vips.extend(&unadvertised);
    let version = instance.value("version")?.or(globals.version).filter(|_| is_ipv4);
    let source: Option<IpAddr> = instance.value("unicast_src_ip|mcast_src_ip")?;
    let peers: Vec<IpAddr> =
        instance.entries("unicast_peer").map(|it| it.parse(0)).collect::<Result<_>>()?;
    if let Some(source) = source.filter(|it| !peers.is_empty() && !is_link_local(*it)) {
        draft.hosts.get_or_insert((source, peers.clone()));
    }
    // keepalived ignores both preemption settings with `state MASTER`.
    let starts_as_master = instance.value::<String>("state")?.is_some_and(|it| it == "MASTER");
    let mut preempt = instance.child("nopreempt|preempt").map(|it| it.peek(0) == "preempt");
    let mut delay = seconds(instance, "preempt_delay")?;
    if starts_as_master {
        (preempt, delay) = (None, None);
        instance
            .all("nopreempt")
            .chain(instance.all("preempt_delay"))
            .for_each(|it| it.skip("it has no effect with `state MASTER`"));
    }
    let is_primary = *draft.interface.get_or_insert_with(|| interface.clone()) == interface;
    let omits_pseudo_header = is_on(instance, "v3_checksum_as_v2") || globals.omits_pseudo_header;
    let by_vip = devices
        .iter()
        .fold(Map::of(instance), |map, (vip, name)| map.text(&vip.to_string(), Some(name)));
    let group = Map::of(instance)
        .text("name", Some(instance.word(1)?))
        .number("id", instance.value::<u8>("virtual_router_id")?)
        .number("version", version)
        .number("priority", instance.value::<u8>("priority")?)
        .duration("interval", seconds(instance, "advert_int")?)
        .text("password", password(instance, is_ipv4 && version != Some(3))?)
        .flag("pseudoHeader", omits_pseudo_header.then_some(false))
        .flag("preempt", preempt)
        .duration("preemptDelay", delay)
        .text("interface", (!is_primary).then_some(&interface))
        .with("vipInterfaces", (!devices.is_empty()).then(|| by_vip.node().value))
        .text("source", source)
        .addresses("peers", &peers)
        .addresses("vip", &vips)
        .addresses("unadvertised", &unadvertised);
    Ok(Some(group))
}

/// Reads lines such as `10.0.0.1/24 dev eth0`. `devices` collects the addresses that are not on `interface`.
fn addresses<'a>(
    entries: impl Iterator<Item = &'a Statement>,
    interface: &'a str,
    devices: &mut Vec<(IpAddr, &'a str)>,
    draft: &mut Draft,
) -> Result<Vec<IpAddr>> {
    let mut vips = Vec::new();
    for entry in entries {
        let text = entry.word(0)?;
        let (address, prefix) = text.split_once('/').unwrap_or((text, ""));
        let vip: IpAddr = address.parse().map_err(|_| entry.error("expected an IP address"))?;
        if is_link_local(vip) {
            entry.skip("VIPs cannot be link-local");
            continue;
        }
        let own = entry.option(1, "dev").map_or(Ok(interface), |index| entry.word(index))?;
        devices.extend((own != interface).then_some((vip, own)));
        let full = if vip.is_ipv4() { "32" } else { "128" };
        if !prefix.is_empty() && prefix != full {
            entry.note(format!("imported as /{full}; {own} needs its own route to this subnet"));
        }
        draft.add_vip(entry, vip);
        vips.push(vip);
    }
    Ok(vips)
}

fn password(instance: &Statement, is_version_2: bool) -> Result<Option<String>> {
    let Some(block) = instance.child("authentication") else { return Ok(None) };
    match block.child("auth_type").filter(|_| is_version_2) {
        Some(kind) if kind.word(1)? == "PASS" => block.value("auth_pass"),
        Some(kind) => Err(kind.error("only PASS is supported; change it on all hosts first")),
        None => {
            block.skip("it has no effect without auth_type, or with version 3");
            Ok(None)
        }
    }
}

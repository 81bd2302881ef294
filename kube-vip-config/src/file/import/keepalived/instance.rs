//! Converts a `vrrp_instance` to a group.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::Result;
use ipnet::IpNet;

use super::{routes, take_seconds, take_switch};
use crate::config::is_link_local;
use crate::file::import::draft::{Draft, Hosts};
use crate::file::import::map::Map;
use crate::file::import::messages::Level;
use crate::file::import::statement::Statement;

#[derive(Default)]
pub(super) struct Globals<'a> {
    version: Option<u8>,
    omits_pseudo_header: bool,
    is_strict: bool,
    multicast_group_v4: Option<IpAddr>,
    multicast_group_v6: Option<IpAddr>,
    pub(super) script_user: Option<&'a Statement>,
}

impl<'a> Globals<'a> {
    pub(super) fn read(file: &'a [Statement]) -> Result<Self> {
        let mut globals = Self::default();
        for block in file {
            if block.take_keyword("global_defs") {
                globals.apply(block)?;
            }
        }
        Ok(globals)
    }

    /// Reads a `global_defs` block, which overrides the earlier ones.
    fn apply(&mut self, block: &'a Statement) -> Result<()> {
        self.version = block.take_value("vrrp_version")?.or(self.version);
        self.omits_pseudo_header =
            take_switch(block, "v3_checksum_as_v2").unwrap_or(self.omits_pseudo_header);
        self.is_strict |= block.take_child("vrrp_strict").is_some();
        self.multicast_group_v6 =
            block.take_value("vrrp_mcast_group6")?.or(self.multicast_group_v6);
        self.multicast_group_v4 =
            block.take_value("vrrp_mcast_group4")?.or(self.multicast_group_v4);

        if let Some(script_user) = block.take_child("script_user") {
            script_user.mark_imported();
            self.script_user = Some(script_user);
        }
        Ok(())
    }

    fn multicast_group(&self, is_ipv4: bool) -> Option<IpAddr> {
        if is_ipv4 { self.multicast_group_v4 } else { self.multicast_group_v6 }
    }
}

/// Converts a keepalived `vrrp_instance` to a VRRP group, still without its scripts, and adds its VIPs, routes and
/// peers to the draft. Returns `None` if it has no usable VIP.
pub(super) fn convert(
    instance: &Statement,
    globals: &Globals<'_>,
    draft: &mut Draft<'_>,
) -> Result<Option<Map>> {
    let interface: String =
        instance.take_value("interface")?.ok_or_else(|| instance.error("missing `interface`"))?;
    let Some(vips) = add_instance_vips(instance, &interface, draft)? else {
        instance.omit(Level::Breaking, "it has no usable virtual_ipaddress");
        return Ok(None);
    };

    // The version can be chosen only for IPv4, where it defaults to 2. IPv6 always uses version 3.
    let is_ipv4 = vips.first.is_ipv4();
    let configured_version = instance.take_value("version")?.or(globals.version);
    let ipv4_version = if is_ipv4 { configured_version } else { None };
    let is_version_2 = is_ipv4 && ipv4_version != Some(3);

    let source = source(instance)?;
    let peers = unicast_peers(instance)?;
    for entry in instance.take_entries("virtual_routes") {
        draft.routes.extend(routes::convert(entry, vips.first)?);
    }

    let is_strict = take_switch(instance, "strict_mode").unwrap_or(globals.is_strict);
    let interval = interval(instance, is_version_2)?;
    let multicast_group = instance.take_value("mcast_dst_ip")?.or(globals.multicast_group(is_ipv4));
    record_hosts(source, &peers, draft);

    let preemption = preemption(instance, is_strict)?;
    let omits_pseudo_header =
        take_switch(instance, "v3_checksum_as_v2").unwrap_or(globals.omits_pseudo_header);
    let sends_password = is_version_2 && !is_strict;

    let group = Map::for_statement(instance)
        .text("name", Some(instance.take_word(1)?))
        .number("id", instance.take_value::<u8>("virtual_router_id")?)
        .number("version", ipv4_version)
        .duration("interval", interval)
        .text("password", password(instance, sends_password)?)
        .false_if("pseudoHeader", omits_pseudo_header)
        .boolean("preempt", preemption.is_enabled)
        .duration("preemptDelay", preemption.delay);
    let group = add_interface_keys(group, instance, &interface, &vips.on_other_devices, draft)
        .text("multicastGroup", multicast_group)
        .text("source", source)
        .texts("peers", &peers)
        .texts("vip", &vips.all)
        .texts("unadvertised", &vips.unadvertised);
    Ok(Some(group))
}

/// The VIPs of a `vrrp_instance`.
struct InstanceVips<'a> {
    /// The first advertised VIP, which decides the group's IP version.
    first: IpAddr,
    all: Vec<IpAddr>,
    unadvertised: Vec<IpAddr>,
    /// Those that are not on the instance's interface, each with its device.
    on_other_devices: Vec<(IpAddr, &'a str)>,
}

/// Adds the VIPs of a `vrrp_instance` on `interface` to the draft, including those that it excludes from its
/// advertisements. Returns `None` if it has no usable VIP to advertise.
fn add_instance_vips<'a>(
    instance: &'a Statement,
    interface: &'a str,
    draft: &mut Draft<'_>,
) -> Result<Option<InstanceVips<'a>>> {
    let mut on_other_devices = Vec::new();
    let advertised_lines = instance.take_entries("virtual_ipaddress");
    let mut all = add_vips(advertised_lines, interface, &mut on_other_devices, draft)?;
    let Some(&first) = all.first() else { return Ok(None) };

    let excluded_lines = instance.take_entries("virtual_ipaddress_excluded");
    let unadvertised = add_vips(excluded_lines, interface, &mut on_other_devices, draft)?;
    all.extend(&unadvertised);
    Ok(Some(InstanceVips { first, all, unadvertised, on_other_devices }))
}

/// Adds the keys about interfaces to the `group` of a `vrrp_instance` on `interface`. `other_devices` holds its VIPs
/// that are on other interfaces.
///
/// The first instance's interface becomes the draft's top-level one, and only groups on another interface name theirs.
fn add_interface_keys(
    group: Map,
    instance: &Statement,
    interface: &str,
    other_devices: &[(IpAddr, &str)],
    draft: &mut Draft<'_>,
) -> Map {
    let main_interface = draft.interface.get_or_insert_with(|| interface.to_owned());
    let is_on_other_interface = main_interface.as_str() != interface;
    let ignores_interface = instance.take_child("dont_track_primary").is_some();

    group
        .text("interface", is_on_other_interface.then_some(interface))
        .false_if("trackInterface", ignores_interface)
        .nested("vipInterfaces", vip_interfaces(instance, other_devices))
}

/// Records a `vrrp_instance`'s source address and unicast peers as the addresses of this host and the other hosts. Only
/// the first instance that has both counts, and not if its source is link-local.
fn record_hosts(source: Option<IpAddr>, peers: &[IpAddr], draft: &mut Draft<'_>) {
    if let Some(source) = source
        && !peers.is_empty()
        && !is_link_local(source)
    {
        draft.hosts.get_or_insert(Hosts { local: source, remote: peers.to_vec() });
    }
}

/// The value of `vipInterfaces`, for the VIPs that are not on the instance's interface; `None` if there are none.
fn vip_interfaces(instance: &Statement, other_devices: &[(IpAddr, &str)]) -> Option<Map> {
    let mut map = Map::for_statement(instance);
    for (vip, name) in other_devices {
        map = map.text(&vip.to_string(), Some(name));
    }
    (!other_devices.is_empty()).then_some(map)
}

fn source(instance: &Statement) -> Result<Option<IpAddr>> {
    let Some(line) = instance.take_child("unicast_src_ip|mcast_src_ip") else { return Ok(None) };
    Ok(Some(parse_address(line, 1)?.addr()))
}

fn unicast_peers(instance: &Statement) -> Result<Vec<IpAddr>> {
    instance.take_entries("unicast_peer").map(|entry| Ok(parse_address(entry, 0)?.addr())).collect()
}

/// Reads `advert_int`, the time between advertisements. For VRRP version 2 it is rounded to whole seconds, and is at
/// least one.
fn interval(instance: &Statement, is_version_2: bool) -> Result<Option<Duration>> {
    let Some(interval) = take_seconds(instance, "advert_int")? else { return Ok(None) };
    if !is_version_2 {
        return Ok(Some(interval));
    }

    let whole_seconds = interval.as_secs_f64().round() as u64;
    Ok(Some(Duration::from_secs(whole_seconds.max(1))))
}

/// A group's `preempt` and `preemptDelay`; `None` keeps the default.
#[derive(Default)]
struct Preemption {
    is_enabled: Option<bool>,
    delay: Option<Duration>,
}

/// Reads whether a `vrrp_instance` takes the VIPs from a master with a lower priority, and after what delay. In
/// keepalived's strict mode, the delay does not apply.
fn preemption(instance: &Statement, is_strict: bool) -> Result<Preemption> {
    let starts_as_master =
        instance.take_value::<String>("state")?.is_some_and(|state| state == "MASTER");
    let is_enabled = instance.take_child("nopreempt|preempt").map(|line| line.is("preempt"));
    let delay = take_seconds(instance, "preempt_delay")?;

    // keepalived ignores both preemption settings with `state MASTER`.
    if starts_as_master {
        return Ok(Preemption::default());
    }
    Ok(Preemption { is_enabled, delay: if is_strict { None } else { delay } })
}

/// Reads keepalived's lines such as `10.0.0.1/24 dev eth0`, adds their addresses to the draft as VIPs, and returns
/// them. Link-local ones are omitted with a warning. `other_devices` collects those that are not on `interface`, each
/// with its device.
fn add_vips<'a>(
    entries: impl Iterator<Item = &'a Statement>,
    interface: &'a str,
    other_devices: &mut Vec<(IpAddr, &'a str)>,
    draft: &mut Draft<'_>,
) -> Result<Vec<IpAddr>> {
    /// The index of the first word after the address.
    const FIRST_OPTION: usize = 1;

    let mut vips = Vec::new();
    for entry in entries {
        let subnet = parse_address(entry, 0)?;
        let vip = subnet.addr();
        if is_link_local(vip) {
            entry.omit(Level::Breaking, "VIPs cannot be link-local");
            continue;
        }

        let device = match entry.take_option(FIRST_OPTION, "dev") {
            Some(index) => entry.take_word(index)?,
            None => interface,
        };
        if device != interface {
            other_devices.push((vip, device));
        }

        for cosmetic in ["label", "brd", "broadcast", "scope", "preferred_lft"] {
            entry.ignore_option_with_value(FIRST_OPTION, cosmetic)?;
        }
        entry.ignore_option(FIRST_OPTION, "nodad");

        // `no_track` makes keepalived ignore failures of the address's device. kube-vip always reacts to them.
        if entry.take_option(FIRST_OPTION, "no_track").is_some() && device != interface {
            entry.report_difference(format!("a failure of {device} moves the group's VIPs"));
        }

        // A VIP's prefix length makes the kernel add a route to its subnet, so `noprefixroute` drops the length.
        let has_prefix_route = entry.take_option(FIRST_OPTION, "noprefixroute").is_none();
        draft.add_vip(entry, if has_prefix_route { subnet } else { vip.into() });
        vips.push(vip);
    }
    Ok(vips)
}

/// Parses the word at `index` as an address, with or without a prefix length.
fn parse_address(statement: &Statement, index: usize) -> Result<IpNet> {
    statement.parse_word(index).or_else(|_| statement.parse_word::<IpAddr>(index).map(IpNet::from))
}

/// Reads the password from a `vrrp_instance`'s `authentication` block, and warns about the unsupported type AH.
///
/// `is_sent` is false for VRRP version 3 and in strict mode. keepalived sends no password then, nor without a valid
/// `auth_type`, so the block is ignored.
fn password(instance: &Statement, is_sent: bool) -> Result<Option<String>> {
    let Some(block) = instance.take_child("authentication") else { return Ok(None) };
    match block.take_value::<String>("auth_type")?.as_deref() {
        Some("PASS") if is_sent => block.take_value("auth_pass"),
        Some("AH") if is_sent => {
            let reason = "AH is not supported; change it to PASS on all hosts first";
            block.omit(Level::Breaking, reason);
            Ok(None)
        }
        _ => {
            block.ignore();
            Ok(None)
        }
    }
}

//! Parses `vrrp`: one group, or a list of them.

#[cfg(test)]
mod tests;
mod track;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use super::command;
use super::reader::Section;
use crate::config::GroupOptions;
use crate::config::vrrp::{Group, Notify, Password, State, Version};
use crate::text::yaml::{Node, Value};

const KEYS: [&str; 25] = [
    "id",
    "syncGroup",
    "trackInterface",
    "multicastGroup",
    "name",
    "version",
    "priority",
    "interval",
    "password",
    "pseudoHeader",
    "preempt",
    "preemptDelay",
    "interface",
    "source",
    "peers",
    "vip",
    "vipInterfaces",
    "unadvertised",
    "track",
    "notify",
    "notifyMaster",
    "notifyBackup",
    "notifyFault",
    "notifyStop",
    "notifyTimeout",
];

/// In the order in which keepalived runs them.
const NOTIFY_KEYS: [(&str, Option<State>); 5] = [
    ("notifyMaster", Some(State::Master)),
    ("notifyBackup", Some(State::Backup)),
    ("notifyFault", Some(State::Fault)),
    ("notifyStop", Some(State::Stop)),
    ("notify", None),
];

const NOTIFY_TIMEOUT: Duration = Duration::from_secs(10);
const HOUR: Duration = Duration::from_secs(3600);
const MAX_GROUPS: usize = 255;

/// Parses the groups, which must have each VIP exactly once. Also returns the interface of each VIP that is not on the
/// primary one.
pub(super) fn read(
    top: &Section<'_>,
    vips: &[IpAddr],
) -> (Vec<(Group, GroupOptions)>, BTreeMap<IpAddr, String>) {
    let nodes = group_nodes(top);
    if !(1..=MAX_GROUPS).contains(&nodes.len()) {
        top.missing("vrrp", &format!("expected 1 to {MAX_GROUPS} groups, e.g. `vrrp: {{id: 51}}`"));
        return Default::default();
    }

    let primary = top.string_list("interface").into_iter().next().map(|name| name.value);
    let mut groups = Vec::new();
    let mut interfaces = BTreeMap::new();
    let mut unassigned = BTreeSet::from_iter(vips);
    let mut ids = BTreeSet::new();
    for (node, path) in nodes {
        let Some(section) = Section::new(node, path, &KEYS, top.diagnostics) else { continue };
        let mut group = group(&section, vips);
        // The primary interface is always written as `None`, so that interfaces can be compared.
        if group.interface == primary {
            group.interface = None;
        }

        let is_new_id = ids.insert((group.id, group.interface.clone(), group.is_ipv4()));
        if !is_new_id {
            section.problem(
                "id",
                format!("{} is used twice on one interface; choose another", group.id),
            );
        }
        assign_vips(&section, &group, &mut unassigned);

        if let Some(name) = &group.interface {
            interfaces.extend(group.vips.iter().map(|vip| (*vip, name.clone())));
        }
        interfaces.extend(vip_interfaces(&section, &group.vips));

        let options = options(&section, &group);
        groups.push((group, options));
    }

    if !groups.is_empty()
        && let Some(vip) = unassigned.first()
    {
        top.problem("vrrp", format!("{vip} is in no group; add it to a group's `vip`"));
    }
    interfaces.retain(|_, name| Some(&*name) != primary.as_ref());
    (groups, interfaces)
}

/// The entries of `vrrp` with their paths. A single group needs no list.
fn group_nodes<'a>(top: &Section<'a>) -> Vec<(&'a Node, String)> {
    match top.get("vrrp") {
        Some(node) if !matches!(node.value, Value::List(_)) => vec![(node, top.path_of("vrrp"))],
        _ => top.list("vrrp"),
    }
}

/// Removes a group's VIPs from `unassigned`, and reports the lowest one that an earlier group has taken.
fn assign_vips(section: &Section<'_>, group: &Group, unassigned: &mut BTreeSet<&IpAddr>) {
    let mut in_other_groups = BTreeSet::new();
    for vip in &group.vips {
        let was_unassigned = unassigned.remove(vip);
        if !was_unassigned {
            in_other_groups.insert(*vip);
        }
    }
    if let Some(vip) = in_other_groups.first() {
        section.problem(
            "vip",
            format!("{vip} is already in another group; list each group's own VIPs"),
        );
    }
}

/// Parses one group, which has all VIPs unless it lists its own, and reports settings that conflict.
fn group(section: &Section<'_>, all_vips: &[IpAddr]) -> Group {
    if !section.has("id") {
        section.missing("id", "missing; set the same number from 1 to 255 on all hosts");
    }

    let vips = section.subset("vip", all_vips).unwrap_or_else(|| all_vips.to_vec());
    let default = Group::new(byte(section, "id").unwrap_or(0), vips);
    let preempt_delay = section.duration("preemptDelay", Duration::ZERO..=HOUR).unwrap_or_default();
    let version = section.number("version", 2, 3);

    let group = Group {
        name: section.name("name").unwrap_or(default.name),
        version: if version == Some(3) { Version::V3 } else { Version::V2 },
        priority: byte(section, "priority").unwrap_or(default.priority),
        interval: section.duration("interval", Duration::ZERO..=HOUR).unwrap_or(default.interval),
        password: password(section),
        pseudo_header: section.boolean("pseudoHeader").unwrap_or(default.pseudo_header),
        preempt_delay: section.boolean("preempt").unwrap_or(true).then_some(preempt_delay),
        interface: section.text("interface").map(|text| text.value),
        source: section.address("source"),
        peers: section.addresses("peers"),
        unadvertised: section.subset("unadvertised", &default.vips).unwrap_or_default(),
        track: track::read(section),
        notify: notify(section),
        ..default
    };

    if group.advertisement().addresses.is_empty() {
        section.problem("vip", "the group has no VIP to advertise; add one");
    } else if version == Some(2) && !group.is_ipv4() {
        section.problem("version", "2 does not support IPv6; use 3");
    }
    for (key, message) in group.conflicts() {
        section.problem(key, message);
    }
    group
}

/// Reads a number from 1 to 255.
fn byte(section: &Section<'_>, key: &str) -> Option<u8> {
    section.number(key, 1, 255).map(|number| number as u8)
}

fn multicast_group(section: &Section<'_>, is_ipv4: bool) -> Option<IpAddr> {
    match section.text("multicastGroup")?.value.parse::<IpAddr>() {
        Ok(address) if address.is_multicast() && address.is_ipv4() == is_ipv4 => Some(address),
        _ => {
            section
                .problem("multicastGroup", "expected a multicast address of the VIPs' IP version");
            None
        }
    }
}

/// Parses the less common keys of a VRRP group: `syncGroup`, `trackInterface` and `multicastGroup`.
fn options(section: &Section<'_>, group: &Group) -> GroupOptions {
    let multicast_group = multicast_group(section, group.is_ipv4());

    GroupOptions {
        sync_group: section.name("syncGroup"),
        ignores_interface: section.boolean("trackInterface") == Some(false),
        multicast_group,
    }
}

/// Parses a VRRP group's `vipInterfaces`, a map from some of its `vips` to the interface that carries each.
fn vip_interfaces(group: &Section<'_>, vips: &[IpAddr]) -> Vec<(IpAddr, String)> {
    if !group.has("vipInterfaces") {
        return Vec::new();
    }

    let keys: Vec<String> = vips.iter().map(ToString::to_string).collect();
    let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
    let Some(section) = group.child("vipInterfaces", &keys) else { return Vec::new() };
    vips.iter().zip(keys).filter_map(|(vip, key)| Some((*vip, section.text(key)?.value))).collect()
}

/// Parses a VRRP group's `password`. An empty one means none, and a long one is truncated with a notice.
fn password(section: &Section<'_>) -> Option<Password> {
    // YAML reads 0x10 or 1_000 as a number, whose text would be another password.
    let Value::Text(text) = &section.get("password")?.value else {
        section.problem("password", "expected a string; put it in quotes");
        return None;
    };

    if text.len() > Password::LENGTH {
        section.diagnostics.notice(&section.path_of("password"), "only the first 8 bytes are used");
    }
    (!text.is_empty()).then(|| Password::new(text))
}

/// Parses the commands that a VRRP group runs when its state changes. `notifyTimeout` limits the run time of each.
fn notify(section: &Section<'_>) -> Vec<Notify> {
    let timeout = if section.is("notifyTimeout", "none") {
        Duration::MAX
    } else {
        section
            .duration("notifyTimeout", Duration::from_millis(10)..=HOUR)
            .unwrap_or(NOTIFY_TIMEOUT)
    };

    let mut commands = Vec::new();
    for (key, state) in NOTIFY_KEYS {
        for line in section.strings(key) {
            if !line.trim().is_empty()
                && let Some(command) = command::parse(section, key, &line, timeout)
            {
                commands.push(Notify { state, command });
            }
        }
    }
    commands
}

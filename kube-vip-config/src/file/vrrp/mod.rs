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

/// The content of the key `vrrp`.
#[derive(Default)]
pub(super) struct ParsedGroups {
    pub(super) groups: Vec<Group>,
    /// In the order of `groups`.
    pub(super) group_options: Vec<GroupOptions>,
    /// The interface of each VIP that is not on the primary one.
    pub(super) interfaces: BTreeMap<IpAddr, String>,
}

impl ParsedGroups {
    /// Adds a group, and parses its optional keys from its `section`. Its VIPs are on its own interface, unless
    /// `vipInterfaces` names another.
    fn add(&mut self, section: &Section<'_>, group: Group) {
        if let Some(name) = &group.interface {
            self.interfaces.extend(group.vips.iter().map(|vip| (*vip, name.clone())));
        }
        self.interfaces.extend(vip_interfaces(section, &group.vips));

        self.group_options.push(options(section, &group));
        self.groups.push(group);
    }
}

/// Parses the VRRP groups under the top-level key `vrrp`. Reports an id that is used twice on one interface, and a VIP
/// that is not in exactly one group.
pub(super) fn read(top: &Section<'_>, vips: &[IpAddr]) -> ParsedGroups {
    let nodes = group_nodes(top);
    if !(1..=MAX_GROUPS).contains(&nodes.len()) {
        let message = format!("expected 1 to {MAX_GROUPS} groups, e.g. `vrrp: {{id: 51}}`");
        top.report_missing("vrrp", &message);
        return ParsedGroups::default();
    }

    let primary_interface = top.string_list("interface").into_iter().next().map(|name| name.value);
    let mut parsed = ParsedGroups::default();
    let mut unassigned_vips = BTreeSet::from_iter(vips);
    let mut used_ids = BTreeSet::new();
    for (node, path) in nodes {
        let Some(section) = Section::new(node, path, &KEYS, top.diagnostics) else { continue };
        let mut group = group(&section, vips);
        // The primary interface is always stored as `None`, so that the groups' interfaces can be compared.
        if group.interface == primary_interface {
            group.interface = None;
        }

        claim_id(&section, &group, &mut used_ids);
        assign_vips(&section, &group, &mut unassigned_vips);
        parsed.add(&section, group);
    }

    if !parsed.groups.is_empty()
        && let Some(vip) = unassigned_vips.first()
    {
        top.problem("vrrp", format!("{vip} is in no group; add it to a group's `vip`"));
    }

    // `interfaces` maps each VIP to its interface, but only if that is not the primary one. A group's
    // `vipInterfaces` may have named the primary one.
    if let Some(primary_interface) = primary_interface {
        parsed.interfaces.retain(|_, name| *name != primary_interface);
    }
    parsed
}

/// A group's id, with the interface and IP version within which it must be unique.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ScopedId {
    id: u8,
    interface: Option<String>,
    is_ipv4: bool,
}

/// Adds a group's id to `used_ids`. Reports an error if an earlier group has it on the same interface and IP version.
fn claim_id(section: &Section<'_>, group: &Group, used_ids: &mut BTreeSet<ScopedId>) {
    let scoped_id =
        ScopedId { id: group.id, interface: group.interface.clone(), is_ipv4: group.is_ipv4() };
    let is_new = used_ids.insert(scoped_id);
    if !is_new {
        let message = format!("{} is used twice on one interface; choose another", group.id);
        section.problem("id", message);
    }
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

/// Parses one VRRP group, which has `all_vips` unless it lists its own, and reports settings that conflict. After an
/// error, the result has placeholder values, such as the id 0.
fn group(section: &Section<'_>, all_vips: &[IpAddr]) -> Group {
    if !section.has("id") {
        section.report_missing("id", "missing; set the same number from 1 to 255 on all hosts");
    }

    let vips = section.selected_vips("vip", all_vips).unwrap_or_else(|| all_vips.to_vec());
    let default = Group::new(nonzero_byte(section, "id").unwrap_or(0), vips);
    let preempt_delay = section.duration("preemptDelay", Duration::ZERO..=HOUR).unwrap_or_default();
    let version = section.number("version", 2, 3);

    let group = Group {
        name: section.printable_name("name").unwrap_or(default.name),
        // This applies to IPv4 only: an IPv6 group always advertises with version 3.
        version: if version == Some(3) { Version::V3 } else { Version::V2 },
        priority: nonzero_byte(section, "priority").unwrap_or(default.priority),
        interval: section.duration("interval", Duration::ZERO..=HOUR).unwrap_or(default.interval),
        password: password(section),
        pseudo_header: section.boolean("pseudoHeader").unwrap_or(default.pseudo_header),
        // `None` means that the group never preempts.
        preempt_delay: section.boolean("preempt").unwrap_or(true).then_some(preempt_delay),
        interface: section.text("interface").map(|text| text.value),
        source: section.address("source"),
        peers: section.addresses("peers"),
        unadvertised: section.selected_vips("unadvertised", &default.vips).unwrap_or_default(),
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
fn nonzero_byte(section: &Section<'_>, key: &str) -> Option<u8> {
    section.number(key, 1, 255).map(|number| number as u8)
}

/// Parses `multicastGroup`, the destination of advertisements. Reports it unless it is a multicast address of the
/// group's IP version.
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
        sync_group: section.printable_name("syncGroup"),
        ignores_interface: section.boolean("trackInterface") == Some(false),
        multicast_group,
    }
}

/// Parses a VRRP group's `vipInterfaces`, a map from some of its `vips` to the interface that carries each.
fn vip_interfaces(group: &Section<'_>, vips: &[IpAddr]) -> Vec<(IpAddr, String)> {
    if !group.has("vipInterfaces") {
        return Vec::new();
    }

    // The map's only valid keys are the group's VIPs.
    let vip_texts: Vec<String> = vips.iter().map(ToString::to_string).collect();
    let keys: Vec<&str> = vip_texts.iter().map(String::as_str).collect();
    let Some(section) = group.child("vipInterfaces", &keys) else { return Vec::new() };

    let mut interfaces = Vec::new();
    for (vip, key) in vips.iter().zip(keys) {
        if let Some(name) = section.text(key) {
            interfaces.push((*vip, name.value));
        }
    }
    interfaces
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
    let timeout = if section.has_value("notifyTimeout", "none") {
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

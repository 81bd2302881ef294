//! Parses a VRRP group's trackers and commands.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use crate::config::rules::CHECK_PERIODS;
use crate::config::vrrp::{Tracked, Tracker};
use crate::config::{CheckOptions, HealthCheck, Test};
use crate::file::reader::Section;
use crate::file::{command, health};
use crate::text::quote;
use crate::text::yaml::{Node, Value};

const MAX_TRACKERS: usize = 64;

/// Parses what a tracker watches, and returns it after the tracker's default name.
type ReadTarget = fn(&Section<'_>) -> Option<(String, Tracked)>;

/// Parses a VRRP group's `track` list: the checks whose results change its priority or state.
pub(super) fn read(group: &Section<'_>) -> Vec<Tracker> {
    let nodes = group.list("track");
    if nodes.len() > MAX_TRACKERS {
        group.problem("track", format!("has more than {MAX_TRACKERS} entries"));
        return Vec::new();
    }
    nodes.into_iter().filter_map(|(node, path)| tracker(group, node, path)).collect()
}

/// Parses the entry `node` of a VRRP group's `track` list, at the key path `path`. It tracks an interface, a command or
/// a process if it has such a key, and otherwise a server.
fn tracker(group: &Section<'_>, node: &Node, path: String) -> Option<Tracker> {
    // Each kind of tracker has its own valid keys and its own parser.
    let (mut keys, read_target): (Vec<&str>, ReadTarget) = if has_key(node, "interface") {
        (vec!["interface"], interface_target)
    } else if has_key(node, "command") {
        (vec!["command", "period", "timeout", "fall", "rise"], command_target)
    } else if has_key(node, "process") {
        (vec!["process", "count", "period", "fall", "rise"], process_target)
    } else {
        // `process` and `interface` are listed only so that they are suggested for a typo.
        let keys = [&["process", "interface", "address"], &health::KEYS[..]].concat();
        (keys, server_target)
    };
    keys.extend(["name", "weight"]);

    let section = Section::new(node, path, &keys, group.diagnostics)?;
    let (default_name, target) = read_target(&section)?;
    Some(Tracker {
        name: section.printable_name("name").unwrap_or(default_name),
        target,
        weight: weight(&section).unwrap_or(0),
    })
}

fn has_key(node: &Node, key: &str) -> bool {
    matches!(&node.value, Value::Map(entries) if entries.iter().any(|entry| entry.is(key)))
}

fn interface_target(section: &Section<'_>) -> Option<(String, Tracked)> {
    let name = section.required_text("interface", "set the interface's name")?.value;
    Some((name.clone(), Tracked::Interface(name)))
}

/// Parses a VRRP tracker that runs a command periodically. Returns the program as its default name, and the tracker's
/// target.
fn command_target(section: &Section<'_>) -> Option<(String, Tracked)> {
    let default = HealthCheck::TCP;
    let period = section.duration("period", CHECK_PERIODS).unwrap_or(default.period);
    let timeout = section.duration("timeout", CHECK_PERIODS).unwrap_or(period);
    let fall = section.number("fall", 1, health::MAX_THRESHOLD).unwrap_or(default.fall);
    let rise = section.number("rise", 1, health::MAX_THRESHOLD).unwrap_or(default.rise);
    let command = command::read_required(section, timeout)?;
    Some((command.program.clone(), Tracked::Command { command, period, fall, rise }))
}

/// Parses a VRRP tracker that watches for running processes. Returns the process's name as its default name, and the
/// tracker's target.
fn process_target(section: &Section<'_>) -> Option<(String, Tracked)> {
    let name = section.required_text("process", "set the process's name")?.value;
    let test = Test::Process {
        name: name.clone(),
        count: section.number("count", 1, u32::MAX).unwrap_or(1),
    };

    let check = HealthCheck {
        period: section.duration("period", CHECK_PERIODS).unwrap_or(Duration::from_millis(500)),
        fall: section.number("fall", 1, health::MAX_THRESHOLD).unwrap_or(1),
        rise: section.number("rise", 1, health::MAX_THRESHOLD).unwrap_or(1),
        options: Some(CheckOptions { test: Some(test), ..CheckOptions::default() }.into()),
        ..HealthCheck::TCP
    };

    // The tracker runs as a server's health check, although it connects to nothing.
    let placeholder_address = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    Some((name, Tracked::Server(placeholder_address, check)))
}

/// Parses a VRRP tracker that runs a health check against a server, by default on this host. Returns the server's
/// address as its default name, and the tracker's target.
fn server_target(section: &Section<'_>) -> Option<(String, Tracked)> {
    if !section.has("port") {
        section.report_missing(
            "port",
            "missing; set a `port`, `process`, `command` or `interface` to track",
        );
    }

    let check = health::read_check(section)?;
    let ip = section.address("address").unwrap_or(Ipv4Addr::LOCALHOST.into());
    let address = SocketAddr::new(ip, check.port?);
    Some((address.to_string(), Tracked::Server(address, check)))
}

/// Parses a tracker's `weight`, by which it raises or lowers the group's priority.
fn weight(section: &Section<'_>) -> Option<i16> {
    let text = section.text("weight")?.value;
    let weight = text.parse().ok().filter(|weight| (-254..=254).contains(weight));
    if weight.is_none() {
        section.problem(
            "weight",
            format!("{} is invalid: expected an integer from -254 to 254", quote(&text)),
        );
    }
    weight
}

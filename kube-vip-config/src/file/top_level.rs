//! Parses and cross-checks the file's top-level keys.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;

use super::balancers::{self, Balancers, Defaults};
use super::overrides::Overrides;
use super::peers::{self, Peers};
use super::reader::{Diagnostics, Located, Section, address};
use super::uplinks::Interfaces;
use super::{keys, limits, monitoring, quorum, retired, routes, uplinks};
use crate::config::limits::RequiredEntries;
use crate::config::{
    Config, ConfigError, HostOptions, Limits, LoadBalancer, Peer, TableSize, rules,
};
use crate::text::yaml::{self, Value};
use crate::text::{looks_like_a_name, quote};

/// Parses and validates a file's `text`, after applying the `overrides` from flags and variables. The file may be empty
/// if they set something. `source` names the file in errors, and `host` is the default peer id.
pub(super) fn read(
    text: &str,
    source: &str,
    host: &str,
    overrides: &Overrides,
) -> Result<Config, ConfigError> {
    let mut root =
        yaml::parse(text).map_err(|error| ConfigError::whole(source, error.line, error.message))?;
    if matches!(root.value, Value::Null) {
        if overrides.is_empty() {
            let message = "the file is empty; `kube-vip sample config` prints an example";
            return Err(ConfigError::whole(source, None, message));
        }
        root.value = Value::Map(Vec::new());
    }

    overrides.apply_to(&mut root);
    read_tree(&root, source, host, overrides)
}

/// Builds and validates the configuration from a YAML tree into which the `overrides` from flags and variables have
/// been merged. `source` names the file in errors, and `host` is the default peer id.
pub(super) fn read_tree(
    root: &yaml::Node,
    source: &str,
    host: &str,
    overrides: &Overrides,
) -> Result<Config, ConfigError> {
    let diagnostics = Diagnostics::default();
    let config = read_root(root, host, &diagnostics);
    let (tree_problems, mut notices) = diagnostics.into_parts();

    // An override may require `singleNode`. If the file is too broken to tell whether that is set, assume that it is.
    let single_node = config.as_ref().is_none_or(|config| config.single_node);
    let mut problems = overrides.problems(single_node);
    problems.extend(tree_problems.into_iter().map(|problem| overrides.with_origin(problem)));

    match config {
        Some(mut config) if problems.is_empty() => {
            notices.extend(overrides.notices(root));
            config.notices = notices;
            Ok(config)
        }
        _ => Err(ConfigError::new(source, problems)),
    }
}

/// Reads the file's top-level map, and adds a notice for each key of Go kube-vip that is ignored. Returns `None` only
/// after recording an error in `diagnostics`.
fn read_root(root: &yaml::Node, host: &str, diagnostics: &Diagnostics) -> Option<Config> {
    let known_keys: Vec<&str> = keys::names().chain(retired::keys()).collect();
    let section = Section::new(root, String::new(), &known_keys, diagnostics)?;
    let config = read_config(&section, host)?;
    retired::report_ignored_keys(&section);
    Some(config)
}

/// Builds the configuration from the top-level keys. It reads every key before failing, to report all errors, and
/// returns `None` only after recording one.
fn read_config(section: &Section<'_>, host: &str) -> Option<Config> {
    let mut config = read_independent_keys(section);
    let Config { single_node, start_as_leader, .. } = config;

    let (vips, subnets) = read_vips(section);
    let peers = peers::read(section, &vips, single_node, host);
    let balancers = balancers::read(section, &balancer_defaults(section, &vips));
    let parsed_election = quorum::read(section, single_node, peers.as_ref(), &vips);

    // A witness only votes in the quorum. It may use the other hosts' file, but needs neither VIPs nor an interface.
    let is_witness = parsed_election.election.witness().is_some();
    if !is_witness {
        require_vip_or_balancer(section, &vips, &balancers);
    }

    Arc::make_mut(&mut config.features).host = HostOptions {
        balancers: balancers.options,
        groups: parsed_election.group_options.clone(),
        subnets,
        routes: routes::read(section, &vips),
        has_auto_nat_ports: section.has_value("natPorts", "auto"),
        has_privileged_commands: section.boolean("privilegedCommands").unwrap_or(false),
    };

    let interfaces = if is_witness { Some(Interfaces::default()) } else { uplinks::read(section) };
    if is_witness && start_as_leader {
        let message = "a witness cannot bootstrap a cluster; set this on another host";
        section.problem("startAsLeader", message);
    }

    let instance = read_instance(section);
    let prometheus_server = monitoring::prometheus_server(section);
    let health_check_port = monitoring::health_check_port(section, prometheus_server);
    let limits = read_limits(section, &vips, peers.as_ref(), &balancers.layer4);
    report_if_no_balancer_on_vip(section, &config, &vips, &balancers.layer4);

    // All keys have been read, so it is now safe to give up on an invalid one.
    let Peers { local, remote } = peers?;
    let Interfaces { primary: interface, mut uplinks } = interfaces?;
    add_vip_interfaces(&mut uplinks, &parsed_election);

    Some(Config {
        instance: instance?,
        interface,
        uplinks,
        local_peer: local,
        remote_peers: remote,
        vips: parsed_election.vips(&vips),
        election: parsed_election.election,
        load_balancers: balancers.layer4,
        http_balancers: balancers.http,
        prometheus_server,
        health_check_port,
        limits,
        ..config
    })
}

/// Reads the top-level settings that all load balancers share.
fn balancer_defaults<'a>(section: &Section<'_>, vips: &'a [IpAddr]) -> Defaults<'a> {
    Defaults {
        vips,
        table_size: table_size(section).unwrap_or_default(),
        has_nat_ports: section.has("natPorts"),
    }
}

/// Creates a default configuration, and applies the top-level keys that can be read on their own. The instance,
/// interface and local peer are still placeholders.
fn read_independent_keys(section: &Section<'_>) -> Config {
    let placeholder = Peer { id: String::new(), addresses: Vec::new(), port: 0, pods: Vec::new() };
    let mut config = Config::new(String::new(), String::new(), placeholder);
    keys::read(section, &mut config);
    config
}

/// Adds the interfaces of VRRP groups and of their VIPs to `uplinks`, the interfaces on which the data plane receives
/// traffic.
fn add_vip_interfaces(uplinks: &mut Vec<String>, parsed_election: &quorum::ParsedElection) {
    for name in parsed_election.interfaces.values() {
        if !uplinks.contains(name) {
            uplinks.push(name.clone());
        }
    }
}

/// Adds a notice if there are VIPs and load balancers, but no load balancer has `bindToVip` or `listen`.
fn report_if_no_balancer_on_vip(
    section: &Section<'_>,
    config: &Config,
    vips: &[IpAddr],
    load_balancers: &[LoadBalancer],
) {
    let has_explicit_binding = load_balancers
        .iter()
        .any(|lb| lb.bind_to_vip || !config.options_of(&lb.name).listen.is_empty());
    if !vips.is_empty() && !load_balancers.is_empty() && !has_explicit_binding {
        section.diagnostics.notice(
            "loadBalancers",
            "none is bound to the VIP: unlike in Go kube-vip, `bindToVip: false` covers only the \
             hosts' own addresses; set `bindToVip: true` to serve the VIP",
        );
    }
}

/// Parses the VIPs, which are listed under `vip`, or else given by the key `address`. Returns the valid ones, and
/// the subnets of those that are written with a prefix length.
fn read_vips(section: &Section<'_>) -> (Vec<IpAddr>, Vec<IpNet>) {
    let mut vip_words = section.string_list("vip");
    let subnets = strip_prefix_lengths(&mut vip_words);
    let address_text = section.text("address");

    let mut candidates: Vec<Located<IpAddr>> =
        vip_words.iter().filter_map(|word| address(word, section.diagnostics)).collect();
    if let Some(text) = address_text {
        candidates.extend(vip_from_address_key(section, &text, &vip_words));
    }

    (valid_vips(section, candidates), subnets)
}

/// Replaces each CIDR in `words` with its bare address, and returns those CIDRs that cover more than one address. A
/// word with `/0` is left unchanged, so that it is later refused as an invalid address.
fn strip_prefix_lengths(words: &mut [Located<String>]) -> Vec<IpNet> {
    let mut subnets = Vec::new();
    for word in words {
        if let Ok(subnet) = word.value.parse::<IpNet>()
            && subnet.prefix_len() > 0
        {
            word.value = subnet.addr().to_string();
            if subnet.prefix_len() < subnet.max_prefix_len() {
                subnets.push(subnet);
            }
        }
    }
    subnets
}

/// Parses `text`, the value of the key `address`, as a VIP, and reports a DNS name as an error. If the key `vip` has
/// entries (`vip_words`), `address` is ignored instead, with a notice unless it repeats one of them.
fn vip_from_address_key(
    section: &Section<'_>,
    text: &Located<String>,
    vip_words: &[Located<String>],
) -> Option<Located<IpAddr>> {
    let is_name = looks_like_a_name(&text.value);
    if !vip_words.is_empty() {
        if is_name {
            section.diagnostics.notice(
                "address",
                "DNS names are not resolved; the addresses under `vip` are used",
            );
        } else if !vip_words.iter().any(|word| word.value == text.value) {
            section.diagnostics.notice("address", "ignored because `vip` is set");
        }
        return None;
    }

    if is_name {
        let message = format!(
            "{} is a DNS name, which only `kube-vip manager` resolves; set `vip`",
            quote(&text.value)
        );
        section.problem("address", message);
        return None;
    }
    address(text, section.diagnostics)
}

/// Returns the `candidates` that can be VIPs, and reports the others and duplicates. Also reports if there are too
/// many.
fn valid_vips(section: &Section<'_>, candidates: Vec<Located<IpAddr>>) -> Vec<IpAddr> {
    let mut vips = Vec::new();
    for vip in candidates {
        if let Some(message) = rules::vip(vip.value) {
            section.diagnostics.problem(vip.line, &vip.path, message);
        } else if vips.contains(&vip.value) {
            let message = format!("{} is listed twice; remove one", vip.value);
            section.diagnostics.problem(vip.line, &vip.path, message);
        } else {
            vips.push(vip.value);
        }
    }

    if let Some(message) = rules::vip_count(vips.len()) {
        section.problem("vip", message);
    }
    vips
}

/// Reports a missing `vip` if a load balancer is bound to the VIP, or if there is no load balancer either.
fn require_vip_or_balancer(section: &Section<'_>, vips: &[IpAddr], balancers: &Balancers) {
    // A VIP that is set but invalid has already been reported.
    let is_vip_set = !vips.is_empty() || !section.is_blank("vip") || !section.is_blank("address");
    if is_vip_set {
        return;
    }

    match balancers.first_bound_to_vip() {
        Some(name) => {
            let message = format!(
                "missing, but load balancer {} has `bindToVip: true`; set the VIP, \
                 or `bindToVip: false` to balance a port of the hosts' own addresses",
                quote(name)
            );
            section.report_missing("vip", &message);
        }
        None if section.is_blank("loadBalancers") => {
            section.report_missing("vip", "missing, and there are no loadBalancers; set the VIP");
        }
        None => {}
    }
}

/// Parses `instance`, the name that separates agents on one host. Returns `None` after reporting an invalid one.
fn read_instance(section: &Section<'_>) -> Option<String> {
    let Some(name) = section.text("instance") else { return Some("default".into()) };
    let has_valid_characters = name.value.chars().all(|c| matches!(c, 'a'..='z' | '0'..='9' | '-'));
    if name.value.len() <= 32 && has_valid_characters {
        return Some(name.value);
    }

    let message = format!(
        "{} is invalid: expected 1 to 32 characters of a-z, 0-9 and \"-\"",
        quote(&name.value)
    );
    section.problem("instance", message);
    None
}

/// Parses a global or per-load-balancer `tableSize`.
pub(super) fn table_size(section: &Section<'_>) -> Option<TableSize> {
    let wanted = section.number("tableSize", 1, u32::MAX)?;
    let size = TableSize::from_slots(wanted);
    if size.is_none() {
        let sizes = TableSize::ALL.map(|size| size.slots().to_string()).join(", ");
        section.problem("tableSize", format!("{wanted} is invalid: expected one of {sizes}"));
    }
    size
}

/// Parses `limits`, and raises the table sizes to fit the load balancers on all VIPs and host addresses.
fn read_limits(
    section: &Section<'_>,
    vips: &[IpAddr],
    peers: Option<&Peers>,
    load_balancers: &[LoadBalancer],
) -> Limits {
    let mut host_addresses = BTreeSet::<IpAddr>::new();
    if let Some(peers) = peers {
        for peer in peers.remote.iter().chain([&peers.local]) {
            host_addresses.extend(&peer.addresses);
        }
    }
    limits::read(section, &RequiredEntries::of(vips.len(), host_addresses.len(), load_balancers))
}

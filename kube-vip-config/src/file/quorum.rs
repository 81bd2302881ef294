//! Parses `election`, `quorum` and the shared secret.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use kube_vip_types::quorum::{SecretError, Timing, even_number};

use super::peers::Peers;
use super::reader::{Located, Section, address};
use super::vrrp;
use crate::config::vrrp::Vrrp;
use crate::config::{
    Election, GroupOptions, Owner, Quorum, SecretSource, Vip, VipInterface, Vips, rules,
};
use crate::text::quote;
use crate::text::yaml::{Entry, Value};

pub(super) const KEYS: [&str; 8] =
    ["stateDir", "weight", "prefer", "heartbeat", "lease", "deadAfter", "election", "witness"];

/// The default directory for Raft state.
const STATE_DIR: &str = "/var/lib/kube-vip";

/// The election settings parsed from the file.
#[derive(Default)]
pub(super) struct ParsedElection {
    pub(super) group_options: Vec<GroupOptions>,
    pub(super) election: Election,
    /// Preferred host ids, by VIP.
    preferences: BTreeMap<IpAddr, Vec<String>>,
    /// The VIPs that are not on the primary interface.
    pub(super) interfaces: BTreeMap<IpAddr, String>,
}

impl ParsedElection {
    /// Builds the VIP records, with their ownership.
    pub(super) fn vips(&self, addresses: &[IpAddr]) -> Vips {
        addresses.iter().map(|address| (*address, self.vip(address))).collect()
    }

    /// The settings of the VIP at `address`: how its owner is elected, and its interface if it has its own.
    fn vip(&self, address: &IpAddr) -> Vip {
        let interface = self.interfaces.get(address).cloned().map(VipInterface::Named);
        let owner = match self.preferences.get(address) {
            Some(prefer) => Owner::Hosts { prefer: prefer.clone() },
            None => Owner::by(&self.election),
        };
        Vip { interface, ..Vip::new(owner) }
    }
}

/// Parses how the VIPs' owners are elected. Without an `election` or `vrrp` key, a host that has peers uses a quorum. A
/// host with neither a quorum nor VRRP gets the default settings. `peers` is `None` if their keys are invalid.
pub(super) fn read(
    section: &Section<'_>,
    single_node: bool,
    peers: Option<&Peers>,
    vips: &[IpAddr],
) -> ParsedElection {
    let is_alone = single_node || peers.is_some_and(|peers| peers.remote.is_empty());
    let method = section.text("election");
    let method = method.as_ref().map(|text| text.value.as_str());

    if section.has("vrrp") || method == Some("vrrp") {
        report_conflicts_with_vrrp(section, method, single_node);
        return read_vrrp_election(section, vips);
    }

    let (quorum, preferences) = read_quorum(section, peers, vips);
    // A witness is a host that only votes, so it is useless without a quorum.
    if quorum.witness && (is_alone || method == Some("file")) {
        section.problem("quorum", "a witness needs `remotePeers` and `election: quorum`");
    }

    let has_quorum = !is_alone && matches!(method, None | Some("quorum"));
    if !has_quorum {
        report_without_quorum(section, method);
        return ParsedElection::default();
    }

    let host_count = peers.map_or(1, |peers| peers.remote.len() + 1);
    // An even number of hosts tolerates no more failures than one host fewer.
    if let Some(warning) = even_number(host_count) {
        section.diagnostics.notice("remotePeers", &warning);
    }
    let election = Election::Quorum(Box::new(quorum));
    ParsedElection { election, preferences, ..ParsedElection::default() }
}

/// Reports the keys that cannot be combined with VRRP. `method` is the value of `election`.
fn report_conflicts_with_vrrp(section: &Section<'_>, method: Option<&str>, single_node: bool) {
    let message = "conflicts with `vrrp`; remove one of them";
    if method.is_some_and(|method| method != "vrrp") {
        section.problem("election", message);
    }
    if single_node {
        section.problem("singleNode", message);
    }
    if section.has("quorum") {
        section.problem("quorum", message);
    }
}

/// Reports the ignored keys or the invalid `election` of a host that uses neither a quorum nor VRRP.
fn report_without_quorum(section: &Section<'_>, method: Option<&str>) {
    match method {
        None => report_unused_keys(section, "has no effect without other hosts"),
        Some("file") => report_unused_keys(section, "has no effect with `election: file`"),
        Some("quorum") => {
            let message = "quorum requires peers: list them under remotePeers, or remove this key";
            section.problem("election", message);
        }
        Some(other) => {
            let message = format!("{} is invalid: expected quorum, vrrp or file", quote(other));
            section.problem("election", message);
        }
    }
}

/// Adds a notice for each key that is set although there is no quorum.
fn report_unused_keys(section: &Section<'_>, why: &str) {
    for key in ["secret", "secretFile", "insecurePeers", "quorum"] {
        if !section.is_blank(key) {
            section.diagnostics.notice(key, why);
        }
    }
}

/// Parses the election settings of a host that uses VRRP. A shared secret is optional there, and is used only if the
/// file configures it.
fn read_vrrp_election(section: &Section<'_>, vips: &[IpAddr]) -> ParsedElection {
    let vrrp::ParsedGroups { groups, group_options, interfaces } = vrrp::read(section, vips);
    let secret = match secret(section) {
        // This is the default source, so the file has configured none.
        SecretSource::Environment => None,
        source => Some(source),
    };

    let election = Election::Vrrp(Box::new(Vrrp { groups, secret, discovered: false }));
    ParsedElection { election, interfaces, group_options, ..ParsedElection::default() }
}

/// Parses the shared secret and the `quorum` section, which may be absent. Returns the quorum's settings, and the ids
/// of the hosts that each VIP prefers as its owner.
fn read_quorum(
    top: &Section<'_>,
    peers: Option<&Peers>,
    vips: &[IpAddr],
) -> (Quorum, BTreeMap<IpAddr, Vec<String>>) {
    let section = top.child("quorum", &KEYS);
    let mut quorum = Quorum {
        secret: secret(top),
        state_dir: PathBuf::from(STATE_DIR),
        weight: 1,
        timing: Timing::default(),
        discovered: false,
        witness: false,
    };
    let Some(section) = section else { return (quorum, BTreeMap::new()) };

    quorum.timing = timing(&section);
    quorum.witness = section.boolean("witness").unwrap_or(false);
    quorum.weight = section.number("weight", 0, 1000).unwrap_or(1);
    if let Some(state_dir) = absolute_path(&section, "stateDir") {
        quorum.state_dir = state_dir;
    }

    (quorum, preferences(&section, peers, vips))
}

/// Parses the quorum's timers, and reports a combination of them that is invalid.
fn timing(section: &Section<'_>) -> Timing {
    const BOUNDS: RangeInclusive<Duration> = Duration::from_millis(1)..=Duration::from_secs(60);

    let default = Timing::default();
    let timing = Timing {
        heartbeat: section.duration("heartbeat", BOUNDS).unwrap_or(default.heartbeat),
        lease: section.duration("lease", BOUNDS).unwrap_or(default.lease),
        dead_after: section.duration("deadAfter", BOUNDS).unwrap_or(default.dead_after),
        election: section.duration("election", BOUNDS).unwrap_or(default.election),
    };

    if let Err(error) = timing.checked() {
        section.problem(error.setting, format!("{:?} {}", error.value, error.problem));
    }
    timing
}

/// Parses `quorum.prefer`, and returns the ids of the hosts that each VIP prefers as its owner. The value is either one
/// list for all VIPs, or a map from VIPs to their lists.
fn preferences(
    quorum: &Section<'_>,
    peers: Option<&Peers>,
    vips: &[IpAddr],
) -> BTreeMap<IpAddr, Vec<String>> {
    let Some(node) = quorum.get("prefer") else { return BTreeMap::new() };
    let Value::Map(entries) = &node.value else {
        let ids = host_ids(quorum, "prefer", peers);
        return vips.iter().map(|vip| (*vip, ids.clone())).collect();
    };

    // The map's keys are addresses, so all of them are passed as known keys. They are validated below.
    let keys: Vec<&str> = entries.iter().map(|entry| entry.key.as_str()).collect();
    let Some(section) = quorum.child("prefer", &keys) else { return BTreeMap::new() };

    let mut ids_by_vip = BTreeMap::new();
    for entry in entries {
        if let Some(vip) = key_as_vip(&section, entry, vips) {
            ids_by_vip.insert(vip, host_ids(&section, &entry.key, peers));
        }
    }
    ids_by_vip
}

/// Parses the key of a map's entry as an address. Returns `None` after reporting that it is not one of the `vips`.
fn key_as_vip(section: &Section<'_>, entry: &Entry, vips: &[IpAddr]) -> Option<IpAddr> {
    let path = section.path_of(&entry.key);
    let key = Located { value: entry.key.clone(), line: entry.line, path };
    let ip = address(&key, section.diagnostics)?.value;

    if !vips.contains(&ip) {
        let message = format!("{ip} is not one of the configured VIPs");
        section.diagnostics.problem(key.line, &key.path, message);
        return None;
    }
    Some(ip)
}

/// Reads a list of peer ids, and adds a notice for each that is not among the `peers`. If the peers are invalid, and so
/// `None`, the ids are not checked.
fn host_ids(section: &Section<'_>, key: &str, peers: Option<&Peers>) -> Vec<String> {
    let mut ids = Vec::new();
    for Located { value: id, path, .. } in section.string_list(key) {
        let is_known = peers.is_none_or(|peers| {
            peers.local.id == id || peers.remote.iter().any(|peer| peer.id == id)
        });
        // Not an error, because the host may join later.
        if !is_known {
            let shown = quote(&id);
            section.diagnostics.notice(&path, &format!("{shown} is not a configured peer"));
        }
        ids.push(id);
    }
    ids
}

/// Reads where the peers' shared secret comes from: at most one of `secret`, `secretFile` and `insecurePeers`, or else
/// the environment. After reporting an error, it returns `Insecure` as a placeholder, since the file is refused anyway.
fn secret(section: &Section<'_>) -> SecretSource {
    let is_insecure = section.boolean("insecurePeers").unwrap_or(false);
    let text = section.text("secret");
    let file = absolute_path(section, "secretFile");

    match (text, file) {
        (Some(_), Some(_)) => {
            section.problem("secretFile", "conflicts with `secret`; remove one of them");
            SecretSource::Insecure
        }
        (Some(_), None) | (None, Some(_)) if is_insecure => {
            let message = "conflicts with `secret` and `secretFile`; remove one of them";
            section.problem("insecurePeers", message);
            SecretSource::Insecure
        }
        (Some(text), None) => match text.value.parse() {
            Ok(secrets) => SecretSource::Text(secrets),
            Err(error) => {
                report_invalid_secret(section, &error);
                SecretSource::Insecure
            }
        },
        (None, Some(file)) => SecretSource::File(file),
        (None, None) if is_insecure => SecretSource::Insecure,
        (None, None) => SecretSource::Environment,
    }
}

/// Reports `error` without its prefix, which would repeat the name of the key.
fn report_invalid_secret(section: &Section<'_>, error: &SecretError) {
    section.problem("secret", error.to_string().trim_start_matches("secret: "));
}

fn absolute_path(section: &Section<'_>, key: &str) -> Option<PathBuf> {
    let text = section.text(key)?.value;
    if rules::is_absolute_path(&text) {
        return Some(PathBuf::from(text));
    }
    section.problem(key, format!("{} is invalid: expected an absolute path", quote(&text)));
    None
}

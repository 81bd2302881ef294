//! Parses `election`, `quorum` and the shared secret.

use std::collections::BTreeMap;
use std::net::IpAddr;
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
use crate::text::yaml::Value;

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
        let owner = |address| match self.preferences.get(address) {
            Some(prefer) => Owner::Hosts { prefer: prefer.clone() },
            None => Owner::by(&self.election),
        };
        let interface = |address| self.interfaces.get(address).cloned().map(VipInterface::Named);
        addresses
            .iter()
            .map(|it| (*it, Vip { interface: interface(it), ..Vip::new(owner(it)) }))
            .collect()
    }
}

/// Parses `election` and related keys. The default is a quorum if there are peers.
pub(super) fn read(
    section: &Section<'_>,
    single_node: bool,
    peers: Option<&Peers>,
    vips: &[IpAddr],
) -> ParsedElection {
    let alone = single_node || peers.is_some_and(|peers| peers.remote.is_empty());
    let way = section.text("election");
    let is_vrrp = way.as_ref().map(|it| it.value == "vrrp");
    if section.has("vrrp") || is_vrrp == Some(true) {
        let conflicts = [
            ("election", is_vrrp == Some(false)),
            ("singleNode", single_node),
            ("quorum", section.has("quorum")),
        ];
        for (key, _) in conflicts.iter().filter(|(_, conflicts)| *conflicts) {
            section.problem(key, "conflicts with `vrrp`; remove one of them");
        }
        return by_vrrp(section, vips);
    }
    let (quorum, preferences) = quorum(section, peers, vips);
    if quorum.witness && (alone || way.as_ref().is_some_and(|it| it.value == "file")) {
        section.problem("quorum", "a witness needs `remotePeers` and `election: quorum`");
    }
    let many = peers.map_or(1, |peers| peers.remote.len() + 1);
    let by_quorum = ParsedElection {
        election: Election::Quorum(Box::new(quorum)),
        preferences,
        ..ParsedElection::default()
    };
    let agreed = || {
        if let Some(warning) = even_number(many) {
            section.diagnostics.notice("remotePeers", &warning);
        }
        by_quorum
    };
    match way.as_ref().map(|text| text.value.as_str()) {
        None if !alone => agreed(),
        None | Some("file") => {
            for key in ["secret", "secretFile", "insecurePeers", "quorum"] {
                if section.has(key) && !section.is_blank(key) {
                    let why = match way {
                        Some(_) => "has no effect with `election: file`",
                        None => "has no effect without other hosts",
                    };
                    section.diagnostics.notice(key, why);
                }
            }
            ParsedElection::default()
        }
        Some("quorum") if alone => {
            let message = "quorum requires peers: list them under remotePeers, or remove this \
                           key";
            section.problem("election", message);
            ParsedElection::default()
        }
        Some("quorum") => agreed(),
        Some(other) => {
            let message = format!("{} is invalid: expected quorum, vrrp or file", quote(other));
            section.problem("election", message);
            ParsedElection::default()
        }
    }
}

fn by_vrrp(section: &Section<'_>, vips: &[IpAddr]) -> ParsedElection {
    let (groups, interfaces) = vrrp::read(section, vips);
    let (groups, group_options) = groups.into_iter().unzip();
    let secret = Some(secret(section)).filter(|it| *it != SecretSource::Environment);
    let election = Election::Vrrp(Box::new(Vrrp { groups, secret, discovered: false }));
    ParsedElection { election, interfaces, group_options, ..ParsedElection::default() }
}

fn quorum(
    section: &Section<'_>,
    peers: Option<&Peers>,
    vips: &[IpAddr],
) -> (Quorum, BTreeMap<IpAddr, Vec<String>>) {
    let timing = Timing::default();
    let written = section
        .get("quorum")
        .and_then(|node| Section::new(node, section.path_of("quorum"), &KEYS, section.diagnostics));
    let mut quorum = Quorum {
        secret: secret(section),
        state_dir: PathBuf::from(STATE_DIR),
        weight: 1,
        timing,
        discovered: false,
        witness: false,
    };
    let Some(written) = written else { return (quorum, BTreeMap::new()) };
    let bounds = Duration::from_millis(1)..=Duration::from_secs(60);
    let time = |key, usual| written.duration(key, bounds.clone()).unwrap_or(usual);
    quorum.timing = Timing {
        heartbeat: time("heartbeat", timing.heartbeat),
        lease: time("lease", timing.lease),
        dead_after: time("deadAfter", timing.dead_after),
        election: time("election", timing.election),
    };
    if let Err(error) = quorum.timing.checked() {
        written.problem(error.setting, format!("{:?} {}", error.value, error.problem));
    }
    quorum.witness = written.boolean("witness").unwrap_or(false);
    quorum.weight = written.number("weight", 0, 1000).unwrap_or(1);
    if let Some(path) = path(&written, "stateDir") {
        quorum.state_dir = path;
    }
    let preferences = preferences(&written, peers, vips);
    (quorum, preferences)
}

/// Parses `prefer`: one list of host ids, or a list per VIP.
fn preferences(
    written: &Section<'_>,
    peers: Option<&Peers>,
    vips: &[IpAddr],
) -> BTreeMap<IpAddr, Vec<String>> {
    let mut found = BTreeMap::new();
    let Some(node) = written.get("prefer") else { return found };
    let ids = |section: &Section<'_>, key: &str| -> Vec<String> {
        let words = section.string_list(key);
        for Located { value, path, .. } in &words {
            let known = peers.is_none_or(|peers| {
                peers.remote.iter().chain([&peers.local]).any(|peer| peer.id == *value)
            });
            // Not an error, because the host may join later.
            if !known {
                let shown = quote(value);
                section.diagnostics.notice(path, &format!("{shown} is not a configured peer"));
            }
        }
        words.into_iter().map(|word| word.value).collect()
    };
    let Value::Map(entries) = &node.value else {
        let ids = ids(written, "prefer");
        return vips.iter().map(|vip| (*vip, ids.clone())).collect();
    };
    let keys: Vec<&str> = entries.iter().map(|entry| entry.key.as_str()).collect();
    let path = written.path_of("prefer");
    let Some(section) = Section::new(node, path, &keys, written.diagnostics) else { return found };
    for entry in entries {
        let (line, path) = (entry.line, section.path_of(&entry.key));
        let vip = Located { value: entry.key.clone(), line, path };
        let Some(vip) = address(&vip, written.diagnostics) else { continue };
        if vips.contains(&vip.value) {
            found.insert(vip.value, ids(&section, &entry.key));
        } else {
            let message = format!("{} is not one of the configured VIPs", vip.value);
            written.diagnostics.problem(line, &vip.path, message);
        }
    }
    found
}

fn secret(section: &Section<'_>) -> SecretSource {
    let insecure = section.boolean("insecurePeers").unwrap_or(false);
    let (text, file) = (section.text("secret"), path(section, "secretFile"));
    let text = text.filter(|text| !text.value.is_empty());
    match (text, file) {
        (Some(_), Some(_)) => {
            section.problem("secretFile", "conflicts with `secret`; remove one of them");
            SecretSource::Insecure
        }
        (Some(_), None) | (None, Some(_)) if insecure => {
            let message = "conflicts with `secret` and `secretFile`; remove one of them";
            section.problem("insecurePeers", message);
            SecretSource::Insecure
        }
        (Some(text), None) => match text.value.parse() {
            Ok(secrets) => SecretSource::Text(secrets),
            Err(error) => {
                let error: SecretError = error;
                let said = error.to_string();
                section.problem("secret", said.trim_start_matches("secret: ").to_owned());
                SecretSource::Insecure
            }
        },
        (None, Some(file)) => SecretSource::File(file),
        (None, None) if insecure => SecretSource::Insecure,
        (None, None) => SecretSource::Environment,
    }
}

fn path(section: &Section<'_>, key: &str) -> Option<PathBuf> {
    let text = section.text(key)?.value;
    if rules::is_absolute_path(&text) {
        return Some(PathBuf::from(text));
    }
    section.problem(key, format!("{} is invalid: expected an absolute path", quote(&text)));
    None
}

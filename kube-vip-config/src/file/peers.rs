//! Parses `localPeer` and `remotePeers`.

use std::net::IpAddr;

use anyhow::{bail, ensure};
use ipnet::IpNet;

use super::reader::{Located, Section, address};
use crate::config::Peer;
use crate::config::rules::{self, DistinctPeers};
use crate::text::quote;
use crate::text::yaml::Node;

pub(super) const KEYS: [&str; 4] = ["id", "address", "port", "podCIDR"];

pub(super) struct Peers {
    pub(super) local: Peer,
    pub(super) remote: Vec<Peer>,
}

/// Parses `localPeer` and `remotePeers`. Returns `None` after reporting an invalid or missing peer. `host` is this
/// host's name, which is its peer id if it may omit `localPeer`.
pub(super) fn read(
    section: &Section<'_>,
    vips: &[IpAddr],
    single_node: bool,
    host: &str,
) -> Option<Peers> {
    let reader = Reader { vips, single_node };
    let local = reader.local_peer(section, host);

    let remote_entries = section.list("remotePeers");
    if single_node && !remote_entries.is_empty() {
        let message = format!(
            "{} other hosts, but `singleNode: true` says there are none; \
             remove one of the two keys",
            remote_entries.len()
        );
        section.problem("remotePeers", message);
    }

    let remote = reader.remote_peers(section, remote_entries, local.as_ref())?;
    Some(Peers { local: local?, remote })
}

fn is_same_host(one: &Peer, other: &Peer) -> bool {
    one.id == other.id && one.addresses == other.addresses && one.port == other.port
}

struct Reader<'a> {
    vips: &'a [IpAddr],
    single_node: bool,
}

impl Reader<'_> {
    /// Parses `localPeer` in the top-level section. A single node, or a VRRP host without peers, may omit it and then
    /// gets the id `host`. For any other host, a missing one is reported.
    fn local_peer(&self, top: &Section<'_>, host: &str) -> Option<Peer> {
        if top.has("localPeer") {
            return self.peer(&top.child("localPeer", &KEYS)?);
        }

        let needs_no_address = self.single_node || (top.has("vrrp") && top.is_blank("remotePeers"));
        if needs_no_address {
            return Some(Peer {
                id: host.to_owned(),
                addresses: Vec::new(),
                port: Peer::DEFAULT_PORT,
                pods: Vec::new(),
            });
        }

        let message = "missing; set this host's id and address \
                       (or `singleNode: true` if there are no other hosts)";
        top.report_missing("localPeer", message);
        None
    }

    /// Parses the `entries` of `remotePeers`, each given with its key path, and skips one that repeats the `local`
    /// peer. Returns `None` after reporting any entry that is invalid or clashes with an earlier peer.
    fn remote_peers(
        &self,
        top: &Section<'_>,
        entries: Vec<(&Node, String)>,
        local: Option<&Peer>,
    ) -> Option<Vec<Peer>> {
        let mut seen = DistinctPeers::default();
        if let Some(local) = local {
            // The first peer cannot be a duplicate, so there is no error to report.
            seen.add(local, "localPeer");
        }

        let mut remote = Vec::new();
        let mut are_all_valid = true;
        for (node, path) in entries {
            let Some(entry) = Section::new(node, path, &KEYS, top.diagnostics) else {
                are_all_valid = false;
                continue;
            };
            let Some(peer) = self.peer(&entry) else {
                are_all_valid = false;
                continue;
            };

            // Hosts often share one list, so skip the local entry, as Go kube-vip does.
            if local.is_some_and(|local| is_same_host(local, &peer)) {
                continue;
            }
            if let Some((duplicate_key, message)) = seen.add(&peer, &entry.path) {
                entry.problem(duplicate_key, message);
                are_all_valid = false;
            }
            remote.push(peer);
        }

        are_all_valid.then_some(remote)
    }

    /// Parses a peer's entry. All keys are read, to report their errors, before an invalid one gives `None`.
    fn peer(&self, entry: &Section<'_>) -> Option<Peer> {
        let id = id(entry);
        let addresses = self.addresses(entry);
        let port = if entry.has("port") { entry.port("port") } else { Some(Peer::DEFAULT_PORT) };
        let pods = self.pods(entry);
        Some(Peer { id: id?, addresses: addresses?, port: port?, pods: pods? })
    }

    /// Parses `podCIDR`; `None` if any entry is invalid.
    fn pods(&self, entry: &Section<'_>) -> Option<Vec<IpNet>> {
        let words = entry.string_list("podCIDR");
        let mut pods: Vec<IpNet> = Vec::new();
        for Located { value, line, path } in &words {
            match self.pod_network(value, &pods) {
                Ok(network) => pods.push(network),
                Err(error) => {
                    entry.diagnostics.problem(*line, path, format!("{} {error}", quote(value)));
                }
            }
        }
        (pods.len() == words.len()).then_some(pods)
    }

    /// Parses one of a host's Pod CIDRs. `earlier` holds those that were listed before it. The error is worded to
    /// follow the quoted text in a message.
    fn pod_network(&self, text: &str, earlier: &[IpNet]) -> anyhow::Result<IpNet> {
        let Ok(network) = text.parse::<IpNet>() else {
            bail!("is invalid: expected a CIDR, e.g. 10.244.1.0/24");
        };
        ensure!(network == network.trunc(), "has host bits set; use {}", network.trunc());
        ensure!(network.prefix_len() != 0, "is invalid: a Pod CIDR cannot be /0");
        ensure!(!self.vips.iter().any(|vip| network.contains(vip)), "must not contain a VIP");

        let is_ipv4 = network.addr().is_ipv4();
        let is_family_taken = earlier.iter().any(|other| other.addr().is_ipv4() == is_ipv4);
        ensure!(!is_family_taken, "exceeds the limit of one Pod CIDR per IP family");
        Ok(network)
    }

    /// Parses a peer's `address`, which may be a list; `None` if it is missing or any entry is invalid.
    fn addresses(&self, entry: &Section<'_>) -> Option<Vec<IpAddr>> {
        if entry.is_blank("address") {
            entry.report_missing("address", "missing; set the host's own IP address");
            return None;
        }

        let words = entry.string_list("address");
        let parsed: Vec<Located<IpAddr>> =
            words.iter().filter_map(|word| address(word, entry.diagnostics)).collect();

        let mut accepted = Vec::new();
        for address in &parsed {
            let ip = address.value;
            match rules::peer_address(ip, &accepted, self.vips, self.single_node) {
                Some(message) => entry.diagnostics.problem(address.line, &address.path, message),
                None => accepted.push(ip),
            }
        }

        let are_all_valid = accepted.len() == words.len();
        (are_all_valid && !accepted.is_empty()).then_some(accepted)
    }
}

fn id(entry: &Section<'_>) -> Option<String> {
    let id = entry.required_text("id", "set a unique name for each host")?;
    if let Some(message) = rules::peer_id_error(&id.value) {
        entry.problem("id", message);
        return None;
    }
    Some(id.value)
}

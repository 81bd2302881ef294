//! Go kube-vip file keys that are accepted but ignored.

use super::reader::Section;
use crate::text::yaml::{Node, Value};

const NO_LEASE: &str = "Lease election needs `kube-vip manager`; plain hosts use a quorum";
const NO_BGP: &str =
    "only `kube-vip manager` supports BGP; the VIP is announced by ARP and neighbour discovery";
const NO_EQUINIX: &str = "ignored, because Equinix Metal has shut down; remove this key";

/// Each ignored key with its notice.
const KEYS: [(&str, &str); 13] = [
    ("addPeersAsBackends", "ignored; list the peers under `backends`"),
    ("vipCidr", "ignored; the VIP is always assigned as /32 or /128"),
    ("enableLeaderElection", NO_LEASE),
    ("leaseDuration", NO_LEASE),
    ("renewDeadline", NO_LEASE),
    ("retryPeriod", NO_LEASE),
    ("enableLoadBalancer", "ignored; entries under `loadBalancers` are always enabled"),
    ("enableBGP", NO_BGP),
    ("bgpConfig", NO_BGP),
    ("bgpPeerConfig", NO_BGP),
    ("enablePacket", NO_EQUINIX),
    ("packetAPIKey", NO_EQUINIX),
    ("packetProject", NO_EQUINIX),
];

pub(super) fn keys() -> impl Iterator<Item = &'static str> {
    KEYS.iter().map(|(key, _)| *key)
}

/// Adds a notice for each ignored key that is set. Values are omitted, because some are secrets.
pub(super) fn report_ignored_keys(section: &Section<'_>) {
    for (key, why) in &KEYS {
        if section.get(key).is_some_and(|node| !is_zero(node)) {
            section.diagnostics.notice(&section.path_of(key), why);
        }
    }
}

/// Whether a node is a Go zero value, which Go kube-vip's `sample config` writes for unset keys.
fn is_zero(node: &Node) -> bool {
    match &node.value {
        Value::Null => true,
        Value::Bool(value) => !value,
        Value::Int(value) => *value == 0,
        Value::Float(value) => *value == 0.0,
        Value::Text(text) => text.is_empty(),
        Value::List(list) => list.iter().all(is_zero),
        Value::Map(map) => map.iter().all(|entry| is_zero(&entry.value)),
    }
}

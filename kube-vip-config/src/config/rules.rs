//! Validation rules shared by all configuration sources. Each returns an error message with a remedy, or `None`.
//!
//! The file reader applies them per value, to report line numbers. [`Config::checked`](super::Config::checked)
//! applies them to a configuration built in code.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use ipnet::IpNet;
use kube_vip_common::lease::LEASES;
use kube_vip_common::table::MAX_MEMBERS;

use super::{LoadBalancer, Peer};
use crate::text::quote;

pub(crate) const ANNOUNCE_INTERVALS: RangeInclusive<Duration> =
    Duration::from_millis(100)..=Duration::from_secs(3600);
pub(crate) const CHECK_PERIODS: RangeInclusive<Duration> =
    Duration::from_millis(100)..=Duration::from_secs(3600);

/// Lower ports are reserved for system services.
pub(crate) const MIN_HEALTH_PORT: u32 = 1024;

/// The maximum length of a DNS name, and so of a Node name (RFC 1123 §2.1, RFC 1035 §2.3.4).
const MAX_ID_LEN: usize = 253;

const LINK_LOCAL: &str = "is a link-local address; use a global or unique local one (fd00::/8)";

/// Whether an address is in 169.254.0.0/16 or `fe80::/10`.
pub fn is_link_local(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(v4) => v4.is_link_local(),
        IpAddr::V6(v6) => v6.is_unicast_link_local(),
    }
}

/// Whether an interface's prefix is a subnet that can contain peers and VIPs.
pub fn is_network(net: &IpNet) -> bool {
    net.prefix_len() < net.max_prefix_len()
        && !net.addr().is_loopback()
        && !is_link_local(net.addr())
}

/// Returns the reason why `address` can never be a VIP, as a word such as "loopback". It does not check for the IPv4
/// broadcast address.
pub fn unfit_as_vip(address: IpAddr) -> Option<&'static str> {
    match address {
        _ if address.is_loopback() => Some("loopback"),
        _ if address.is_multicast() => Some("multicast"),
        _ if address.is_unspecified() => Some("unspecified"),
        _ if is_link_local(address) => Some("link-local"),
        _ => None,
    }
}

/// Returns an error message if an address is IPv4-mapped or not unicast. `text` is the address as the user wrote it.
pub(crate) fn unicast(address: IpAddr, text: &str) -> Option<String> {
    let canonical = address.to_canonical();
    if canonical != address {
        return Some(format!("{} is an IPv4-mapped IPv6 address; use {canonical}", quote(text)));
    }

    let kind = match address {
        _ if address.is_unspecified() => "the unspecified address",
        _ if address.is_multicast() => "a multicast address",
        IpAddr::V4(v4) if v4.is_broadcast() => "the broadcast address",
        _ => return None,
    };
    Some(format!("{} is {kind}; expected a unicast address", quote(text)))
}

/// Returns an error message if an address is of a type that cannot be a VIP.
pub(crate) fn vip(address: IpAddr) -> Option<String> {
    let kind = unfit_as_vip(address)?;
    Some(format!("{address} is a {kind} address; use an unused address in the hosts' subnet"))
}

/// Returns an error message if there are more VIPs than the data plane has ownership records for.
pub(crate) fn vip_count(count: usize) -> Option<String> {
    (count > LEASES).then(|| format!("too many VIPs: {count} (maximum {LEASES})"))
}

/// Returns an error message if a peer's id is empty, too long, or has whitespace or control characters.
pub(crate) fn peer_id_error(id: &str) -> Option<String> {
    let is_bad = |c: char| c.is_whitespace() || c.is_control();
    (id.is_empty() || id.len() > MAX_ID_LEN || id.contains(is_bad)).then(|| {
        format!("{} is invalid: expected up to {MAX_ID_LEN} bytes without spaces", quote(id))
    })
}

/// Returns an error message if a peer's address is a VIP, IPv6 link-local, or among the peer's `earlier` addresses. A
/// loopback address is valid only on a `single_node`, which has no peers that need to reach it.
pub(crate) fn peer_address(
    address: IpAddr,
    earlier: &[IpAddr],
    vips: &[IpAddr],
    single_node: bool,
) -> Option<String> {
    let why = if vips.contains(&address) {
        "is a VIP; use the host's own address"
    } else if address.is_loopback() && !single_node {
        "is a loopback address; use an address that peers can reach"
    } else if address.is_ipv6() && is_link_local(address) {
        LINK_LOCAL
    } else if earlier.contains(&address) {
        "is listed twice; remove one"
    } else {
        return None;
    };
    Some(format!("{address} {why}"))
}

/// Detects duplicate peer ids and addresses, by mapping each to the key path of its first use.
#[derive(Default)]
pub(crate) struct DistinctPeers {
    ids: BTreeMap<String, String>,
    addresses: BTreeMap<IpAddr, String>,
}

impl DistinctPeers {
    /// Remembers the id and addresses of the peer at the key `path`. If an earlier peer has one of them too, returns
    /// the name of that field and an error message.
    pub(crate) fn add(&mut self, peer: &Peer, path: &str) -> Option<(&'static str, String)> {
        let duplicate = self.find_duplicate(peer);

        self.ids.entry(peer.id.clone()).or_insert_with(|| path.to_owned());
        for address in &peer.addresses {
            self.addresses.entry(*address).or_insert_with(|| path.to_owned());
        }
        duplicate
    }

    /// If an earlier peer has the same id or one of the same addresses, returns that key and an error message.
    fn find_duplicate(&self, peer: &Peer) -> Option<(&'static str, String)> {
        if let Some(other_peer) = self.ids.get(&peer.id) {
            let id = quote(&peer.id);
            let message =
                format!("{id} is already the id of {other_peer}; peer ids must be unique");
            return Some(("id", message));
        }

        for address in &peer.addresses {
            if let Some(other_peer) = self.addresses.get(address) {
                let message = format!(
                    "{address} is already used by {other_peer}; peer addresses must be unique"
                );
                return Some(("address", message));
            }
        }
        None
    }
}

/// The reason why a backend cannot have this address, or `None` if it can. The text continues a sentence that starts
/// with the address.
pub(crate) fn backend_address_error(address: IpAddr, vips: &[IpAddr]) -> Option<&'static str> {
    if address.is_loopback() {
        Some(
            "is a loopback address, unreachable for external traffic; use the host's address, or type tcp with `forwardingMethod: proxy`",
        )
    } else if address.is_ipv6() && is_link_local(address) {
        Some(LINK_LOCAL)
    } else if vips.contains(&address) {
        Some("is a VIP; use the backend's own address")
    } else {
        None
    }
}

/// Returns an error message if a load balancer has more backends than the limit, or than its hash table has slots.
pub(crate) fn backend_count_error(balancer: &LoadBalancer) -> Option<String> {
    let count = balancer.backends.len();
    // The backends are the members of the hash table.
    if count > MAX_MEMBERS {
        return Some(format!("too many backends: {count} (maximum {MAX_MEMBERS})"));
    }

    let slots = balancer.table_size.slots();
    (count > slots as usize).then(|| {
        format!(
            "{count} backends, but the table has {slots} slots: some would never be chosen; \
             set `tableSize` to 100 slots per backend or more"
        )
    })
}

/// Warnings for a backend list that is valid but probably a mistake: it is empty, all its weights are 0, or it has no
/// backend of a VIP's IP family.
pub(crate) fn backend_notices(balancer: &LoadBalancer, all_vips: &[IpAddr]) -> Vec<String> {
    let backends = &balancer.backends;
    if backends.is_empty() {
        return vec!["no backends configured; connections will be refused".to_owned()];
    }

    let mut notices = Vec::new();
    if backends.iter().all(|backend| backend.weight == 0) {
        notices.push("all backends have weight 0; connections will be refused".to_owned());
    }

    if balancer.bind_to_vip {
        let served_vips = balancer.vips.as_deref().unwrap_or(all_vips);
        for vip in served_vips {
            if !backends.iter().any(|backend| backend.address.is_ipv4() == vip.is_ipv4()) {
                let family = if vip.is_ipv4() { "IPv4" } else { "IPv6" };
                notices.push(format!("no {family} backend; connections to {vip} will be refused"));
            }
        }
    }
    notices
}

pub(crate) fn is_absolute_path(text: &str) -> bool {
    text.starts_with('/') && !text.contains(char::is_control)
}

/// Returns an error message unless `text` is an absolute path. The path need not exist: a missing cgroup is detected on
/// use, and is not fatal.
pub(crate) fn cgroup_root(text: &str) -> Option<String> {
    (!is_absolute_path(text)).then(|| {
        format!(
            "{} is invalid: expected an absolute path to the host's cgroup2 mount, \
             e.g. /sys/fs/cgroup",
            quote(text)
        )
    })
}

/// The error message for a duration `text` that is malformed or outside `bounds`.
pub(crate) fn invalid_duration(text: &str, bounds: &RangeInclusive<Duration>) -> String {
    let min = format_duration(*bounds.start());
    let max = format_duration(*bounds.end());
    format!("{} is invalid: expected a duration from {min} to {max}, e.g. 3s or 500ms", quote(text))
}

/// Formats a duration in the largest unit that divides it: hours, minutes, seconds or milliseconds.
pub(super) fn format_duration(duration: Duration) -> String {
    let millis = duration.as_millis();
    for (unit, unit_millis) in [("h", 3_600_000), ("m", 60_000), ("s", 1_000)] {
        if millis >= unit_millis && millis.is_multiple_of(unit_millis) {
            return format!("{}{unit}", millis / unit_millis);
        }
    }
    format!("{millis}ms")
}

//! What values may be, whatever their source. Each rule returns its refusal, with the way out.
//!
//! The file's reader applies them value by value, so that it can name lines; [`Config::checked`](super::Config::checked)
//! applies them to a configuration that a program has put together.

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

/// Below are the ports of the system's own services.
pub(crate) const LOWEST_PAGE_PORT: u32 = 1024;

/// Of a DNS name, as nodes of Kubernetes have (RFC 1123 §2.1 with RFC 1035 §2.3.4).
const LONGEST_ID: usize = 253;

const LINK_LOCAL: &str = "is a link-local address; write a global or unique local one (fd00::/8)";

/// Whether an address is in 169.254.0.0/16 or `fe80::/10`.
pub fn is_link_local(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(v4) => v4.is_link_local(),
        IpAddr::V6(v6) => v6.is_unicast_link_local(),
    }
}

/// Whether an interface's prefix has room for other hosts and for VIPs.
pub fn is_network(net: &IpNet) -> bool {
    net.prefix_len() < net.max_prefix_len()
        && !net.addr().is_loopback()
        && !is_link_local(net.addr())
}

/// The kind of an address that can be no VIP on any host.
pub fn unfit_as_vip(address: IpAddr) -> Option<&'static str> {
    match address {
        _ if address.is_loopback() => Some("loopback"),
        _ if address.is_multicast() => Some("multicast"),
        _ if address.is_unspecified() => Some("unspecified"),
        _ if is_link_local(address) => Some("link-local"),
        _ => None,
    }
}

/// Any address; `text` is its spelling.
pub(crate) fn unicast(address: IpAddr, text: &str) -> Option<String> {
    let canonical = address.to_canonical();
    if canonical != address {
        return Some(format!(
            "{} is an IPv4 address in IPv6 clothes; write {canonical}",
            quote(text)
        ));
    }
    let kind = match address {
        _ if address.is_unspecified() => "the unspecified address",
        _ if address.is_multicast() => "a multicast address",
        IpAddr::V4(v4) if v4.is_broadcast() => "the broadcast address",
        _ => return None,
    };
    Some(format!("{} is {kind}; write the address of one host", quote(text)))
}

pub(crate) fn vip(address: IpAddr) -> Option<String> {
    let kind = unfit_as_vip(address)?;
    Some(format!(
        "{address} is a {kind} address; a virtual IP is a free address of the hosts' network"
    ))
}

pub(crate) fn vip_count(count: usize) -> Option<String> {
    (count > LEASES).then(|| format!("{count} addresses; {LEASES} is the most"))
}

pub(crate) fn peer_id(id: &str) -> Option<String> {
    let is_bad = |c: char| c.is_whitespace() || c.is_control();
    (id.is_empty() || id.len() > LONGEST_ID || id.contains(is_bad)).then(|| {
        format!("{} is not an id; take up to {LONGEST_ID} bytes without spaces", quote(id))
    })
}

/// `earlier` are the addresses that the same peer has before this one.
pub(crate) fn peer_address(
    address: IpAddr,
    earlier: &[IpAddr],
    vips: &[IpAddr],
    single_node: bool,
) -> Option<String> {
    let why = if vips.contains(&address) {
        "is a VIP; write the host's own address, the VIP moves between hosts"
    } else if address.is_loopback() && !single_node {
        "is a loopback address; write the one other hosts reach this host at"
    } else if address.is_ipv6() && is_link_local(address) {
        LINK_LOCAL
    } else if earlier.contains(&address) {
        "is there twice; write it once"
    } else {
        return None;
    };
    Some(format!("{address} {why}"))
}

/// The ids and addresses of the peers so far, each with the key of its peer.
#[derive(Default)]
pub(crate) struct DistinctPeers {
    ids: BTreeMap<String, String>,
    addresses: BTreeMap<IpAddr, String>,
}

impl DistinctPeers {
    /// Adds a peer. Returns the field that it shares with an earlier peer, and the refusal.
    pub(crate) fn add(&mut self, peer: &Peer, path: &str) -> Option<(&'static str, String)> {
        let id = self.ids.get(&peer.id).map(|other| {
            ("id", format!("{} is the id of {other} too; give each host its own", quote(&peer.id)))
        });
        let address = peer.addresses.iter().find_map(|address| {
            let other = self.addresses.get(address)?;
            Some((
                "address",
                format!("{address} is an address of {other} too; each host has its own"),
            ))
        });
        self.ids.entry(peer.id.clone()).or_insert_with(|| path.to_owned());
        for address in &peer.addresses {
            self.addresses.entry(*address).or_insert_with(|| path.to_owned());
        }
        id.or(address)
    }
}

/// The refusal follows the address in a sentence.
pub(crate) fn backend_address(address: IpAddr, vips: &[IpAddr]) -> Option<&'static str> {
    if address.is_loopback() {
        Some("is a loopback address, which no packet from outside may go to; write the host's own")
    } else if address.is_ipv6() && is_link_local(address) {
        Some(LINK_LOCAL)
    } else if vips.contains(&address) {
        Some("is a VIP; write the address of the host that serves")
    } else {
        None
    }
}

pub(crate) fn backend_count(balancer: &LoadBalancer) -> Option<String> {
    let (count, slots) = (balancer.backends.len(), balancer.table_size.slots());
    if count > MAX_MEMBERS {
        return Some(format!("{count} backends; one load balancer has at most {MAX_MEMBERS}"));
    }
    (count > slots as usize).then(|| {
        format!(
            "{count} backends, but the table has {slots} slots: some would never be chosen; \
             set `tableSize` to 100 slots per backend or more"
        )
    })
}

/// Notices on a list of backends that works and is probably not meant.
pub(crate) fn backend_notices(balancer: &LoadBalancer, vips: &[IpAddr]) -> Vec<String> {
    let backends = &balancer.backends;
    if backends.is_empty() {
        return vec!["there are none; clients are refused until there are".to_owned()];
    }
    let mut notices = Vec::new();
    if backends.iter().all(|backend| backend.weight == 0) {
        notices.push("all have weight 0; clients are refused until one has more".to_owned());
    }
    for vip in vips.iter().filter(|_| balancer.bind_to_vip) {
        if !backends.iter().any(|backend| backend.address.is_ipv4() == vip.is_ipv4()) {
            let family = if vip.is_ipv4() { "IPv4" } else { "IPv6" };
            notices.push(format!("none has an {family} address; clients of {vip} are refused"));
        }
    }
    notices
}

pub(crate) fn is_absolute_path(text: &str) -> bool {
    text.starts_with('/') && !text.contains(char::is_control)
}

/// Whether a cgroup is there is seen when it is needed: without one the host does without.
pub(crate) fn cgroup_root(text: &str) -> Option<String> {
    (!is_absolute_path(text)).then(|| {
        format!(
            "{} is not an absolute path; write where the host's cgroup2 hierarchy is mounted, \
             like /sys/fs/cgroup",
            quote(text)
        )
    })
}

/// The refusal of a time, spelt `text`, that is not within `bounds`.
pub(crate) fn no_time_within(text: &str, bounds: &RangeInclusive<Duration>) -> String {
    let (least, most) = (in_words(*bounds.start()), in_words(*bounds.end()));
    format!("{} is not a time from {least} to {most}; write one like 3s or 500ms", quote(text))
}

/// In the unit that needs the fewest digits.
pub(super) fn in_words(duration: Duration) -> String {
    let millis = duration.as_millis();
    let units = [(3_600_000, "h"), (60_000, "m"), (1_000, "s")];
    let unit = units.into_iter().find(|(size, _)| millis >= *size && millis.is_multiple_of(*size));
    let (size, name) = unit.unwrap_or((1, "ms"));
    format!("{}{name}", millis / size)
}

//! Parses a Service's DHCP and VLAN annotations.

use std::net::IpAddr;

use kube_vip_kubernetes::services::{Name, Service};

use crate::config::{ServiceCondition, Vlan};
use crate::plan::features::annotation::{invalid, parse};
use crate::sources::kubernetes::addresses::has_family_of;
use crate::sources::kubernetes::quota::annotated_addresses;
use crate::text::{is_dns_name, words};
use crate::view::Mac;

/// `IFNAMSIZ` without the terminator.
const MAX_LINK_NAME: usize = 15;

/// A Service's DHCP parameters.
#[derive(Clone, Debug, Default)]
pub(in super::super) struct DhcpRequest {
    /// The requested addresses. `0.0.0.0` and `::` are placeholders for leased ones.
    pub(super) addresses: Vec<IpAddr>,
    /// With DDNS, the name to lease addresses for; replaces `addresses`.
    pub(super) dns_name: Option<String>,
    pub(super) link: String,
    pub(super) mac: Option<Mac>,
    pub(super) client_id: String,
    pub(super) hostname: String,
    pub(super) hints: Vec<IpAddr>,
    pub(super) rp_filter: Option<u8>,
}

/// Whether a Service may use DHCP or a VLAN.
pub(in super::super) fn may_use_dhcp_or_vlan(service: &Service) -> bool {
    ["ddns", "serviceVLAN"].iter().any(|key| service.annotations.get(key).is_some())
        || address_words(service).any(is_unspecified)
}

/// Returns the addresses or DNS names that a Service requests, unparsed: those in its `loadbalancerIPs` annotation, or
/// else `spec.loadBalancerIP`.
fn address_words(service: &Service) -> impl Iterator<Item = &str> {
    let is_annotated = annotated_addresses(service).next().is_some();
    let in_spec = if is_annotated { None } else { service.address.as_deref() };
    annotated_addresses(service).chain(in_spec)
}

fn address(word: &str) -> Option<IpAddr> {
    let address: IpAddr = word.parse().ok()?;
    Some(address.to_canonical())
}

/// Whether `word` is the address `0.0.0.0` or `::`, in any spelling.
fn is_unspecified(word: &str) -> bool {
    // The first character rules out most words without parsing them.
    word.starts_with(['0', ':']) && address(word).is_some_and(|address| address.is_unspecified())
}

/// Parses `words` as IP addresses. Returns `None` if one is invalid, or if two have the same IP version.
fn one_address_per_version<'a>(words: impl Iterator<Item = &'a str>) -> Option<Vec<IpAddr>> {
    let mut addresses = Vec::new();
    for word in words {
        let address = address(word)?;
        if has_family_of(&addresses, address) {
            return None;
        }
        addresses.push(address);
    }
    Some(addresses)
}

/// Parses a Service's request for DHCP leases, or returns `None` if it makes none. It asks for one with the address
/// `0.0.0.0` or `::`, or with a DNS name and the `ddns` annotation.
pub(in super::super) fn dhcp(
    name: &Name,
    service: &Service,
) -> Result<Option<DhcpRequest>, ServiceCondition> {
    let words: Vec<&str> = address_words(service).collect();
    let has_ddns_name =
        service.annotations.is_on("ddns") && words.iter().any(|word| address(word).is_none());
    if !has_ddns_name && !words.iter().copied().any(is_unspecified) {
        return Ok(None);
    }

    // The annotation `requestedIP` names the addresses to ask the DHCP server for.
    let expected = "at most one address per IP version";
    let hints =
        parse(service, "requestedIP", expected, |text| one_address_per_version(words::list(text)))?;

    let mut request =
        if has_ddns_name { ddns_request(&words)? } else { macvlan_request(name, service, &words)? };
    request.hints = hints.unwrap_or_default();
    Ok(Some(request))
}

/// Builds the request to lease addresses for a DNS name. Fails unless that name is all that `words`, the Service's
/// requested addresses, contain.
fn ddns_request(words: &[&str]) -> Result<DhcpRequest, ServiceCondition> {
    if let &[name] = words
        && is_dns_name(name)
    {
        return Ok(DhcpRequest { dns_name: Some(name.to_owned()), ..DhcpRequest::default() });
    }
    Err(invalid_addresses(words, "a single DNS name, because kube-vip.io/ddns is set"))
}

/// Builds the DHCP request of a Service that leases its addresses on a macvlan interface, from its annotations. Among
/// its `requested_addresses`, `0.0.0.0` and `::` stand for leases.
fn macvlan_request(
    name: &Name,
    service: &Service,
    requested_addresses: &[&str],
) -> Result<DhcpRequest, ServiceCondition> {
    let hostname = parse(service, "loadbalancerHostname", "a host name like web", host_name)?;
    let default_hostname = if service.annotations.is_on("ddns") { &*name.name } else { "" };

    let expected = "up to 15 letters, digits, dots, dashes or underscores";
    let link = parse(service, "macvlanName", expected, link_name)?;

    let Some(addresses) = one_address_per_version(requested_addresses.iter().copied()) else {
        return Err(invalid_addresses(
            requested_addresses,
            "at most one address per IP version with DHCP",
        ));
    };

    Ok(DhcpRequest {
        addresses,
        // The default name has the first eight characters of the UID.
        link: link.unwrap_or_else(|| format!("vip-{:.8}", service.uid)),
        mac: parse(service, "hwaddr", "a unicast MAC address like 00:00:6c:12:34:56", unicast_mac)?,
        // Only an annotated host name is also the client ID.
        client_id: hostname.unwrap_or_default().to_owned(),
        hostname: hostname.unwrap_or(default_hostname).to_owned(),
        rp_filter: parse(service, "rp_filter", "0, 1 or 2", rp_filter_mode)?,
        ..DhcpRequest::default()
    })
}

fn invalid_addresses(words: &[&str], expected: &str) -> ServiceCondition {
    invalid("loadbalancerIPs", &words.join(","), expected)
}

fn host_name(text: &str) -> Option<&str> {
    is_dns_name(text).then_some(text)
}

fn unicast_mac(text: &str) -> Option<Mac> {
    let mac = Mac::parse(text)?;
    let Mac(octets) = mac;
    let is_multicast = octets[0] & 1 != 0;
    if is_multicast || mac == Mac::default() { None } else { Some(mac) }
}

fn rp_filter_mode(text: &str) -> Option<u8> {
    text.parse().ok().filter(|mode| *mode <= 2)
}

/// Parses a Service's `serviceVLAN` annotation, if it has one, into the VLAN interface's name and its settings.
pub(in super::super) fn vlan(
    service: &Service,
) -> Result<Option<(String, Vlan)>, ServiceCondition> {
    let expected =
        "PARENT.ID like eth0.10, with an ID from 1 to 4094 and at most 15 characters in all";
    parse(service, "serviceVLAN", expected, parse_vlan)
}

/// Parses `PARENT.ID`, such as `eth0.10`, into the VLAN interface's name and its settings.
fn parse_vlan(text: &str) -> Option<(String, Vlan)> {
    let (parent, id) = text.rsplit_once('.')?;
    let id = id.parse().ok().filter(|id| (1..=4094).contains(id))?;

    let link = link_name(&format!("{parent}.{id}"))?;
    let vlan = Vlan { parent: link_name(parent)?, id, ..Vlan::default() };
    Some((link, vlan))
}

/// Validates an interface name. `all` and `default` are reserved in `/proc/sys/net`.
fn link_name(text: &str) -> Option<String> {
    let is_reserved = ["", ".", "..", "all", "default"].contains(&text);
    if is_reserved || text.len() > MAX_LINK_NAME {
        return None;
    }

    let is_valid = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte));
    is_valid.then(|| text.to_owned())
}

//! Reads the matches and targets of iptables, which look the same in its legacy and nftables backends.
//!
//! Offsets are those of the structures in `include/uapi/linux/netfilter/xt_*.h`.

use std::ffi::CStr;
use std::ops::RangeInclusive;

use super::fields::Field;
use crate::view::firewall::{Action, Region, Selector, Sources};

/// The size of `struct xt_entry_match` and `struct xt_entry_target`.
const HEADER: usize = 32;

/// Matches that do not look at the destination.
const NEUTRAL_MATCHES: [&str; 14] = [
    "connmark", "hl", "icmp", "icmp6", "length", "limit", "mac", "mark", "physdev", "pkttype",
    "rpfilter", "rt", "state", "ttl",
];

/// Parses a legacy rule's `struct ipt_ip` or `ip6t_ip6`, and the matches and the target that follow its header. The
/// caller must add a standard target's verdict.
pub(in crate::linux::netfilter) fn parse_entry(
    ip: &[u8],
    mut extensions: &[u8],
    is_ipv4: bool,
) -> Option<Selector> {
    let mut selector = parse_addresses(ip, is_ipv4)?;
    loop {
        // A header has a 16-bit size, and then the name.
        let size = short(extensions, 0)?;
        let (extension, rest) = extensions.split_at_checked(size.into())?;
        let name = CStr::from_bytes_until_nul(extension.get(2..)?).ok()?.to_str().ok()?;
        let info = extension.get(HEADER..)?;

        let is_target = rest.is_empty();
        if is_target {
            add_target(&mut selector, name, info);
            return Some(selector);
        }
        add_match(&mut selector, name, info);
        extensions = rest;
    }
}

/// Reads the addresses and the protocol that a `struct ipt_ip` or `ip6t_ip6` selects.
fn parse_addresses(ip: &[u8], is_ipv4: bool) -> Option<Selector> {
    const INVERTED_SOURCE: u8 = 0x08;
    const INVERTED_DESTINATION: u8 = 0x10;
    const INVERTED_PROTOCOL: u8 = 0x40;

    let field = if is_ipv4 { Field::Address4 } else { Field::Address6 };
    let protocol_offset = if is_ipv4 { 80 } else { 128 };
    let inversion_offset = if is_ipv4 { 83 } else { 132 };
    let protocol = short(ip, protocol_offset)? as u8;
    let inverted = *ip.get(inversion_offset)?;

    // The structure begins with the source, the destination, and a mask for each.
    let mut fields = ip.chunks(field.length());
    let destination = fields.nth(1)?;
    let source_mask = fields.next()?;
    let destination_mask = fields.next()?;

    let mut selector = Selector::default();
    selector.is_conditional = is_set(ip);
    if is_set(source_mask) {
        let is_inverted = inverted & INVERTED_SOURCE != 0;
        selector.sources = if is_inverted { Sources::Unlisted } else { Sources::Listed };
    }

    let mut region = Region::default();
    if is_set(destination_mask) {
        field.limit(&mut region, destination, destination, destination_mask);
        selector.is_negated = inverted & INVERTED_DESTINATION != 0;
    }
    if protocol != 0 && inverted & INVERTED_PROTOCOL == 0 {
        region.protocols = Some(protocol..=protocol);
    }
    selector.destinations.push([region].into());
    Some(selector)
}

pub(super) fn add_match(selector: &mut Selector, name: &str, info: &[u8]) {
    if name == "comment" {
        return;
    }
    selector.is_conditional = true;

    let is_understood = match name {
        "conntrack" => add_conntrack(selector, info).is_some(),
        "set" => add_set(selector, info).is_some(),
        "tcp" | "udp" | "multiport" => add_ports(selector, name, info).is_some(),
        _ => NEUTRAL_MATCHES.contains(&name),
    };
    selector.is_opaque |= !is_understood;
    selector.reads_source_mac |= name == "mac";
    selector.may_mean_host |= matches!(name, "addrtype" | "socket");
}

pub(super) fn add_target(selector: &mut Selector, name: &str, info: &[u8]) {
    const CT_NOTRACK: u16 = 1;
    const CT_HELPER_OFFSET: usize = 12;

    selector.is_opaque |= name == "NFQUEUE";
    selector.action = match name {
        "LOG" | "NFLOG" | "TRACE" => Action::None,
        "REJECT" => Action::Deny,
        "NFQUEUE" => Action::Branch,
        "NOTRACK" => Action::DisableTracking,
        "CT" if short(info, 0).is_some_and(|flags| flags & CT_NOTRACK != 0) => {
            Action::DisableTracking
        }
        "CT" if info.get(CT_HELPER_OFFSET).is_some_and(|byte| *byte != 0) => Action::AssignHelper,
        _ => Action::Change,
    };
}

/// Adds the destination ports of a `struct xt_tcp`, `xt_udp` or `xt_multiport_v1`. `None` if they are inverted.
fn add_ports(selector: &mut Selector, name: &str, info: &[u8]) -> Option<()> {
    const INVERTED: u8 = 2;
    const SOURCE_PORTS: u8 = 0;
    // The offsets of the inversion flags.
    const TCP_INVERSION: usize = 11;
    const UDP_INVERSION: usize = 8;
    const MULTIPORT_INVERSION: usize = 47;
    // The offsets of the range of destination ports, for both TCP and UDP.
    const FIRST_PORT: usize = 4;
    const LAST_PORT: usize = 6;

    let ranges = match name {
        "tcp" if info.get(TCP_INVERSION)? & INVERTED == 0 => {
            vec![short(info, FIRST_PORT)?..=short(info, LAST_PORT)?]
        }
        "udp" if info.get(UDP_INVERSION)? & INVERTED == 0 => {
            vec![short(info, FIRST_PORT)?..=short(info, LAST_PORT)?]
        }
        "multiport" if *info.first()? == SOURCE_PORTS => return Some(()),
        "multiport" if *info.get(MULTIPORT_INVERSION)? == 0 => listed_ports(info)?,
        _ => return None,
    };
    if ranges.contains(&(0..=u16::MAX)) {
        return Some(());
    }

    let mut regions = Vec::new();
    for range in ranges {
        let mut region = Region::default();
        region.ports = Some(range);
        regions.push(region);
    }
    selector.destinations.push(regions.into());
    Some(())
}

/// The ports of a `struct xt_multiport_v1`, which has their count at offset 1, the ports at 2, and range flags at 32.
fn listed_ports(info: &[u8]) -> Option<Vec<RangeInclusive<u16>>> {
    let mut ranges = Vec::new();
    for index in 0..usize::from(*info.get(1)?) {
        let begins_range = *info.get(32 + index)? != 0;
        let last = index + usize::from(begins_range);
        ranges.push(short(info, 2 + 2 * index)?..=short(info, 2 + 2 * last)?);
    }
    Some(ranges)
}

/// `struct xt_set_info`. `None` unless the ipset is one of source addresses.
fn add_set(selector: &mut Selector, info: &[u8]) -> Option<()> {
    const INVERTED: u8 = 1;
    const FIRST_IS_SOURCE: u8 = 2;

    let [_, _, dimensions, flags] = *info.first_chunk()?;
    if dimensions != 1 || flags & FIRST_IS_SOURCE == 0 {
        return None;
    }
    selector.sources = if flags & INVERTED == 0 { Sources::Listed } else { Sources::Unlisted };
    Some(())
}

/// Adds what a `struct xt_conntrack_mtinfo3` tests: the NAT state, and the destination from before NAT.
fn add_conntrack(selector: &mut Selector, info: &[u8]) -> Option<()> {
    const ORIGINAL_ADDRESS: u16 = 1 << 3;
    const ORIGINAL_PORT: u16 = 1 << 9;
    const STATE_DNAT: u16 = 1 << 7;

    // The offsets of the structure's fields.
    const ORIGDST_ADDR: usize = 32;
    const ORIGDST_MASK: usize = 48;
    const ORIGDST_PORT: usize = 140;
    const MATCH_FLAGS: usize = 146;
    const INVERT_FLAGS: usize = 148;
    const STATE_MASK: usize = 150;
    const ORIGDST_PORT_HIGH: usize = 156;

    let flags = short(info, MATCH_FLAGS)?;
    let inverted = short(info, INVERT_FLAGS)?;
    let states = short(info, STATE_MASK)?;
    selector.reads_nat_status |= states & STATE_DNAT != 0;
    if flags & (ORIGINAL_ADDRESS | ORIGINAL_PORT) == 0 {
        return Some(());
    }

    selector.reads_original = true;
    selector.is_negated |= inverted & (ORIGINAL_ADDRESS | ORIGINAL_PORT) != 0;

    let mut region = Region::default();
    if flags & ORIGINAL_ADDRESS != 0 {
        let address = &info[ORIGDST_ADDR..][..16];
        let mask = &info[ORIGDST_MASK..][..16];
        // The structure does not name its family. A prefix of at most 32 bits is taken for IPv4.
        let field = if is_set(&address[4..]) { Field::Address6 } else { Field::Address4 };
        field.limit(&mut region, address, address, mask);
    }
    if flags & ORIGINAL_PORT != 0 {
        region.ports = Some(short(info, ORIGDST_PORT)?..=short(info, ORIGDST_PORT_HIGH)?);
    }
    selector.destinations.push([region].into());
    Some(())
}

fn is_set(bytes: &[u8]) -> bool {
    bytes.iter().any(|byte| *byte != 0)
}

fn short(bytes: &[u8], offset: usize) -> Option<u16> {
    Some(u16::from_ne_bytes(*bytes.get(offset..)?.first_chunk()?))
}

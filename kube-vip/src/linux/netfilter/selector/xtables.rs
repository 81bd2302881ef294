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
    // A structure of only zeros matches every packet.
    selector.is_conditional = has_nonzero_byte(ip);
    // The rule applies only to the sources that it lists, or, if inverted, only to all others.
    if has_nonzero_byte(source_mask) {
        let is_inverted = inverted & INVERTED_SOURCE != 0;
        selector.sources = if is_inverted { Sources::Unlisted } else { Sources::Listed };
    }

    // The rule's destinations form a single region: a range of addresses and of protocols, at first unrestricted.
    let mut region = Region::default();
    if has_nonzero_byte(destination_mask) {
        field.restrict_to_prefix(&mut region, destination, destination_mask);
        selector.is_negated = inverted & INVERTED_DESTINATION != 0;
    }
    if protocol != 0 && inverted & INVERTED_PROTOCOL == 0 {
        region.protocols = Some(protocol..=protocol);
    }
    selector.destinations.push([region].into());
    Some(selector)
}

/// Adds what an iptables match (`-m name`) tests to `selector`, the summary of its rule. `info` is the match's kernel
/// structure.
///
/// A match that is not understood marks the selector as opaque, meaning that it describes the rule only in part.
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
    // These two can select packets for any of the host's own addresses.
    selector.may_mean_host |= matches!(name, "addrtype" | "socket");
}

/// Records what an iptables target (`-j name`) does in `selector`, the summary of its rule. `info` is the target's
/// kernel structure. An unknown target is assumed to change the packet.
pub(super) fn add_target(selector: &mut Selector, name: &str, info: &[u8]) {
    const CT_NOTRACK: u16 = 1;
    const CT_HELPER_OFFSET: usize = 12;

    // With `NFQUEUE`, a process decides, so the rule alone does not tell the outcome.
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

    let range = || Some(short(info, FIRST_PORT)?..=short(info, LAST_PORT)?);
    let ranges = match name {
        "tcp" if info.get(TCP_INVERSION)? & INVERTED == 0 => vec![range()?],
        "udp" if info.get(UDP_INVERSION)? & INVERTED == 0 => vec![range()?],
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

/// Reads the ports and port ranges of a `struct xt_multiport_v1`.
fn listed_ports(info: &[u8]) -> Option<Vec<RangeInclusive<u16>>> {
    // The offsets of the structure's fields.
    const COUNT: usize = 1;
    const PORTS: usize = 2;
    const RANGE_FLAGS: usize = 32;

    let mut ranges = Vec::new();
    for index in 0..usize::from(*info.get(COUNT)?) {
        // A port whose flag is set begins a range that ends at the next port in the list.
        let begins_range = *info.get(RANGE_FLAGS + index)? != 0;
        let last_index = if begins_range { index + 1 } else { index };

        let first = short(info, PORTS + index * size_of::<u16>())?;
        let last = short(info, PORTS + last_index * size_of::<u16>())?;
        ranges.push(first..=last);
    }
    Some(ranges)
}

/// Interprets an ipset match (`struct xt_set_info`): records whether the rule applies to the source addresses in the
/// set, or to all others. Returns `None` if the match tests anything but the source address.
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
        // The structure does not name its family. An IPv4 address fills only the first four bytes, so one with any
        // later byte set is IPv6, and all others are taken for IPv4.
        let field = if has_nonzero_byte(&address[4..]) { Field::Address6 } else { Field::Address4 };
        field.restrict_to_prefix(&mut region, address, mask);
    }
    if flags & ORIGINAL_PORT != 0 {
        region.ports = Some(short(info, ORIGDST_PORT)?..=short(info, ORIGDST_PORT_HIGH)?);
    }
    selector.destinations.push([region].into());
    Some(())
}

fn has_nonzero_byte(bytes: &[u8]) -> bool {
    bytes.iter().any(|byte| *byte != 0)
}

fn short(bytes: &[u8], offset: usize) -> Option<u16> {
    Some(u16::from_ne_bytes(*bytes.get(offset..)?.first_chunk()?))
}

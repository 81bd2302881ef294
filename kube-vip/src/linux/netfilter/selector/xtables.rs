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
const MATCHES_IGNORING_DESTINATION: [&str; 14] = [
    "connmark", "hl", "icmp", "icmp6", "length", "limit", "mac", "mark", "physdev", "pkttype",
    "rpfilter", "rt", "state", "ttl",
];

/// Summarises what a legacy iptables rule tests and does. `ip` is its `struct ipt_ip` or `ip6t_ip6`, and `extensions`
/// are its matches, followed by its target. For a plain verdict or jump, the caller must set the action.
pub(in crate::linux::netfilter) fn parse_entry(
    ip: &[u8],
    mut extensions: &[u8],
    is_ipv4: bool,
) -> Option<Selector> {
    let mut selector = parse_addresses(ip, is_ipv4)?;
    loop {
        // Each match or target begins with a header that has its 16-bit size, and then its name.
        let size = u16_at(extensions, 0)?;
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

/// Reads which source addresses, destination addresses and protocol a legacy iptables rule matches, from its
/// `struct ipt_ip` or `ip6t_ip6`.
fn parse_addresses(ip: &[u8], is_ipv4: bool) -> Option<Selector> {
    const INVERTED_SOURCE: u8 = 0x08;
    const INVERTED_DESTINATION: u8 = 0x10;
    const INVERTED_PROTOCOL: u8 = 0x40;

    let address_field = if is_ipv4 { Field::Address4 } else { Field::Address6 };
    let protocol_offset = if is_ipv4 { 80 } else { 128 };
    let inversion_flags_offset = if is_ipv4 { 83 } else { 132 };
    let protocol = u16_at(ip, protocol_offset)? as u8;
    let inversion_flags = *ip.get(inversion_flags_offset)?;

    // The structure begins with the source, the destination, and a mask for each.
    let mut fields = ip.chunks(address_field.length());
    let _source = fields.next()?;
    let destination = fields.next()?;
    let source_mask = fields.next()?;
    let destination_mask = fields.next()?;

    let mut selector = Selector {
        // A structure of only zeros matches every packet.
        is_conditional: has_nonzero_byte(ip),
        ..Selector::default()
    };
    // The rule applies only to the sources that it lists, or, if inverted, only to all others. The summary keeps just
    // that distinction, and not the addresses.
    if has_nonzero_byte(source_mask) {
        let is_inverted = inversion_flags & INVERTED_SOURCE != 0;
        selector.sources = if is_inverted { Sources::Unlisted } else { Sources::Listed };
    }

    // A region is a range of destination addresses and protocols. It starts unrestricted, and is narrowed below.
    let mut region = Region::default();
    if has_nonzero_byte(destination_mask) {
        address_field.restrict_to_prefix(&mut region, destination, destination_mask);
        // This flag concerns only the destination address.
        selector.is_negated = inversion_flags & INVERTED_DESTINATION != 0;
    }
    // A region cannot express "all protocols but one", so an inverted protocol leaves it unrestricted.
    if protocol != 0 && inversion_flags & INVERTED_PROTOCOL == 0 {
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
        _ => MATCHES_IGNORING_DESTINATION.contains(&name),
    };
    selector.is_opaque |= !is_understood;
    selector.reads_source_mac |= name == "mac";
    // `addrtype` and `socket` can test for a local destination, so the rule may match any of the host's own addresses.
    selector.may_mean_host |= matches!(name, "addrtype" | "socket");
}

/// Records what an iptables target (`-j name`) does in `selector`, the summary of its rule. `info` is the target's
/// kernel structure. An unknown target is assumed to change the packet.
pub(super) fn add_target(selector: &mut Selector, name: &str, info: &[u8]) {
    // The info of `CT` is a `struct xt_ct_target_info`, with 16 bits of flags and the name of a conntrack helper.
    const CT_FLAGS_OFFSET: usize = 0;
    const CT_NOTRACK: u16 = 1;
    const CT_HELPER_NAME_OFFSET: usize = 12;

    // With `NFQUEUE`, a process decides, so the rule alone does not tell the outcome.
    selector.is_opaque |= name == "NFQUEUE";
    selector.action = match name {
        "LOG" | "NFLOG" | "TRACE" => Action::None,
        "REJECT" => Action::Deny,
        // Like a jump to another chain, this leaves the decision to something else.
        "NFQUEUE" => Action::Branch,
        "NOTRACK" => Action::DisableTracking,
        "CT" if u16_at(info, CT_FLAGS_OFFSET).is_some_and(|flags| flags & CT_NOTRACK != 0) => {
            Action::DisableTracking
        }
        // The helper's name is a C string, which is empty if its first byte is zero.
        "CT" if info.get(CT_HELPER_NAME_OFFSET).is_some_and(|byte| *byte != 0) => {
            Action::AssignHelper
        }
        _ => Action::Change,
    };
}

/// Adds the destination ports of an iptables `tcp`, `udp` or `multiport` match to `selector`, the summary of its rule.
/// `info` is the match's kernel structure. Returns `None` if that is truncated, or the ports are inverted.
fn add_ports(selector: &mut Selector, name: &str, info: &[u8]) -> Option<()> {
    /// The value of the first byte of a `multiport` match that tests only source ports.
    const SOURCE_PORTS_ONLY: u8 = 0;
    const INVERTED_DESTINATION: u8 = 2;
    // The offsets of the inversion flags.
    const TCP_INVERSION: usize = 11;
    const UDP_INVERSION: usize = 8;
    const MULTIPORT_INVERSION: usize = 47;

    let ranges = match name {
        "tcp" if info.get(TCP_INVERSION)? & INVERTED_DESTINATION == 0 => vec![port_range(info)?],
        "udp" if info.get(UDP_INVERSION)? & INVERTED_DESTINATION == 0 => vec![port_range(info)?],
        "multiport" if *info.first()? == SOURCE_PORTS_ONLY => return Some(()),
        "multiport" if *info.get(MULTIPORT_INVERSION)? == 0 => listed_ports(info)?,
        _ => return None,
    };
    let matches_all_ports = ranges.contains(&(0..=u16::MAX));
    if matches_all_ports {
        return Some(());
    }

    let mut regions = Vec::new();
    for range in ranges {
        let region = Region { ports: Some(range), ..Region::default() };
        regions.push(region);
    }
    selector.destinations.push(regions.into());
    Some(())
}

/// Reads the range of destination ports in a `struct xt_tcp` or `xt_udp`.
fn port_range(info: &[u8]) -> Option<RangeInclusive<u16>> {
    const FIRST_PORT_OFFSET: usize = 4;
    const LAST_PORT_OFFSET: usize = 6;

    Some(u16_at(info, FIRST_PORT_OFFSET)?..=u16_at(info, LAST_PORT_OFFSET)?)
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

        let first = u16_at(info, PORTS + index * size_of::<u16>())?;
        let last = u16_at(info, PORTS + last_index * size_of::<u16>())?;
        ranges.push(first..=last);
    }
    Some(ranges)
}

/// Interprets an ipset match (`struct xt_set_info`): records whether the rule applies to the source addresses in the
/// set, or to all others. Returns `None` if the match tests anything but the source address.
fn add_set(selector: &mut Selector, info: &[u8]) -> Option<()> {
    const INVERTED: u8 = 1;
    const FIRST_IS_SOURCE: u8 = 2;

    // The first two bytes identify the set. `dimensions` is the number of packet fields that are looked up in it.
    let [_, _, dimensions, flags] = *info.first_chunk()?;
    if dimensions != 1 || flags & FIRST_IS_SOURCE == 0 {
        return None;
    }
    selector.sources = if flags & INVERTED == 0 { Sources::Listed } else { Sources::Unlisted };
    Some(())
}

/// Adds what an iptables `conntrack` match tests to `selector`, the summary of its rule: whether the connection had
/// DNAT, and its destination address and port before that. `info` is a `struct xt_conntrack_mtinfo3`.
fn add_conntrack(selector: &mut Selector, info: &[u8]) -> Option<()> {
    // The bits of the match flags and of the inversion flags.
    const ORIGINAL_ADDRESS: u16 = 1 << 3;
    const ORIGINAL_PORT: u16 = 1 << 9;
    /// A bit of the state mask.
    const STATE_DNAT: u16 = 1 << 7;

    // The offsets of the structure's fields.
    const ORIGDST_ADDR: usize = 32;
    const ORIGDST_MASK: usize = 48;
    const ORIGDST_PORT: usize = 140;
    const MATCH_FLAGS: usize = 146;
    const INVERT_FLAGS: usize = 148;
    const STATE_MASK: usize = 150;
    const ORIGDST_PORT_HIGH: usize = 156;

    let flags = u16_at(info, MATCH_FLAGS)?;
    let inverted = u16_at(info, INVERT_FLAGS)?;
    let states = u16_at(info, STATE_MASK)?;
    selector.reads_nat_status |= states & STATE_DNAT != 0;

    let tests_original_destination = flags & (ORIGINAL_ADDRESS | ORIGINAL_PORT) != 0;
    if !tests_original_destination {
        return Some(());
    }

    selector.reads_original = true;
    selector.is_negated |= inverted & (ORIGINAL_ADDRESS | ORIGINAL_PORT) != 0;

    // A region is a range of destination addresses and ports. It starts unrestricted, and is narrowed below.
    let mut region = Region::default();
    if flags & ORIGINAL_ADDRESS != 0 {
        let address = &info[ORIGDST_ADDR..][..16];
        let mask = &info[ORIGDST_MASK..][..16];
        // The structure has room for an IPv6 address, and does not say which version it holds.
        guess_ip_version(address).restrict_to_prefix(&mut region, address, mask);
    }
    if flags & ORIGINAL_PORT != 0 {
        region.ports = Some(u16_at(info, ORIGDST_PORT)?..=u16_at(info, ORIGDST_PORT_HIGH)?);
    }

    // Each condition on the destination is a list of alternative regions. This one has only one.
    selector.destinations.push([region].into());
    Some(())
}

/// Guesses whether a 16-byte address field of iptables holds an IPv4 or an IPv6 address. An IPv4 address fills only the
/// first four bytes, so any later nonzero byte means IPv6.
fn guess_ip_version(address: &[u8]) -> Field {
    if has_nonzero_byte(&address[4..]) { Field::Address6 } else { Field::Address4 }
}

fn has_nonzero_byte(bytes: &[u8]) -> bool {
    bytes.iter().any(|byte| *byte != 0)
}

fn u16_at(bytes: &[u8], offset: usize) -> Option<u16> {
    Some(u16::from_ne_bytes(*bytes.get(offset..)?.first_chunk()?))
}

//! Neighbour discovery (RFC 4861) for VIPs. The kernel's own responder never sees a solicitation
//! for one.

use kube_vip_common::checksum::Sum;
use kube_vip_common::event::ND_CONFLICT;
use kube_vip_common::stats::Reason;
use kube_vip_common::vip::{ANYONE, OF_SERVICE, VIRTUAL, Vip};
use network_types::eth::EthHdr;
use network_types::ip::Ipv6Hdr;

use super::{Action, UNKNOWN_OWNER};
use crate::family::{Family as _, Ipv6Address, V6, protocol};
use crate::frame::{Cursor, HeaderPair, Word};
use crate::hook::Hook;
use crate::packet::Packet;
use crate::{abandoned, count, event, maps, ownership};

global! {
    /// Runs this stage as a global function.
    pub fn run[nd, tc_nd](packet) { handle(packet) as u64 }
}

const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;
/// Options (RFC 4861 §4.6.1), each eight bytes long on Ethernet.
const SOURCE_LINK_LAYER: [u8; 2] = [1, 1];
const TARGET_LINK_LAYER: [u8; 2] = [2, 1];
/// Flags of an advertisement (RFC 4861 §4.4).
const SOLICITED: u8 = 0x40;
const OVERRIDE: u8 = 0x20;

/// Bytes of a solicitation or advertisement before its options.
const FIXED_LENGTH: u16 = 24;
/// Bytes of an advertisement with one option.
const ADVERTISEMENT_LENGTH: usize = 32;
/// The hop limit that proves that a message has passed no router (RFC 4861 §7.1.1).
const HOP_LIMIT: u8 = 255;

const UNSPECIFIED: [u8; 16] = [0; 16];
/// `ff02::1`, and its Ethernet address (RFC 2464 §7).
const ALL_NODES: [u8; 16] = [0xff, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1];
const ALL_NODES_MAC: [u8; 6] = [0x33, 0x33, 0, 0, 0, 1];
/// Prefix of solicited-node multicast addresses, `ff02::1:ff00:0/104` (RFC 4291 §2.7.1).
const SOLICITED_NODE: [u8; 13] = [0xff, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0xff];

/// Maximum length of the options, in 8-byte units. Senders use one or two.
const MAX_OPTION_UNITS: usize = 8;

#[inline(always)]
pub(super) fn is_solicitation_or_advertisement(cursor: &Cursor<'_>) -> bool {
    let packet = cursor.peek::<HeaderPair<Ipv6Hdr, u8>>();
    packet.is_some_and(|HeaderPair(ip, kind)| {
        ip.next_hdr == protocol::ICMPV6 && matches!(kind, SOLICITATION | ADVERTISEMENT)
    })
}

/// Handles an incoming IPv6 neighbour solicitation or advertisement that concerns a VIP. Drops a claim to the VIP by a
/// host that does not own it. Turns a solicitation for the VIP into its advertisement if this host owns it, and
/// otherwise drops the solicitation.
#[inline(always)]
fn handle(packet: &mut Packet<'_, impl Hook>) -> Action {
    let ctx = packet.context();
    let mut cursor = Cursor::new(packet);
    let (Some(ethernet), Some(ip)) = (cursor.take::<EthHdr>(), cursor.take::<Ipv6Hdr>()) else {
        return Action::Next;
    };
    let (Some(icmp_header), Some(target)) = (cursor.take::<[Word; 2]>(), cursor.take::<[u8; 16]>())
    else {
        return Action::Next;
    };

    let [[kind, ..], _] = *icmp_header;
    // While the agent is gone, other hosts may claim our VIPs. This call also records whether it is gone, so it runs
    // for every neighbour discovery packet.
    let accepts_all_claims = abandoned::accepts_all_claims();

    // Neighbours learn an address from both kinds of message: the target of an advertisement, or the source of a
    // solicitation. The MAC address for it is in the first option, if that has the right type, or else in the frame.
    let claimed_mac = match cursor.peek::<[u8; 8]>() {
        Some([option_type, option_length, mac @ ..])
            if kind == ADVERTISEMENT && [option_type, option_length] == TARGET_LINK_LAYER =>
        {
            mac
        }
        Some([option_type, option_length, mac @ ..])
            if kind == SOLICITATION && [option_type, option_length] == SOURCE_LINK_LAYER =>
        {
            mac
        }
        _ => ethernet.src_addr,
    };
    let claimed_address =
        if kind == ADVERTISEMENT { Ipv6Address::from_octets(target) } else { V6::source(ip) };
    if let Some(vip) = virtual_ip(claimed_address) {
        if accepts_all_claims || may_claim(vip, claimed_mac) {
            return Action::Next;
        }
        event::conflict(ctx, ND_CONFLICT, V6::address(claimed_address), claimed_mac);
        return refuse_claim(vip);
    }

    if kind == ADVERTISEMENT {
        return Action::Next;
    }
    let Some(vip) = virtual_ip(Ipv6Address::from_octets(target)) else {
        return Action::Next;
    };
    // The kernel answers instead if the VIP is tied to one interface, or another program may have taken it over.
    if abandoned::defers_to_kernel(vip) {
        return Action::Next;
    }

    let own_mac = maps::vip_mac(&V6::address(Ipv6Address::from_octets(target)), ctx.ifindex());
    let is_owner = ownership::owned(vip);
    // This is the MAC address to answer to, or `INVALID` for a malformed solicitation.
    let requester = requester_mac(packet.reborrow());
    let answered = match own_mac {
        Some(own_mac) if is_owner && requester != INVALID => {
            advertise(packet.reborrow(), PackedMac::new(own_mac), requester)
        }
        _ => None,
    };
    if answered.is_none() {
        count::reason(Reason::NdSwallowed);
        return Action::Drop;
    }

    count::reason(Reason::NdAnswered);
    // Our egress program blocks other programs' claims to a VIP, so mark this reply as ours.
    ctx.mark_as_own();
    Action::Transmit
}

/// Looks up `address` among the VIPs. The map also has fixed host addresses, which lack the flag `VIRTUAL`.
#[inline(always)]
fn virtual_ip(address: Ipv6Address) -> Option<&'static Vip> {
    maps::vip(&V6::address(address)).filter(|vip| vip.flags & VIRTUAL != 0)
}

/// Whether `mac` may claim the VIP: the owner's, any peer's while the owner is unknown, or any at all for [`ANYONE`].
#[inline(always)]
pub(super) fn may_claim(vip: &Vip, mac: [u8; 6]) -> bool {
    vip.owner == ANYONE
        || maps::peer(mac).is_some_and(|node| vip.owner == UNKNOWN_OWNER || vip.owner == node)
}

/// The verdict for a claim by a host that may not make it. A Service must not cut this host off from a neighbour.
#[inline(always)]
pub(super) fn refuse_claim(vip: &Vip) -> Action {
    if vip.flags & OF_SERVICE == 0 { Action::Drop } else { Action::Next }
}

/// The MAC address to reply to, or [`INVALID`] if the solicitation is invalid (RFC 4861 §7.1.1).
#[inline(never)]
fn requester_mac(mut packet: Packet<'_, impl Hook>) -> PackedMac {
    let mut cursor = Cursor::new(&mut packet);
    validate_solicitation(&mut cursor).unwrap_or(INVALID)
}

/// Validates a neighbour solicitation (RFC 4861 §7.1.1), and returns the MAC address for the reply: that of its
/// link-layer option, or else the frame's source, or all nodes for duplicate address detection. Returns `None` if it is
/// invalid.
#[inline(always)]
fn validate_solicitation(cursor: &mut Cursor<'_>) -> Option<PackedMac> {
    let frame_source_mac = cursor.take::<EthHdr>()?.src_addr;
    let ip = cursor.take::<Ipv6Hdr>()?;
    let icmp_header = *cursor.take::<[Word; 2]>()?;
    let target = Ipv6Address::from_octets(cursor.take::<[u8; 16]>()?);

    let length = u16::from_be_bytes(ip.payload_len);
    let [[_, code, ..], _] = icmp_header;
    if ip.hop_limit != HOP_LIMIT || code != 0 || length < FIXED_LENGTH || length % 8 != 0 {
        return None;
    }

    let mut sum = sum_before_options(ip, &icmp_header, &target, length);

    // Options consist of units of eight bytes. Every unit counts for the checksum, but only an option's first unit is
    // parsed. `remaining_units` is the number of units that are still to come in the current option.
    let mut link_layer = None;
    let mut remaining_units = 0;
    for unit_index in 0..MAX_OPTION_UNITS {
        if FIXED_LENGTH + unit_index as u16 * 8 >= length {
            break;
        }

        let unit_bytes = *cursor.take::<[u8; 8]>()?;
        let unit_word = u64::from_ne_bytes(unit_bytes);
        sum = sum.add(unit_word as u32).add((unit_word >> 32) as u32);
        if remaining_units > 0 {
            remaining_units -= 1;
            continue;
        }

        // Read as a big-endian number, an option has its type and its length in units in the top 16 bits.
        let [kind, units] = ((unit_word.to_be() >> 48) as u16).to_be_bytes();
        if [kind, units] == SOURCE_LINK_LAYER {
            // The MAC address is the low 48 bits, which the two shifts isolate. It stays in a number, because the
            // verifier rejects misaligned byte arrays on the stack.
            link_layer = Some(PackedMac(unit_word.to_be() << 16 >> 16));
        }
        // An option of length 0 is invalid.
        remaining_units = units.checked_sub(1)?;
    }

    // All options must have been read to their end, and the checksum must be correct.
    let too_long = usize::from(length) > FIXED_LENGTH as usize + MAX_OPTION_UNITS * 8;
    if too_long || remaining_units != 0 || sum.checksum() != 0 {
        return None;
    }

    if V6::source(ip) == Ipv6Address::from_octets(&UNSPECIFIED) {
        // Duplicate address detection (RFC 4862 §5.4) must use the solicited-node group and omit the link-layer
        // option.
        let to_group = ip.dst_addr.first_chunk() == Some(&SOLICITED_NODE);
        return (to_group && link_layer.is_none()).then_some(PackedMac::new(ALL_NODES_MAC));
    }

    Some(match link_layer {
        Some(link_layer) => link_layer,
        None => PackedMac::new(frame_source_mac),
    })
}

/// Sums up what the ICMPv6 checksum of a solicitation of `length` bytes covers before its options: the pseudo-header,
/// the ICMP header with its reserved word, and the target address.
#[inline(always)]
fn sum_before_options(
    ip: &Ipv6Hdr,
    icmp_header: &[Word; 2],
    target: &Ipv6Address,
    length: u16,
) -> Sum {
    let [type_code_checksum, reserved] = *icmp_header;
    let [target0, target1, target2, target3] = target.checksum_words();

    V6::pseudo(V6::source(ip), V6::destination(ip), protocol::ICMPV6, length)
        .add(u32::from_ne_bytes(type_code_checksum))
        .add(u32::from_ne_bytes(reserved))
        .add(target0)
        .add(target1)
        .add(target2)
        .add(target3)
}

/// A MAC address in the low 48 bits of a register. Six bytes on the stack would cause misaligned access, which the
/// verifier rejects.
#[derive(Clone, Copy, PartialEq, Eq)]
struct PackedMac(u64);

/// Sentinel for an invalid solicitation.
const INVALID: PackedMac = PackedMac(0);

impl PackedMac {
    #[inline(always)]
    const fn new([a, b, c, d, e, f]: [u8; 6]) -> Self {
        Self(u64::from_be_bytes([0, 0, a, b, c, d, e, f]))
    }

    #[inline(always)]
    const fn bytes(self) -> [u8; 6] {
        let [_, _, a, b, c, d, e, f] = self.0.to_be_bytes();
        [a, b, c, d, e, f]
    }
}

/// Rewrites a neighbour solicitation into the advertisement that its target is at `own_mac`, and addresses it to
/// `requester` (RFC 4861 §7.2.4). Returns `None` if the frame is truncated or cannot be resized.
#[inline(never)]
fn advertise(
    mut packet: Packet<'_, impl Hook>,
    own_mac: PackedMac,
    requester: PackedMac,
) -> Option<()> {
    /// Skips the check that the frame is as long as its IP header claims; validation has read all of it.
    const NO_CLAIMED_LENGTH: u32 = 0;

    let mut cursor = Cursor::new(&mut packet);
    let _ethernet = cursor.take::<EthHdr>()?;
    let source = V6::source(cursor.take::<Ipv6Hdr>()?);
    let _icmp_header = cursor.take::<[Word; 2]>()?;
    let target = Ipv6Address::from_octets(cursor.take::<[u8; 16]>()?);

    // A solicitation from the unspecified address is duplicate address detection, whose answer goes to all nodes.
    let is_unspecified = source == Ipv6Address::from_octets(&UNSPECIFIED);
    let destination = if is_unspecified { Ipv6Address::from_octets(&ALL_NODES) } else { source };
    let flags = if is_unspecified { OVERRIDE } else { SOLICITED | OVERRIDE };

    let frame_length = size_of::<EthHdr>() + size_of::<Ipv6Hdr>() + ADVERTISEMENT_LENGTH;
    packet.resize_for_reply(NO_CLAIMED_LENGTH, frame_length as u64)?;
    let mut cursor = Cursor::new(&mut packet);
    let ethernet = cursor.take::<EthHdr>()?;
    let ip = cursor.take::<Ipv6Hdr>()?;
    let message = cursor.take::<[Word; ADVERTISEMENT_LENGTH / 4]>()?;

    ethernet.dst_addr = requester.bytes();
    ethernet.src_addr = own_mac.bytes();
    V6::write(ip, target, destination, protocol::ICMPV6, ADVERTISEMENT_LENGTH as u16);
    ip.hop_limit = HOP_LIMIT;

    write_advertisement(message, &target, &destination, flags, own_mac);
    Some(())
}

/// Writes a neighbour advertisement from `target` to `destination`: the ICMPv6 header with its checksum, the `flags`,
/// the target address, and an option with this host's MAC address.
#[inline(always)]
fn write_advertisement(
    message: &mut [Word; ADVERTISEMENT_LENGTH / 4],
    target: &Ipv6Address,
    destination: &Ipv6Address,
    flags: u8,
    own_mac: PackedMac,
) {
    let [target0, target1, target2, target3] = target.checksum_words();
    let [option_type, units] = TARGET_LINK_LAYER;
    let [mac0, mac1, mac2, mac3, mac4, mac5] = own_mac.bytes();
    let flags_word = [flags, 0, 0, 0];
    let option_start = [option_type, units, mac0, mac1];
    let option_end = [mac2, mac3, mac4, mac5];

    let sum = V6::pseudo(*target, *destination, protocol::ICMPV6, ADVERTISEMENT_LENGTH as u16)
        .add(u32::from_ne_bytes([ADVERTISEMENT, 0, 0, 0]))
        .add(u32::from_ne_bytes(flags_word))
        .add(target0)
        .add(target1)
        .add(target2)
        .add(target3)
        .add(u32::from_ne_bytes(option_start))
        .add(u32::from_ne_bytes(option_end));
    let [checksum0, checksum1] = sum.checksum().to_ne_bytes();

    let icmp_header = [ADVERTISEMENT, 0, checksum0, checksum1];
    let [target0, target1, target2, target3] =
        [target0, target1, target2, target3].map(u32::to_ne_bytes);
    *message =
        [icmp_header, flags_word, target0, target1, target2, target3, option_start, option_end];
}

//! Pops up to two VLAN tags (IEEE 802.1Q) so that other stages see plain Ethernet, and pushes them again before the
//! frame is passed or transmitted.
//!
//! Frames that miss the filter are not modified.
//!
//! At TC the outer tag is metadata, which stays with the packet. A frame with a second tag is left to its VLAN device.

use aya_ebpf::bindings::xdp_md;
use aya_ebpf::programs::XdpContext;
use kube_vip_common::filter::{ADDRESSES, Filter};
use kube_vip_common::stats::Reason;
use network_types::arp::ArpHdr;
use network_types::ip::{Ipv4Hdr, Ipv6Hdr};

use super::{Action, nd};
use crate::family::{Family, Ipv6Address, V4, V6};
use crate::frame::{Cursor, HeaderPair, Word};
use crate::hook::{Headroom, Hook, Raw};
use crate::maps::FILTER;
use crate::packet::Packet;
use crate::{count, ethertype};

/// Both Ethernet addresses.
type MacAddresses = [Word; 3];

/// Two raw VLAN tags (TPID and TCI), with the outer one in the low half. An absent tag is 0.
type Tags = u64;

/// Removes up to two VLAN tags from the frame and returns them. Returns 0 if the frame concerns none of our addresses
/// and was left unchanged, and always at TC, where the outer tag is metadata.
#[inline(always)]
pub fn pop(packet: &mut Packet<'_, impl Hook>) -> Tags {
    // This is a global eBPF function, which the verifier checks only once. It can take only the raw context and
    // numbers.
    #[unsafe(no_mangle)]
    #[inline(never)]
    extern "C" fn pop_tags(ctx: *mut xdp_md) -> Tags {
        pop_from(&mut Packet::xdp(&mut XdpContext::new(ctx))).unwrap_or(0)
    }

    match packet.context().raw() {
        Raw::Xdp(ctx) => pop_tags(ctx),
        Raw::Tc(_) => 0,
    }
}

/// Removes one or two VLAN tags, and returns them with the outer one in the low half. Returns `None` if the frame is
/// truncated, or concerns none of our addresses.
#[inline(always)]
fn pop_from(packet: &mut Packet<'_, impl Hook>) -> Option<Tags> {
    let mut cursor = Cursor::new(packet);
    let mac_addresses = *cursor.take::<MacAddresses>()?;
    let outer = u32::from_ne_bytes(*cursor.take::<Word>()?);

    // The inner tag stays 0 if there is only one.
    let mut inner = 0;
    // A tag begins with an EtherType (TPID), which shows whether a second one follows.
    if let Some([tpid0, tpid1, tci0, tci1]) = cursor.peek::<Word>()
        && ethertype::is_tag(u16::from_ne_bytes([tpid0, tpid1]))
    {
        inner = u32::from_ne_bytes([tpid0, tpid1, tci0, tci1]);
        cursor.skip(size_of::<Word>());
    }

    let ether_type = u16::from_ne_bytes(*cursor.take::<[u8; 2]>()?);
    if !may_concern_us(ether_type, &cursor, FILTER.get(ADDRESSES)?) {
        return None;
    }

    // Shorten the frame at its front, and write the MAC addresses again at the new start.
    packet.adjust_head(Headroom::Bytes(-tags_length(inner)))?;
    *Cursor::new(packet).take::<MacAddresses>()? = mac_addresses;
    Some(u64::from(outer) | u64::from(inner) << 32)
}

/// Returns the length in bytes of a frame's one or two VLAN tags, which take a `Word` each. `inner_tag` is the second
/// tag, or 0 if there is none.
#[inline(always)]
const fn tags_length(inner_tag: u32) -> i32 {
    (if inner_tag == 0 { size_of::<Word>() } else { 2 * size_of::<Word>() }) as i32
}

/// Whether the packet at the cursor may concern one of our addresses, according to their bitmap `filter`. IP packets
/// are matched by destination, but ARP and neighbour discovery by sender and target.
#[inline(always)]
fn may_concern_us(ether_type: u16, cursor: &Cursor<'_>, filter: &Filter) -> bool {
    match ether_type {
        ethertype::ARP => cursor.peek::<ArpHdr>().is_some_and(|arp| {
            V4::filter_bit(arp.spa).is_set(filter) || V4::filter_bit(arp.tpa).is_set(filter)
        }),
        ethertype::IPV4 => cursor
            .peek::<Ipv4Hdr>()
            .is_some_and(|ip| V4::filter_bit(V4::destination(&ip)).is_set(filter)),
        ethertype::IPV6 if nd::is_solicitation_or_advertisement(cursor) => {
            has_source_or_target_in(cursor, filter)
        }
        ethertype::IPV6 => cursor
            .peek::<Ipv6Hdr>()
            .is_some_and(|ip| V6::filter_bit(V6::destination(&ip)).is_set(filter)),
        _ => false,
    }
}

/// Whether the source or the target of the neighbour discovery packet at the cursor is in the bitmap `filter`.
#[inline(always)]
fn has_source_or_target_in(cursor: &Cursor<'_>, filter: &Filter) -> bool {
    // The IPv6 header is followed by eight bytes of ICMPv6 header, and then by the target address.
    let headers = cursor.peek::<HeaderPair<Ipv6Hdr, HeaderPair<[Word; 2], [u8; 16]>>>();
    headers.is_some_and(|HeaderPair(ip, HeaderPair(_icmp_header, target))| {
        V6::filter_bit(V6::source(&ip)).is_set(filter)
            || V6::filter_bit(Ipv6Address::from_octets(&target)).is_set(filter)
    })
}

/// Puts back the VLAN tags that [`pop`] has removed. Returns `action`, or a drop on failure.
#[inline(always)]
pub fn push(packet: &mut Packet<'_, impl Hook>, tags: Tags, action: u32) -> u32 {
    // This is a global eBPF function, which the verifier checks only once. It can take only the raw context and
    // numbers.
    #[unsafe(no_mangle)]
    #[inline(never)]
    extern "C" fn push_tags(ctx: *mut xdp_md, tags: Tags, action: u32) -> u32 {
        if push_onto(&mut Packet::xdp(&mut XdpContext::new(ctx)), tags).is_some() {
            return action;
        }
        count::reason(Reason::TagLost);
        Action::Drop as u32
    }

    match packet.context().raw() {
        Raw::Xdp(ctx) => push_tags(ctx, tags, action),
        // At TC, no tags were removed.
        Raw::Tc(_) => action,
    }
}

/// Inserts one or two tags after the MAC addresses. `None` if the frame cannot grow.
#[inline(always)]
fn push_onto(packet: &mut Packet<'_, impl Hook>, tags: Tags) -> Option<()> {
    let addresses = *Cursor::new(packet).take::<MacAddresses>()?;
    let outer = tags as u32;
    let inner = (tags >> 32) as u32;
    packet.adjust_head(Headroom::Bytes(tags_length(inner)))?;

    let mut cursor = Cursor::new(packet);
    *cursor.take::<MacAddresses>()? = addresses;
    *cursor.take::<Word>()? = outer.to_ne_bytes();
    if inner != 0 {
        *cursor.take::<Word>()? = inner.to_ne_bytes();
    }
    Some(())
}

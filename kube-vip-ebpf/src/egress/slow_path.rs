//! Egress slow path: VLAN-tagged frames, fragments, extension headers, ICMP and SCTP.

use aya_ebpf::bindings::__sk_buff;
use aya_ebpf::programs::TcContext;
use network_types::eth::EthHdr;

use super::reply::Outcome;
use super::{Action, fence, fragments, reply};
use crate::ethertype;
use crate::family::{Family, Payload, V4, V6, protocol};
use crate::frame::{Cursor, Word};

/// Payload kinds returned by [`behind_tags`].
pub(super) const NOTHING: u32 = 0;
pub(super) const IPV4: u32 = 1;
pub(super) const IPV6: u32 = 2;
pub(super) const DISCOVERY: u32 = 3;
pub(super) const ARP: u32 = 4;

/// Classifies the payload behind up to two VLAN tags in the frame's data. VLAN devices keep the outermost tag in skb
/// metadata, which needs no skipping.
///
/// The result's low byte is the kind of payload: IPv4, IPv6, IPv6 neighbour `DISCOVERY`, ARP, or `NOTHING` of interest.
/// Its higher bits are the payload's offset.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn behind_tags(ctx: *mut __sk_buff) -> u32 {
    const MAX_TAGS: u32 = 2;

    let ctx = TcContext::new(ctx);
    let mut cursor = Cursor::read_only(&ctx);
    let Some(ethernet) = cursor.take::<EthHdr>() else {
        return NOTHING;
    };

    let mut ether_type = ethernet.ether_type;
    let mut payload_offset = size_of::<EthHdr>() as u32;
    for _ in 0..MAX_TAGS {
        if ethertype::is_tag(ether_type) {
            // After a tag's type come two bytes of priority and VLAN ID, and then the next EtherType.
            let Some([_, _, type0, type1]) = cursor.take::<Word>() else {
                return NOTHING;
            };
            ether_type = u16::from_ne_bytes([*type0, *type1]);
            payload_offset += size_of::<Word>() as u32;
        }
    }

    let kind = match ether_type {
        ethertype::IPV4 => IPV4,
        ethertype::IPV6 if fence::is_discovery(&cursor) => DISCOVERY,
        ethertype::IPV6 => IPV6,
        ethertype::ARP => ARP,
        _ => NOTHING,
    };
    kind | payload_offset << 8
}

/// Return value that sends the packet to the ICMP error stage.
pub(super) const IS_ICMP: i32 = 1;

/// Restores the VIP as the source of a backend's reply, whether it is whole or a fragment. `ip_offset` is the offset of
/// the IP header. Returns an [`Action`] as a number, or [`IS_ICMP`] for any ICMP message, which the caller handles.
#[inline(always)]
fn handle<F: Family>(ctx: TcContext, ip_offset: usize) -> i32 {
    /// The packet may have VLAN tags or extension headers, or be a fragment.
    const NOT_PLAIN: bool = false;

    let mut cursor = Cursor::read_only(&ctx);
    // The mask proves to the verifier that the offset is small.
    cursor.skip(ip_offset & 0xff);
    let Some(ip) = cursor.take::<F::Header>() else {
        return Action::Next as i32;
    };

    let source = F::source(ip);
    let client = F::destination(ip);
    let payload = F::skip_to_payload(&ctx, ip, &mut cursor);
    let fragment_id = cursor.fragment;

    let (protocol, is_first_fragment) = match payload {
        Payload::Protocol(protocol) if protocol == F::ICMP => return IS_ICMP,
        Payload::Protocol(protocol) => (protocol, false),
        Payload::FirstFragment(protocol) => (protocol, true),
        Payload::LaterFragment => {
            // It has no ports, so it gets the source that was recorded for the first fragment.
            return fragments::rewrite_later_fragment::<F>(
                &ctx,
                ip_offset,
                source,
                client,
                fragment_id,
            ) as i32;
        }
        Payload::Malformed => return Action::Next as i32,
    };
    if !matches!(protocol, protocol::TCP | protocol::UDP | protocol::SCTP) {
        return Action::Next as i32;
    }

    let outcome = reply::rewrite::<F>(&ctx, ip_offset, ip, cursor, protocol, NOT_PLAIN);
    if let Outcome::Rewritten(reply_record) = &outcome
        && is_first_fragment
    {
        fragments::remember::<F>(source, client, fragment_id, reply_record);
    }
    outcome.action() as i32
}

/// Restores the VIP as the source of a backend's IPv4 reply that the fast paths cannot parse, such as a fragment or a
/// tagged frame. Its IP header is at `ip_offset`. Returns an [`Action`] as a number, or [`IS_ICMP`].
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn unusual_reply4(ctx: *mut __sk_buff, ip_offset: u64) -> i32 {
    handle::<V4>(TcContext::new(ctx), ip_offset as usize)
}

/// Restores the VIP as the source of a backend's IPv6 reply that the fast paths cannot parse, such as a fragment or a
/// tagged frame. Its IP header is at `ip_offset`. Returns an [`Action`] as a number, or [`IS_ICMP`].
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn unusual_reply6(ctx: *mut __sk_buff, ip_offset: u64) -> i32 {
    handle::<V6>(TcContext::new(ctx), ip_offset as usize)
}

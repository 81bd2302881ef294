//! The fast path: [plain](crate::plain) packets that are unrelated, or replies that change no flow state.

use aya_ebpf::programs::TcContext;
use kube_vip_common::checksum::Sum;
use kube_vip_common::filter::BACKENDS;
use kube_vip_common::stats::Reason;
use network_types::eth::EthHdr;

use super::{Action, reborrow};
use crate::family::{self, Family, Ports, Record as _, V4, V6, join_u16};
use crate::frame::{Cursor, HeaderPair};
use crate::hook::{ChecksumChange, Tc};
use crate::maps::{self, FILTER};
use crate::plain::{
    self, FIN, FLAGS, Headers, RST, SYN, TCP_CHECKSUM, UDP_CHECKSUM, decline, is_udp, ports,
};
use crate::{count, ethertype, helpers, relay_cache};

/// The egress fast path: handles an outgoing IPv4 or IPv6 packet whose headers have fixed offsets. Returns `None` if
/// the packet needs the general path.
#[inline(always)]
pub(super) fn handle(ctx: &TcContext) -> Option<Action> {
    // The IPv4 layout is the shorter one, so it also serves to read the EtherType.
    let headers = Cursor::read_only(ctx).take::<Headers<V4>>()?;
    let HeaderPair(ethernet, _) = headers;
    match ethernet.ether_type {
        ethertype::IPV4 => handle_reply::<V4>(ctx, headers),
        ethertype::IPV6 if family::has_v6() => {
            handle_reply::<V6>(ctx, Cursor::read_only(ctx).take()?)
        }
        _ => decline(),
    }
}

/// Restores the VIP as the source of a local backend's reply on an established flow, and passes unrelated packets.
/// Returns `None` (`decline`) to leave the packet to the general path.
#[inline(always)]
fn handle_reply<F: Family>(
    ctx: &TcContext,
    HeaderPair(_, HeaderPair(ip, transport)): &Headers<F>,
) -> Option<Action> {
    // Only TCP and UDP without IP options, extension headers or fragmentation qualify.
    if !plain::is_plain::<F>(ip) {
        return decline();
    }

    let filter = FILTER.get(BACKENDS)?;
    // A bitmap of local backends' addresses and ports rules out most packets.
    if !F::filter_bit(F::source(ip)).with_port(ports::<F>(ip, transport).source).is_set(filter) {
        // This is no backend's reply. But nftables may be relaying it to another node; its next hop is then cached, so
        // that the ingress fast path can relay the rest of its flow.
        if Tc(ctx.skb.skb).is_relayed() {
            relay_cache::record_relayed(ctx.skb.skb);
        }
        return Some(Action::Next);
    }

    // Segments that open or close a connection change its state. In a UDP packet, the byte at `FLAGS` is payload.
    if transport[FLAGS] & (SYN | FIN | RST) != 0 && !is_udp::<F>(ip) {
        return decline();
    }

    let reply_tuple = F::tuple(F::source(ip), F::destination(ip), ports::<F>(ip, transport));
    // The record holds the VIP and port that the client has used.
    let Some(reply_record) = maps::get_inlined(F::replies(), &reply_tuple) else {
        // If the half-open table has no record either, the packet belongs to no balanced flow, and passes (`Next`).
        // Otherwise the general path handles it (`None`).
        return maps::get(F::half_open_table(), &reply_tuple).is_none().then_some(Action::Next);
    };

    // Only the general path restores a client port that was substituted, and refreshes a UDP timestamp once a second.
    if reply_record.translated_client_port() != 0
        || (is_udp::<F>(ip) && reply_record.timestamp() != maps::clock())
    {
        return decline();
    }

    // The IPv6 headers need a stack frame of their own. `reborrow` passes the context to that function by value.
    let is_rewritten = if F::IS_V4 {
        rewrite::<F>(ctx, ip, transport, reply_record).is_ok()
    } else {
        rewrite_outlined::<F>(reborrow(ctx), ip, transport, reply_record)
    };
    if !is_rewritten {
        count::reason(Reason::ReplyFailed);
        return Some(Action::Drop);
    }

    count::replied(reply_record.backend_id(), helpers::segments(ctx), ctx.len().into());
    Some(Action::Next)
}

/// Runs [`rewrite`] in a stack frame of its own, and returns whether it has succeeded. IPv6 headers do not fit into the
/// frame that the slow path shares.
#[inline(never)]
fn rewrite_outlined<F: Family>(
    ctx: TcContext,
    ip: &F::Header,
    transport: &plain::Transport,
    reply_record: &F::FlowRecord,
) -> bool {
    rewrite::<F>(&ctx, ip, transport, reply_record).is_ok()
}

/// Sets a reply's source to the VIP and port in `reply_record`. For speed this takes only two helper calls:
/// one stores all headers, and one completes the transport checksum.
#[inline(always)]
fn rewrite<F: Family>(
    ctx: &TcContext,
    ip: &F::Header,
    transport: &plain::Transport,
    reply_record: &F::FlowRecord,
) -> Result<(), i64> {
    let old_ports = ports::<F>(ip, transport);
    let is_udp = is_udp::<F>(ip);
    let (vip, vip_port, _) = F::record_parts(reply_record);
    let change = ChecksumChange {
        addresses: F::checksum_delta(F::source(ip), vip),
        ports: Sum::default().remove(old_ports.source.to_be().into()).add(vip_port.to_be().into()),
        is_udp,
        may_be_partial: true,
    };

    // Copy the transport header as 32-bit words, to edit and store it. Single fields are read from a second view, of
    // 16-bit words. So a byte offset is divided by 4 or by 2.
    let (old_words, _) = transport.as_chunks::<4>();
    let (half_words, _) = transport.as_chunks::<2>();
    let mut words: [u32; 5] = core::array::from_fn(|index| u32::from_ne_bytes(old_words[index]));

    let checksum_offset = if is_udp { UDP_CHECKSUM } else { TCP_CHECKSUM };
    let old_checksum =
        if is_udp { half_words[UDP_CHECKSUM / 2] } else { half_words[TCP_CHECKSUM / 2] };
    // A partial (offloaded) checksum must change only with the address, but a complete one with the port too. Only the
    // kernel's helper knows which kind this is. `split` gives a value to store and a delta for that helper, which
    // together are right for both kinds.
    let (new_checksum, pseudo_header_delta) = change.split(old_checksum);

    // The first word holds both ports.
    words[0] = Ports { source: vip_port, ..old_ports }.in_network_order();
    // The checksum shares its word with TCP's next field, or with UDP's previous one. In UDP, a checksum of 0 means
    // none and must stay.
    if !is_udp {
        let urgent_pointer = half_words[TCP_CHECKSUM / 2 + 1];
        words[TCP_CHECKSUM / 4] = join_fields(new_checksum, urgent_pointer);
    } else if u16::from_ne_bytes(old_checksum) != 0 {
        let udp_length = half_words[UDP_CHECKSUM / 2 - 1];
        words[UDP_CHECKSUM / 4] = join_fields(udp_length, new_checksum);
    }

    F::store_source_and_transport(ctx, ip, vip, words)?;
    let transport_offset = size_of::<HeaderPair<EthHdr, F::Header>>();
    helpers::update_l4_checksum(
        ctx,
        transport_offset + checksum_offset,
        pseudo_header_delta,
        is_udp,
    )
}

/// Combines two adjacent 16-bit header fields into one word.
#[inline(always)]
fn join_fields(first: [u8; 2], second: [u8; 2]) -> u32 {
    join_u16(u16::from_ne_bytes(first), u16::from_ne_bytes(second))
}

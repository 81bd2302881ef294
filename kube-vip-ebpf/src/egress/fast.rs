//! The fast path: [plain](crate::plain) packets that are unrelated, or replies that change no flow state.

use aya_ebpf::programs::TcContext;
use kube_vip_common::checksum::Sum;
use kube_vip_common::filter::BACKENDS;
use kube_vip_common::stats::Reason;
use network_types::eth::EthHdr;

use super::{Action, reborrow};
use crate::family::{self, Family, Ports, Record as _, V4, V6, quarters};
use crate::frame::{Both, Cursor};
use crate::hook::{ChecksumChange, Tc};
use crate::maps::{self, FILTER};
use crate::plain::{
    self, FIN, FLAGS, Headers, RST, SYN, TCP_CHECK, UDP_CHECK, decline, is_udp, ports,
};
use crate::{count, ethertype, helpers, relay_cache};

/// The egress fast path: handles an outgoing IPv4 or IPv6 packet whose headers have fixed offsets. Returns `None` if
/// the packet needs the general path.
#[inline(always)]
pub(super) fn handle(ctx: &TcContext) -> Option<Action> {
    // The IPv4 layout is the shorter one, so it also serves to read the EtherType.
    let headers = Cursor::read(ctx).take::<Headers<V4>>()?;
    match headers.0.ether_type {
        ethertype::IPV4 => reply::<V4>(ctx, headers),
        ethertype::IPV6 if family::has_v6() => reply::<V6>(ctx, Cursor::read(ctx).take()?),
        _ => decline(),
    }
}

/// Restores the VIP as the source of an established flow's reply, and passes unrelated packets. `None` leaves the
/// packet to the general path.
#[inline(always)]
fn reply<F: Family>(ctx: &TcContext, Both(_, Both(ip, transport)): &Headers<F>) -> Option<Action> {
    if !plain::is_plain::<F>(ip) {
        return decline();
    }

    let filter = FILTER.get(BACKENDS)?;
    // A bitmap of local backends' addresses and ports rules out most packets.
    if !F::bit(F::source(ip)).with_port(ports::<F>(ip, transport).source).is_set(filter) {
        // If nftables has relayed this packet to another node, cache its next hop for the ingress fast path.
        if Tc(ctx.skb.skb).is_relayed() {
            relay_cache::record_relayed(ctx.skb.skb);
        }
        return Some(Action::Next);
    }

    // Segments that open or close a connection change its state.
    if transport[FLAGS] & (SYN | FIN | RST) != 0 && !is_udp::<F>(ip) {
        return decline();
    }

    let reply = F::tuple(F::source(ip), F::destination(ip), ports::<F>(ip, transport));
    // `origin` is the flow's reply record, which holds the VIP and port that the client has used.
    let Some(origin) = maps::inlined(F::replies(), &reply) else {
        // The replies of half-open flows need the general path. Other packets belong to no balanced flow.
        return maps::in_place(F::half(), &reply).is_none().then_some(Action::Next);
    };
    // Only the general path restores a client's port, and refreshes a UDP timestamp once a second.
    if origin.substitute_port() != 0 || is_udp::<F>(ip) && origin.seen() != maps::clock() {
        return decline();
    }

    let is_rewritten = match F::IS_V4 {
        true => rewrite::<F>(ctx, ip, transport, origin).is_ok(),
        false => rewrite_outlined::<F>(reborrow(ctx), ip, transport, origin),
    };
    if !is_rewritten {
        count::reason(Reason::ReplyFailed);
        return Some(Action::Drop);
    }

    // The third part of the record is the backend's id.
    count::replied(F::parts(origin).2, helpers::segments(ctx), ctx.len().into());
    Some(Action::Next)
}

/// Runs [`rewrite`] in a stack frame of its own, and returns whether it has succeeded. IPv6 headers do not fit into the
/// frame that the slow path shares.
#[inline(never)]
fn rewrite_outlined<F: Family>(
    ctx: TcContext,
    ip: &F::Header,
    transport: &plain::Transport,
    origin: &F::Endpoint,
) -> bool {
    rewrite::<F>(&ctx, ip, transport, origin).is_ok()
}

/// Sets a reply's source to the VIP and port in its flow record, `origin`. For speed this takes only two helper calls:
/// one stores all headers, and one completes the transport checksum.
#[inline(always)]
fn rewrite<F: Family>(
    ctx: &TcContext,
    ip: &F::Header,
    transport: &plain::Transport,
    origin: &F::Endpoint,
) -> Result<(), i64> {
    let (old_ports, is_udp, (vip, vip_port, _)) =
        (ports::<F>(ip, transport), is_udp::<F>(ip), F::parts(origin));
    let change = ChecksumChange {
        addresses: F::change(F::source(ip), vip),
        ports: Sum::default().remove(old_ports.source.to_be().into()).add(vip_port.to_be().into()),
        is_udp,
        may_be_partial: true,
    };

    // View the transport header as 32-bit words and as 16-bit words. The edited copy in `words` is stored below.
    let (words, half_words) = (transport.as_chunks().0, transport.as_chunks().0);
    let mut words: [u32; 5] = core::array::from_fn(|index| u32::from_ne_bytes(words[index]));
    let join = |first, second| quarters(u16::from_ne_bytes(first), u16::from_ne_bytes(second));

    let check_offset = if is_udp { UDP_CHECK } else { TCP_CHECK };
    let old_check = if is_udp { half_words[UDP_CHECK / 2] } else { half_words[TCP_CHECK / 2] };
    // The checksum may be partial (offloaded), so one part of the change is stored, and a helper applies the rest.
    let (new_check, pseudo_header_delta) = change.split(old_check);

    words[0] = Ports { source: vip_port, ..old_ports }.wire();
    // The checksum is the first half of its word in TCP, and the second in UDP, where 0 means none and must stay.
    if !is_udp {
        words[TCP_CHECK / 4] = join(new_check, half_words[TCP_CHECK / 2 + 1]);
    } else if u16::from_ne_bytes(old_check) != 0 {
        words[UDP_CHECK / 4] = join(half_words[UDP_CHECK / 2 - 1], new_check);
    }

    F::store_source_and_transport(ctx, ip, vip, words)?;
    helpers::replace_by_sum(
        ctx,
        size_of::<Both<EthHdr, F::Header>>() + check_offset,
        pseudo_header_delta,
        is_udp,
    )
}

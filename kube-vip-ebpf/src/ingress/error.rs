//! Routes ICMP errors about a backend's replies to that backend.
//!
//! Such errors are addressed to the VIP. The reversed quoted tuple selects the flow's slot, and the host that has the
//! flow rewrites the quoted packet to match the one that the backend sent.

use kube_vip_common::checksum::{self, Sum};
use kube_vip_common::frontend::{Frontend, HOST_ADDRESS};
use kube_vip_common::mark;
use kube_vip_common::node::{NAT, THIS_NODE};
use kube_vip_common::stats::Reason;
use kube_vip_common::table::Slot;
use network_types::eth::EthHdr;

use super::forward::Target;
use super::{
    Action, FIRST_ATTEMPT, Verdict, agent, balance, forward, is_for_other_host, pick, second_chance,
};
use crate::family::{Family, Payload, Ports, Record as _, protocol};
use crate::frame::Cursor;
use crate::hook::Hook;
use crate::packet::{Packet, frame_length};
use crate::{count, maps, record};

stage!(run[error4, error6, tc_error4, tc_error6] = raw(stage));

/// An ICMP header, or the eight transport bytes that every error quotes (RFC 792).
type Head = [[u8; 2]; 4];

/// Whether the ICMP message at the cursor is an error that quotes a packet.
#[inline(always)]
pub(super) fn is_icmp_error<F: Family>(cursor: &Cursor<'_>) -> bool {
    cursor.peek::<u8>().is_some_and(F::is_error)
}

/// A parsed ICMP error whose destination is the quoted packet's source.
pub(super) struct IcmpError<'a, F: Family> {
    pub(super) ethernet: &'a mut EthHdr,
    pub(super) ip: &'a mut F::Header,
    pub(super) type_and_code: &'a [u8; 2],
    /// The checksum of the ICMP message.
    pub(super) checksum: &'a mut [u8; 2],
    pub(super) quoted: &'a mut F::Header,
    pub(super) quoted_source_port: &'a mut [u8; 2],
    pub(super) quoted_destination_port: &'a mut [u8; 2],
    /// Meaningful for UDP only.
    pub(super) quoted_checksum: &'a mut [u8; 2],
    /// The protocol of the quoted packet.
    pub(super) protocol: u8,
}

/// Parses an ICMP error; `None` unless it is valid and quotes TCP, UDP or SCTP.
#[inline(always)]
pub(super) fn parse<'a, F: Family>(
    packet: &'a mut Packet<'_, impl Hook>,
) -> Option<IcmpError<'a, F>> {
    let ctx = packet.context();
    let mut cursor = Cursor::new(packet);
    let ethernet = cursor.take::<EthHdr>()?;
    let ip = cursor.take::<F::Header>()?;
    if F::skip_to_payload(ctx, ip, &mut cursor) != Payload::Protocol(F::ICMP) {
        return None;
    }

    // A `Head` is four 16-bit fields.
    let [type_and_code, checksum, _, _] = cursor.take::<Head>()?;
    let quoted = cursor.take::<F::Header>()?;
    let protocol = F::skip_to_payload(ctx, quoted, &mut cursor).protocol()?;
    if !matches!(protocol, protocol::TCP | protocol::UDP | protocol::SCTP) {
        return None;
    }

    // The quoted transport header begins with the ports. For UDP, the length and the checksum follow.
    let [quoted_source_port, quoted_destination_port, _, quoted_checksum] =
        cursor.take::<Head>()?;

    // The error must be addressed to the quoted packet's sender. The parsed fields must also lie within the IP length,
    // because the checksum covers no bytes beyond it.
    let parsed_length = cursor.offset(ctx) - size_of::<EthHdr>();
    if F::source(quoted) != F::destination(ip) || parsed_length as u64 > F::total_length(ip).into()
    {
        return None;
    }

    Some(IcmpError {
        ethernet,
        ip,
        type_and_code,
        checksum,
        quoted,
        quoted_source_port,
        quoted_destination_port,
        quoted_checksum,
        protocol,
    })
}

#[inline(always)]
fn stage<F: Family>(packet: &mut Packet<'_, impl Hook>, _: u64) -> u64 {
    handle::<F>(packet).unwrap_or(Verdict::NO_FRONTEND).pack()
}

/// Routes an ICMP error to the backend whose reply has caused it. The error arrives at the VIP, that reply's source. If
/// the flow is on this host, the error is rewritten and delivered; otherwise it is forwarded to the host that should
/// have the flow, or dropped. Returns `None` if the error is invalid, or the quoted packet belongs to no frontend.
#[inline(always)]
fn handle<F: Family>(packet: &mut Packet<'_, impl Hook>) -> Option<Verdict> {
    let ctx = packet.context();
    let mut icmp = parse::<F>(packet)?;
    let client = F::destination(icmp.quoted);
    let vip = F::source(icmp.quoted);

    // The quoted packet is a reply, so the ports of the client's packets are the reverse of its own.
    let ports = Ports {
        source: u16::from_be_bytes(*icmp.quoted_destination_port),
        destination: u16::from_be_bytes(*icmp.quoted_source_port),
        protocol: icmp.protocol,
    };
    let frontend = maps::frontend(F::frontend_key(vip, ports))?;
    let bytes = frame_length(ctx, F::total_length(icmp.ip));
    count::frontend(ctx, frontend.id, bytes);

    // The error selects the same Maglev slot as the client's packets.
    let slot = pick::slot(frontend, balance::hash::<F>(frontend, client, vip, ports));
    let is_from_peer = agent::attempt_if_from_peer::<F>(icmp.ethernet, icmp.ip).is_some();
    // The error is not forwarded by its slot if a peer has already done that, or if the slot names this host or none.
    let is_handled_here = is_from_peer || slot.node() == THIS_NODE || !slot.is_some();

    // The flow may also have a record here if its slot has mapped to this host before.
    if is_handled_here || slot.was_here() {
        let flow = F::tuple(client, vip, ports);
        if let Some(flow_record) =
            record::flow::<F>(&flow).or_else(|| record::half_open_flow::<F>(&flow))
        {
            let backend_id = rewrite_for_backend::<F>(ctx, &mut icmp, &vip, &flow_record);
            if is_from_peer {
                // Replace the reserved TTL with which the peer has marked the packet.
                F::set_ttl(ctx, icmp.ip, mark::delivered(F::ttl(icmp.ip)));
                count::reason(Reason::DeliveredForPeer);
            }
            count::sent(ctx, backend_id, bytes);
            return Some(Verdict::done(Action::Pass));
        }

        // There is no record. Only if the slot has moved from this host to a peer does the error go on to that peer.
        if is_handled_here {
            return Some(handle_unknown_flow::<F>(
                ctx,
                icmp.ethernet,
                icmp.ip,
                &flow,
                &frontend,
                is_from_peer,
            ));
        }
    }

    Some(forward_to_slot::<F>(ctx, icmp.ethernet, icmp.ip, slot))
}

/// Rewrites an ICMP error that was sent to `vip`, so that it goes to the backend in `flow_record`, and quotes the reply
/// as that backend has sent it. Updates the checksums, and returns the backend's id.
#[inline(always)]
fn rewrite_for_backend<F: Family>(
    ctx: impl Hook,
    icmp: &mut IcmpError<'_, F>,
    vip: &F::Bytes,
    flow_record: &F::FlowRecord,
) -> u32 {
    let (backend_address, backend_port, backend_id) = F::record_parts(flow_record);
    let backend_port = backend_port.to_be_bytes();
    // The backend sees a substitute for the client's port if that has collided with another flow.
    let client_port = match flow_record.translated_client_port() {
        0 => *icmp.quoted_destination_port,
        substitute => substitute.to_be_bytes(),
    };

    let ports_delta = port_delta(*icmp.quoted_source_port, backend_port)
        .join(port_delta(*icmp.quoted_destination_port, client_port));
    let quoted_checksum_delta = update_quoted_checksum(
        icmp.protocol,
        icmp.quoted_checksum,
        F::checksum_delta(*vip, backend_address).join(ports_delta),
    );

    // The address changes twice: in the quoted header and in the outer header.
    let address_delta = F::icmp_checksum_delta(*vip, backend_address)
        .join(F::icmp_checksum_delta(*vip, backend_address));
    // The kernel may hold a sum of the whole packet (`skb->csum`), and must be told of each change to it. The ICMP
    // checksum field falls by `address_delta`, and `checksum()` gives that negated value. The address setters below
    // report their own changes. All other changes cancel out.
    ctx.update_packet_sum(Sum::default().add(address_delta.checksum().into()));
    let total_delta = address_delta.join(ports_delta).join(quoted_checksum_delta);
    *icmp.checksum = total_delta.update(u16::from_ne_bytes(*icmp.checksum)).to_ne_bytes();

    *icmp.quoted_source_port = backend_port;
    *icmp.quoted_destination_port = client_port;
    F::set_source(ctx, icmp.quoted, backend_address);
    F::set_destination(ctx, icmp.ip, backend_address);
    backend_id
}

/// Handles an ICMP error about a `flow` that should be on this host, but has no record here. The error is forwarded if
/// a peer has reported that it has the flow. Otherwise it is dropped, unless it may be for one of the host's own
/// sockets or for another host.
#[inline(always)]
fn handle_unknown_flow<F: Family>(
    ctx: impl Hook,
    ethernet: &mut EthHdr,
    ip: &mut F::Header,
    flow: &F::Tuple,
    frontend: &Frontend,
    is_from_peer: bool,
) -> Verdict {
    // The peer that has the flow needs the error for path MTU discovery. To prevent loops, the error is passed on only
    // if it has been forwarded just once, or has an ordinary TTL that is not nearly spent.
    let may_be_forwarded =
        F::ttl(ip) == mark::ttl(FIRST_ATTEMPT) || mark::entry(F::ttl(ip)) == FIRST_ATTEMPT;
    // The attempt number `LAST` forbids that peer to forward the error again.
    if may_be_forwarded
        && !is_for_other_host(ctx, ethernet)
        && let Some(report) = maps::get(F::peer_reports(), flow)
        && let Some(verdict) =
            second_chance::send_to_peer::<F>(ctx, ethernet, ip, report.node as u16, mark::LAST)
    {
        // This counts the packets that have followed a peer's report.
        count::reason(Reason::StrayLed);
        return verdict;
    }

    let is_left_to_kernel = frontend.flags & HOST_ADDRESS != 0 && !is_from_peer;
    if is_left_to_kernel || is_for_other_host(ctx, ethernet) {
        return Verdict::done(Action::Pass);
    }

    count::reason(Reason::ErrorUnmatched);
    Verdict::done(Action::Drop)
}

/// Forwards an ICMP error to the peer that the Maglev `slot` names. Drops it if that peer is unreachable or has no
/// agent.
#[inline(always)]
fn forward_to_slot<F: Family>(
    ctx: impl Hook,
    ethernet: &mut EthHdr,
    ip: &mut F::Header,
    slot: Slot,
) -> Verdict {
    let hop = maps::node(slot).map(F::hop).filter(|hop| hop.ifindex != 0);
    match hop {
        None => forward::drop_and_log(ctx, Reason::NoNextHop, ethernet.src_addr),
        // A host that is reached by NAT has no agent to look up the flow.
        Some(hop) if hop.way == NAT => {
            forward::drop_and_log(ctx, Reason::ErrorUnmatched, ethernet.src_addr)
        }
        Some(hop) => forward::to_next_hop::<F>(ctx, ethernet, ip, hop, Target::of(slot)),
    }
}

/// The checksum delta for a changed port.
#[inline(always)]
pub(super) fn port_delta(old: [u8; 2], new: [u8; 2]) -> Sum {
    Sum::default().remove(u16::from_ne_bytes(old).into()).add(u16::from_ne_bytes(new).into())
}

/// Applies the delta `change` to the checksum `field` of a quoted UDP header, and returns the resulting delta for the
/// ICMP checksum. A UDP checksum of 0 means that there is none, and stays 0. A TCP checksum is left alone: it is beyond
/// the eight quoted bytes, and receivers ignore it.
#[inline(always)]
pub(super) fn update_quoted_checksum(protocol: u8, field: &mut [u8; 2], change: Sum) -> Sum {
    let before = u16::from_ne_bytes(*field);
    if protocol != protocol::UDP || before == 0 {
        return Sum::default();
    }

    // `checksum::udp` turns a result of 0 into 0xffff.
    let after = checksum::udp(change.update(before));
    *field = after.to_ne_bytes();
    Sum::default().remove(before.into()).add(after.into())
}

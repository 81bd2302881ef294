//! Routes ICMP errors about a backend's replies to that backend.
//!
//! Such errors are addressed to the VIP. The reversed quoted tuple selects the flow's slot, and the host that has the
//! flow rewrites the quoted packet to match the one that the backend sent.

use kube_vip_common::checksum::{self, Sum};
use kube_vip_common::frontend::HOST_ADDRESS;
use kube_vip_common::mark;
use kube_vip_common::node::{NAT, THIS_NODE};
use kube_vip_common::stats::Reason;
use network_types::eth::EthHdr;

use super::forward::Target;
use super::{Action, Verdict, agent, balance, forward, is_for_other_host, pick, second_chance};
use crate::family::{Family, Payload, Ports, Record as _, protocol};
use crate::frame::Cursor;
use crate::hook::Hook;
use crate::packet::{Packet, length};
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
    /// The error's checksum.
    pub(super) error: &'a mut [u8; 2],
    pub(super) quoted: &'a mut F::Header,
    /// Ports of the quoted packet.
    pub(super) source: &'a mut [u8; 2],
    pub(super) destination: &'a mut [u8; 2],
    /// The quoted checksum; meaningful for UDP only.
    pub(super) check: &'a mut [u8; 2],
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
    if F::payload(ctx, ip, &mut cursor) != Payload::Protocol(F::ICMP) {
        return None;
    }

    // Each `Head` is four 16-bit fields. `error` is the ICMP checksum.
    let [type_and_code, error, _, _] = cursor.take::<Head>()?;
    let quoted = cursor.take::<F::Header>()?;
    let protocol = F::payload(ctx, quoted, &mut cursor).protocol()?;
    if !matches!(protocol, protocol::TCP | protocol::UDP | protocol::SCTP) {
        return None;
    }
    // The quoted transport header begins with the ports. For UDP, the length and the checksum follow.
    let [source, destination, _, check] = cursor.take::<Head>()?;

    // The error must be addressed to the quoted packet's sender. Bytes beyond the IP length are not covered by the
    // checksum.
    let end = cursor.offset(ctx) - size_of::<EthHdr>();
    if F::source(quoted) != F::destination(ip) || end as u64 > F::length(ip).into() {
        return None;
    }

    Some(IcmpError {
        ethernet,
        ip,
        type_and_code,
        error,
        quoted,
        source,
        destination,
        check,
        protocol,
    })
}

#[inline(always)]
fn stage<F: Family>(packet: &mut Packet<'_, impl Hook>, _: u64) -> u64 {
    handle::<F>(packet).unwrap_or(Verdict::UNBALANCED).pack()
}

/// Routes an ICMP error about a backend's reply, which arrives at the VIP, to that backend. If the flow is on this
/// host, the error is rewritten and delivered; otherwise it is forwarded to the host that should have the flow. Returns
/// `None` if the quoted packet belongs to no frontend.
#[inline(always)]
fn handle<F: Family>(packet: &mut Packet<'_, impl Hook>) -> Option<Verdict> {
    let ctx = packet.context();
    // `error` is the ICMP checksum. `source`, `destination` and `check` are in the quoted transport header.
    let IcmpError { ethernet, ip, error, quoted, source, destination, check, protocol, .. } =
        parse::<F>(packet)?;
    let client = F::destination(quoted);
    let vip = F::source(quoted);

    // Ports in the client → VIP direction.
    let ports = Ports {
        source: u16::from_be_bytes(*destination),
        destination: u16::from_be_bytes(*source),
        protocol,
    };
    let frontend = maps::frontend(F::frontend_key(vip, ports))?;
    let bytes = length(ctx, F::length(ip));
    count::frontend(ctx, frontend.id, bytes);

    // The error selects the same Maglev slot as the client's packets. It is ours if a peer has forwarded it here, or
    // the slot is local or empty.
    let slot = pick::slot(frontend, balance::hash::<F>(frontend, client, vip, ports));
    let from_agent = agent::position::<F>(ethernet, ip).is_some();
    let is_ours = from_agent || slot.node() == THIS_NODE || !slot.is_some();

    if is_ours || slot.was_here() {
        let flow = F::tuple(client, vip, ports);
        if let Some(endpoint) =
            record::flow::<F>(&flow).or_else(|| record::half_open_flow::<F>(&flow))
        {
            // The flow is here: make the error quote the reply as the backend has sent it.
            let (backend_address, backend_port, backend_id) = F::parts(&endpoint);
            let backend_port = backend_port.to_be_bytes();
            let client_port = match endpoint.substitute_port() {
                0 => *destination,
                substitute => substitute.to_be_bytes(),
            };

            let ports_delta =
                port_delta(*source, backend_port).join(port_delta(*destination, client_port));
            let check_delta = update_quoted_checksum(
                protocol,
                check,
                F::change(vip, backend_address).join(ports_delta),
            );
            // The address changes twice: in the quoted header and in the outer header.
            let address_delta =
                F::error_change(vip, backend_address).join(F::error_change(vip, backend_address));
            // The error's checksum cancels out the changes of address below.
            ctx.update_packet_sum(Sum::default().add(address_delta.checksum().into()));
            let total_delta = address_delta.join(ports_delta).join(check_delta);
            *error = total_delta.update(u16::from_ne_bytes(*error)).to_ne_bytes();

            *source = backend_port;
            *destination = client_port;
            F::set_source(ctx, quoted, backend_address);
            F::set_destination(ctx, ip, backend_address);
            if from_agent {
                F::set_ttl(ctx, ip, mark::delivered(F::ttl(ip)));
                count::reason(Reason::DeliveredForPeer);
            }

            count::sent(ctx, backend_id, bytes);
            return Some(Verdict::done(Action::Pass));
        }

        if is_ours {
            // Another host may have reported that it has this connection, although the slot has moved. Forward the
            // error there, or that connection could not discover its path MTU.
            let is_first_attempt = F::ttl(ip) == mark::ttl(0) || mark::entry(F::ttl(ip)) == 0;
            if is_first_attempt
                && !is_for_other_host(ctx, ethernet)
                && let Some(stray) = maps::in_place(F::strays(), &flow)
                && let Some(verdict) =
                    second_chance::send::<F>(ctx, ethernet, ip, stray.node as u16, mark::LAST)
            {
                count::reason(Reason::StrayLed);
                return Some(verdict);
            }

            let is_left_to_kernel = frontend.flags & HOST_ADDRESS != 0 && !from_agent;
            if is_left_to_kernel || is_for_other_host(ctx, ethernet) {
                return Some(Verdict::done(Action::Pass));
            }
            count::reason(Reason::ErrorUnmatched);
            return Some(Verdict::done(Action::Drop));
        }
    }

    // The slot is on another host.
    let hop = maps::node(slot).map(F::hop).filter(|hop| hop.ifindex != 0);
    Some(match hop {
        None => forward::dropped(ctx, Reason::NoNextHop, ethernet.src_addr),
        // The backend's host has no agent to look up the flow.
        Some(hop) if hop.way == NAT => {
            forward::dropped(ctx, Reason::ErrorUnmatched, ethernet.src_addr)
        }
        Some(hop) => forward::to::<F>(ctx, ethernet, ip, hop, Target::of(slot)),
    })
}

/// The checksum delta for a changed port.
#[inline(always)]
pub(super) fn port_delta(old: [u8; 2], new: [u8; 2]) -> Sum {
    Sum::default().remove(u16::from_ne_bytes(old).into()).add(u16::from_ne_bytes(new).into())
}

/// Applies `change` to a quoted UDP checksum and returns the resulting ICMP checksum delta. The TCP checksum is
/// beyond the eight quoted bytes, and receivers ignore it.
#[inline(always)]
pub(super) fn update_quoted_checksum(protocol: u8, check: &mut [u8; 2], change: Sum) -> Sum {
    let before = u16::from_ne_bytes(*check);
    if protocol != protocol::UDP || before == 0 {
        return Sum::default();
    }

    let after = checksum::udp(change.update(before));
    *check = after.to_ne_bytes();
    Sum::default().remove(before.into()).add(after.into())
}

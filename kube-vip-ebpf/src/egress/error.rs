//! Rewrites outgoing ICMP errors about packets delivered to a local backend. They quote the rewritten packet, but the
//! client only recognises the one that it sent to the VIP.

use aya_ebpf::bindings::__sk_buff;
use aya_ebpf::programs::TcContext;
use kube_vip_common::checksum;
use kube_vip_common::filter::BACKENDS;
use kube_vip_common::stats::Reason;

use super::Action;
use crate::family::{Family, Payload, Ports, Record as _, V4, V6, protocol};
use crate::frame::{Cursor, Word};
use crate::maps::FILTER;
use crate::{count, handshake, helpers, record};

/// Offsets of the ICMP checksum, and of the destination port and UDP checksum in the quoted transport header.
const CHECK: usize = 2;
const QUOTED_PORT: usize = 2;
const QUOTED_CHECK: usize = 6;

/// The offsets and values needed to rewrite an ICMP error.
struct Change<F: Family> {
    network: usize,
    message: usize,
    quoted: usize,
    /// Offset of the quoted transport header.
    head: usize,
    sender: F::Bytes,
    backend: (F::Bytes, u16),
    vip: (F::Bytes, u16),
    /// The client's substitute port and original port.
    client: (u16, u16),
    /// The quoted UDP checksum, or 0 if there is none.
    check: u16,
}

/// Rewrites an outgoing ICMP error about a balanced packet, so that it names the VIP instead of the backend. `network`
/// is the offset of the IP header. The error is dropped if rewriting fails.
#[inline(always)]
fn handle<F: Family>(ctx: TcContext, network: usize) -> Action {
    let Some(change) = parse::<F>(&ctx, network) else {
        return Action::Next;
    };
    if rewrite(&ctx, &change).is_err() {
        count::reason(Reason::ReplyFailed);
        return Action::Drop;
    }
    Action::Next
}

/// Parses an outgoing ICMP error about a packet that was delivered to a local backend, and returns what is needed to
/// make it name the VIP instead. Returns `None` for any other packet. `network` is the offset of the IP header.
///
/// If the error says that the backend is unreachable, this also counts a refusal.
#[inline(always)]
fn parse<F: Family>(ctx: &TcContext, network: usize) -> Option<Change<F>> {
    let mut cursor = Cursor::read(ctx);
    // The mask proves to the verifier that the offset is small.
    cursor.skip(network & 0xff);
    let ip = cursor.take::<F::Header>()?;
    if F::payload(ctx, ip, &mut cursor) != Payload::Protocol(F::ICMP) {
        return None;
    }

    let message = cursor.offset(ctx);
    let [[kind, code, ..], _] = *cursor.take::<[Word; 2]>()?;
    if !F::is_error(kind) {
        return None;
    }

    // An ICMP error quotes the IP header of the offending packet, and the first eight bytes of its transport header.
    let quoted = cursor.offset(ctx);
    let quoted_ip = cursor.take::<F::Header>()?;
    let protocol = F::payload(ctx, quoted_ip, &mut cursor).protocol()?;
    if !matches!(protocol, protocol::TCP | protocol::UDP | protocol::SCTP) {
        return None;
    }

    let head = cursor.offset(ctx);
    // These bytes are the source port, the destination port and, for UDP, the length and the checksum.
    let [[s0, s1, d0, d1], [_, _, c0, c1]] = *cursor.take::<[Word; 2]>()?;
    // Bytes beyond the IP length are not covered by the checksum.
    if (cursor.offset(ctx) - network) as u64 > F::length(ip).into() {
        return None;
    }

    let (client, backend) = (F::source(quoted_ip), F::destination(quoted_ip));
    // Ports in the reply direction.
    let ports = Ports {
        source: u16::from_be_bytes([d0, d1]),
        destination: u16::from_be_bytes([s0, s1]),
        protocol,
    };
    let is_backend = |filter| F::bit(backend).with_port(ports.source).is_set(filter);
    if !FILTER.get(BACKENDS).is_some_and(is_backend) {
        return None;
    }

    // The record for the backend's replies holds the VIP and port that the client has used.
    let reply = F::tuple(backend, client, ports);
    let origin = record::reply::<F>(&reply).or_else(|| record::half::<F>(&reply))?;
    let (vip, port, backend_id) = F::parts(&origin);
    if handshake::is_unreachable::<F>([kind, code]) {
        handshake::count(backend_id, handshake::REFUSED);
    }

    // If the client's port was replaced to avoid a collision, the record has the original.
    let client_port = match origin.substitute_port() {
        0 => ports.destination,
        original => original,
    };
    let check = if protocol == protocol::UDP { u16::from_ne_bytes([c0, c1]) } else { 0 };
    Some(Change {
        network,
        message,
        quoted,
        head,
        sender: F::source(ip),
        backend: (backend, ports.source),
        vip: (vip, port),
        client: (ports.destination, client_port),
        check,
    })
}

/// Restores the VIP and the client's ports in the quoted packet, and makes the VIP the error's source. The ICMP
/// checksum covers the quoted packet, so it follows each change.
#[inline(always)]
fn rewrite<F: Family>(ctx: &TcContext, change: &Change<F>) -> Result<(), i64> {
    /// The size of the changed field, as a flag of `bpf_l4_csum_replace`.
    const TWO_BYTES: u64 = 2;
    /// ICMP checksums do not get UDP's special treatment of zero.
    const IS_UDP: bool = false;

    // `network`, `message`, `quoted` and `head` are the offsets of the outer IP header, the ICMP header, the quoted IP
    // header and the quoted transport header. `check` is the quoted UDP checksum, or 0.
    let Change { network, message, quoted, head, sender, check, .. } = *change;
    let ((backend, backend_port), (vip, vip_port)) = (change.backend, change.vip);
    let (substitute_port, client_port) = change.client;
    let icmp_check = message + CHECK;

    if substitute_port != client_port {
        helpers::replace_port(ctx, icmp_check, substitute_port, client_port, IS_UDP)?;
        ctx.store(head, &client_port.to_be_bytes(), 0)?;
    }
    if backend_port != vip_port {
        helpers::replace_port(ctx, icmp_check, backend_port, vip_port, IS_UDP)?;
        ctx.store(head + QUOTED_PORT, &vip_port.to_be_bytes(), 0)?;
    }

    // A quoted UDP checksum covers the address and the ports too.
    if check != 0 {
        let sum = F::change(backend, vip)
            .remove(backend_port.to_be().into())
            .add(vip_port.to_be().into())
            .remove(substitute_port.to_be().into())
            .add(client_port.to_be().into());
        let new_check = checksum::udp(sum.update(check));
        ctx.l4_csum_replace(icmp_check, check.into(), new_check.into(), TWO_BYTES)?;
        ctx.store(head + QUOTED_CHECK, &new_check.to_ne_bytes(), 0)?;
    }

    // The VIP replaces the quoted destination, and then the source of the error itself.
    F::replace_in_error(ctx, icmp_check, backend, vip)?;
    F::replace_destination(ctx, quoted, backend, vip)?;
    F::replace_in_error(ctx, icmp_check, sender, vip)?;
    F::replace_source(ctx, network, sender, vip)
}

/// Handles an ICMP message whose IPv4 header is at offset `network`.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn error_leaving4(ctx: *mut __sk_buff, network: u64) -> i32 {
    handle::<V4>(TcContext::new(ctx), network as usize) as i32
}

/// Handles an ICMP message whose IPv6 header is at offset `network`.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn error_leaving6(ctx: *mut __sk_buff, network: u64) -> i32 {
    handle::<V6>(TcContext::new(ctx), network as usize) as i32
}

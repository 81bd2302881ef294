//! Rewrites outgoing ICMP errors about packets delivered to a local backend. They quote the rewritten packet, but the
//! client only recognises the one that it sent to the VIP.

use aya_ebpf::bindings::__sk_buff;
use aya_ebpf::programs::TcContext;
use kube_vip_common::checksum;
use kube_vip_common::stats::Reason;

use super::{Action, may_be_backend};
use crate::family::{Family, Payload, Ports, Record as _, V4, V6, protocol};
use crate::frame::{Cursor, Word};
use crate::{count, handshake, helpers, record};

/// Offsets of the ICMP checksum, and of the destination port and UDP checksum in the quoted transport header.
const ICMP_CHECKSUM: usize = 2;
const QUOTED_DESTINATION_PORT: usize = 2;
const QUOTED_UDP_CHECKSUM: usize = 6;

/// The offsets and values needed to rewrite an ICMP error.
struct Change<F: Family> {
    ip_offset: usize,
    icmp_offset: usize,
    quoted_ip_offset: usize,
    quoted_transport_offset: usize,
    error_source: F::Bytes,
    backend: (F::Bytes, u16),
    vip: (F::Bytes, u16),
    /// The client's substitute port and original port.
    substitute_and_original_port: (u16, u16),
    /// The quoted UDP checksum, or 0 if there is none.
    quoted_udp_checksum: u16,
}

/// Rewrites an outgoing ICMP error about a balanced packet, so that it names the VIP instead of the backend.
/// `ip_offset` is the offset of the IP header. The error is dropped if rewriting fails.
#[inline(always)]
fn handle<F: Family>(ctx: TcContext, ip_offset: usize) -> Action {
    let Some(change) = parse::<F>(&ctx, ip_offset) else {
        return Action::Next;
    };
    if rewrite(&ctx, &change).is_err() {
        count::reason(Reason::ReplyFailed);
        return Action::Drop;
    }
    Action::Next
}

/// Parses an outgoing ICMP error about a packet that was delivered to a local backend, and returns what is needed to
/// make it name the VIP instead. Returns `None` for any other packet. `ip_offset` is the offset of the IP header.
///
/// If the error says that the backend is unreachable, this also counts a refusal.
#[inline(always)]
fn parse<F: Family>(ctx: &TcContext, ip_offset: usize) -> Option<Change<F>> {
    let mut cursor = Cursor::read_only(ctx);
    // The mask proves to the verifier that the offset is small.
    cursor.skip(ip_offset & 0xff);
    let ip = cursor.take::<F::Header>()?;
    if F::skip_to_payload(ctx, ip, &mut cursor) != Payload::Protocol(F::ICMP) {
        return None;
    }

    let icmp_offset = cursor.offset(ctx);
    let [[icmp_type, icmp_code, ..], _] = *cursor.take::<[Word; 2]>()?;
    if !F::is_error(icmp_type) {
        return None;
    }

    // An ICMP error quotes the IP header of the offending packet, and the first eight bytes of its transport header.
    let quoted_ip_offset = cursor.offset(ctx);
    let quoted_ip = cursor.take::<F::Header>()?;
    let protocol = F::skip_to_payload(ctx, quoted_ip, &mut cursor).protocol()?;
    if !matches!(protocol, protocol::TCP | protocol::UDP | protocol::SCTP) {
        return None;
    }

    let quoted_transport_offset = cursor.offset(ctx);
    // These bytes are the source port, the destination port and, for UDP, the length and the checksum.
    let [[source0, source1, destination0, destination1], [_, _, checksum0, checksum1]] =
        *cursor.take::<[Word; 2]>()?;
    // The quote must end within the length in the IP header, because the checksum covers no bytes beyond that.
    if (cursor.offset(ctx) - ip_offset) as u64 > F::total_length(ip).into() {
        return None;
    }

    // The quoted packet went from the client to the backend. Its record is found by the opposite direction.
    let client = F::source(quoted_ip);
    let backend = F::destination(quoted_ip);
    let reply_ports = Ports {
        source: u16::from_be_bytes([destination0, destination1]),
        destination: u16::from_be_bytes([source0, source1]),
        protocol,
    };
    if !may_be_backend::<F>(backend, reply_ports.source) {
        return None;
    }

    // The record for the backend's replies holds the VIP and port that the client has used. Until the handshake
    // completes, it is in the half-open table.
    let reply_tuple = F::tuple(backend, client, reply_ports);
    let reply_record = record::established_reply::<F>(&reply_tuple)
        .or_else(|| record::half_open::<F>(&reply_tuple))?;
    let (vip, vip_port, backend_id) = F::record_parts(&reply_record);
    if handshake::is_unreachable::<F>([icmp_type, icmp_code]) {
        handshake::count(backend_id, handshake::REFUSED);
    }

    // If the client's port was replaced to avoid a collision, the record has the original.
    let client_port = match reply_record.translated_client_port() {
        0 => reply_ports.destination,
        original => original,
    };
    let quoted_udp_checksum =
        if protocol == protocol::UDP { u16::from_ne_bytes([checksum0, checksum1]) } else { 0 };

    Some(Change {
        ip_offset,
        icmp_offset,
        quoted_ip_offset,
        quoted_transport_offset,
        error_source: F::source(ip),
        backend: (backend, reply_ports.source),
        vip: (vip, vip_port),
        substitute_and_original_port: (reply_ports.destination, client_port),
        quoted_udp_checksum,
    })
}

/// Rewrites an outgoing ICMP error about a packet to a local backend, so that the client recognises it. The quoted
/// packet gets back the VIP and the original ports, and the VIP becomes the error's source.
///
/// The ICMP checksum covers the quoted packet, so each change also updates that checksum.
#[inline(always)]
fn rewrite<F: Family>(ctx: &TcContext, change: &Change<F>) -> Result<(), i64> {
    /// The size of the changed field, as a flag of `bpf_l4_csum_replace`.
    const TWO_BYTES: u64 = 2;
    /// ICMP checksums do not get UDP's special treatment of zero.
    const NOT_UDP: bool = false;

    let Change {
        ip_offset,
        icmp_offset,
        quoted_ip_offset,
        quoted_transport_offset,
        error_source,
        quoted_udp_checksum,
        ..
    } = *change;
    let (backend, backend_port) = change.backend;
    let (vip, vip_port) = change.vip;
    let (substitute_port, client_port) = change.substitute_and_original_port;
    let icmp_checksum_offset = icmp_offset + ICMP_CHECKSUM;

    // The quoted source port is a substitute if the client's own port collided with another flow.
    if substitute_port != client_port {
        helpers::replace_port(ctx, icmp_checksum_offset, substitute_port, client_port, NOT_UDP)?;
        ctx.store(quoted_transport_offset, &client_port.to_be_bytes(), 0)?;
    }
    if backend_port != vip_port {
        helpers::replace_port(ctx, icmp_checksum_offset, backend_port, vip_port, NOT_UDP)?;
        ctx.store(quoted_transport_offset + QUOTED_DESTINATION_PORT, &vip_port.to_be_bytes(), 0)?;
    }

    // A quoted UDP checksum covers the address and the ports too. It is 0 if there is none.
    if quoted_udp_checksum != 0 {
        let sum = F::checksum_delta(backend, vip)
            .remove(backend_port.to_be().into())
            .add(vip_port.to_be().into())
            .remove(substitute_port.to_be().into())
            .add(client_port.to_be().into());
        let new_udp_checksum = checksum::udp(sum.update(quoted_udp_checksum));
        ctx.l4_csum_replace(
            icmp_checksum_offset,
            quoted_udp_checksum.into(),
            new_udp_checksum.into(),
            TWO_BYTES,
        )?;
        ctx.store(
            quoted_transport_offset + QUOTED_UDP_CHECKSUM,
            &new_udp_checksum.to_ne_bytes(),
            0,
        )?;
    }

    // The VIP replaces the quoted destination, and then the source of the error itself.
    F::update_icmp_checksum(ctx, icmp_checksum_offset, backend, vip)?;
    F::replace_destination(ctx, quoted_ip_offset, backend, vip)?;
    F::update_icmp_checksum(ctx, icmp_checksum_offset, error_source, vip)?;
    F::replace_source(ctx, ip_offset, error_source, vip)
}

/// Handles an ICMP message whose IPv4 header is at `ip_offset`.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn error_leaving4(ctx: *mut __sk_buff, ip_offset: u64) -> i32 {
    handle::<V4>(TcContext::new(ctx), ip_offset as usize) as i32
}

/// Handles an ICMP message whose IPv6 header is at `ip_offset`.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn error_leaving6(ctx: *mut __sk_buff, ip_offset: u64) -> i32 {
    handle::<V6>(TcContext::new(ctx), ip_offset as usize) as i32
}

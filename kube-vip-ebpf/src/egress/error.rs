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

#[inline(always)]
fn parse<F: Family>(ctx: &TcContext, network: usize) -> Option<Change<F>> {
    let mut cursor = Cursor::read(ctx);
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
    let quoted = cursor.offset(ctx);
    let inner = cursor.take::<F::Header>()?;
    let protocol = F::payload(ctx, inner, &mut cursor).protocol()?;
    if !matches!(protocol, protocol::TCP | protocol::UDP | protocol::SCTP) {
        return None;
    }
    let head = cursor.offset(ctx);
    let [[s0, s1, d0, d1], [_, _, c0, c1]] = *cursor.take::<[Word; 2]>()?;
    // Bytes beyond the IP length are not covered by the checksum.
    if (cursor.offset(ctx) - network) as u64 > F::length(ip).into() {
        return None;
    }
    let (client, backend) = (F::source(inner), F::destination(inner));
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
    let reply = F::tuple(backend, client, ports);
    let origin = record::reply::<F>(&reply).or_else(|| record::half::<F>(&reply))?;
    let (vip, port, id) = F::parts(&origin);
    if handshake::is_unreachable::<F>([kind, code]) {
        handshake::count(id, handshake::REFUSED);
    }
    let client_port = match origin.substitute_port() {
        0 => ports.destination,
        changed => changed,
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

#[inline(always)]
fn rewrite<F: Family>(ctx: &TcContext, change: &Change<F>) -> Result<(), i64> {
    let Change { network, message, quoted, head, sender, check, .. } = *change;
    let ((backend, old), (vip, new)) = (change.backend, change.vip);
    let (known, client) = change.client;
    let at = message + CHECK;
    if known != client {
        helpers::replace_port(ctx, at, known, client, false)?;
        ctx.store(head, &client.to_be_bytes(), 0)?;
    }
    if old != new {
        helpers::replace_port(ctx, at, old, new, false)?;
        ctx.store(head + QUOTED_PORT, &new.to_be_bytes(), 0)?;
    }
    if check != 0 {
        let sum = F::change(backend, vip)
            .remove(old.to_be().into())
            .add(new.to_be().into())
            .remove(known.to_be().into())
            .add(client.to_be().into());
        let after = checksum::udp(sum.update(check));
        ctx.l4_csum_replace(at, check.into(), after.into(), 2)?;
        ctx.store(head + QUOTED_CHECK, &after.to_ne_bytes(), 0)?;
    }
    F::replace_in_error(ctx, at, backend, vip)?;
    F::replace_destination(ctx, quoted, backend, vip)?;
    F::replace_in_error(ctx, at, sender, vip)?;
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

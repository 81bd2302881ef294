//! Translates ICMP errors about NAT flows, from either endpoint or a router, including the quoted packet.
//!
//! Errors reach the client with the VIP as their source, since the client need not know the routers behind it.
//! `traceroute` shows the VIP for each of those hops.

use kube_vip_common::checksum::Sum;
use kube_vip_common::settings::TRANSLATES;
use kube_vip_common::stats::Reason;

use super::error::{self, IcmpError};
use super::{Action, Verdict, nat};
use crate::family::{Family, NatEntry as _, Ports};
use crate::hook::Hook;
use crate::maps::SETTINGS;
use crate::packet::{Packet, frame_length};
use crate::{count, handshake};

stage!(run[nat_error4, nat_error6, tc_nat_error4, tc_nat_error6] = raw(stage));

#[inline(always)]
fn stage<F: Family>(packet: &mut Packet<'_, impl Hook>, _: u64) -> u64 {
    handle::<F>(packet).unwrap_or(Verdict::ICMP_ERROR).pack()
}

/// Translates an ICMP error about a NAT flow, including the packet that it quotes, and sends it to the flow's other
/// end. Drops it if it cannot be forwarded there. Returns `None` if the quoted packet belongs to no NAT flow.
#[inline(always)]
fn handle<F: Family>(packet: &mut Packet<'_, impl Hook>) -> Option<Verdict> {
    let ctx = packet.context();
    if SETTINGS.get(0)?.flags & TRANSLATES == 0 {
        return None;
    }

    let mut icmp = error::parse::<F>(packet)?;

    // The error travels in the opposite direction to the quoted packet.
    let ports = Ports {
        source: u16::from_be_bytes(*icmp.quoted_destination_port),
        destination: u16::from_be_bytes(*icmp.quoted_source_port),
        protocol: icmp.protocol,
    };
    let quoted_destination = F::destination(icmp.quoted);
    let quoted_source = F::source(icmp.quoted);
    let entry = F::nat_entry(&F::tuple(quoted_destination, quoted_source, ports))?;

    // An unreachable error on its way to the client counts as the backend's refusal.
    if entry.is_reply() && handshake::is_unreachable::<F>(*icmp.type_and_code) {
        handshake::count(entry.backend(), handshake::REFUSED);
    }

    let link = entry.link();
    if link.ifindex == 0 {
        count::reason(Reason::NatClientUnknown);
        return Some(Verdict::done(Action::Drop));
    }
    if let Some(verdict) = nat::drop_if_unforwardable::<F>(ctx, icmp.ethernet, icmp.ip, &link) {
        return Some(verdict);
    }

    translate_quoted_packet::<F>(ctx, &mut icmp, entry, &quoted_source, &quoted_destination);

    // The outer source is replaced too, because a router's address may be unroutable or filtered on the other side. The
    // outer destination is the same as the quoted source.
    let IcmpError { ethernet, ip, .. } = icmp;
    let outer_delta = F::checksum_delta(F::source(ip), entry.source())
        .join(F::checksum_delta(quoted_source, entry.destination()));
    F::translate(
        ctx,
        ip,
        entry.source(),
        entry.destination(),
        nat::next_ttl(F::ttl(ip)),
        outer_delta,
    );
    Some(nat::transmit::<F>(ctx, ethernet, entry, frame_length(ctx, F::total_length(ip))))
}

/// Rewrites the addresses and ports of the packet that an ICMP error quotes, and updates the checksums. That packet
/// travelled against the direction of the NAT `entry`, so it gets the entry's source and destination swapped.
///
/// The new ICMP checksum already covers the translation of the outer header, which is left to the caller.
#[inline(always)]
fn translate_quoted_packet<F: Family>(
    ctx: impl Hook,
    icmp: &mut IcmpError<'_, F>,
    entry: &F::Nat,
    quoted_source: &F::Bytes,
    quoted_destination: &F::Bytes,
) {
    let ports = entry.ports(icmp.protocol);
    let new_source_port = ports.destination.to_be_bytes();
    let new_destination_port = ports.source.to_be_bytes();

    let quoted_address_delta = F::checksum_delta(*quoted_source, entry.destination())
        .join(F::checksum_delta(*quoted_destination, entry.source()));
    let ports_delta = error::port_delta(*icmp.quoted_source_port, new_source_port)
        .join(error::port_delta(*icmp.quoted_destination_port, new_destination_port));
    let quoted_checksum_delta = error::update_quoted_checksum(
        icmp.protocol,
        icmp.quoted_checksum,
        quoted_address_delta.join(ports_delta),
    );

    // Four addresses change, in this order: the quoted source, the quoted destination, the outer destination and the
    // outer source. The outer destination equals the quoted source, so its delta is the same. For IPv4 all four are 0,
    // because the ICMP checksum is not affected.
    let address_delta = F::icmp_checksum_delta(*quoted_source, entry.destination())
        .join(F::icmp_checksum_delta(*quoted_destination, entry.source()))
        .join(F::icmp_checksum_delta(*quoted_source, entry.destination()))
        .join(F::icmp_checksum_delta(F::source(icmp.ip), entry.source()));
    // The kernel may hold a sum of the whole packet (`skb->csum`), and must be told of each change to it. The ICMP
    // checksum field falls by `address_delta`, and `checksum()` gives that negated value. The address setters report
    // their own changes.
    ctx.update_packet_sum(Sum::default().add(address_delta.checksum().into()));
    let total_delta = address_delta.join(ports_delta).join(quoted_checksum_delta);
    *icmp.checksum = total_delta.update(u16::from_ne_bytes(*icmp.checksum)).to_ne_bytes();

    *icmp.quoted_source_port = new_source_port;
    *icmp.quoted_destination_port = new_destination_port;
    F::set_source(ctx, icmp.quoted, entry.destination());
    F::set_destination(ctx, icmp.quoted, entry.source());
}

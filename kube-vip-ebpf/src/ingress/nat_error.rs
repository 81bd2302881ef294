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
use crate::packet::{Packet, length};
use crate::{count, handshake};

stage!(run[nat_error4, nat_error6, tc_nat_error4, tc_nat_error6] = raw(stage));

#[inline(always)]
fn stage<F: Family>(packet: &mut Packet<'_, impl Hook>, _: u64) -> u64 {
    handle::<F>(packet).unwrap_or(Verdict::ERROR).pack()
}

/// Translates an ICMP error about a NAT flow, and sends it to the flow's other end. `None` if the quoted packet belongs
/// to no NAT flow.
#[inline(always)]
fn handle<F: Family>(packet: &mut Packet<'_, impl Hook>) -> Option<Verdict> {
    let ctx = packet.context();
    if SETTINGS.get(0)?.flags & TRANSLATES == 0 {
        return None;
    }

    // `error` is the ICMP checksum. `source`, `destination` and `check` are in the quoted transport header.
    let IcmpError {
        ethernet,
        ip,
        type_and_code,
        error,
        quoted,
        source,
        destination,
        check,
        protocol,
    } = error::parse::<F>(packet)?;

    // The error travels in the opposite direction to the quoted packet.
    let ports = Ports {
        source: u16::from_be_bytes(*destination),
        destination: u16::from_be_bytes(*source),
        protocol,
    };
    let quoted_destination = F::destination(quoted);
    let quoted_source = F::source(quoted);
    let entry = F::translation(&F::tuple(quoted_destination, quoted_source, ports))?;
    if entry.is_reply() && handshake::is_unreachable::<F>(*type_and_code) {
        handshake::count(entry.backend(), handshake::REFUSED);
    }

    let link = entry.link();
    if link.ifindex == 0 {
        count::reason(Reason::NatClientUnknown);
        return Some(Verdict::done(Action::Drop));
    }
    if let Some(verdict) = nat::drop_verdict::<F>(ctx, ethernet, ip, &link) {
        return Some(verdict);
    }

    // The quoted packet travels against the entry's direction, so it gets the entry's ports and addresses swapped.
    let new_ports = entry.ports(protocol);
    let quoted_ports = [new_ports.destination, new_ports.source].map(u16::to_be_bytes);
    let quoted_address_delta = F::change(quoted_source, entry.destination())
        .join(F::change(quoted_destination, entry.source()));
    let ports_delta = error::port_delta(*source, quoted_ports[0])
        .join(error::port_delta(*destination, quoted_ports[1]));
    let check_delta =
        error::update_quoted_checksum(protocol, check, quoted_address_delta.join(ports_delta));

    // Both addresses change twice: in the outer header and in the quoted header.
    let address_delta = F::error_change(quoted_source, entry.destination())
        .join(F::error_change(quoted_destination, entry.source()))
        .join(F::error_change(quoted_source, entry.destination()))
        .join(F::error_change(F::source(ip), entry.source()));

    // The error's checksum cancels out the changes of address below.
    ctx.update_packet_sum(Sum::default().add(address_delta.checksum().into()));
    let total_delta = address_delta.join(ports_delta).join(check_delta);
    *error = total_delta.update(u16::from_ne_bytes(*error)).to_ne_bytes();

    *source = quoted_ports[0];
    *destination = quoted_ports[1];
    F::set_source(ctx, quoted, entry.destination());
    F::set_destination(ctx, quoted, entry.source());

    // Replace the source too: a router's address may be unroutable or filtered on the other side.
    let outer_delta = F::change(F::source(ip), entry.source())
        .join(F::change(quoted_source, entry.destination()));
    F::translate(
        ctx,
        ip,
        entry.source(),
        entry.destination(),
        nat::next_ttl(F::ttl(ip)),
        outer_delta,
    );
    Some(nat::out::<F>(ctx, ethernet, entry, length(ctx, F::length(ip))))
}

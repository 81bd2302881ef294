//! Refuses a TCP segment that another agent forwarded here.
//!
//! The frame has the peer's source MAC, so only the kernel's routing table knows the next hop to the client. The
//! segment is delivered to a reserved closed port. The kernel sends the RST, and the egress program rewrites it like
//! any reply. Behind a firewall, a rule of the agent recognises the segment by its TTL, and sends the RST instead.

use kube_vip_common::backend::NO_BACKEND;
use kube_vip_common::mark::REFUSED_TTL;
use kube_vip_common::node::THIS_NODE;
use network_types::eth::EthHdr;

use super::{Action, OVERWRITE, transport};
use crate::budget;
use crate::family::{Family, Payload, Ports, protocol};
use crate::frame::Cursor;
use crate::hook::Hook;
use crate::maps::{Entries as _, NODES, SETTINGS};
use crate::packet::Packet;

/// Makes the kernel reset a TCP segment that a peer has forwarded, since only the kernel knows the route to the client.
/// The segment is readdressed to a closed port of this host, and a record lets the egress program give the RST the VIP
/// as its source. Returns `None` if that is not possible.
#[inline(never)]
pub(super) fn answer<F: Family>(mut packet: Packet<'_, impl Hook>) -> Option<Action> {
    // The record counts against the room that the flow tables have left.
    if !budget::reserve_entry(F::FLOW_GROUP) {
        return None;
    }

    let ctx = packet.context();
    let mut cursor = Cursor::new(&mut packet);
    let _ethernet = cursor.take::<EthHdr>()?;
    let ip = cursor.take::<F::Header>()?;
    let Payload::Protocol(protocol::TCP) = F::skip_to_payload(ctx, ip, &mut cursor) else {
        return None;
    };
    let mut transport = transport::parse(&mut cursor, protocol::TCP)?;

    let closed_port = SETTINGS.get(0)?.closed_port;
    let host_address = F::node_address(NODES.get(THIS_NODE.into())?);
    // The kernel's RST will come from `host_address`, so that must be a usable unicast address.
    if closed_port == 0 || !F::is_answerable(host_address) {
        return None;
    }

    let client = F::source(ip);
    let vip = F::destination(ip);
    let ports = transport.ports;
    let reply_ports =
        Ports { source: closed_port, destination: ports.source, protocol: ports.protocol };
    let reply = F::tuple(host_address, client, reply_ports);
    // The client's address may be spoofed, so the record goes into the half-open table, where it evicts no connection.
    let reply_record = F::new_record(vip, ports.destination, NO_BACKEND);
    F::half_open_table().insert(&reply, reply_record, OVERWRITE).ok()?;

    transport.set_destination(ctx, closed_port, F::checksum_delta(vip, host_address));
    F::set_destination(ctx, ip, host_address);
    // The host's firewall may drop the segment before the kernel can reset it. The agent then has a firewall rule that
    // recognises this TTL and sends the RST.
    F::set_ttl(ctx, ip, REFUSED_TTL);
    Some(Action::Pass)
}

//! Generates the nftables rules that protect the node. No I/O.
//!
//! ```text
//! chain prerouting  at a VIP, for a node port: jump to open; otherwise drop
//! chain input       at a VIP: jump to open; otherwise refuse
//! chain open        accept the Services' ports, known connections, ICMP and the node itself
//! ```

use std::collections::BTreeSet;
use std::net::IpAddr;

use crate::config::{Config, Protocol, ServicePorts};
use crate::linux::netfilter::expiry::{self, UNLESS_EXPIRED};
use crate::linux::netfilter::{
    Batch, Comparison, Expression, Family, Hook, Register, RejectWith, Table, Verdict, address_set,
    key, load_destination_address, match_protocol, octets, open_ports, port_set,
};

const VIPS: &str = "vips";
const PORTS: &str = "ports";
const OPEN: &str = "open";

/// The default of the API server's `--service-node-port-range`. A service proxy opens these at every local address.
const NODE_PORTS: [[u8; 2]; 2] = [30000_u16.to_be_bytes(), 32767_u16.to_be_bytes()];

/// Replaces the table with one whose sets are empty.
pub(super) fn recreate(batch: &mut Batch, table: Table<'_>) {
    let v4 = table.family == Family::Ipv4;
    let is_owned_by_socket = false;
    batch.recreate_table(table, is_owned_by_socket);
    expiry::add_set(batch, table);
    batch.add_set(table, address_set(VIPS, v4));
    batch.add_set(table, port_set(PORTS, v4));
    open_ports::add_chain(batch, table, OPEN, PORTS);

    let at_vip = [load_destination_address(v4, Register::One), Expression::In(Register::One, VIPS)];
    let at_vip = [at_vip, UNLESS_EXPIRED].concat();
    let accept_if_open = Expression::Do(Verdict::Jump(OPEN));
    let mut add_chain = |name, hook, matches: &[Expression<'_>], actions: &[&[Expression<'_>]]| {
        batch.add_chain(table, name, Some(hook));
        for action in actions {
            batch.add_rule(table, name, &[&at_vip, matches, action].concat());
        }
    };

    let to_node_port = [
        Expression::Segment { offset: 2, length: 2, to: Register::One },
        Expression::Compare(Register::One, Comparison::AtLeast, &NODE_PORTS[0]),
        Expression::Compare(Register::One, Comparison::AtMost, &NODE_PORTS[1]),
    ];
    // Before Linux 5.11, prerouting cannot reject.
    let drop = [Expression::Count, Expression::Do(Verdict::Drop)];
    add_chain("prerouting", Hook::Prerouting, &to_node_port, &[&[accept_if_open], &drop]);

    // These are the answers of a closed port.
    let reset =
        [match_protocol(Protocol::Tcp), [Expression::Count, Expression::Reject(RejectWith::Reset)]]
            .concat();
    let unreachable = if v4 { RejectWith::Unreachable4 } else { RejectWith::Unreachable6 };
    let unreachable = [Expression::Count, Expression::Reject(unreachable)];
    add_chain("input", Hook::InputLast, &[], &[&[accept_if_open], &reset, &unreachable]);
}

/// Changes the table's sets from what `old` needs to what `new` does.
pub(super) fn update(
    batch: &mut Batch,
    table: Table<'_>,
    old: Option<&Config>,
    new: &Config,
    served: &ServicePorts,
) {
    let is_of_table = |address: &IpAddr| address.is_ipv4() == (table.family == Family::Ipv4);
    let (old_vips, old_services) =
        old.map(|old| (old.vips.clone(), old.services.clone())).unwrap_or_default();

    // An address that the control plane shares is not `of_service`, and stays open.
    for address in old_vips.differences(&new.vips).filter(|address| is_of_table(address)) {
        let protection =
            [&old_vips, &new.vips].map(|vips| vips.get(address).is_some_and(|vip| vip.of_service));
        match protection {
            [false, true] => batch.add_key(table, VIPS, &octets(address)),
            [true, false] => batch.delete_element(table, VIPS, &octets(address)),
            _ => {}
        }
    }

    // A Service's own ports reach the input hook if a proxy, such as Cilium's for HTTP, takes them untranslated.
    let mut before = BTreeSet::new();
    let mut after = BTreeSet::new();
    for change in old_services.changes(&new.services) {
        before.extend(change.old.into_iter().flat_map(|service| service.sockets()));
        after.extend(change.new.into_iter().flat_map(|service| service.sockets()));
    }
    // A changed Service may have listed a port that another one has at one of its addresses.
    before.retain(|socket| after.contains(socket) || !served.contains_key(socket));
    for &(vip, port, protocol) in before.difference(&after).filter(|(vip, ..)| is_of_table(vip)) {
        batch.delete_element(table, PORTS, &key(vip, port, protocol));
    }
    for &(vip, port, protocol) in after.difference(&before).filter(|(vip, ..)| is_of_table(vip)) {
        batch.add_key(table, PORTS, &key(vip, port, protocol));
    }
}

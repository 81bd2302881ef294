//! The nftables rules for connections from tunnels.
//!
//! ```text
//! chain early    marks packets from a tunnel, so that firewalls' reverse path checks use its routing table
//! chain admit    drops what was not addressed to the VIP, and labels what is for a balanced port
//! chain late     drops other translated connections; moves the mark to the connection; marks forwarded replies
//! chain output   marks local replies
//! chain leaving  masquerades connections to other nodes
//! ```
//!
//! SYNs get the tunnel's MSS in both directions, since ICMP errors are often filtered.

use std::collections::BTreeSet;
use std::net::IpAddr;

use anyhow::bail;
use kube_vip_common::mark::AGENT_PRIORITY;

use crate::config::{TransportAddr, TunnelOptions};
use crate::linux::netfilter::Expression::{
    ClampMss, Compare, Do, In, Load, Mask, Masquerade, Put, Segment, SetConnectionMark, SetMark,
    SetPriority, Track,
};
use crate::linux::netfilter::{
    Batch, Comparison, ConntrackKey, Element, Expression, Family, Filter, Hook, Meta, NEW,
    NetfilterError, Register, Table, Verdict, destination, key, octets, port_set,
};
use crate::plan::OwnedTunnel;

/// The nftables register through which each expression passes its value to the next.
const REGISTER: Register = Register::One;
const ACCEPT: Expression<'_> = Do(Verdict::Accept);
const DROP: Expression<'_> = Do(Verdict::Drop);

const IS_SYN: [Expression<'_>; 5] = [
    Load(Meta::Transport, REGISTER),
    equals(&[6]),
    Segment { offset: 13, length: 1, to: REGISTER },
    Mask(REGISTER, &[2]),
    equals(&[2]),
];
const IS_REPLY: [Expression<'_>; 2] = [Track(ConntrackKey::Direction, REGISTER), equals(&[1])];
const IS_ESTABLISHED_OR_RELATED: [Expression<'_>; 3] = [
    Track(ConntrackKey::State, REGISTER),
    Mask(REGISTER, &6_u32.to_ne_bytes()),
    Compare(REGISTER, Comparison::Different, &[0; 4]),
];

const IS_NEW: [Expression<'_>; 2] =
    [Track(ConntrackKey::State, REGISTER), equals(&NEW.to_ne_bytes())];
/// `IPS_DST_NAT`.
const IS_TRANSLATED: [Expression<'_>; 3] = [
    Track(ConntrackKey::Status, REGISTER),
    Mask(REGISTER, &0x20_u32.to_ne_bytes()),
    Compare(REGISTER, Comparison::Different, &[0; 4]),
];
/// IPVS serves these without destination NAT.
const IS_NODE_PORT: [Expression<'_>; 3] = [
    Segment { offset: 2, length: 2, to: REGISTER },
    Compare(REGISTER, Comparison::AtLeast, &30000_u16.to_be_bytes()),
    Compare(REGISTER, Comparison::AtMost, &32767_u16.to_be_bytes()),
];

/// The packet priority by which the eBPF programs label what they pass from a device without Ethernet.
const BALANCED: [u8; 4] = AGENT_PRIORITY.to_ne_bytes();
const NO_LABEL: [u8; 4] = [0; 4];

const CHAINS: [(&str, Hook<'_>); 5] = [
    ("early", Hook::PreroutingFirst),
    ("admit", Hook::Prerouting),
    ("late", Hook::PreroutingLast),
    ("output", Hook::Reroute),
    ("leaving", Hook::SnatPostrouting),
];

type Tunnels = Vec<(OwnedTunnel, TunnelOptions)>;

/// An instance's tables.
pub(super) struct Rules {
    name: String,
    /// `None` before the first attempt.
    written: Option<Result<Tunnels, NetfilterError>>,
}

impl Rules {
    pub(super) fn new(instance: &str) -> Self {
        Self { name: format!("kube-vip-{instance}.wireguard"), written: None }
    }

    /// Replaces the nftables tables if the tunnels have changed, or the last attempt failed. An audit, the periodic
    /// comparison with the kernel, also restores deleted tables. The result is kept for
    /// [`Self::ensure_last_write_succeeded`].
    pub(super) fn apply(&mut self, tunnels: &Tunnels, is_audit: bool) {
        let are_tunnels_unchanged =
            matches!(&self.written, Some(Ok(written)) if written == tunnels);
        if !are_tunnels_unchanged || (is_audit && !tunnels.is_empty()) {
            // For unchanged tunnels, `write` only restores the missing tables.
            let result = self.write(tunnels, are_tunnels_unchanged);
            self.written = Some(result.map(|()| tunnels.clone()));
        }
    }

    /// Fails if the last attempt to write the nftables tables has failed.
    pub(super) fn ensure_last_write_succeeded(&self) -> anyhow::Result<()> {
        match &self.written {
            Some(Err(error)) => bail!("cannot write table {}: {error}", self.name),
            _ => Ok(()),
        }
    }

    /// Replaces the nftables table of each IP family. A family without tunnels has its table deleted. If the tunnels
    /// are unchanged since the last write, it only restores a missing table.
    fn write(&self, tunnels: &Tunnels, are_tunnels_unchanged: bool) -> Result<(), NetfilterError> {
        let filter = match Filter::open() {
            Ok(filter) => filter,
            // A kernel without nftables has nothing to remove.
            Err(_) if tunnels.is_empty() => return Ok(()),
            Err(error) => return Err(error),
        };

        for family in [Family::Ipv4, Family::Ipv6] {
            let table = Table { family, name: &self.name };
            let family_tunnels = tunnels_of(family, tunnels);

            let exists = filter.has(table)?;
            let is_up_to_date =
                if exists { are_tunnels_unchanged } else { family_tunnels.is_empty() };
            if is_up_to_date {
                continue;
            }

            let mut batch = Batch::new();
            if exists {
                batch.delete_table(table);
            }
            if !family_tunnels.is_empty() {
                add_table(&mut batch, table, &family_tunnels);
            }
            filter.change(batch)?;
        }
        Ok(())
    }
}

/// Adds `table` with its chains and the rules of `tunnels`.
fn add_table(batch: &mut Batch, table: Table<'_>, tunnels: &[DeviceTunnel<'_>]) {
    let is_owned_by_socket = false;
    batch.add_table(table, is_owned_by_socket);
    for (name, hook) in CHAINS {
        batch.add_chain(table, name, Some(hook));
    }
    for &DeviceTunnel { tunnel, options, index } in tunnels {
        add_tunnel_rules(batch, table, tunnel, options, index);
    }
}

/// A tunnel whose device exists, with the device's interface `index`.
struct DeviceTunnel<'a> {
    tunnel: &'a OwnedTunnel,
    options: &'a TunnelOptions,
    index: u32,
}

/// The tunnels that have a device and a VIP of `family`.
fn tunnels_of(family: Family, tunnels: &Tunnels) -> Vec<DeviceTunnel<'_>> {
    let mut matching = Vec::new();
    for (tunnel, options) in tunnels {
        let is_of_family = tunnel.config.vip.addr().is_ipv4() == (family == Family::Ipv4);
        if is_of_family && let Some(device) = tunnel.device {
            matching.push(DeviceTunnel { tunnel, options, index: device.index });
        }
    }
    matching
}

const fn equals(value: &[u8]) -> Expression<'_> {
    Compare(REGISTER, Comparison::Equal, value)
}

/// Adds an nftables set of `ports`, each an address, port number and protocol. Returns its name, which is made of
/// `kind` and the tunnel's listen port.
fn add_port_set(
    batch: &mut Batch,
    table: Table<'_>,
    kind: &str,
    tunnel: &OwnedTunnel,
    ports: &BTreeSet<TransportAddr>,
) -> String {
    let name = format!("{kind}-{}", tunnel.config.listen_port);
    batch.add_set(table, port_set(&name, tunnel.config.vip.addr().is_ipv4()));
    for (address, port, protocol) in ports {
        let key = &key(*address, *port, *protocol);
        batch.add_element(table, &name, Element { key, verdict: None, lifetime: None });
    }
    name
}

fn set_priority(priority: &[u8]) -> [Expression<'_>; 2] {
    [Put(REGISTER, priority), SetPriority(REGISTER)]
}

/// Adds the sets and rules for one tunnel, whose device has the interface `index`. They admit only the tunnel's
/// permitted traffic, and make the replies return through the tunnel.
fn add_tunnel_rules(
    batch: &mut Batch,
    table: Table<'_>,
    tunnel: &OwnedTunnel,
    options: &TunnelOptions,
    index: u32,
) {
    // These are sets of address, port and protocol: the VIP's ports with their backends, and the Pods on this node.
    let balanced_ports = add_port_set(batch, table, "backends", tunnel, &tunnel.backends);
    let local_pods = add_port_set(batch, table, "local", tunnel, &tunnel.local);

    let vip = tunnel.config.vip.addr();
    let index = index.to_ne_bytes();
    let mark = u32::from(options.mark).to_ne_bytes();
    let from_tunnel = &[Load(Meta::InputInterface, REGISTER), equals(&index)];
    let set_mark = &[Put(REGISTER, &mark), SetMark(REGISTER)];

    // The chain `early` runs first in prerouting. With the mark, a firewall's reverse path check uses the tunnel's
    // routing table.
    add_rule(batch, table, "early", &[from_tunnel, set_mark]);

    add_admission_rules(batch, table, from_tunnel, vip, &balanced_ports, options);
    add_rules_after_dnat(batch, table, from_tunnel, vip, options);

    // The chain `leaving` runs in postrouting. Connections to local Pods keep their source. The others are masqueraded,
    // so that their replies return to this node.
    let load_destination = &destination(vip.is_ipv4());
    add_rule(
        batch,
        table,
        "leaving",
        &[from_tunnel, load_destination, &[In(REGISTER, &local_pods), ACCEPT]],
    );
    add_rule(batch, table, "leaving", &[from_tunnel, &[Masquerade]]);
}

/// Adds the rules that drop the packets from a WireGuard tunnel, except those for the load balancer's ports (the set
/// `balanced_ports`), known connections, ICMP and, if enabled, the host's own ports.
///
/// A packet for the load balancer is labelled by setting its priority to [`BALANCED`]. A later chain drops the new NAT
/// connections that lack the label. The eBPF programs label the packets that they have addressed to a backend.
fn add_admission_rules(
    batch: &mut Batch,
    table: Table<'_>,
    from_tunnel: &[Expression<'_>],
    vip: IpAddr,
    balanced_ports: &str,
    options: &TunnelOptions,
) {
    let address = octets(&vip);
    // The protocol number of ICMP or ICMPv6.
    let icmp = [if vip.is_ipv4() { 1 } else { 58 }];

    let load_address_protocol_and_port = destination(vip.is_ipv4());
    let [load_destination_address, ..] = load_address_protocol_and_port;
    let to_vip = &[load_destination_address, equals(&address)];
    let to_balanced_port =
        &[&load_address_protocol_and_port[..], &[In(REGISTER, balanced_ports)]].concat();
    let has_label = &[Load(Meta::Priority, REGISTER), equals(&BALANCED)];
    let is_icmp = &[Load(Meta::Transport, REGISTER), equals(&icmp)];
    let set_label = &set_priority(&BALANCED);
    let clear_label = &set_priority(&NO_LABEL);

    let mut add = |parts: &[&[Expression<'_>]]| add_rule(batch, table, "admit", parts);

    // The first rule labels packets to the VIP. The second accepts those, and also those that arrive labelled.
    add(&[from_tunnel, to_vip, to_balanced_port, set_label]);
    add(&[from_tunnel, has_label, to_balanced_port, &[ACCEPT]]);
    // A labelled packet of a known connection is accepted even if its destination is not in the set.
    add(&[from_tunnel, has_label, &IS_ESTABLISHED_OR_RELATED, &[ACCEPT]]);

    // The remaining packets are not for the load balancer, so the later chain must see no label. A rule runs from left
    // to right, so this one clears the label of every remaining packet, even if it then fails to match.
    add(&[from_tunnel, clear_label, to_vip, &IS_ESTABLISHED_OR_RELATED, &[ACCEPT]]);
    add(&[from_tunnel, to_vip, is_icmp, &[ACCEPT]]);
    if options.host_ports {
        // Kubernetes' node ports stay closed.
        add(&[from_tunnel, &IS_NODE_PORT, &[DROP]]);
        add(&[from_tunnel, to_vip, &[ACCEPT]]);
    }
    add(&[from_tunnel, &[DROP]]);
}

/// Adds the rules for a WireGuard tunnel that run after destination NAT, in the chain `late`, and those for local
/// replies.
///
/// The rules store the tunnel's routing mark in each connection from it. Replies get that as their packet mark, which
/// routes them into the tunnel. The MSS is clamped in both directions.
///
/// An earlier chain has labelled the packets for the load balancer by setting their priority.
fn add_rules_after_dnat(
    batch: &mut Batch,
    table: Table<'_>,
    from_tunnel: &[Expression<'_>],
    vip: IpAddr,
    options: &TunnelOptions,
) {
    let mark = u32::from(options.mark).to_ne_bytes();
    // The IP and TCP headers, without options.
    let headers_length = if vip.is_ipv4() { 40 } else { 60 };
    let mss = (options.mtu - headers_length).to_be_bytes();

    let lacks_label = &[Load(Meta::Priority, REGISTER), equals(&NO_LABEL)];
    // `Track` loads a field of the packet's conntrack entry.
    let load_connection_mark = Track(ConntrackKey::Mark, REGISTER);
    let has_connection_mark = &[load_connection_mark, equals(&mark)];

    // `Put` loads a constant into the register, from which the next expression reads it.
    let set_mark = &[Put(REGISTER, &mark), SetMark(REGISTER)];
    let set_connection_mark = &[Put(REGISTER, &mark), SetConnectionMark(REGISTER)];
    let clear_mark_and_label = &[Put(REGISTER, &[0; 4]), SetMark(REGISTER), SetPriority(REGISTER)];
    let clamp_mss = &[Put(REGISTER, &mss), ClampMss(REGISTER)];

    let mut add = |chain, parts: &[&[Expression<'_>]]| add_rule(batch, table, chain, parts);

    // Only the load balancer's ports are open to a tunnel. Drop the new connections that some other DNAT rule
    // translated.
    add("late", &[from_tunnel, lacks_label, &IS_NEW, &IS_TRANSLATED, &[DROP]]);
    add("late", &[from_tunnel, &IS_SYN, clamp_mss]);

    // Store the tunnel's mark in the connection. Then clear the label, and the packet mark that an earlier chain set.
    add("late", &[from_tunnel, set_connection_mark]);
    add("late", &[from_tunnel, clear_mark_and_label, &[ACCEPT]]);

    // Forwarded and local replies get the mark back. A rule runs from left to right, so all of them are marked, but
    // only SYNs are clamped.
    for chain in ["late", "output"] {
        add(chain, &[has_connection_mark, &IS_REPLY, set_mark, &IS_SYN, clamp_mss]);
    }
}

/// Adds a rule that consists of these parts.
fn add_rule(batch: &mut Batch, table: Table<'_>, chain: &str, parts: &[&[Expression<'_>]]) {
    batch.add_rule(table, chain, &parts.concat());
}

/// Empties the chains that Go kube-vip has left for a device, which would send connections to former Pods.
pub(super) fn remove_rules_of_go_kube_vip(device: &str) {
    let Ok(filter) = Filter::open() else { return };

    for (family, name) in [(Family::Ipv4, "kube_vip_v4"), (Family::Ipv6, "kube_vip_v6")] {
        let table = Table { family, name };
        if !filter.has(table).unwrap_or(false) {
            continue;
        }

        for chain in ["dnat", "input", "post", "mpre", "mout"] {
            let mut batch = Batch::new();
            batch.flush_chain(table, &format!("kvip_{chain}_{device}"));
            // The chain need not exist.
            let _ = filter.change(batch);
        }
    }
}

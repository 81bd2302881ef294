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

const ONE: Register = Register::One;
const ACCEPT: Expression<'_> = Do(Verdict::Accept);
const DROP: Expression<'_> = Do(Verdict::Drop);

const IS_SYN: [Expression<'_>; 5] = [
    Load(Meta::Transport, ONE),
    equals(&[6]),
    Segment { offset: 13, length: 1, to: ONE },
    Mask(ONE, &[2]),
    equals(&[2]),
];
const IS_REPLY: [Expression<'_>; 2] = [Track(ConntrackKey::Direction, ONE), equals(&[1])];
const IS_ESTABLISHED_OR_RELATED: [Expression<'_>; 3] = [
    Track(ConntrackKey::State, ONE),
    Mask(ONE, &6_u32.to_ne_bytes()),
    Compare(ONE, Comparison::Different, &[0; 4]),
];

const IS_NEW: [Expression<'_>; 2] = [Track(ConntrackKey::State, ONE), equals(&NEW.to_ne_bytes())];
/// `IPS_DST_NAT`.
const IS_TRANSLATED: [Expression<'_>; 3] = [
    Track(ConntrackKey::Status, ONE),
    Mask(ONE, &0x20_u32.to_ne_bytes()),
    Compare(ONE, Comparison::Different, &[0; 4]),
];
/// IPVS serves these without destination NAT.
const IS_NODE_PORT: [Expression<'_>; 3] = [
    Segment { offset: 2, length: 2, to: ONE },
    Compare(ONE, Comparison::AtLeast, &30000_u16.to_be_bytes()),
    Compare(ONE, Comparison::AtMost, &32767_u16.to_be_bytes()),
];

/// The packet priority by which the eBPF programs label what they pass from a device without Ethernet.
const BALANCED: [u8; 4] = AGENT_PRIORITY.to_ne_bytes();

const CHAINS: [(&str, Hook<'_>); 5] = [
    ("early", Hook::PreroutingFirst),
    ("admit", Hook::Prerouting),
    ("late", Hook::PreroutingLast),
    ("output", Hook::Reroute),
    ("leaving", Hook::TranslateLeaving),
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

    /// Replaces the tables if the tunnels have changed. An audit also restores deleted ones.
    pub(super) fn apply(&mut self, tunnels: &Tunnels, is_audit: bool) {
        let is_same = matches!(&self.written, Some(Ok(written)) if written == tunnels);
        if !is_same || (is_audit && !tunnels.is_empty()) {
            let result = self.write(tunnels, is_same);
            self.written = Some(result.map(|()| tunnels.clone()));
        }
    }

    pub(super) fn check(&self) -> anyhow::Result<()> {
        match &self.written {
            Some(Err(error)) => bail!("cannot write table {}: {error}", self.name),
            _ => Ok(()),
        }
    }

    /// Replaces the table of each IP family. If the tunnels are the same as at the last write (`is_same`), it only
    /// restores a missing table.
    fn write(&self, tunnels: &Tunnels, is_same: bool) -> Result<(), NetfilterError> {
        let filter = match Filter::open() {
            Ok(filter) => filter,
            // A kernel without nftables has nothing to remove.
            Err(_) if tunnels.is_empty() => return Ok(()),
            Err(error) => return Err(error),
        };

        for family in [Family::Ipv4, Family::Ipv6] {
            let table = Table { family, name: &self.name };
            let own = tunnels_of(family, tunnels);

            let exists = filter.has(table)?;
            let is_up_to_date = if exists { is_same } else { own.is_empty() };
            if is_up_to_date {
                continue;
            }

            let mut batch = Batch::new();
            if exists {
                batch.delete_table(table);
            }
            if !own.is_empty() {
                add_table(&mut batch, table, &own);
            }
            filter.change(batch)?;
        }
        Ok(())
    }
}

/// Adds `table` with its chains and the rules of `tunnels`.
fn add_table(batch: &mut Batch, table: Table<'_>, tunnels: &[DeviceTunnel<'_>]) {
    batch.add_table(table, false);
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
    let mut own = Vec::new();
    for (tunnel, options) in tunnels {
        let is_of_family = tunnel.config.vip.addr().is_ipv4() == (family == Family::Ipv4);
        if is_of_family && let Some(device) = tunnel.device {
            own.push(DeviceTunnel { tunnel, options, index: device.index });
        }
    }
    own
}

const fn equals(value: &[u8]) -> Expression<'_> {
    Compare(ONE, Comparison::Equal, value)
}

/// Adds a set of ports, and returns its name.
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
    [Put(ONE, priority), SetPriority(ONE)]
}

/// Adds the sets and rules for one tunnel, whose device has the interface `index`. The module's documentation describes
/// the chains.
fn add_tunnel_rules(
    batch: &mut Batch,
    table: Table<'_>,
    tunnel: &OwnedTunnel,
    options: &TunnelOptions,
    index: u32,
) {
    let backends = add_port_set(batch, table, "backends", tunnel, &tunnel.backends);
    let local = add_port_set(batch, table, "local", tunnel, &tunnel.local);

    let vip = tunnel.config.vip.addr();
    let address = octets(&vip);
    let index = index.to_ne_bytes();
    let mark = u32::from(options.mark).to_ne_bytes();
    // The IP and TCP headers, without options.
    let headers_length = if vip.is_ipv4() { 40 } else { 60 };
    let mss = (options.mtu - headers_length).to_be_bytes();
    // The protocol number of ICMP or ICMPv6.
    let icmp = [if vip.is_ipv4() { 1 } else { 58 }];

    let destination = &destination(vip.is_ipv4());
    let inbound = &[Load(Meta::InputInterface, ONE), equals(&index)];
    let tracked = &[Track(ConntrackKey::Mark, ONE), equals(&mark)];
    let to_vip = &[destination[0], equals(&address)];
    let listed = &[&destination[..], &[In(ONE, &backends)]].concat();
    let is_balanced = &[Load(Meta::Priority, ONE), equals(&BALANCED)];
    let is_unlabelled = &[Load(Meta::Priority, ONE), equals(&[0; 4])];
    let set_mark = &[Put(ONE, &mark), SetMark(ONE)];
    let clamp = &[Put(ONE, &mss), ClampMss(ONE)];

    let mut rule =
        |chain, parts: &[&[Expression<'_>]]| batch.add_rule(table, chain, &parts.concat());

    rule("early", &[inbound, set_mark]);

    // Admit balanced ports, known connections, ICMP and, if enabled, the host's own ports.
    rule("admit", &[inbound, to_vip, listed, &set_priority(&BALANCED)]);
    rule("admit", &[inbound, is_balanced, listed, &[ACCEPT]]);
    rule("admit", &[inbound, is_balanced, &IS_ESTABLISHED_OR_RELATED, &[ACCEPT]]);
    rule(
        "admit",
        &[inbound, &set_priority(&[0; 4]), to_vip, &IS_ESTABLISHED_OR_RELATED, &[ACCEPT]],
    );
    rule("admit", &[inbound, to_vip, &[Load(Meta::Transport, ONE), equals(&icmp), ACCEPT]]);
    if options.host_ports {
        rule("admit", &[inbound, &IS_NODE_PORT, &[DROP]]);
        rule("admit", &[inbound, to_vip, &[ACCEPT]]);
    }
    rule("admit", &[inbound, &[DROP]]);

    // Move the mark from the packet to its connection, so that replies are routed into the tunnel.
    rule("late", &[inbound, is_unlabelled, &IS_NEW, &IS_TRANSLATED, &[DROP]]);
    rule("late", &[inbound, &IS_SYN, clamp]);
    rule("late", &[inbound, &[Put(ONE, &mark), SetConnectionMark(ONE)]]);
    rule("late", &[inbound, &[Put(ONE, &[0; 4]), SetMark(ONE), SetPriority(ONE), ACCEPT]]);
    for chain in ["late", "output"] {
        rule(chain, &[tracked, &IS_REPLY, set_mark, &IS_SYN, clamp]);
    }

    rule("leaving", &[inbound, destination, &[In(ONE, &local), ACCEPT]]);
    rule("leaving", &[inbound, &[Masquerade]]);
}

/// Empties the chains that Go kube-vip has left for a device, which would send connections to former Pods.
pub(super) fn remove_go_rules(device: &str) {
    let Ok(filter) = Filter::open() else { return };

    for (family, name) in [(Family::Ipv4, "kube_vip_v4"), (Family::Ipv6, "kube_vip_v6")] {
        let table = Table { family, name };
        if !filter.has(table).unwrap_or(false) {
            continue;
        }

        for chain in ["dnat", "input", "post", "mpre", "mout"] {
            let mut batch = Batch::new();
            batch.empty_chain(table, &format!("kvip_{chain}_{device}"));
            // The chain need not exist.
            let _ = filter.change(batch);
        }
    }
}

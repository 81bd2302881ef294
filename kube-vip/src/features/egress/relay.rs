//! The rules that relay replies to the node that owns their port block.
//!
//! Routing cannot do this, because the VIP is a local address of its owner. So a copy goes to that node and the
//! original is dropped. Unknown packets for other blocks are dropped too: a retransmission may succeed, a RST is final.

use std::collections::BTreeMap;
use std::net::IpAddr;

use kube_vip_common::egress::{RELAYED_PRIORITY, is_usable};
use kube_vip_common::mark::DELIVERED_TTL;

use super::table::{
    DESTINATION_PORT, ECHO_ID, ENTRY, IS_UDP, Writer, chain_name, consecutive_ranges, equals,
    header, octets, port_within, transport,
};
use crate::config::Protocol;
use crate::linux::netfilter::Comparison::{AtLeast, AtMost, Different};
use crate::linux::netfilter::Expression::{
    Compare, Count, Do, Duplicate, Load, Mask, Put, SetHeader, SetPriority, Track,
};
use crate::linux::netfilter::Register::One;
use crate::linux::netfilter::Verdict::{Accept, Drop, Goto, Jump};
use crate::linux::netfilter::{ConntrackKey, Expression, Meta};
use crate::linux::netlink::LOOPBACK;
use crate::plan::egress::Relay;
use crate::plan::egress::policy::{FixedPorts, ListedPort, MAX_FIXED_PORT, Policy};

const PORTLESS: &str = "portless";

pub(super) const WITH_PORTS: [u8; 3] =
    [Protocol::Tcp as u8, Protocol::Udp as u8, Protocol::Sctp as u8];

const FIXED_PORTS: [[u8; 2]; 2] = [[0, 0], MAX_FIXED_PORT.to_be_bytes()];

/// A packet without a port is copied to at most this many nodes, which bounds the amplification.
pub(super) const MAX_COPIES: usize = 16;

/// `NF_CT_STATE_BIT` of `IP_CT_ESTABLISHED` and `IP_CT_RELATED`.
const KNOWN: [u8; 4] = 6_u32.to_ne_bytes();

/// TCP flags (RFC 9293 §3.1).
const SYN: u8 = 0x02;
const ACK: u8 = 0x10;

pub(super) const IS_SYN: [Expression<'_>; 5] = [
    Load(Meta::Transport, One),
    equals(&[Protocol::Tcp as u8]),
    transport(13, 1),
    Mask(One, &[SYN | ACK]),
    equals(&[SYN]),
];

/// The numbers of RFC 792 or RFC 4443.
pub(super) struct Icmp {
    pub(super) protocol: u8,
    pub(super) echo_reply: u8,
    pub(super) errors: &'static [u8],
}

const ICMP4: Icmp = Icmp { protocol: 1, echo_reply: 0, errors: &[3, 11, 12] };
const ICMP6: Icmp = Icmp { protocol: 58, echo_reply: 129, errors: &[1, 2, 3, 4] };

pub(super) fn write(out: &mut Writer<'_>, relays: &BTreeMap<IpAddr, Relay>, policy: &Policy) {
    let v4 = out.v4;
    for (vip, relay) in relays.iter().filter(|(vip, _)| vip.is_ipv4() == v4) {
        if out.declare(ENTRY) {
            accept_local_traffic(out);
        }
        classify(out, *vip, relay, policy.ports.get(vip).unwrap_or(&FixedPorts::default()));
    }
}

/// Writes the first rules, which accept known connections, new incoming TCP connections and loopback traffic.
fn accept_local_traffic(out: &mut Writer<'_>) {
    // Pods on other nodes may use the same peer and protocol as a local one.
    out.join(ENTRY, &[&is_portless(out), &[Do(Jump(PORTLESS))]]);

    let is_known =
        [Track(ConntrackKey::State, One), Mask(One, &KNOWN), Compare(One, Different, &[0; 4])];
    out.join(ENTRY, &[&is_known, &[Do(Accept)]]);
    out.join(ENTRY, &[&IS_SYN, &[Do(Accept)]]);

    let loopback = LOOPBACK.to_ne_bytes();
    out.add(ENTRY, &[Load(Meta::InputInterface, One), equals(&loopback), Do(Accept)]);
}

pub(super) fn icmp(out: &Writer<'_>) -> Icmp {
    if out.v4 { ICMP4 } else { ICMP6 }
}

/// Writes a VIP's chains, which sort packets by protocol and relay each to the node that owns its port or echo ID.
/// Packets with neither are copied to all nodes.
fn classify(out: &mut Writer<'_>, vip: IpAddr, relay: &Relay, fixed: &FixedPorts) {
    let [chain, ports, echo, errors, others] =
        &["vip", "ports", "echo", "errors", "others"].map(|kind| chain_name(kind, vip));
    let icmp = icmp(out);
    let protocol = Load(Meta::Transport, One);

    out.add(ENTRY, &[out.destination(), equals(&octets(vip)), Do(Goto(chain))]);
    for number in WITH_PORTS {
        out.add(chain, &[protocol, equals(&[number]), Do(Goto(ports))]);
    }
    out.add(chain, &[protocol, Compare(One, Different, &[icmp.protocol]), Do(Goto(others))]);
    for kind in icmp.errors {
        out.add(chain, &[transport(0, 1), equals(&[*kind]), Do(Goto(errors))]);
    }
    out.add(chain, &[transport(0, 1), equals(&[icmp.echo_reply]), Do(Goto(echo))]);

    by_port(out, ports, relay, fixed);
    to_node(out, ports, &is_udp_to_fixed_port(), None);
    drop_usable(out, ports, DESTINATION_PORT);

    by_block(out, echo, ECHO_ID, relay);
    drop_usable(out, echo, ECHO_ID);

    by_quoted_port(out, errors, &icmp, relay, fixed);
    out.add(errors, &[Do(Goto(others))]);

    to_all(out, others, vip, relay);
}

fn is_udp_to_fixed_port() -> Vec<Expression<'static>> {
    [&IS_UDP[..], &port_within(DESTINATION_PORT, &FIXED_PORTS)].concat()
}

/// Relays packets by their destination port: first the open ports, then the nodes' blocks, then the fixed UDP ports.
pub(super) fn by_port(out: &mut Writer<'_>, chain: &str, relay: &Relay, fixed: &FixedPorts) {
    for port in &relay.open_ports {
        let number = port.to_be_bytes();
        let matches = [transport(DESTINATION_PORT, 2), equals(&number)];
        if let Some(ListedPort::Relayed(node)) = fixed.listed.get(port) {
            to_node(out, chain, &[IS_UDP, matches].concat(), Some(*node));
        }
        out.join(chain, &[&matches, &[Do(Accept)]]);
    }

    by_block(out, chain, DESTINATION_PORT, relay);
    if fixed.holder.is_some() {
        to_node(out, chain, &is_udp_to_fixed_port(), fixed.holder);
    }
}

/// Where an ICMP error has the fields of the packet that it quotes. Offsets count from the ICMP header.
struct QuoteLayout<'a> {
    /// Matches the errors with this layout.
    condition: &'a [Expression<'a>],
    protocol_offset: u32,
    transport_offset: u32,
}

/// Relays an ICMP error by the source port or echo ID of the packet that it quotes. An error quotes the packet's
/// headers from its eighth byte (RFC 792, RFC 4443 §3).
pub(super) fn by_quoted_port(
    out: &mut Writer<'_>,
    chain: &str,
    icmp: &Icmp,
    relay: &Relay,
    fixed: &FixedPorts,
) {
    const QUOTE: u32 = 8;
    const IPV4_WITHOUT_OPTIONS: u8 = 0x45;
    const FRAGMENT_HEADER: u8 = 44;

    let has_no_options = [transport(QUOTE, 1), equals(&[IPV4_WITHOUT_OPTIONS])];
    let is_fragment = [transport(QUOTE + 6, 1), equals(&[FRAGMENT_HEADER])];
    let layouts: &[QuoteLayout<'_>] = if out.v4 {
        &[QuoteLayout {
            condition: &has_no_options,
            protocol_offset: QUOTE + 9,
            transport_offset: QUOTE + 20,
        }]
    } else {
        &[
            QuoteLayout {
                condition: &[],
                protocol_offset: QUOTE + 6,
                transport_offset: QUOTE + 40,
            },
            QuoteLayout {
                condition: &is_fragment,
                protocol_offset: QUOTE + 40,
                transport_offset: QUOTE + 48,
            },
        ]
    };

    for layout in layouts {
        let source_ports = WITH_PORTS.map(|protocol| (protocol, layout.transport_offset));
        let echo_id = (icmp.protocol, layout.transport_offset + ECHO_ID);

        for (protocol, port_offset) in source_ports.into_iter().chain([echo_id]) {
            let target = &format!("{chain}-{port_offset}");
            if out.declare(target) {
                by_block(out, target, port_offset, relay);
                to_node(out, target, &port_within(port_offset, &FIXED_PORTS), fixed.holder);
                to_node(out, target, &[], None);
            }

            let protocol = [protocol];
            let has_protocol = [transport(layout.protocol_offset, 1), equals(&protocol)];
            out.join(chain, &[layout.condition, &has_protocol, &[Do(Goto(target))]]);
        }
    }
}

/// Relays packets to the node whose block has their port. `offset` is that of the port in the transport header.
pub(super) fn by_block(out: &mut Writer<'_>, chain: &str, offset: u32, relay: &Relay) {
    for (node, blocks) in &relay.nodes {
        for (first, last) in consecutive_ranges(blocks) {
            to_node(out, chain, &port_within(offset, &[[first, 0], [last, u8::MAX]]), Some(*node));
        }
    }
}

fn drop_usable(out: &mut Writer<'_>, chain: &str, offset: u32) {
    let usable = (0..=u8::MAX).filter(|block| is_usable(*block)).collect();
    for (first, last) in consecutive_ranges(&usable) {
        to_node(out, chain, &port_within(offset, &[[first, 0], [last, u8::MAX]]), None);
    }
}

/// Relays the matching packets, or drops them if there is no node.
fn to_node(out: &mut Writer<'_>, chain: &str, matches: &[Expression<'_>], node: Option<IpAddr>) {
    let Some(node) = node else {
        if out.follows_conntrack() {
            out.join(chain, &[matches, &[Count, Do(Drop)]]);
        }
        return;
    };

    let target = &chain_name("node", node);
    if out.declare(target) && out.follows_conntrack() {
        // `nf_dup_ipv4` decrements the TTL without checking it.
        out.add(target, &[header(ttl_offset(out), 1), Compare(One, AtMost, &[1]), Do(Drop)]);
        out.add(target, &[Put(One, &RELAYED_PRIORITY.to_ne_bytes()), SetPriority(One)]);
        duplicate(out, target, [&node]);
        out.add(target, &[Do(Drop)]);
    }
    out.join(chain, &[matches, &[Count, Do(Goto(target))]]);
}

/// Copies packets without a port to the VIP's nodes, at most [`MAX_COPIES`], and drops the original. Only conntrack
/// knows whose packet this is.
fn to_all(out: &mut Writer<'_>, chain: &str, vip: IpAddr, relay: &Relay) {
    if !relay.nodes.is_empty() {
        let target = &format!("{chain}-copies");
        let copy = [&only_once(out)[..], &[Do(Jump(target))]].concat();
        out.add(chain, &copy);
        out.join(PORTLESS, &[&[out.destination(), equals(&octets(vip))], &copy]);
        duplicate(out, target, relay.nodes.keys().take(MAX_COPIES));
    }
    out.add(chain, &[Do(Drop)]);
}

pub(super) fn is_portless(out: &Writer<'_>) -> Vec<Expression<'static>> {
    let icmp: &[u8] = if out.v4 { &[ICMP4.protocol] } else { &[ICMP6.protocol] };

    let mut matches = Vec::new();
    for protocol in WITH_PORTS.chunks(1).chain([icmp]) {
        matches.extend([Load(Meta::Transport, One), Compare(One, Different, protocol)]);
    }
    matches
}

/// Matches a packet and lowers its TTL, so that neither it nor a copy matches again on any node.
pub(super) fn only_once(out: &Writer<'_>) -> [Expression<'static>; 4] {
    let offset = ttl_offset(out);
    [
        header(offset, 1),
        Compare(One, AtLeast, &[DELIVERED_TTL + 1]),
        Put(One, &[DELIVERED_TTL]),
        SetHeader { v4: out.v4, offset, length: 1, is_address: false },
    ]
}

fn duplicate<'a>(out: &mut Writer<'_>, chain: &str, nodes: impl IntoIterator<Item = &'a IpAddr>) {
    if !out.has_dup {
        return;
    }
    for node in nodes {
        out.add(chain, &[Put(One, &octets(*node)), Duplicate(One)]);
    }
}

fn ttl_offset(out: &Writer<'_>) -> u32 {
    if out.v4 { 8 } else { 7 }
}

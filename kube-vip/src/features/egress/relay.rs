//! The rules that relay replies to the node that owns their port block.
//!
//! Routing cannot do this, because the VIP is a local address of its owner. So a copy goes to that node and the
//! original is dropped. Unknown packets for other blocks are dropped too: a retransmission may succeed, a RST is final.

use std::collections::BTreeMap;
use std::net::IpAddr;

use kube_vip_common::egress::{RELAYED_PRIORITY, is_usable};
use kube_vip_common::mark::DELIVERED_TTL;

use super::table::{
    DESTINATION_PORT, ECHO_ID, ENTRY, ICMP_TYPE, IS_UDP, Writer, chain_name, consecutive_ranges,
    equals, header, octets, port_within, ports_of_blocks, transport,
};
use crate::config::Protocol;
use crate::linux::netfilter::Comparison::{AtLeast, AtMost, Different};
use crate::linux::netfilter::Expression::{
    Compare, Count, Do, Duplicate, Load, Mask, Put, SetHeader, SetPriority, Track,
};
use crate::linux::netfilter::Verdict::{Accept, Drop, Goto, Jump};
use crate::linux::netfilter::{ConntrackKey, Expression, Meta, Register};
use crate::linux::netlink::LOOPBACK;
use crate::plan::egress::Relay;
use crate::plan::egress::policy::{FixedPorts, ListedPort, MAX_FIXED_PORT, Policy};

const PORTLESS_CHAIN: &str = "portless";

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
    Load(Meta::Transport, Register::One),
    equals(&[Protocol::Tcp as u8]),
    transport(13, 1),
    Mask(Register::One, &[SYN | ACK]),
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

/// Writes the rules, for the writer's IP family, that pass the replies to each egress VIP on to the node whose Pod made
/// the connection. Traffic that is meant for this node is accepted first.
pub(super) fn write(out: &mut Writer<'_>, relays: &BTreeMap<IpAddr, Relay>, policy: &Policy) {
    let v4 = out.v4;
    for (vip, relay) in relays.iter().filter(|(vip, _)| vip.is_ipv4() == v4) {
        let is_first_vip = out.declare_chain(ENTRY);
        if is_first_vip {
            accept_local_traffic(out);
        }
        write_vip_chains(out, *vip, relay, policy.ports.get(vip).unwrap_or(&FixedPorts::default()));
    }
}

/// Writes the first rules, which accept known connections, new incoming TCP connections and loopback traffic.
fn accept_local_traffic(out: &mut Writer<'_>) {
    // Packets without ports are first copied to the other nodes, even if conntrack knows them here. A Pod on another
    // node may talk to the same server in the same protocol, and nothing tells whose the reply is.
    out.add_rule_from_parts(ENTRY, &[&match_portless(out), &[Do(Jump(PORTLESS_CHAIN))]]);

    let is_known = [
        Track(ConntrackKey::State, Register::One),
        Mask(Register::One, &KNOWN),
        Compare(Register::One, Different, &[0; 4]),
    ];
    out.add_rule_from_parts(ENTRY, &[&is_known, &[Do(Accept)]]);
    out.add_rule_from_parts(ENTRY, &[&IS_SYN, &[Do(Accept)]]);

    let loopback = LOOPBACK.to_ne_bytes();
    out.add_rule(
        ENTRY,
        &[Load(Meta::InputInterface, Register::One), equals(&loopback), Do(Accept)],
    );
}

pub(super) fn icmp(out: &Writer<'_>) -> Icmp {
    if out.v4 { ICMP4 } else { ICMP6 }
}

/// Writes a VIP's chains, which sort its replies by protocol, and relay each to the node that uses its destination port
/// or ICMP echo ID. Packets with neither are copied to all nodes.
fn write_vip_chains(out: &mut Writer<'_>, vip: IpAddr, relay: &Relay, fixed: &FixedPorts) {
    let [chain, ports, echo, errors, others] =
        &["vip", "ports", "echo", "errors", "others"].map(|kind| chain_name(kind, vip));
    let icmp = icmp(out);
    let protocol = Load(Meta::Transport, Register::One);

    out.add_rule(ENTRY, &[out.destination(), equals(&octets(vip)), Do(Goto(chain))]);
    for number in WITH_PORTS {
        out.add_rule(chain, &[protocol, equals(&[number]), Do(Goto(ports))]);
    }
    out.add_rule(
        chain,
        &[protocol, Compare(Register::One, Different, &[icmp.protocol]), Do(Goto(others))],
    );
    for kind in icmp.errors {
        out.add_rule(chain, &[ICMP_TYPE, equals(&[*kind]), Do(Goto(errors))]);
    }
    out.add_rule(chain, &[ICMP_TYPE, equals(&[icmp.echo_reply]), Do(Goto(echo))]);

    // What is not relayed is dropped if it may be a reply for another node, so that the kernel does not reject it.
    relay_by_port(out, ports, relay, fixed);
    drop_matching(out, ports, &is_udp_to_fixed_port());
    drop_claimable_ports(out, ports, DESTINATION_PORT);

    relay_by_claimed_port(out, echo, ECHO_ID, relay);
    drop_claimable_ports(out, echo, ECHO_ID);

    relay_by_quoted_port(out, errors, &icmp, relay, fixed);
    out.add_rule(errors, &[Do(Goto(others))]);

    copy_to_all_nodes(out, others, vip, relay);
}

fn is_udp_to_fixed_port() -> Vec<Expression<'static>> {
    [&IS_UDP[..], &port_within(DESTINATION_PORT, &FIXED_PORTS)].concat()
}

/// Writes the rules that relay replies by their destination port.
///
/// `fixed` describes the low UDP ports that Pods keep as their source ports instead of having them translated.
pub(super) fn relay_by_port(out: &mut Writer<'_>, chain: &str, relay: &Relay, fixed: &FixedPorts) {
    // The ports that the VIP serves stay on this node, except for a UDP port from which a Pod on another node sends.
    for port in &relay.open_ports {
        let number = port.to_be_bytes();
        let matches = [transport(DESTINATION_PORT, 2), equals(&number)];
        if let Some(ListedPort::Relayed(node)) = fixed.listed.get(port) {
            relay_to_node(out, chain, &[IS_UDP, matches].concat(), *node);
        }
        out.add_rule_from_parts(chain, &[&matches, &[Do(Accept)]]);
    }

    relay_by_claimed_port(out, chain, DESTINATION_PORT, relay);

    // One node, the holder, gets the replies to the low UDP ports that no node has claimed.
    if let Some(holder) = fixed.holder {
        relay_to_node(out, chain, &is_udp_to_fixed_port(), holder);
    }
}

/// Where an ICMP error has the fields of the packet that it quotes. Offsets count from the ICMP header.
struct QuoteLayout<'a> {
    /// Matches the errors with this layout.
    condition: &'a [Expression<'a>],
    protocol_offset: u32,
    transport_offset: u32,
}

/// Writes the rules that relay an ICMP error to the node that sent the packet which it quotes. That packet's source
/// port or echo ID identifies the node. The quote begins at the error's eighth byte (RFC 792, RFC 4443 §3).
pub(super) fn relay_by_quoted_port(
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
    // Where the quoted packet has its protocol number and its transport header. The IPv4 header is 20 bytes long, the
    // IPv6 header 40, and a fragment header 8.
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
            // Protocols that have the port at the same offset share one chain.
            let target = &format!("{chain}-{port_offset}");
            let is_new_chain = out.declare_chain(target);
            if is_new_chain {
                relay_or_drop_by_port_at(out, target, port_offset, relay, fixed);
            }

            let protocol = [protocol];
            let has_protocol = [transport(layout.protocol_offset, 1), equals(&protocol)];
            out.add_rule_from_parts(chain, &[layout.condition, &has_protocol, &[Do(Goto(target))]]);
        }
    }
}

/// Fills a chain that relays each packet to the node that uses the port at `offset`, and drops it if none does.
fn relay_or_drop_by_port_at(
    out: &mut Writer<'_>,
    chain: &str,
    offset: u32,
    relay: &Relay,
    fixed: &FixedPorts,
) {
    relay_by_claimed_port(out, chain, offset, relay);

    // One node, the holder, uses the low ports that no node has claimed.
    let is_low_port = port_within(offset, &FIXED_PORTS);
    match fixed.holder {
        Some(holder) => relay_to_node(out, chain, &is_low_port, holder),
        None => drop_matching(out, chain, &is_low_port),
    }

    let any_packet = &[];
    drop_matching(out, chain, any_packet);
}

/// Writes the rules that relay a packet to the node that has claimed its port. Nodes claim ports in blocks of 256.
/// `offset` is that of the port in the transport header.
pub(super) fn relay_by_claimed_port(out: &mut Writer<'_>, chain: &str, offset: u32, relay: &Relay) {
    for (node, blocks) in &relay.nodes {
        for (first, last) in consecutive_ranges(blocks) {
            let ports = ports_of_blocks(first, last);
            relay_to_node(out, chain, &port_within(offset, &ports), *node);
        }
    }
}

/// Writes the rules that drop a packet if its port, at `offset` in the transport header, is one that nodes can claim
/// for egress: any but the system ports and Kubernetes' node ports. They are claimed in blocks of 256.
fn drop_claimable_ports(out: &mut Writer<'_>, chain: &str, offset: u32) {
    let claimable_blocks = (0..=u8::MAX).filter(|block| is_usable(*block)).collect();
    for (first, last) in consecutive_ranges(&claimable_blocks) {
        let ports = ports_of_blocks(first, last);
        drop_matching(out, chain, &port_within(offset, &ports));
    }
}

/// Writes a rule that drops the matching packets. A netdev table gets none: it runs before conntrack, so the packet may
/// still be for a local Pod.
fn drop_matching(out: &mut Writer<'_>, chain: &str, matches: &[Expression<'_>]) {
    if !out.is_netdev_table() {
        out.add_rule_from_parts(chain, &[matches, &[Count, Do(Drop)]]);
    }
}

/// Writes a rule that sends the matching packets to the chain of `node`, which relays them there.
///
/// In an IP table, that chain is written on first use. The netdev table has its own chains for the nodes already.
fn relay_to_node(out: &mut Writer<'_>, chain: &str, matches: &[Expression<'_>], node: IpAddr) {
    let target = &chain_name("node", node);
    let is_new_chain = out.declare_chain(target);
    if is_new_chain && !out.is_netdev_table() {
        // `nf_dup_ipv4` decrements the TTL without checking it.
        out.add_rule(
            target,
            &[header(ttl_offset(out), 1), Compare(Register::One, AtMost, &[1]), Do(Drop)],
        );
        out.add_rule(
            target,
            &[Put(Register::One, &RELAYED_PRIORITY.to_ne_bytes()), SetPriority(Register::One)],
        );

        // A packet for a local address cannot be routed, so the node gets a copy and the original is dropped.
        duplicate(out, target, [&node]);
        out.add_rule(target, &[Do(Drop)]);
    }
    out.add_rule_from_parts(chain, &[matches, &[Count, Do(Goto(target))]]);
}

/// Fills `chain` with rules that copy a packet to the VIP's nodes, at most [`MAX_COPIES`], and drop the original.
///
/// This is for packets without a port that would identify their node. Each node's conntrack then decides whether the
/// copy belongs to one of its connections.
fn copy_to_all_nodes(out: &mut Writer<'_>, chain: &str, vip: IpAddr, relay: &Relay) {
    if !relay.nodes.is_empty() {
        let target = &format!("{chain}-copies");
        let copy = [&match_once_by_ttl(out)[..], &[Do(Jump(target))]].concat();
        out.add_rule(chain, &copy);
        // Packets that this node's conntrack knows never reach `chain`, so they are copied from an earlier one.
        out.add_rule_from_parts(
            PORTLESS_CHAIN,
            &[&[out.destination(), equals(&octets(vip))], &copy],
        );
        duplicate(out, target, relay.nodes.keys().take(MAX_COPIES));
    }
    out.add_rule(chain, &[Do(Drop)]);
}

/// The expressions that match a packet with nothing to identify its node: one that is neither TCP, UDP or SCTP, which
/// have ports, nor ICMP, which has an echo ID or quotes a port.
pub(super) fn match_portless(out: &Writer<'_>) -> Vec<Expression<'static>> {
    let icmp: &[u8] = if out.v4 { &[ICMP4.protocol] } else { &[ICMP6.protocol] };

    let mut matches = Vec::new();
    for protocol in WITH_PORTS.chunks(1).chain([icmp]) {
        matches.extend([
            Load(Meta::Transport, Register::One),
            Compare(Register::One, Different, protocol),
        ]);
    }
    matches
}

/// The expressions that let a packet be copied only once. They match while its TTL is above [`DELIVERED_TTL`], and then
/// set it to that value, so that neither the packet nor a copy matches again on any node.
pub(super) fn match_once_by_ttl(out: &Writer<'_>) -> [Expression<'static>; 4] {
    let offset = ttl_offset(out);
    [
        header(offset, 1),
        Compare(Register::One, AtLeast, &[DELIVERED_TTL + 1]),
        Put(Register::One, &[DELIVERED_TTL]),
        SetHeader { v4: out.v4, offset, length: 1, is_address: false },
    ]
}

/// Adds a rule to `chain` for each of `nodes` that sends it a copy of the packet. Adds none if the kernel lacks the
/// nftables `dup` statement.
fn duplicate<'a>(out: &mut Writer<'_>, chain: &str, nodes: impl IntoIterator<Item = &'a IpAddr>) {
    if !out.has_dup {
        return;
    }
    for node in nodes {
        out.add_rule(chain, &[Put(Register::One, &octets(*node)), Duplicate(Register::One)]);
    }
}

/// The offset of the TTL in the IPv4 header, or of the hop limit in the IPv6 header.
fn ttl_offset(out: &Writer<'_>) -> u32 {
    if out.v4 { 8 } else { 7 }
}

//! The rules that relay replies to the node that owns their port block.
//!
//! Routing cannot do this, because the VIP is a local address of its owner. So a copy goes to that node and the
//! original is dropped. Unknown packets for other blocks are dropped too: a retransmission may succeed, a RST is final.

use std::collections::BTreeMap;
use std::net::IpAddr;

use kube_vip_common::egress::{RELAYED_PRIORITY, is_usable};
use kube_vip_common::mark::DELIVERED_TTL;

use super::table::{
    DESTINATION_PORT, ECHO_ID, ENTRY, ICMP_TYPE, IS_UDP, SOURCE_PORT, Writer, chain_name,
    consecutive_ranges, equals, header, load_transport_bytes, octets, port_within, ports_of_blocks,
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

pub(super) const PROTOCOLS_WITH_PORTS: [u8; 3] =
    [Protocol::Tcp as u8, Protocol::Udp as u8, Protocol::Sctp as u8];

const FIXED_PORTS: [[u8; 2]; 2] = [[0, 0], MAX_FIXED_PORT.to_be_bytes()];

/// A packet without a port is copied to at most this many nodes, which bounds the amplification.
pub(super) const MAX_COPIES: usize = 16;

/// `NF_CT_STATE_BIT` of `IP_CT_ESTABLISHED` and `IP_CT_RELATED`.
const ESTABLISHED_OR_RELATED: [u8; 4] = 6_u32.to_ne_bytes();

/// TCP flags (RFC 9293 §3.1).
const SYN: u8 = 0x02;
const ACK: u8 = 0x10;

pub(super) const IS_SYN: [Expression<'_>; 5] = [
    Load(Meta::Transport, Register::One),
    equals(&[Protocol::Tcp as u8]),
    load_transport_bytes(13, 1),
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

/// Writes the relay rules for the writer's IP family. A reply that arrives at an egress VIP is passed to the node whose
/// Pod made the connection. Traffic that is meant for this node is accepted first.
pub(super) fn write(out: &mut Writer<'_>, relays: &BTreeMap<IpAddr, Relay>, policy: &Policy) {
    let v4 = out.v4;
    for (vip, relay) in relays.iter().filter(|(vip, _)| vip.is_ipv4() == v4) {
        // `declare_chain` returns true only the first time. A table without VIPs thus gets no rules.
        let is_first_vip = out.declare_chain(ENTRY);
        if is_first_vip {
            accept_local_traffic(out);
        }

        let no_fixed_ports = FixedPorts::default();
        let fixed_ports = policy.ports.get(vip).unwrap_or(&no_fixed_ports);
        write_vip_chains(out, *vip, relay, fixed_ports);
    }
}

/// Writes the first rules of the table that relays egress replies to other nodes. They accept what is meant for this
/// node: connections that conntrack knows, new incoming TCP connections and loopback traffic.
fn accept_local_traffic(out: &mut Writer<'_>) {
    // First copy the packets without ports to the other nodes, even if conntrack knows them here. A Pod on another node
    // may talk to the same server in the same protocol, and such a reply does not show which Pod it is for.
    out.add_rule_from_parts(ENTRY, &[&match_portless(out), &[Do(Jump(PORTLESS_CHAIN))]]);

    let load_conntrack_state = Track(ConntrackKey::State, Register::One);
    let is_known = [
        load_conntrack_state,
        Mask(Register::One, &ESTABLISHED_OR_RELATED),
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

/// The protocol number and message types of ICMP in the writer's IP family.
pub(super) fn icmp_numbers(out: &Writer<'_>) -> Icmp {
    if out.v4 { ICMP4 } else { ICMP6 }
}

/// Writes a VIP's chains, which sort its replies by protocol, and relay each to the node that uses its destination port
/// or ICMP echo ID. An ICMP error goes to the node that sent the packet which it quotes, and the packets of other
/// protocols are copied to all nodes.
///
/// Nodes claim blocks of source ports from a range of claimable ones. "Fixed" ports are the low UDP ports that Pods
/// keep untranslated.
fn write_vip_chains(out: &mut Writer<'_>, vip: IpAddr, relay: &Relay, fixed: &FixedPorts) {
    let chains = VipChains::new(vip);
    let icmp = icmp_numbers(out);

    out.add_rule(ENTRY, &[out.destination(), equals(&octets(vip)), Do(Goto(&chains.vip))]);
    sort_by_protocol(out, &chains, &icmp);

    // Each chain first relays what it can. It then drops the packets to ports that another node might use, because this
    // kernel would answer them with an error.
    relay_by_port(out, &chains.ports, relay, fixed);
    drop_matching(out, &chains.ports, &match_udp_to_fixed_port());
    drop_claimable_ports(out, &chains.ports, DESTINATION_PORT);

    relay_by_claimed_port(out, &chains.echo_replies, ECHO_ID, relay);
    drop_claimable_ports(out, &chains.echo_replies, ECHO_ID);

    relay_by_quoted_port(out, &chains.icmp_errors, &icmp, relay, fixed);
    out.add_rule(&chains.icmp_errors, &[Do(Goto(&chains.others))]);

    copy_to_all_nodes(out, &chains.others, vip, relay);
}

/// The names of a VIP's chains. All its packets enter the chain `vip`, which sends each kind to one of the others.
struct VipChains {
    vip: String,
    ports: String,
    echo_replies: String,
    icmp_errors: String,
    others: String,
}

impl VipChains {
    fn new(vip: IpAddr) -> Self {
        Self {
            vip: chain_name("vip", vip),
            ports: chain_name("ports", vip),
            echo_replies: chain_name("echo", vip),
            icmp_errors: chain_name("errors", vip),
            others: chain_name("others", vip),
        }
    }
}

/// Fills a VIP's first chain with the rules that send each packet to the chain for its kind: protocols with ports,
/// other protocols except ICMP, ICMP errors, and echo replies.
fn sort_by_protocol(out: &mut Writer<'_>, chains: &VipChains, icmp: &Icmp) {
    let load_protocol = Load(Meta::Transport, Register::One);
    for protocol in PROTOCOLS_WITH_PORTS {
        out.add_rule(&chains.vip, &[load_protocol, equals(&[protocol]), Do(Goto(&chains.ports))]);
    }

    let icmp_protocol = [icmp.protocol];
    let is_not_icmp = Compare(Register::One, Different, &icmp_protocol);
    out.add_rule(&chains.vip, &[load_protocol, is_not_icmp, Do(Goto(&chains.others))]);

    for error_type in icmp.errors {
        out.add_rule(
            &chains.vip,
            &[ICMP_TYPE, equals(&[*error_type]), Do(Goto(&chains.icmp_errors))],
        );
    }
    out.add_rule(
        &chains.vip,
        &[ICMP_TYPE, equals(&[icmp.echo_reply]), Do(Goto(&chains.echo_replies))],
    );
}

/// The nftables expressions that match UDP to a "fixed" port: one below the node ports and ephemeral ports. Pods may
/// keep such a source port untranslated.
fn match_udp_to_fixed_port() -> Vec<Expression<'static>> {
    [&IS_UDP[..], &port_within(DESTINATION_PORT, &FIXED_PORTS)].concat()
}

/// Writes the rules that send each reply to the node whose Pod uses its destination port.
///
/// `fixed` describes the low UDP ports that Pods keep as their source ports instead of having them translated.
pub(super) fn relay_by_port(out: &mut Writer<'_>, chain: &str, relay: &Relay, fixed: &FixedPorts) {
    // Packets to the VIP's own Service ports stay on this node.
    let served_ports = &relay.open_ports;
    for port in served_ports {
        let number = port.to_be_bytes();
        let load_port = load_transport_bytes(DESTINATION_PORT, number.len() as u32);
        let is_to_port = [load_port, equals(&number)];

        // The exception is a UDP port whose only Pod is on another `node`, and also sends from that port.
        if let Some(ListedPort::Relayed(node)) = fixed.listed.get(port) {
            relay_to_node(out, chain, &[IS_UDP, is_to_port].concat(), *node);
        }
        out.add_rule_from_parts(chain, &[&is_to_port, &[Do(Accept)]]);
    }

    // Each node claims blocks of source ports, and gets the replies to those.
    relay_by_claimed_port(out, chain, DESTINATION_PORT, relay);

    // One node, the holder, gets the replies to the low UDP ports that no node has claimed.
    if let Some(holder) = fixed.holder {
        relay_to_node(out, chain, &match_udp_to_fixed_port(), holder);
    }
}

/// Where an ICMP error has the fields of the packet that it quotes. Offsets count from the ICMP header.
struct QuoteLayout {
    /// Matches the errors with this layout.
    condition: &'static [Expression<'static>],
    protocol_offset: u32,
    transport_offset: u32,
}

/// The offset of the quoted packet in an ICMP error (RFC 792, RFC 4443 §3).
const QUOTE: u32 = 8;
/// The first byte of an IPv4 header of 20 bytes.
const IPV4_WITHOUT_OPTIONS: u8 = 0x45;
const IPV6_FRAGMENT_HEADER: u8 = 44;

const IPV4_QUOTE_LAYOUTS: &[QuoteLayout] = &[QuoteLayout {
    condition: &[load_transport_bytes(QUOTE, 1), equals(&[IPV4_WITHOUT_OPTIONS])],
    protocol_offset: QUOTE + 9,
    transport_offset: QUOTE + 20,
}];

/// The IPv6 header is 40 bytes long, and may be followed by a fragment header of 8.
const IPV6_QUOTE_LAYOUTS: &[QuoteLayout] = &[
    QuoteLayout { condition: &[], protocol_offset: QUOTE + 6, transport_offset: QUOTE + 40 },
    QuoteLayout {
        condition: &[load_transport_bytes(QUOTE + 6, 1), equals(&[IPV6_FRAGMENT_HEADER])],
        protocol_offset: QUOTE + 40,
        transport_offset: QUOTE + 48,
    },
];

/// Writes the rules that relay an ICMP error to the node that sent the packet which it quotes. That packet's source
/// port or echo ID identifies the node.
pub(super) fn relay_by_quoted_port(
    out: &mut Writer<'_>,
    chain: &str,
    icmp: &Icmp,
    relay: &Relay,
    fixed: &FixedPorts,
) {
    let layouts = if out.v4 { IPV4_QUOTE_LAYOUTS } else { IPV6_QUOTE_LAYOUTS };
    for layout in layouts {
        for protocol in PROTOCOLS_WITH_PORTS.into_iter().chain([icmp.protocol]) {
            let field = if protocol == icmp.protocol { ECHO_ID } else { SOURCE_PORT };
            let port_offset = layout.transport_offset + field;

            // Protocols that have the port at the same offset share one chain.
            let port_chain = &format!("{chain}-{port_offset}");
            let is_new_chain = out.declare_chain(port_chain);
            if is_new_chain {
                relay_or_drop_by_port(out, port_chain, port_offset, relay, fixed);
            }

            let protocol = [protocol];
            let quotes_protocol =
                [load_transport_bytes(layout.protocol_offset, 1), equals(&protocol)];
            out.add_rule_from_parts(
                chain,
                &[layout.condition, &quotes_protocol, &[Do(Goto(port_chain))]],
            );
        }
    }
}

/// Fills a chain that relays each packet to the node that uses its port, and drops it if none does. `port_offset`
/// counts from the start of the transport header.
fn relay_or_drop_by_port(
    out: &mut Writer<'_>,
    chain: &str,
    port_offset: u32,
    relay: &Relay,
    fixed: &FixedPorts,
) {
    relay_by_claimed_port(out, chain, port_offset, relay);

    // Pods may keep a low source port untranslated. If no node has claimed such a port, it belongs to `fixed.holder`.
    let match_low_port = port_within(port_offset, &FIXED_PORTS);
    match fixed.holder {
        Some(holder) => relay_to_node(out, chain, &match_low_port, holder),
        None => drop_matching(out, chain, &match_low_port),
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

/// Writes a rule that drops the matching packets, except in a netdev table. That runs before conntrack, and so cannot
/// tell whether a packet is for a local Pod.
fn drop_matching(out: &mut Writer<'_>, chain: &str, matches: &[Expression<'_>]) {
    if !out.is_netdev_table() {
        out.add_rule_from_parts(chain, &[matches, &[Count, Do(Drop)]]);
    }
}

/// Writes a rule that sends the matching packets to the chain of `node`, which relays them there.
///
/// In an IPv4 or IPv6 table, that chain is filled on first use. A netdev table has filled its chains for the nodes
/// already.
fn relay_to_node(out: &mut Writer<'_>, chain: &str, matches: &[Expression<'_>], node: IpAddr) {
    let node_chain = &chain_name("node", node);
    let is_new_chain = out.declare_chain(node_chain);
    if is_new_chain && !out.is_netdev_table() {
        write_node_chain(out, node_chain, node);
    }
    out.add_rule_from_parts(chain, &[matches, &[Count, Do(Goto(node_chain))]]);
}

/// Fills `chain` with the rules that relay every packet to `node`, unless its TTL has run out. A packet for a local
/// address cannot be routed, so the node gets a copy and the original is dropped.
fn write_node_chain(out: &mut Writer<'_>, chain: &str, node: IpAddr) {
    // The kernel's `nf_dup_ipv4` decrements the TTL without checking it.
    let load_ttl = header(ttl_offset(out), 1);
    out.add_rule(chain, &[load_ttl, Compare(Register::One, AtMost, &[1]), Do(Drop)]);

    // The priority labels the packet as relayed.
    let priority = RELAYED_PRIORITY.to_ne_bytes();
    out.add_rule(chain, &[Put(Register::One, &priority), SetPriority(Register::One)]);

    duplicate(out, chain, [&node]);
    out.add_rule(chain, &[Do(Drop)]);
}

/// Fills `chain` with rules that copy a packet to the VIP's nodes, at most [`MAX_COPIES`], and drop the original.
///
/// This is for packets without a port that would identify their node. Each node's conntrack then decides whether the
/// copy belongs to one of its connections.
fn copy_to_all_nodes(out: &mut Writer<'_>, chain: &str, vip: IpAddr, relay: &Relay) {
    if !relay.nodes.is_empty() {
        let copy_chain = &format!("{chain}-copies");

        // A packet is copied only while its TTL is high. The rule then lowers it, so that no copy is copied again.
        let copy_once = [&match_and_lower_ttl(out)[..], &[Do(Jump(copy_chain))]].concat();
        out.add_rule(chain, &copy_once);

        // A packet that this node's conntrack knows never reaches `chain`, but must be copied too. So add the same rule
        // to `PORTLESS_CHAIN`, which runs before such packets are accepted.
        let address = octets(vip);
        let is_to_vip = [out.destination(), equals(&address)];
        out.add_rule_from_parts(PORTLESS_CHAIN, &[&is_to_vip, &copy_once]);

        duplicate(out, copy_chain, relay.nodes.keys().take(MAX_COPIES));
    }
    out.add_rule(chain, &[Do(Drop)]);
}

/// The expressions that match a packet with nothing to identify its node: one that is neither TCP, UDP or SCTP, which
/// have ports, nor ICMP, which has an echo ID or quotes a port.
pub(super) fn match_portless(out: &Writer<'_>) -> Vec<Expression<'static>> {
    let icmp: &[u8] = if out.v4 { &[ICMP4.protocol] } else { &[ICMP6.protocol] };

    let mut matches = Vec::new();
    // An expression borrows its operand, so each protocol number is taken as a slice of one byte.
    for protocol in PROTOCOLS_WITH_PORTS.chunks(1).chain([icmp]) {
        matches.extend([
            Load(Meta::Transport, Register::One),
            Compare(Register::One, Different, protocol),
        ]);
    }
    matches
}

/// The expressions that let a packet be copied only once. They match while its TTL is above [`DELIVERED_TTL`], and then
/// set it to that value, so that neither the packet nor a copy matches again on any node.
pub(super) fn match_and_lower_ttl(out: &Writer<'_>) -> [Expression<'static>; 4] {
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

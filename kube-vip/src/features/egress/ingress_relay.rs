//! The rules that relay replies in a netdev table, where the [usual ones](super::relay) cannot.
//!
//! * Large IPv4 datagrams without the DF bit, which a Pod's node may have to fragment. `nf_dup_ipv4` would set that
//!   bit, and new kernels refuse to clear it.
//! * All replies, if the kernel has no `dup` for their family.
//!
//! Such a table runs before conntrack and reassembly. It drops nothing, because a packet may be for a local Pod.

use std::collections::BTreeMap;
use std::net::IpAddr;

use kube_vip_kubernetes::services::Families;

use super::relay::{
    IS_SYN, MAX_COPIES, PROTOCOLS_WITH_PORTS, icmp_numbers, match_and_lower_ttl, match_portless,
    relay_by_claimed_port, relay_by_port, relay_by_quoted_port,
};
use super::table::{
    DESTINATION_PORT, ECHO_ID, ENTRY, ICMP_TYPE, Writer, chain_name, equals, header, octets,
    port_within,
};
use crate::config::Protocol;
use crate::linux::netfilter::Comparison::{AtLeast, Different};
use crate::linux::netfilter::Expression::{
    Compare, Do, DuplicateFrame, Forward, Load, Mask, Put, SetMac,
};
use crate::linux::netfilter::Verdict::{Accept, Goto};
use crate::linux::netfilter::{Expression, Meta, Register};
use crate::plan::egress::Relay;
use crate::plan::egress::policy::{FixedPorts, Policy};
use crate::view::Mac;

/// Shorter packets fit any Pod network.
const MIN_LENGTH: [u8; 2] = 1000_u16.to_be_bytes();

/// Offsets in the IPv4 header.
const IPV4_TOTAL_LENGTH: u32 = 2;
const IPV4_FLAGS_AND_FRAGMENT_OFFSET: u32 = 6;

const LOAD_PROTOCOL: Expression<'_> = Load(Meta::Transport, Register::One);

/// The replies that this table relays for an IP family.
#[derive(Clone, Copy, PartialEq)]
enum Scope {
    AllReplies,
    /// Only large IPv4 packets that are no fragments and lack the DF bit.
    LargeReplies,
}

/// Writes the netdev table that relays egress replies to the node whose Pod they are for.
///
/// Replies are normally relayed by other tables, with the nftables `dup` statement. `has_dup` says for which IP
/// families the kernel has that statement. A family without it has all its replies relayed here.
///
/// Large, unfragmented IPv4 replies without the DF bit are relayed here in any case. `dup` would set that bit, so that
/// the Pod's node could not fragment them. IPv6 has no such bit.
pub(super) fn write(
    out: &mut Writer<'_>,
    relays: &BTreeMap<IpAddr, Relay>,
    policy: &Policy,
    has_dup: Families,
) {
    for (node, interface) in &policy.neighbours {
        write_forwarding_chain(out, *node, *interface);
    }

    // One netdev table serves both IP families, so the writer is switched from one to the other.
    out.v4 = true;
    let ipv4_scope = if has_dup.ipv4 { Scope::LargeReplies } else { Scope::AllReplies };
    write_family(out, relays, policy, ipv4_scope);

    if !has_dup.ipv6 {
        out.v4 = false;
        write_family(out, relays, policy, Scope::AllReplies);
    }
}

/// Writes the chain of a netdev table that forwards every packet to the neighbour `node`, through `interface`.
fn write_forwarding_chain(out: &mut Writer<'_>, node: IpAddr, interface: u32) {
    // The statement reads its arguments from registers. The address takes up to four 32-bit words.
    const ADDRESS: Register = Register::One;
    const INTERFACE: Register = Register::Word(4);

    let forward = Forward { v4: node.is_ipv4(), address: ADDRESS, interface: INTERFACE };
    out.add_rule(
        &chain_name("node", node),
        &[Put(ADDRESS, &octets(node)), Put(INTERFACE, &interface.to_ne_bytes()), forward],
    );
}

/// Writes the rules that relay replies to the VIPs of the writer's current IP family. `scope` says whether that covers
/// all replies, or only large ones.
///
/// Each VIP gets a chain. It copies later fragments and protocols without ports to all nodes, and forwards other
/// packets to the node that uses their port.
fn write_family(
    out: &mut Writer<'_>,
    relays: &BTreeMap<IpAddr, Relay>,
    policy: &Policy,
    scope: Scope,
) {
    let family_chain = add_family_entry_rule(out, scope);
    for (vip, relay) in relays {
        if vip.is_ipv4() != out.v4 || relay.nodes.is_empty() {
            continue;
        }
        // The UDP source ports that Pods keep untranslated.
        let Some(fixed_ports) = policy.ports.get(vip) else { continue };

        let chain = &chain_name("vip", *vip);
        out.add_rule(family_chain, &[out.destination(), equals(&octets(*vip)), Do(Goto(chain))]);
        // Both calls append their rules to that chain.
        copy_portless_to_all_nodes(out, *vip, relay, policy);
        write_vip_chains(out, *vip, relay, fixed_ports, scope);
    }
}

/// Adds the rule that sends packets of the writer's IP family to that family's chain, and returns the chain's name. It
/// matches only frames that are addressed to this host. With `Scope::LargeReplies`, it matches only large IPv4 packets
/// without the DF bit.
fn add_family_entry_rule(out: &mut Writer<'_>, scope: Scope) -> &'static str {
    let (chain, ethertype) =
        if out.v4 { ("ipv4", libc::ETH_P_IP) } else { ("ipv6", libc::ETH_P_IPV6) };
    let ethertype = (ethertype as u16).to_be_bytes();

    let mut rule = vec![Load(Meta::Protocol, Register::One), equals(&ethertype)];

    // The Pod's node may have to fragment such a packet. The usual relay rules would prevent that by setting DF.
    if scope == Scope::LargeReplies {
        // No flag is set, so the packet is no fragment and lacks the DF bit.
        let match_no_flags = [header(IPV4_FLAGS_AND_FRAGMENT_OFFSET, 2), equals(&[0; 2])];
        let match_large =
            [header(IPV4_TOTAL_LENGTH, 2), Compare(Register::One, AtLeast, &MIN_LENGTH)];
        rule.extend([match_no_flags, match_large].concat());
    }
    rule.extend([
        Load(Meta::PacketType, Register::One),
        equals(&[libc::PACKET_HOST]),
        Do(Goto(chain)),
    ]);
    out.add_rule(ENTRY, &rule);
    chain
}

/// Writes the chains that forward a VIP's replies to the node that uses their destination port or ICMP echo ID. `fixed`
/// describes the UDP source ports that Pods keep untranslated.
///
/// With `Scope::LargeReplies` the chains handle only UDP and echo replies, and leave the rest to the IPv4 relay table.
/// With `Scope::AllReplies` they also handle TCP, SCTP and ICMP errors.
fn write_vip_chains(
    out: &mut Writer<'_>,
    vip: IpAddr,
    relay: &Relay,
    fixed: &FixedPorts,
    scope: Scope,
) {
    let vip_chain = &chain_name("vip", vip);
    let port_chain = &chain_name("ports", vip);

    // A SYN opens a connection to the VIP, so it is no reply.
    out.add_rule_from_parts(vip_chain, &[&IS_SYN, &[Do(Accept)]]);
    for protocol in PROTOCOLS_WITH_PORTS {
        if scope == Scope::AllReplies || protocol == Protocol::Udp as u8 {
            out.add_rule(vip_chain, &[LOAD_PROTOCOL, equals(&[protocol]), Do(Goto(port_chain))]);
        }
    }

    // Local Pods send from these port ranges, so their replies are not relayed.
    let local_port_ranges = &fixed.kept;
    for (first, last) in local_port_ranges {
        let range = [first.to_be_bytes(), last.to_be_bytes()];
        out.add_rule_from_parts(
            port_chain,
            &[&port_within(DESTINATION_PORT, &range), &[Do(Accept)]],
        );
    }
    relay_by_port(out, port_chain, relay, fixed);

    write_icmp_chains(out, vip, relay, fixed, scope);
}

/// Ends a VIP's chain with the rules for ICMP, and accepts the packets of any other protocol that get that far.
///
/// Each node has its own blocks of the VIP's source ports, and uses the same numbers as ICMP echo IDs. So an echo reply
/// is forwarded to the node whose block contains its ID.
///
/// With `Scope::AllReplies`, an ICMP error is forwarded by the source port of the packet that it quotes. That may be
/// one of the `fixed` UDP ports, which Pods keep untranslated.
fn write_icmp_chains(
    out: &mut Writer<'_>,
    vip: IpAddr,
    relay: &Relay,
    fixed: &FixedPorts,
    scope: Scope,
) {
    let vip_chain = &chain_name("vip", vip);
    let icmp = icmp_numbers(out);
    out.add_rule(
        vip_chain,
        &[LOAD_PROTOCOL, Compare(Register::One, Different, &[icmp.protocol]), Do(Accept)],
    );

    let echo_chain = &chain_name("echo", vip);
    out.add_rule(vip_chain, &[ICMP_TYPE, equals(&[icmp.echo_reply]), Do(Goto(echo_chain))]);
    relay_by_claimed_port(out, echo_chain, ECHO_ID, relay);

    if scope == Scope::AllReplies {
        let error_chain = &chain_name("errors", vip);
        for error_type in icmp.errors {
            out.add_rule(vip_chain, &[ICMP_TYPE, equals(&[*error_type]), Do(Goto(error_chain))]);
        }
        relay_by_quoted_port(out, error_chain, &icmp, relay, fixed);
    }
}

/// Writes the rules for a VIP's packets that have no port, such as later fragments and ESP. Nothing shows which node
/// such a packet is for, so up to [`MAX_COPIES`] nodes get a copy. The original continues to this node's conntrack.
fn copy_portless_to_all_nodes(out: &mut Writer<'_>, vip: IpAddr, relay: &Relay, policy: &Policy) {
    const DESTINATION_MAC_OFFSET: u32 = 0;
    const SOURCE_MAC_OFFSET: u32 = 6;

    let vip_chain = &chain_name("vip", vip);
    let copy_chain = &chain_name("others", vip);

    // A packet is copied only while its TTL is high. The rule then lowers it, so that no copy is copied again.
    for condition in [match_later_fragment(out), match_portless(out)] {
        out.add_rule_from_parts(
            vip_chain,
            &[&condition, &match_and_lower_ttl(out), &[Do(Goto(copy_chain))]],
        );
    }

    let interface_by_node = &policy.neighbours;
    for node in relay.nodes.keys().take(MAX_COPIES) {
        let Some(interface_index) = interface_by_node.get(node) else { continue };
        let Some([Mac(destination), Mac(source)]) = policy.macs.get(node) else { continue };

        let set_macs = [
            Put(Register::One, destination),
            SetMac { offset: DESTINATION_MAC_OFFSET },
            Put(Register::One, source),
            SetMac { offset: SOURCE_MAC_OFFSET },
        ];
        let interface_index = interface_index.to_ne_bytes();
        let send_copy = [Put(Register::One, &interface_index), DuplicateFrame(Register::One)];
        out.add_rule_from_parts(copy_chain, &[&set_macs, &send_copy]);
    }
}

/// The nftables expressions that match every fragment but the first: those whose fragment offset is not zero (RFC 791
/// §3.1, RFC 8200 §4.5).
fn match_later_fragment(out: &Writer<'_>) -> Vec<Expression<'static>> {
    const IPV4_OFFSET_MASK: [u8; 2] = [0x1f, 0xff];
    const IPV6_OFFSET_MASK: [u8; 2] = [0xff, 0xf8];
    const IPV6_NEXT_HEADER: u32 = 6;
    const FRAGMENT_HEADER: u8 = 44;
    // The position of the offset in a fragment header that directly follows the IPv6 header.
    const IPV6_FRAGMENT_OFFSET: u32 = 42;

    let is_not_zero = Compare(Register::One, Different, &[0; 2]);
    if out.v4 {
        vec![
            header(IPV4_FLAGS_AND_FRAGMENT_OFFSET, 2),
            Mask(Register::One, &IPV4_OFFSET_MASK),
            is_not_zero,
        ]
    } else {
        vec![
            header(IPV6_NEXT_HEADER, 1),
            equals(&[FRAGMENT_HEADER]),
            header(IPV6_FRAGMENT_OFFSET, 2),
            Mask(Register::One, &IPV6_OFFSET_MASK),
            is_not_zero,
        ]
    }
}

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
    IS_SYN, MAX_COPIES, WITH_PORTS, icmp, match_once_by_ttl, match_portless, relay_by_claimed_port,
    relay_by_port, relay_by_quoted_port,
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

/// Shorter packets fit any Pod network.
const MIN_LENGTH: [u8; 2] = 1000_u16.to_be_bytes();

/// Offsets in the IPv4 header.
const IPV4_TOTAL_LENGTH: u32 = 2;
const IPV4_FLAGS_AND_FRAGMENT_OFFSET: u32 = 6;

const PROTOCOL: Expression<'_> = Load(Meta::Transport, Register::One);

/// The replies that this table relays for an IP family.
#[derive(Clone, Copy, PartialEq)]
enum Scope {
    AllReplies,
    /// Only large IPv4 packets that are no fragments and lack the DF bit.
    LargeReplies,
}

/// Writes the netdev table that relays egress replies to the node whose Pod they are for.
///
/// `has_dup` says for which IP families the kernel has the nftables `dup` statement, with which the IP tables normally
/// do that. A family without it has all its replies relayed here. If IPv4 has it, only its large replies are relayed
/// here.
pub(super) fn write(
    out: &mut Writer<'_>,
    relays: &BTreeMap<IpAddr, Relay>,
    policy: &Policy,
    has_dup: Families,
) {
    // Each node gets a chain that forwards a packet to it. The rules that are shared with the IP tables jump to these
    // chains. The node's address goes into the first register, and the interface index behind it.
    for (node, interface) in &policy.neighbours {
        let forward =
            Forward { v4: node.is_ipv4(), address: Register::One, interface: Register::Word(4) };
        out.add_rule(
            &chain_name("node", *node),
            &[
                Put(Register::One, &octets(*node)),
                Put(Register::Word(4), &interface.to_ne_bytes()),
                forward,
            ],
        );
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

/// Writes the rules that relay replies to the VIPs of the writer's current IP family. Each VIP gets a chain that copies
/// packets without a port to all nodes, and forwards the others to the node that uses their port.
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
        let Some(fixed) = policy.ports.get(vip) else { continue };

        let chain = &chain_name("vip", *vip);
        out.add_rule(family_chain, &[out.destination(), equals(&octets(*vip)), Do(Goto(chain))]);
        copy_portless_to_all_nodes(out, *vip, relay, policy);
        write_vip_chains(out, *vip, relay, fixed, scope);
    }
}

/// Adds the rule that sends packets of the writer's IP family to that family's chain, and returns the chain's name. It
/// matches only frames that are addressed to this host, and that are within `scope`.
fn add_family_entry_rule(out: &mut Writer<'_>, scope: Scope) -> &'static str {
    let (chain, ethertype) =
        if out.v4 { ("ipv4", libc::ETH_P_IP) } else { ("ipv6", libc::ETH_P_IPV6) };
    let ethertype = (ethertype as u16).to_be_bytes();

    let mut rule = vec![Load(Meta::Protocol, Register::One), equals(&ethertype)];
    if scope == Scope::LargeReplies {
        // No flag is set, so the packet is no fragment and lacks the DF bit.
        let is_whole = [header(IPV4_FLAGS_AND_FRAGMENT_OFFSET, 2), equals(&[0; 2])];
        let is_large = [header(IPV4_TOTAL_LENGTH, 2), Compare(Register::One, AtLeast, &MIN_LENGTH)];
        rule.extend([is_whole, is_large].concat());
    }
    rule.extend([
        Load(Meta::PacketType, Register::One),
        equals(&[libc::PACKET_HOST]),
        Do(Goto(chain)),
    ]);
    out.add_rule(ENTRY, &rule);
    chain
}

/// Writes the chains that forward a VIP's replies to the node that uses their destination port or ICMP echo ID.
///
/// With `Scope::LargeReplies` they handle only UDP and echo replies. With `Scope::AllReplies` they also handle TCP,
/// SCTP and ICMP errors.
fn write_vip_chains(
    out: &mut Writer<'_>,
    vip: IpAddr,
    relay: &Relay,
    fixed: &FixedPorts,
    scope: Scope,
) {
    let relays_all = scope == Scope::AllReplies;
    let [chain, ports, echo, errors] =
        &["vip", "ports", "echo", "errors"].map(|kind| chain_name(kind, vip));

    // A SYN opens a connection to the VIP, so it is no reply.
    out.add_rule_from_parts(chain, &[&IS_SYN, &[Do(Accept)]]);
    for number in WITH_PORTS {
        if relays_all || number == Protocol::Udp as u8 {
            out.add_rule(chain, &[PROTOCOL, equals(&[number]), Do(Goto(ports))]);
        }
    }
    // Replies to the source ports that this node's own Pods keep stay here.
    for (first, last) in &fixed.kept {
        let range = [first.to_be_bytes(), last.to_be_bytes()];
        out.add_rule_from_parts(ports, &[&port_within(DESTINATION_PORT, &range), &[Do(Accept)]]);
    }
    relay_by_port(out, ports, relay, fixed);

    let icmp = icmp(out);
    // Of the other protocols, only ICMP is examined further.
    out.add_rule(
        chain,
        &[PROTOCOL, Compare(Register::One, Different, &[icmp.protocol]), Do(Accept)],
    );
    out.add_rule(chain, &[ICMP_TYPE, equals(&[icmp.echo_reply]), Do(Goto(echo))]);
    relay_by_claimed_port(out, echo, ECHO_ID, relay);

    if relays_all {
        for kind in icmp.errors {
            out.add_rule(chain, &[ICMP_TYPE, equals(&[*kind]), Do(Goto(errors))]);
        }
        relay_by_quoted_port(out, errors, &icmp, relay, fixed);
    }
}

/// Writes the rules that copy a VIP's packets to all its nodes if they have no port by which to find the right one:
/// later fragments, and protocols such as ESP. The original continues to this node's conntrack.
fn copy_portless_to_all_nodes(out: &mut Writer<'_>, vip: IpAddr, relay: &Relay, policy: &Policy) {
    let [chain, copy_chain] = &["vip", "others"].map(|kind| chain_name(kind, vip));
    for condition in [is_later_fragment(out), match_portless(out)] {
        out.add_rule_from_parts(
            chain,
            &[&condition, &match_once_by_ttl(out), &[Do(Goto(copy_chain))]],
        );
    }

    for node in relay.nodes.keys().take(MAX_COPIES) {
        let Some(interface) = policy.neighbours.get(node) else { continue };
        let Some([to, from]) = policy.macs.get(node) else { continue };

        // Set the frame's destination and source MAC addresses, and send a copy on the node's interface.
        let set_macs = [
            Put(Register::One, &to.0),
            SetMac { offset: 0 },
            Put(Register::One, &from.0),
            SetMac { offset: 6 },
        ];
        let interface = interface.to_ne_bytes();
        let send_copy = [Put(Register::One, &interface), DuplicateFrame(Register::One)];
        out.add_rule_from_parts(copy_chain, &[&set_macs, &send_copy]);
    }
}

/// The nftables expressions that match every fragment but the first: those whose fragment offset is not zero (RFC 791
/// §3.1, RFC 8200 §4.5).
fn is_later_fragment(out: &Writer<'_>) -> Vec<Expression<'static>> {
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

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
    IS_SYN, MAX_COPIES, WITH_PORTS, by_block, by_port, by_quoted_port, icmp, is_portless, only_once,
};
use super::table::{
    DESTINATION_PORT, ECHO_ID, ENTRY, Writer, chain_name, equals, header, octets, port_within,
    transport,
};
use crate::config::Protocol;
use crate::linux::netfilter::Comparison::{AtLeast, Different};
use crate::linux::netfilter::Expression::{
    Compare, Do, DuplicateFrame, Forward, Load, Mask, Put, SetMac,
};
use crate::linux::netfilter::Register::{One, Word};
use crate::linux::netfilter::Verdict::{Accept, Goto};
use crate::linux::netfilter::{Expression, Meta};
use crate::plan::egress::Relay;
use crate::plan::egress::policy::{FixedPorts, Policy};

/// Shorter packets fit any Pod network.
const MIN_LENGTH: [u8; 2] = 1000_u16.to_be_bytes();

const PROTOCOL: Expression<'_> = Load(Meta::Transport, One);

/// The replies that this table relays for an IP family.
#[derive(Clone, Copy, PartialEq)]
enum Scope {
    AllReplies,
    /// Only large IPv4 packets that are no fragments and lack the DF bit.
    LargeReplies,
}

/// Writes the rules for both IP families. A family without `dup` has all its replies relayed here; IPv4 with it, only
/// the large ones.
pub(super) fn write(
    out: &mut Writer<'_>,
    relays: &BTreeMap<IpAddr, Relay>,
    policy: &Policy,
    has_dup: Families,
) {
    // The shared rules then find these chains, and add no `dup`.
    for (node, interface) in &policy.neighbours {
        let forward = Forward { v4: node.is_ipv4(), address: One, interface: Word(4) };
        out.add(
            &chain_name("node", *node),
            &[Put(One, &octets(*node)), Put(Word(4), &interface.to_ne_bytes()), forward],
        );
    }

    out.v4 = true;
    let ipv4_scope = if has_dup.ipv4 { Scope::LargeReplies } else { Scope::AllReplies };
    write_family(out, relays, policy, ipv4_scope);

    if !has_dup.ipv6 {
        out.v4 = false;
        write_family(out, relays, policy, Scope::AllReplies);
    }
}

/// Writes the rules for the VIPs of the writer's family.
fn write_family(
    out: &mut Writer<'_>,
    relays: &BTreeMap<IpAddr, Relay>,
    policy: &Policy,
    scope: Scope,
) {
    let family_chain = select_packets(out, scope);
    for (vip, relay) in relays {
        if vip.is_ipv4() != out.v4 || relay.nodes.is_empty() {
            continue;
        }
        let Some(fixed) = policy.ports.get(vip) else { continue };

        let chain = &chain_name("vip", *vip);
        out.add(family_chain, &[out.destination(), equals(&octets(*vip)), Do(Goto(chain))]);
        copy_portless(out, *vip, relay, policy);
        classify(out, *vip, relay, fixed, scope);
    }
}

/// Adds the entry rule for the writer's family, and returns the chain that it leads to.
fn select_packets(out: &mut Writer<'_>, scope: Scope) -> &'static str {
    let (chain, ethertype) =
        if out.v4 { ("ipv4", libc::ETH_P_IP) } else { ("ipv6", libc::ETH_P_IPV6) };
    let ethertype = (ethertype as u16).to_be_bytes();

    let mut rule = vec![Load(Meta::Protocol, One), equals(&ethertype)];
    if scope == Scope::LargeReplies {
        // The IPv4 header has its total length at offset 2, and its flags and fragment offset at 6.
        let is_whole = [header(6, 2), equals(&[0; 2])];
        let is_large = [header(2, 2), Compare(One, AtLeast, &MIN_LENGTH)];
        rule.extend([is_whole, is_large].concat());
    }
    rule.extend([Load(Meta::PacketType, One), equals(&[libc::PACKET_HOST]), Do(Goto(chain))]);
    out.add(ENTRY, &rule);
    chain
}

/// Writes the chains that forward a VIP's packets to the node that owns their port or echo ID. For all replies, they
/// cover every protocol with ports and ICMP errors too; otherwise only UDP and echo replies.
fn classify(out: &mut Writer<'_>, vip: IpAddr, relay: &Relay, fixed: &FixedPorts, scope: Scope) {
    let relays_all = scope == Scope::AllReplies;
    let [chain, ports, echo, errors] =
        &["vip", "ports", "echo", "errors"].map(|kind| chain_name(kind, vip));

    out.join(chain, &[&IS_SYN, &[Do(Accept)]]);
    for number in WITH_PORTS {
        if relays_all || number == Protocol::Udp as u8 {
            out.add(chain, &[PROTOCOL, equals(&[number]), Do(Goto(ports))]);
        }
    }
    for (first, last) in &fixed.kept {
        let range = [first.to_be_bytes(), last.to_be_bytes()];
        out.join(ports, &[&port_within(DESTINATION_PORT, &range), &[Do(Accept)]]);
    }
    by_port(out, ports, relay, fixed);

    let icmp = icmp(out);
    out.add(chain, &[PROTOCOL, Compare(One, Different, &[icmp.protocol]), Do(Accept)]);
    out.add(chain, &[transport(0, 1), equals(&[icmp.echo_reply]), Do(Goto(echo))]);
    by_block(out, echo, ECHO_ID, relay);

    if relays_all {
        for kind in icmp.errors {
            out.add(chain, &[transport(0, 1), equals(&[*kind]), Do(Goto(errors))]);
        }
        by_quoted_port(out, errors, &icmp, relay, fixed);
    }
}

/// Copies the packets that show no port to all nodes. The original continues to conntrack.
fn copy_portless(out: &mut Writer<'_>, vip: IpAddr, relay: &Relay, policy: &Policy) {
    let [chain, others] = &["vip", "others"].map(|kind| chain_name(kind, vip));
    for condition in [is_later_fragment(out), is_portless(out)] {
        out.join(chain, &[&condition, &only_once(out), &[Do(Goto(others))]]);
    }

    for node in relay.nodes.keys().take(MAX_COPIES) {
        let Some(interface) = policy.neighbours.get(node) else { continue };
        let Some([to, from]) = policy.macs.get(node) else { continue };

        let set_macs =
            [Put(One, &to.0), SetMac { offset: 0 }, Put(One, &from.0), SetMac { offset: 6 }];
        out.join(others, &[&set_macs, &[Put(One, &interface.to_ne_bytes()), DuplicateFrame(One)]]);
    }
}

/// Matches a fragment offset other than zero (RFC 791 §3.1, RFC 8200 §4.5).
fn is_later_fragment(out: &Writer<'_>) -> Vec<Expression<'static>> {
    let is_not_zero = Compare(One, Different, &[0; 2]);
    if out.v4 {
        vec![header(6, 2), Mask(One, &[0x1f, 0xff]), is_not_zero]
    } else {
        vec![header(6, 1), equals(&[44]), header(42, 2), Mask(One, &[0xff, 0xf8]), is_not_zero]
    }
}

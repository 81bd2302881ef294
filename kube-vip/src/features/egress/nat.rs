//! The rules for source NAT. They run after the forward hook, so NetworkPolicies apply, and just before the network
//! plugin's masquerading.
//!
//! ```text
//! entry ──> pods ──> pod-ADDRESS ──> service-NAME ──> vip-ADDRESS
//! routing ──> route-NAME ──> tunnel-ADDRESS        with WireGuard
//! ```

use std::net::IpAddr;

use super::selection::{add_rule_for_other_mac, add_selection_rules, skip_cluster};
use super::table::{
    ENTRY, IS_UDP, SOURCE_PORT, Writer, chain_name, consecutive_ranges, equals, octets,
    port_within, ports_of_blocks,
};
use crate::linux::netfilter::Expression::{
    Compare, Count, Do, Hash, Put, Segment, SetConnectionMark, SetHeader, SetMark, SourceNat, Track,
};
use crate::linux::netfilter::expiry::UNLESS_EXPIRED;
use crate::linux::netfilter::{Comparison, ConntrackKey, Expression, Hook, Register, Verdict};
use crate::plan::egress::policy::{FixedPorts, ListedPort, Policy};
use crate::plan::egress::{Nat, PodNat, Rule};
use crate::view::Blocks;

const DROPPED: &str = "dropped";
const PODS: &str = "pods";
const ROUTING: &str = "routing";
const STATELESS: &str = "stateless";

/// The mark of connections whose source is rewritten after conntrack.
const NEEDS_SOURCE_REWRITE: [u8; 4] = 0x6c_u32.to_ne_bytes();

const IS_OUTBOUND: [Expression<'_>; 2] =
    [Track(ConntrackKey::Direction, Register::One), equals(&[0])];

/// Writes the source NAT rules for the writer's IP family. A packet passes through these chains: `ENTRY`, `PODS`, its
/// Pod's chain, those of the Pod's Services, which select by destination, and that of a VIP, which translates it.
pub(super) fn write(out: &mut Writer<'_>, nat: &Nat, policy: &Policy) {
    let v4 = out.v4;

    // Some UDP flows must keep their source port, so their rules come first. All other flows get a port from the blocks
    // of 256 that this node has claimed.
    for (vip, blocks) in nat.blocks.iter().filter(|(vip, _)| vip.is_ipv4() == v4) {
        if let Some(ports) = policy.ports.get(vip) {
            translate_keeping_ports(out, *vip, ports);
        }
        translate_to_blocks(out, *vip, blocks);
    }

    for (address, pod) in nat.pods.iter().filter(|(address, _)| address.is_ipv4() == v4) {
        // The entry rule is added with the first Pod, so that a table without Pods gets none. `declare_chain` returns
        // true only the first time.
        let is_first_pod = out.declare_chain(ENTRY);
        if is_first_pod {
            // `UNLESS_EXPIRED` ends the source NAT of new connections some time after the agent has stopped.
            out.add_rule_from_parts(ENTRY, &[&UNLESS_EXPIRED, &[Do(Verdict::Goto(PODS))]]);
        }
        write_pod_chain(out, nat, policy, *address, pod);
    }
}

/// Writes the chain that passes the connections of the Pod at `address` through the chains of its Services. If a
/// Service's VIP belongs to a WireGuard tunnel, that Service's connections are also routed into the tunnel.
fn write_pod_chain(
    out: &mut Writer<'_>,
    nat: &Nat,
    policy: &Policy,
    address: IpAddr,
    pod: &PodNat,
) {
    let chain = &chain_name("pod", address);
    out.add_rule(PODS, &[out.source(), equals(&octets(address)), Do(Verdict::Goto(chain))]);
    // A sender that has merely reused the Pod's IP address is not translated.
    add_rule_for_other_mac(out, chain, pod.mac, Verdict::Accept);

    for rule in &pod.rules {
        let service_chain = declare_service_chain(out, nat, rule);
        out.add_rule(chain, &[Do(Verdict::Jump(&service_chain))]);
        if let Some(tunnel_mark) = policy.marks.get(&rule.vip) {
            route_into_tunnel(out, nat, address, rule, *tunnel_mark);
        }
    }

    for (name, service) in &pod.blocked {
        let service_chain = &format!("blocked-{name}");
        if out.declare_chain(DROPPED) {
            out.add_rule(DROPPED, &[Count, Do(Verdict::Drop)]);
        }
        if out.declare_chain(service_chain) {
            skip_cluster(out, service_chain, &nat.cluster);
            add_selection_rules(out, service_chain, service, DROPPED);
        }
        out.add_rule(chain, &[Do(Verdict::Jump(service_chain))]);
    }
}

/// Returns the name of a Service's chain, and writes that chain on first use.
///
/// The chain passes a connection to the VIP's chain if the Service's annotations select its destination. It skips
/// destinations inside the cluster, unless the rule is `internal`.
fn declare_service_chain(out: &mut Writer<'_>, nat: &Nat, rule: &Rule) -> String {
    let chain = format!("service-{}", rule.name);
    if out.declare_chain(&chain) {
        if !rule.internal {
            skip_cluster(out, &chain, &nat.cluster);
        }
        add_selection_rules(out, &chain, &rule.service, &chain_name("vip", rule.vip));
    }
    chain
}

/// Writes the rules that route a Pod's packets into the WireGuard tunnel of the rule's VIP, by setting the firewall
/// `mark`. They apply to the destinations that the Service's annotations select.
///
/// The main routing table is not enough: it has only the VIP's network, and may route that to another VIP's tunnel.
fn route_into_tunnel(out: &mut Writer<'_>, nat: &Nat, pod: IpAddr, rule: &Rule, mark: u8) {
    // Pods share the following two chains, so each is filled only when it is first declared.
    let marking_chain = &chain_name("tunnel", rule.vip);
    if out.declare_chain(marking_chain) {
        let mark = u32::from(mark).to_ne_bytes();
        out.add_rule(
            marking_chain,
            &[Put(Register::One, &mark), SetMark(Register::One), Do(Verdict::Accept)],
        );
    }

    let selection_chain = &format!("route-{}", rule.name);
    if out.declare_chain(selection_chain) {
        skip_cluster(out, selection_chain, &nat.cluster);

        // Packets to a selected destination go to the marking chain.
        add_selection_rules(out, selection_chain, &rule.service, marking_chain);
    }

    let pod = octets(pod);
    let is_from_pod = [out.source(), equals(&pod)];
    out.declare_base_chain(ROUTING, Hook::PreroutingLast);
    out.add_rule_from_parts(
        ROUTING,
        &[&is_from_pod, &IS_OUTBOUND, &[Do(Verdict::Jump(selection_chain))]],
    );
}

/// Writes the source NAT for UDP flows that keep their source port: flows from a Service's own port, and flows from the
/// port ranges whose replies arrive at this node. The kernel keeps a port if it is free and within the rule's range.
fn translate_keeping_ports(out: &mut Writer<'_>, vip: IpAddr, ports: &FixedPorts) {
    let chain = &chain_name("vip", vip);
    let vip = &octets(vip);
    let v4 = out.v4;
    let FixedPorts { listed: service_ports, kept: local_port_ranges, .. } = ports;

    // `reply_path` says how replies reach the Pod that listens on the port.
    for (port, reply_path) in service_ports {
        translate_service_port(out, chain, vip, *port, *reply_path);
    }

    for (first, last) in local_port_ranges {
        let range = &[first.to_be_bytes(), last.to_be_bytes()];
        out.add_rule_from_parts(
            chain,
            &[&IS_UDP, &port_within(SOURCE_PORT, range), &source_nat(v4, vip, range)],
        );
    }
}

/// Writes the source NAT for the UDP flows that a Service's only Pod sends from the Service's own `port`. They get
/// `vip` as their source address, and keep the port.
///
/// `reply_path` is that port's entry in the plan. It has the Pod's address, and says who translates the replies:
/// conntrack (`Tracked`) or the eBPF load balancer (`Balanced`). Nothing is written if the Pod is on another node.
fn translate_service_port(
    out: &mut Writer<'_>,
    chain: &str,
    vip: &[u8],
    port: u16,
    reply_path: ListedPort,
) {
    let (ListedPort::Balanced(pod) | ListedPort::Tracked(pod)) = reply_path else { return };
    let v4 = out.v4;
    let pod = &octets(pod);
    // The range's first and last port are the same.
    let port_range = &[port.to_be_bytes(); 2];
    let match_pod = [out.source(), equals(pod)];
    let match_flow = &[&match_pod[..], &IS_UDP, &port_within(SOURCE_PORT, port_range)].concat();

    if matches!(reply_path, ListedPort::Tracked(_)) {
        // Replies reach conntrack unchanged, so ordinary source NAT works.
        out.add_rule_from_parts(chain, &[match_flow, &source_nat(v4, vip, port_range)]);
        return;
    }

    // The eBPF load balancer rewrites replies to the Pod's address before conntrack sees them. So conntrack must know
    // the flow by that address, and the steps are: (1) mark the connection; (2) "translate" it to the Pod's own
    // address, which keeps the network plugin from masquerading it; (3) write the VIP into its packets after conntrack.
    let set_mark = [Put(Register::One, &NEEDS_SOURCE_REWRITE), SetConnectionMark(Register::One)];
    out.add_rule_from_parts(chain, &[match_flow, &set_mark, &source_nat(v4, pod, port_range)]);
    rewrite_source(out, match_flow, vip);
}

/// Writes a stateless rule that sets a packet's source to `address`, after conntrack and source NAT. It applies to
/// packets that satisfy `matches`, and whose connection has the mark [`NEEDS_SOURCE_REWRITE`].
fn rewrite_source(out: &mut Writer<'_>, matches: &[Expression<'_>], address: &[u8]) {
    let v4 = out.v4;
    // The position of the source address in the IP header.
    let (offset, length) = if v4 { (12, 4) } else { (8, 16) };
    // `Track` loads a field of the packet's conntrack entry.
    let load_connection_mark = Track(ConntrackKey::Mark, Register::One);
    let is_marked = [load_connection_mark, equals(&NEEDS_SOURCE_REWRITE)];

    // Put the address into a register, and copy it into the header. `is_address` also updates the TCP or UDP checksum.
    let rewrite = [Put(Register::One, address), SetHeader { v4, offset, length, is_address: true }];

    out.declare_base_chain(STATELESS, Hook::AfterSourceNat);
    out.add_rule_from_parts(STATELESS, &[matches, &is_marked, &rewrite]);
}

/// The nftables expressions that count a packet, and translate its source to `address` and a port from `first` to
/// `last`. The ports are in network byte order.
fn source_nat<'a>(
    v4: bool,
    address: &'a [u8],
    [first, last]: &'a [[u8; 2]; 2],
) -> [Expression<'a>; 5] {
    // The statement reads each argument from a register of four 32-bit words. `Register::One` is words 0 to 3, and the
    // next two registers begin at words 4 and 8.
    const ADDRESS: Register = Register::One;
    const FIRST_PORT: Register = Register::Word(4);
    const LAST_PORT: Register = Register::Word(8);

    let nat = SourceNat { v4, address: ADDRESS, ports: [FIRST_PORT, LAST_PORT] };
    [Count, Put(ADDRESS, address), Put(FIRST_PORT, first), Put(LAST_PORT, last), nat]
}

/// Writes the source NAT to `vip` and to this node's `blocks` of 256 source ports. Without any, it drops the packets.
///
/// A NAT rule takes one port range, so each run of consecutive blocks gets its own rule. A hash of the packet's source
/// chooses among the rules, in proportion to their numbers of blocks.
fn translate_to_blocks(out: &mut Writer<'_>, vip: IpAddr, blocks: &Blocks) {
    let chain = &chain_name("vip", vip);
    if blocks.is_empty() {
        out.add_rule(chain, &[Count, Do(Verdict::Drop)]);
        return;
    }

    let address = octets(vip);
    let block_count = blocks.len() as u32;
    let address_length = address.len() as u32;
    // The hash is a number below `block_count`.
    let load_hash = hash_source(out, address_length, block_count);

    let mut blocks_so_far = 0;
    for (first, last) in consecutive_ranges(blocks) {
        blocks_so_far += u32::from(last - first) + 1;
        let ports = ports_of_blocks(first, last);
        let nat = source_nat(out.v4, &address, &ports);

        let is_last_run = blocks_so_far == block_count;
        if is_last_run {
            out.add_rule(chain, &nat);
        } else {
            // The kernel compares registers byte by byte. Both numbers are below 256, and so differ in only one byte.
            // The byte order therefore does not matter.
            let limit = blocks_so_far.to_ne_bytes();
            let is_below_limit = [Compare(Register::One, Comparison::Less, &limit)];
            out.add_rule_from_parts(chain, &[&load_hash, &is_below_limit, &nat]);
        }
    }
}

/// The nftables expressions that hash a packet's source address and port to a number below `slots`, which they leave in
/// the first register. Omitting the destination keeps a NAT mapping independent of it (RFC 4787 §4.1).
fn hash_source(out: &Writer<'_>, address_length: u32, slots: u32) -> [Expression<'static>; 3] {
    const WORD_LENGTH: u32 = 4;

    // The hash needs one contiguous input. `Register::One` begins at the 32-bit word 0 and gets the address. The port
    // goes into the word that follows.
    let port_register = Register::Word(address_length / WORD_LENGTH);
    let load_address = out.source();
    let load_port = Segment { offset: SOURCE_PORT, length: 2, to: port_register };
    [
        load_address,
        load_port,
        Hash { from: Register::One, length: address_length + WORD_LENGTH, seed: 1, slots },
    ]
}

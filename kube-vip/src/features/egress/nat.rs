//! The rules for source NAT. They run after the forward hook, so NetworkPolicies apply, and just before the network
//! plugin's masquerading.
//!
//! ```text
//! entry ──> pods ──> pod-ADDRESS ──> service-NAME ──> vip-ADDRESS
//! routing ──> route-NAME ──> tunnel-ADDRESS        with WireGuard
//! ```

use std::net::IpAddr;

use super::selection::{match_other_mac, select, skip_cluster};
use super::table::{
    ENTRY, IS_UDP, SOURCE_PORT, Writer, chain_name, consecutive_ranges, equals, octets, port_within,
};
use crate::linux::netfilter::Expression::{
    Compare, Count, Do, Hash, Put, Segment, SetConnectionMark, SetHeader, SetMark, SourceNat, Track,
};
use crate::linux::netfilter::Register::{One, Word};
use crate::linux::netfilter::expiry::UNLESS_EXPIRED;
use crate::linux::netfilter::{Comparison, ConntrackKey, Expression, Hook, Verdict};
use crate::plan::egress::policy::{FixedPorts, ListedPort, Policy};
use crate::plan::egress::{Nat, Rule};
use crate::view::Blocks;

const PODS: &str = "pods";
const ROUTING: &str = "routing";
const STATELESS: &str = "stateless";

/// The mark of connections whose source is rewritten after conntrack.
const REWRITTEN: [u8; 4] = 0x6c_u32.to_ne_bytes();

const IS_OUTBOUND: [Expression<'_>; 2] = [Track(ConntrackKey::Direction, One), equals(&[0])];

/// Writes the NAT rules of the writer's family: a chain for each VIP, and for each Pod one that leads to its Services.
pub(super) fn write(out: &mut Writer<'_>, nat: &Nat, policy: &Policy) {
    let v4 = out.v4;
    for (vip, blocks) in nat.blocks.iter().filter(|(vip, _)| vip.is_ipv4() == v4) {
        if let Some(ports) = policy.ports.get(vip) {
            keep_ports(out, *vip, ports);
        }
        translate(out, *vip, blocks);
    }

    for (address, pod) in nat.pods.iter().filter(|(address, _)| address.is_ipv4() == v4) {
        // The entry rule is added with the first Pod, so that a table without any gets none.
        if out.declare(ENTRY) {
            out.join(ENTRY, &[&UNLESS_EXPIRED, &[Do(Verdict::Goto(PODS))]]);
        }

        let chain = &chain_name("pod", *address);
        out.add(PODS, &[out.source(), equals(&octets(*address)), Do(Verdict::Goto(chain))]);
        match_other_mac(out, chain, pod.mac, Verdict::Accept);

        for rule in &pod.rules {
            let service = declare_service(out, nat, rule);
            out.add(chain, &[Do(Verdict::Jump(&service))]);
            if let Some(mark) = policy.marks.get(&rule.vip) {
                route(out, nat, *address, rule, *mark);
            }
        }
    }
}

/// Returns the chain that sends a Service's connections to its VIP's chain.
fn declare_service(out: &mut Writer<'_>, nat: &Nat, rule: &Rule) -> String {
    let chain = format!("service-{}", rule.name);
    if out.declare(&chain) {
        if !rule.internal {
            skip_cluster(out, &chain, &nat.cluster);
        }
        select(out, &chain, &rule.service, &chain_name("vip", rule.vip));
    }
    chain
}

/// Marks a Pod's selected packets, so that they are routed into the tunnel of the rule's VIP. The main table has only
/// the VIP's network, and may route that to another VIP's tunnel.
fn route(out: &mut Writer<'_>, nat: &Nat, pod: IpAddr, rule: &Rule, mark: u8) {
    let tunnel = &chain_name("tunnel", rule.vip);
    if out.declare(tunnel) {
        let mark = u32::from(mark).to_ne_bytes();
        out.add(tunnel, &[Put(One, &mark), SetMark(One), Do(Verdict::Accept)]);
    }

    let service = &format!("route-{}", rule.name);
    if out.declare(service) {
        skip_cluster(out, service, &nat.cluster);
        select(out, service, &rule.service, tunnel);
    }

    let pod = octets(pod);
    let is_from_pod = [out.source(), equals(&pod)];
    out.attach(ROUTING, Hook::PreroutingLast);
    out.join(ROUTING, &[&is_from_pod, &IS_OUTBOUND, &[Do(Verdict::Jump(service))]]);
}

/// Writes the rules for UDP flows that keep their source port. NAT keeps a port that is in its range and free.
fn keep_ports(out: &mut Writer<'_>, vip: IpAddr, ports: &FixedPorts) {
    let chain = &chain_name("vip", vip);
    let address = &octets(vip);
    let v4 = out.v4;

    for (port, kind) in &ports.listed {
        let (ListedPort::Balanced(pod) | ListedPort::Tracked(pod)) = *kind else { continue };
        let pod = &octets(pod);
        let only_port = &[port.to_be_bytes(); 2];
        let is_from_pod = [out.source(), equals(pod)];
        let matches = &[&is_from_pod[..], &IS_UDP, &port_within(SOURCE_PORT, only_port)].concat();

        if matches!(kind, ListedPort::Tracked(_)) {
            out.join(chain, &[matches, &source_nat(v4, address, only_port)]);
        } else {
            // Translating the Pod to itself only forestalls masquerading.
            let set_mark = [Put(One, &REWRITTEN), SetConnectionMark(One)];
            out.join(chain, &[matches, &set_mark, &source_nat(v4, pod, only_port)]);
            rewrite_source(out, matches, address);
        }
    }

    for (first, last) in &ports.kept {
        let range = &[first.to_be_bytes(), last.to_be_bytes()];
        out.join(
            chain,
            &[&IS_UDP, &port_within(SOURCE_PORT, range), &source_nat(v4, address, range)],
        );
    }
}

/// Sets the source address of marked connections after conntrack.
fn rewrite_source(out: &mut Writer<'_>, matches: &[Expression<'_>], address: &[u8]) {
    let v4 = out.v4;
    let (offset, length) = if v4 { (12, 4) } else { (8, 16) };
    let is_marked = [Track(ConntrackKey::Mark, One), equals(&REWRITTEN)];
    let rewrite = [Put(One, address), SetHeader { v4, offset, length, is_address: true }];

    out.attach(STATELESS, Hook::AfterSourceNat);
    out.join(STATELESS, &[matches, &is_marked, &rewrite]);
}

fn source_nat<'a>(
    v4: bool,
    address: &'a [u8],
    [first, last]: &'a [[u8; 2]; 2],
) -> [Expression<'a>; 5] {
    let nat = SourceNat { v4, address: One, ports: [Word(4), Word(8)] };
    [Count, Put(One, address), Put(Word(4), first), Put(Word(8), last), nat]
}

/// Writes the source NAT to `vip` and the ports of `blocks`; without blocks, it drops the packets. NAT takes one port
/// range, so a hash spreads connections over the runs of blocks. It covers only the source, which keeps the mapping
/// independent of the destination (RFC 4787 §4.1).
fn translate(out: &mut Writer<'_>, vip: IpAddr, blocks: &Blocks) {
    let chain = &chain_name("vip", vip);
    if blocks.is_empty() {
        out.add(chain, &[Count, Do(Verdict::Drop)]);
        return;
    }

    let address = octets(vip);
    let length = address.len() as u32;
    let slots = blocks.len() as u32;
    let hash = [
        out.source(),
        Segment { offset: SOURCE_PORT, length: 2, to: Word(length / 4) },
        Hash { from: One, length: length + 4, seed: 1, slots },
    ];

    let mut covered = 0;
    for (first, last) in consecutive_ranges(blocks) {
        covered += u32::from(last - first) + 1;
        // The kernel compares bytes, which orders numbers below 256 correctly in either byte order.
        let limit = covered.to_ne_bytes();
        // A block is the high byte of its ports.
        let ports = [[first, 0], [last, u8::MAX]];
        let nat = source_nat(out.v4, &address, &ports);

        if covered < slots {
            out.join(chain, &[&hash, &[Compare(One, Comparison::Less, &limit)], &nat]);
        } else {
            out.add(chain, &nat);
        }
    }
}

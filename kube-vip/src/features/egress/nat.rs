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
    ENTRY, IS_UDP, Writer, chain_name, consecutive_ranges, equals, octets, port_within,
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

pub(super) fn write(out: &mut Writer<'_>, nat: &Nat, policy: &Policy) {
    let v4 = out.v4;
    for (vip, blocks) in nat.blocks.iter().filter(|it| it.0.is_ipv4() == v4) {
        if let Some(ports) = policy.ports.get(vip) {
            keep_ports(out, *vip, ports);
        }
        translate(out, *vip, blocks);
    }
    for (address, pod) in nat.pods.iter().filter(|it| it.0.is_ipv4() == v4) {
        if out.declare(ENTRY) {
            out.join(ENTRY, &[&UNLESS_EXPIRED, &[Do(Verdict::Goto(PODS))]]);
        }
        let chain = &chain_name("pod", *address);
        out.add(PODS, &[out.source(), equals(&octets(*address)), Do(Verdict::Goto(chain))]);
        match_other_mac(out, chain, pod.mac, Verdict::Accept);
        for rule in &pod.rules {
            let service = &format!("service-{}", rule.name);
            if out.declare(service) {
                if !rule.internal {
                    skip_cluster(out, service, &nat.cluster);
                }
                select(out, service, &rule.service, &chain_name("vip", rule.vip));
            }
            out.add(chain, &[Do(Verdict::Jump(service))]);
            if let Some(mark) = policy.marks.get(&rule.vip) {
                route(out, nat, *address, rule, *mark);
            }
        }
    }
}

/// The main table has only the VIP's network, and may route that to another VIP's tunnel.
fn route(out: &mut Writer<'_>, nat: &Nat, pod: IpAddr, rule: &Rule, mark: u8) {
    let tunnel = &chain_name("tunnel", rule.vip);
    if out.declare(tunnel) {
        out.add(
            tunnel,
            &[Put(One, &u32::from(mark).to_ne_bytes()), SetMark(One), Do(Verdict::Accept)],
        );
    }
    let service = &format!("route-{}", rule.name);
    if out.declare(service) {
        skip_cluster(out, service, &nat.cluster);
        select(out, service, &rule.service, tunnel);
    }
    out.attach(ROUTING, Hook::PreroutingLast);
    out.join(
        ROUTING,
        &[&[out.source(), equals(&octets(pod))], &IS_OUTBOUND, &[Do(Verdict::Jump(service))]],
    );
}

/// NAT keeps a port that is in its range and free.
fn keep_ports(out: &mut Writer<'_>, vip: IpAddr, ports: &FixedPorts) {
    let (chain, address, v4) = (&chain_name("vip", vip), &octets(vip), out.v4);
    for (port, kind) in &ports.listed {
        let (ListedPort::Balanced(pod) | ListedPort::Tracked(pod)) = *kind else { continue };
        let (pod, port) = (&octets(pod), &[port.to_be_bytes(); 2]);
        let matches = &[&[out.source(), equals(pod)][..], &IS_UDP, &port_within(0, port)].concat();
        if matches!(kind, ListedPort::Tracked(_)) {
            out.join(chain, &[matches, &source_nat(v4, address, port)]);
            continue;
        }
        // Translating the Pod to itself only forestalls masquerading.
        out.join(
            chain,
            &[matches, &[Put(One, &REWRITTEN), SetConnectionMark(One)], &source_nat(v4, pod, port)],
        );
        let (offset, length) = if v4 { (12, 4) } else { (8, 16) };
        let rewrite = [Put(One, address), SetHeader { v4, offset, length, is_address: true }];
        out.attach(STATELESS, Hook::AfterSourceNat);
        out.join(
            STATELESS,
            &[matches, &[Track(ConntrackKey::Mark, One), equals(&REWRITTEN)], &rewrite],
        );
    }
    for (first, last) in &ports.kept {
        let range = &[first.to_be_bytes(), last.to_be_bytes()];
        out.join(chain, &[&IS_UDP, &port_within(0, range), &source_nat(v4, address, range)]);
    }
}

fn source_nat<'a>(
    v4: bool,
    address: &'a [u8],
    [first, last]: &'a [[u8; 2]; 2],
) -> [Expression<'a>; 5] {
    let nat = SourceNat { v4, address: One, ports: [Word(4), Word(8)] };
    [Count, Put(One, address), Put(Word(4), first), Put(Word(8), last), nat]
}

/// NAT takes one port range, so a hash spreads connections over the runs of blocks. It covers only the source, which
/// keeps the mapping independent of the destination (RFC 4787 §4.1).
fn translate(out: &mut Writer<'_>, vip: IpAddr, blocks: &Blocks) {
    let (chain, address, slots) = (&chain_name("vip", vip), octets(vip), blocks.len() as u32);
    let (length, mut covered) = (address.len() as u32, 0);
    let hash = [
        out.source(),
        Segment { offset: 0, length: 2, to: Word(length / 4) },
        Hash { from: One, length: length + 4, seed: 1, slots },
    ];
    for (first, last) in consecutive_ranges(blocks) {
        covered += u32::from(last - first) + 1;
        // The kernel compares bytes, which orders numbers below 256 correctly in either byte order.
        let limit = covered.to_ne_bytes();
        let share = [&hash[..], &[Compare(One, Comparison::Less, &limit)]].concat();
        let share = if covered < slots { &share[..] } else { &[] };
        out.join(chain, &[share, &source_nat(out.v4, &address, &[[first, 0], [last, u8::MAX]])]);
    }
    if blocks.is_empty() {
        out.add(chain, &[Count, Do(Verdict::Drop)]);
    }
}

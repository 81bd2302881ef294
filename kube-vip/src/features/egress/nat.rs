//! The rules for source NAT. They run after the forward hook, so NetworkPolicies apply, and just before the network
//! plugin's masquerading.
//!
//! ```text
//! entry ──> pod-ADDRESS ──> service-NAME ──> ports-NAME ──> vip-ADDRESS
//!                               └──> cluster
//! ```

use std::net::IpAddr;

use ipnet::IpNet;

use super::table::{ENTRY, Writer, chain_name, is, octets, runs, transport};
use crate::linux::netfilter::Expression::{
    Compare, Count, Do, Hash, Load, Mask, Put, Segment, SourceMac, SourceNat, Track,
};
use crate::linux::netfilter::Register::{One, Word};
use crate::linux::netfilter::{Comparison, ConntrackKey, Meta, Verdict};
use crate::plan::egress::{Nat, Rule};
use crate::view::Blocks;

const CLUSTER: &str = "cluster";

pub(super) fn write(out: &mut Writer<'_>, nat: &Nat) {
    let v4 = out.v4;
    for (vip, blocks) in nat.blocks.iter().filter(|it| it.0.is_ipv4() == v4) {
        translate(out, *vip, blocks);
    }
    for (address, pod) in nat.pods.iter().filter(|it| it.0.is_ipv4() == v4) {
        if out.declare(CLUSTER) {
            match_networks(out, CLUSTER, &nat.cluster, Verdict::Accept);
        }
        let chain = &chain_name("pod", *address);
        out.add(ENTRY, &[out.source(), is(&octets(*address)), Do(Verdict::Goto(chain))]);
        if let Some(mac) = pod.mac {
            out.add(
                chain,
                &[
                    Load(Meta::InputType, One),
                    is(&libc::ARPHRD_ETHER.to_ne_bytes()),
                    SourceMac(One),
                    Compare(One, Comparison::Different, &mac.0),
                    Count,
                    Do(Verdict::Accept),
                ],
            );
        }
        for rule in &pod.rules {
            let service = &format!("service-{}", rule.name);
            if out.declare(service) {
                select(out, service, rule);
            }
            out.add(chain, &[Do(Verdict::Jump(service))]);
        }
    }
}

fn select(out: &mut Writer<'_>, chain: &str, Rule { name, service, vip, internal }: &Rule) {
    let (ports, nat) = (&format!("ports-{name}"), &chain_name("vip", *vip));
    if !internal {
        out.add(chain, &[Do(Verdict::Jump(CLUSTER))]);
    }
    if let Some(server) = service.api_server.filter(|it| it.is_ipv4() == out.v4) {
        let original = if out.v4 { ConntrackKey::Target4 } else { ConntrackKey::Target6 };
        out.add(chain, &[Track(original, One), is(&octets(server)), Do(Verdict::Return)]);
    }
    match_networks(out, chain, &service.denied, Verdict::Return);
    let next = Verdict::Goto(if service.ports.is_empty() { nat } else { ports });
    match_networks(out, chain, &service.allowed, next);
    if service.allowed.is_empty() {
        out.add(chain, &[Do(next)]);
    }
    for (protocol, port) in &service.ports {
        let (protocol, port) = ([*protocol as u8], port.to_be_bytes());
        out.add(
            ports,
            &[
                Load(Meta::Transport, One),
                is(&protocol),
                transport(2, 2),
                is(&port),
                Do(Verdict::Goto(nat)),
            ],
        );
    }
}

fn match_networks(out: &mut Writer<'_>, chain: &str, networks: &[IpNet], verdict: Verdict<'_>) {
    let v4 = out.v4;
    for network in networks.iter().filter(|it| it.addr().is_ipv4() == v4) {
        let [mask, address] = [network.netmask(), network.network()].map(octets);
        out.add(chain, &[out.destination(), Mask(One, &mask), is(&address), Do(verdict)]);
    }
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
    for (first, last) in runs(blocks) {
        covered += u32::from(last - first) + 1;
        // The kernel compares bytes, which orders numbers below 256 correctly in either byte order.
        let (limit, lowest, highest, mut rule) =
            (covered.to_ne_bytes(), [first, 0], [last, u8::MAX], Vec::new());
        if covered < slots {
            rule.extend(hash);
            rule.push(Compare(One, Comparison::Less, &limit));
        }
        rule.extend([Count, Put(One, &address), Put(Word(4), &lowest), Put(Word(8), &highest)]);
        rule.push(SourceNat { v4: out.v4, address: One, ports: [Word(4), Word(8)] });
        out.add(chain, &rule);
    }
    if blocks.is_empty() {
        out.add(chain, &[Count, Do(Verdict::Drop)]);
    }
}

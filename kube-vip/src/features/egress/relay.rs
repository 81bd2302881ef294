//! The rules that relay replies to the node that owns their port block.
//!
//! Routing cannot do this, because the VIP is a local address of its owner. So a copy goes to that node and the
//! original is dropped. Unknown packets for other blocks are dropped too: a retransmission may succeed, a RST is final.

use std::collections::BTreeMap;
use std::net::IpAddr;

use kube_vip_common::egress::{block, is_usable};

use super::table::{ENTRY, Writer, chain_name, header, is, octets, runs, transport};
use crate::config::Protocol;
use crate::linux::netfilter::Comparison::{AtLeast, AtMost, Different};
use crate::linux::netfilter::Expression::{Compare, Count, Do, Duplicate, Load, Mask, Put, Track};
use crate::linux::netfilter::Register::One;
use crate::linux::netfilter::Verdict::{self, Accept, Drop, Goto};
use crate::linux::netfilter::{ConntrackKey, Meta};
use crate::linux::netlink::LOOPBACK;
use crate::plan::egress::Relay;

/// `NF_CT_STATE_BIT` of `IP_CT_ESTABLISHED` and `IP_CT_RELATED`.
const KNOWN: [u8; 4] = 6_u32.to_ne_bytes();

/// TCP flags (RFC 9293 §3.1).
const SYN: u8 = 0x02;
const ACK: u8 = 0x10;

/// The numbers of RFC 792 or RFC 4443.
struct Icmp {
    protocol: u8,
    echo_reply: u8,
    errors: &'static [u8],
    /// The offset of the transport header that an error quotes.
    quoted: u32,
}

const ICMP4: Icmp = Icmp { protocol: 1, echo_reply: 0, errors: &[3, 11, 12], quoted: 8 + 20 };
const ICMP6: Icmp = Icmp { protocol: 58, echo_reply: 129, errors: &[1, 2, 3, 4], quoted: 8 + 40 };

pub(super) fn write(out: &mut Writer<'_>, relays: &BTreeMap<IpAddr, Relay>) {
    let v4 = out.v4;
    for (vip, relay) in relays.iter().filter(|it| it.0.is_ipv4() == v4) {
        if out.declare(ENTRY) {
            out.add(
                ENTRY,
                &[
                    Track(ConntrackKey::State, One),
                    Mask(One, &KNOWN),
                    Compare(One, Different, &[0; 4]),
                    Do(Accept),
                ],
            );
            out.add(
                ENTRY,
                &[
                    Load(Meta::Transport, One),
                    is(&[Protocol::Tcp as u8]),
                    transport(13, 1),
                    Mask(One, &[SYN | ACK]),
                    is(&[SYN]),
                    Do(Accept),
                ],
            );
            out.add(
                ENTRY,
                &[Load(Meta::InputInterface, One), is(&LOOPBACK.to_ne_bytes()), Do(Accept)],
            );
        }
        classify(out, *vip, relay);
    }
}

fn classify(out: &mut Writer<'_>, vip: IpAddr, relay: &Relay) {
    let [chain, ports, echo, errors] =
        &["vip", "ports", "echo", "errors"].map(|it| chain_name(it, vip));
    let (icmp, protocol) = (if out.v4 { ICMP4 } else { ICMP6 }, Load(Meta::Transport, One));
    out.add(ENTRY, &[out.destination(), is(&octets(vip)), Do(Goto(chain))]);
    for number in [Protocol::Tcp, Protocol::Udp, Protocol::Sctp] {
        out.add(chain, &[protocol, is(&[number as u8]), Do(Goto(ports))]);
    }
    for (kind, target) in
        icmp.errors.iter().map(|it| (*it, errors)).chain([(icmp.echo_reply, echo)])
    {
        out.add(
            chain,
            &[protocol, is(&[icmp.protocol]), transport(0, 1), is(&[kind]), Do(Goto(target))],
        );
    }
    for port in relay.open_ports.iter().filter(|it| is_usable(block(**it))) {
        out.add(ports, &[transport(2, 2), is(&port.to_be_bytes()), Do(Accept)]);
    }
    for (chain, offset) in [(ports, 2), (echo, 4), (errors, icmp.quoted)] {
        by_block(out, chain, offset, relay);
    }
}

/// `offset` is that of the port in the transport header.
fn by_block(out: &mut Writer<'_>, chain: &str, offset: u32, relay: &Relay) {
    let add = |out: &mut Writer<'_>, blocks: &_, verdict: Verdict<'_>| {
        for (first, last) in runs(blocks) {
            out.add(
                chain,
                &[
                    transport(offset, 2),
                    Compare(One, AtLeast, &[first, 0]),
                    Compare(One, AtMost, &[last, u8::MAX]),
                    Count,
                    Do(verdict),
                ],
            );
        }
    };
    for (address, blocks) in &relay.nodes {
        let node = &chain_name("node", *address);
        if out.declare(node) {
            // `nf_dup_ipv4` decrements the TTL without checking it.
            let ttl = header(if out.v4 { 8 } else { 7 }, 1);
            out.add(
                node,
                &[ttl, Compare(One, AtLeast, &[2]), Put(One, &octets(*address)), Duplicate(One)],
            );
            out.add(node, &[Do(Drop)]);
        }
        add(out, blocks, Goto(node));
    }
    add(out, &(0..=u8::MAX).filter(|it| is_usable(*it)).collect(), Drop);
}

//! The rules that relay large IPv4 datagrams without the DF bit, which a Pod's node may have to fragment.
//!
//! `nf_dup_ipv4` would set that bit, and new kernels refuse to clear it. A netdev table leaves it alone, but runs
//! before conntrack and reassembly, so it cannot relay everything.

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::relay::{MAX_COPIES, by_block, by_port, is_portless, only_once};
use super::table::{
    ENTRY, IS_UDP, Writer, chain_name, equals, header, octets, port_within, transport,
};
use crate::linux::netfilter::Comparison::AtLeast;
use crate::linux::netfilter::Expression::{
    Compare, Do, DuplicateFrame, Forward, Load, Put, SetMac,
};
use crate::linux::netfilter::Meta;
use crate::linux::netfilter::Register::{One, Word};
use crate::linux::netfilter::Verdict::{Accept, Goto};
use crate::plan::egress::Relay;
use crate::plan::egress::policy::Policy;

const LARGE: &str = "large";

const ICMP: u8 = 1;

/// Shorter packets fit any Pod network.
const MIN_LENGTH: [u8; 2] = 1000_u16.to_be_bytes();

pub(super) fn write(out: &mut Writer<'_>, relays: &BTreeMap<IpAddr, Relay>, policy: &Policy) {
    let ipv4 = (libc::ETH_P_IP as u16).to_be_bytes();
    let is_whole = [Load(Meta::Protocol, One), equals(&ipv4), header(6, 2), equals(&[0; 2])];
    let is_large = [header(2, 2), Compare(One, AtLeast, &MIN_LENGTH)];
    let is_for_host = [Load(Meta::PacketType, One), equals(&[libc::PACKET_HOST])];
    out.join(ENTRY, &[&is_whole, &is_large, &is_for_host, &[Do(Goto(LARGE))]]);
    // The shared rules then find these chains, and add no `dup`.
    for (node, interface) in &policy.neighbours {
        let (address, interface) = (octets(*node), interface.to_ne_bytes());
        let forward = Forward { address: One, interface: Word(4) };
        out.add(
            &chain_name("node", *node),
            &[Put(One, &address), Put(Word(4), &interface), forward],
        );
    }
    for (vip, relay) in
        relays.iter().filter(|(vip, relay)| vip.is_ipv4() && !relay.nodes.is_empty())
    {
        let Some(fixed) = policy.ports.get(vip) else { continue };
        let [ports, echo] = &["ports", "echo"].map(|kind| chain_name(kind, *vip));
        let address = octets(*vip);
        let to_vip = [out.destination(), equals(&address)];
        let is_echo_reply =
            [Load(Meta::Transport, One), equals(&[ICMP]), transport(0, 1), equals(&[0])];
        out.join(LARGE, &[&to_vip, &IS_UDP, &[Do(Goto(ports))]]);
        out.join(LARGE, &[&to_vip, &is_echo_reply, &[Do(Goto(echo))]]);
        for (first, last) in &fixed.kept {
            let own = [first.to_be_bytes(), last.to_be_bytes()];
            out.join(ports, &[&port_within(2, &own), &[Do(Accept)]]);
        }
        by_port(out, ports, relay, fixed);
        by_block(out, echo, 4, relay);
        copy_portless(out, *vip, relay, policy);
    }
}

/// The original continues to conntrack, since it may belong to a local Pod.
fn copy_portless(out: &mut Writer<'_>, vip: IpAddr, relay: &Relay, policy: &Policy) {
    let (chain, address) = (&chain_name("others", vip), octets(vip));
    out.join(
        LARGE,
        &[
            &[out.destination(), equals(&address)],
            &is_portless(out),
            &only_once(out),
            &[Do(Goto(chain))],
        ],
    );
    for node in relay.nodes.keys().take(MAX_COPIES) {
        if let Some((interface, macs)) = policy.neighbours.get(node).zip(policy.macs.get(node)) {
            let [to, from] = macs.each_ref().map(|mac| Put(One, &mac.0));
            let interface = interface.to_ne_bytes();
            out.add(
                chain,
                &[
                    to,
                    SetMac { offset: 0 },
                    from,
                    SetMac { offset: 6 },
                    Put(One, &interface),
                    DuplicateFrame(One),
                ],
            );
        }
    }
}

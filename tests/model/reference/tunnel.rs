//! Models decapsulation; the inner packet is then handled like any frame from an agent.

use kube_vip_common::stats::Reason;

use super::host::{Host, THIS, tunnelled};
use super::packet::{Content, Frame, Ip};
use super::{Action, ours, unbalanced};

/// In the upper bit of a peer's number: it is on a link with this host and has no need of tunnels.
pub(crate) const LINKED: u32 = 0x8000_0000;

/// Handles IP-in-IP to a managed address. Hosts may run other tunnels, so only marked inner packets for managed
/// addresses are decapsulated.
pub(super) fn handle(host: &mut Host, frame: &Frame, outer: &Ip) -> Action {
    let first = host.is.nodes.get(&THIS).copied().unwrap_or_default().address(outer.is_v4());
    let is_own = host.is.vips.get(&outer.destination).is_some_and(|vip| vip.own);
    if outer.destination != first && !is_own {
        return unbalanced::handle(host, frame, outer);
    }
    let plain = outer.header_length() == if outer.is_v4() { 20 } else { 40 };
    let inner =
        if outer.is_v4() { Ip::parse_v4(&outer.payload) } else { Ip::parse_v6(&outer.payload) };
    let marked = |ip: &Ip| (240..248).contains(&ip.ttl);
    let inner = inner.filter(|ip| marked(ip) && is_ours(host, ip));
    let (Some(inner), true, false) = (inner, plain, host.is_anothers(frame.to)) else {
        return Action::Untouched;
    };
    let tunnels = |node: &&u32| **node & LINKED == 0;
    let Some(node) = host.is.peer_ips.get(&outer.source).filter(tunnels) else {
        if !is_own {
            return unbalanced::handle(host, frame, outer);
        }
        return Action::Dropped(Reason::TunnelRefused);
    };
    // The router's MAC address would not identify the sending node.
    let frame = Frame { from: tunnelled(*node), rest: inner.bytes(), ..frame.clone() };
    match ours(host, &frame, &inner) {
        Action::Untouched => Action::Changed(super::Verdict::Pass, frame, vec![]),
        Action::Counted(reason) => Action::Changed(super::Verdict::Pass, frame, vec![reason]),
        end => end,
    }
    .and(Reason::Decapsulated)
}

/// Whether a packet is for an address of ours, or is whole, without options and for a frontend.
fn is_ours(host: &Host, ip: &Ip) -> bool {
    let is_bare = ip.header_length() == if ip.is_v4() { 20 } else { 40 };
    let frontend = match (ip.content(), ip.payload.get(2..4)) {
        ((Content::Whole(protocol), 0), Some(&[high, low])) if is_bare => {
            host.is.frontends.get(&(ip.destination, u16::from_be_bytes([high, low]), protocol))
        }
        _ => None,
    };
    frontend.is_some() || host.is.vips.contains_key(&ip.destination)
}

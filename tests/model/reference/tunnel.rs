//! What comes out of a tunnel: an agent's frame like any other, once the outer header is gone.

use kube_vip_common::stats::Reason;

use super::host::{Host, THIS, tunnelled};
use super::packet::{Content, Frame, Ip};
use super::{End, ours, unbalanced};

/// In the upper bit of a peer's number: it is on a link with this host and has no need of tunnels.
pub(crate) const LINKED: u32 = 0x8000_0000;

/// An IP packet in one that is for an address of ours. Hosts may have other tunnels between them: ours
/// is only what bears the mark and is for an address of ours inside.
pub(super) fn judge(host: &mut Host, frame: &Frame, outer: &Ip) -> End {
    let first = host.is.nodes.get(&THIS).copied().unwrap_or_default().address(outer.is_v4());
    let is_own = host.is.vips.get(&outer.destination).is_some_and(|vip| vip.own);
    if outer.destination != first && !is_own {
        return unbalanced::judge(host, frame, outer);
    }
    let plain = outer.header_length() == if outer.is_v4() { 20 } else { 40 };
    let inner =
        if outer.is_v4() { Ip::parse_v4(&outer.payload) } else { Ip::parse_v6(&outer.payload) };
    let marked = |ip: &Ip| (240..248).contains(&ip.ttl);
    let inner = inner.filter(|ip| marked(ip) && is_ours(host, ip));
    let (Some(inner), true, false) = (inner, plain, host.is_anothers(frame.to)) else {
        return End::Untouched;
    };
    let tunnels = |node: &&u32| **node & LINKED == 0;
    let Some(node) = host.is.peer_ips.get(&outer.source).filter(tunnels) else {
        if !is_own {
            return unbalanced::judge(host, frame, outer);
        }
        return End::Dropped(Reason::TunnelRefused);
    };
    // The router's address would say nothing of who sent it.
    let frame = Frame { from: tunnelled(*node), rest: inner.bytes(), ..frame.clone() };
    match ours(host, &frame, &inner) {
        End::Untouched => End::Changed(super::Verdict::Pass, frame, vec![]),
        End::Counted(reason) => End::Changed(super::Verdict::Pass, frame, vec![reason]),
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

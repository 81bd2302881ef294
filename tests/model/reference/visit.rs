//! Models the search for a UDP session on other hosts. The modelled agents report nothing, so it has no time limit.

use kube_vip_common::stats::Reason;

use super::balance::{FIRST, can_reach, flow, onward, send};
use super::host::{Host, Slot, tunnelled};
use super::packet::{Frame, Ip, Transport, UDP};
use super::{Action, LAST, Verdict, position};

/// A datagram that would start a flow on this host; `None` if it does.
pub(super) fn before_delivery(
    host: &mut Host,
    frame: &Frame,
    ip: &Ip,
    transport: &Transport,
    slot: Slot,
    has_local_backend: bool,
) -> Option<Action> {
    let position = position(host, frame.from, ip).unwrap_or(onward(ip));
    if transport.protocol != UDP || matches!(position, 4 | 5 | 7) || host.is_anothers(frame.to) {
        return None;
    }

    let sender = host.is.peers.get(&frame.from).copied().unwrap_or(0);
    let rank = |node: u32| host.is.nodes.get(&node).map_or(0, |node| node.rank);
    let is_candidate =
        |node: &u32| can_reach(host, ip, *node) && (position == 0 || rank(*node) != rank(sender));
    let reporter = host.is.strays.get(&flow(ip, transport)).copied().filter(is_candidate);

    let visit = if position == 0 { 3 } else { 6 };
    let (node, position, reason) = match (position, reporter) {
        (3, Some(reporter)) => (reporter, 6, Reason::StrayLed),
        (3 | 6, _) => return send_back(host, frame, ip, sender, position - 1),
        _ if !has_local_backend && can_reach(host, ip, slot.node) => {
            (slot.node, visit - 1, Reason::SecondChance)
        }
        (_, Some(reporter)) => (reporter, visit, Reason::StrayLed),
        (_, None) => {
            let next = [slot.node].into_iter().chain(slot.past).find(is_candidate)?;
            (next, visit, Reason::SecondChance)
        }
    };
    Some(send(host, frame, ip, node, position)?.and(reason))
}

fn shares_link(host: &Host, frame: &Frame, ip: &Ip, sender: u32) -> bool {
    frame.is_unicast()
        && frame.from != tunnelled(sender)
        && can_reach(host, ip, sender)
        && host.is.nodes[&sender].hop(ip.is_v4()).tunnel.is_none()
}

/// A datagram that would start a NAT flow. It makes one visit and does not return.
pub(super) fn before_nat(
    host: &mut Host,
    frame: &Frame,
    ip: &Ip,
    transport: &Transport,
    slot: Slot,
    is_settling: bool,
) -> Option<Action> {
    if transport.protocol != UDP || onward(ip) != 0 || host.is_anothers(frame.to) {
        return None;
    }

    let reporter = host.is.strays.get(&flow(ip, transport)).copied().unwrap_or(0);
    if let Some(action) = send(host, frame, ip, reporter, LAST) {
        return Some(action.and(Reason::StrayLed));
    }
    if !is_settling {
        return None;
    }
    let previous = slot.past.into_iter().next().filter(|node| can_reach(host, ip, *node))?;
    Some(send(host, frame, ip, previous, LAST)?.and(Reason::SecondChance))
}

/// Returns a packet to its sender, on the same link if possible.
pub(super) fn send_back(
    host: &mut Host,
    frame: &Frame,
    ip: &Ip,
    sender: u32,
    position: u8,
) -> Option<Action> {
    if !shares_link(host, frame, ip, sender) {
        return Some(send(host, frame, ip, sender, position)?.and(Reason::SecondChance));
    }

    let mut ip = ip.clone();
    ip.change(|ip| ip.ttl = FIRST + position);
    Some(Action::Changed(Verdict::Transmit, frame.returned(ip.bytes()), vec![Reason::SecondChance]))
}

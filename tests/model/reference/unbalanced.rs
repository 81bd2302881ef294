//! Models packets for a managed address that match no frontend.

use kube_vip_common::stats::Reason;
use kube_vip_common::vip::ANYONE;

use super::balance::DEFAULT_TTL;
use super::checksum::follow;
use super::host::{Host, THIS, Vip};
use super::packet::{Content, Frame, Ip, SCTP, TCP, Transport, UDP, pseudo};
use super::refuse::{self, Refusal};
use super::{Action, Verdict, direct, is_from_agent, nat, probe};

pub(super) fn handle(host: &mut Host, frame: &Frame, ip: &Ip) -> Action {
    let Some(vip) = host.is.vips.get(&ip.destination).copied() else { return Action::Untouched };
    let owns = host.is.vips.values().any(|vip| vip.owner == THIS);
    let (content, at) = ip.content();
    if let (Some(protocol), true) = (content.protocol(), owns)
        && let Some(transport) = Transport::parse(protocol, ip.behind(at))
        && let Some(end) = nat::reply(host, frame, ip, &transport)
    {
        return end;
    }
    if host.is_anothers(frame.to) {
        return Action::Untouched;
    }
    let transport = match content.protocol() {
        Some(protocol @ (TCP | UDP | SCTP)) => Transport::parse(protocol, ip.behind(at)),
        _ => None,
    };
    if transport.is_some_and(|transport| vip.own && is_probe(host, &transport)) {
        return probe::handle(host, frame, ip);
    }
    // The addresses that stand for hosts behind tunnels.
    let tunnelled = frame.from[..4] == *b"\x06kvi";
    if is_from_agent(host, frame.from, ip) && (vip.is_virtual || !vip.held || tunnelled) {
        // The frontend is not configured here yet. Drop: the kernel would loop the packet or expose a host service.
        Action::Dropped(Reason::UnknownFromAgent)
    } else if !vip.is_virtual && !vip.guarded {
        match transport {
            Some(transport) if vip.served => direct::handle(host, frame, ip, &transport),
            _ => Action::Untouched,
        }
    } else if let Some(end) = echo(host, frame, ip, vip) {
        end
    } else if !vip.held && (may_return(host, vip) || is_for_new_owner(vip, transport)) {
        Action::Dropped(Reason::Unsettled)
    } else if !vip.held {
        not_held(host, frame, ip, content)
    } else if vip.guarded && begins(ip, content, transport) {
        Action::Dropped(Reason::NotServed)
    } else {
        Action::Counted(Reason::PassedUp)
    }
}

/// Whether the packet starts a connection, judging by its headers; the model has no sockets.
fn begins(ip: &Ip, content: Content, transport: Option<Transport>) -> bool {
    match content.protocol() {
        Some(SCTP) => false,
        Some(TCP) => transport.is_none_or(|transport| transport.opens()),
        other => other != Some(ip.icmp()),
    }
}

fn is_probe(host: &Host, transport: &Transport) -> bool {
    let port = transport.destination;
    transport.protocol == UDP && port != 0 && port == host.is.probe_port
}

/// Whether an elected VIP is between owners, so that this host may hold it again.
fn may_return(host: &Host, vip: Vip) -> bool {
    vip.is_virtual && !vip.routed && [THIS, ANYONE].contains(&vip.owner) && !host.owns(vip)
}

/// Whether the packet opens a connection that only another host may refuse.
fn is_for_new_owner(vip: Vip, transport: Option<Transport>) -> bool {
    let has_moved = vip.is_virtual && !vip.routed && ![0, THIS, ANYONE].contains(&vip.owner);
    has_moved && transport.is_some_and(|transport| transport.opens())
}

/// Echo requests (RFC 792, RFC 4443 §4.1).
fn echo(host: &Host, frame: &Frame, ip: &Ip, vip: Vip) -> Option<Action> {
    let (request, reply) = if ip.is_v4() { (8, 0) } else { (128, 129) };
    let (Content::Whole(protocol), at) = ip.content() else { return None };
    let message = ip.behind(at);
    let [kind, code, check @ ..] = *message.first_chunk::<4>()?;
    if (protocol, kind, code) != (ip.icmp(), request, 0) {
        return None;
    }
    if !frame.is_unicast() || !vip.routed && !host.owns(vip) {
        return Some(Action::Dropped(Reason::EchoSwallowed));
    }
    let mut answer = ip.clone();
    // Swapping the addresses leaves the header checksum unchanged.
    answer.change(|ip| {
        (ip.source, ip.destination) = (ip.destination, ip.source);
        ip.ttl = DEFAULT_TTL;
    });
    let covered = |message: &[u8]| {
        let length = ip.length().saturating_sub(at).clamp(4, message.len());
        let mut message = message[..length].to_vec();
        message[2..4].fill(0);
        if ip.is_v4() { message } else { pseudo(ip.source, ip.destination, protocol, &message) }
    };
    let old = covered(answer.behind(at));
    answer.payload[at] = reply;
    let check = follow(u16::from_be_bytes(check), &old, &covered(answer.behind(at)));
    answer.payload[at + 2..at + 4].copy_from_slice(&check.to_be_bytes());
    Some(Action::Changed(
        Verdict::Transmit,
        frame.returned(answer.bytes()),
        vec![Reason::EchoAnswered],
    ))
}

/// The kernel has no such address and would route the packet out again.
fn not_held(host: &mut Host, frame: &Frame, ip: &Ip, content: Content) -> Action {
    let refusal = match content {
        Content::Whole(TCP) if frame.is_unicast() => Refusal::Reset(Reason::NoFrontendReset),
        Content::Whole(protocol) | Content::First(protocol)
            if protocol != ip.icmp() && protocol != TCP && frame.is_unicast() =>
        {
            Refusal::Unreachable(Reason::NoFrontendUnreachable)
        }
        Content::Whole(_) | Content::First(_) => return Action::Dropped(Reason::Unanswerable),
        Content::Later => return Action::Dropped(Reason::Fragment),
        Content::Malformed => return Action::Dropped(Reason::Malformed),
    };
    refuse::refuse(host, frame, ip, refusal)
}

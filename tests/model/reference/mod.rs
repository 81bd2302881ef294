//! A simple, slow model of the data plane, following `kube-vip-ebpf/DESIGN.md` and the RFCs. It maps a frame to a verdict, an
//! output frame, counters, events and state changes.
//!
//! Nothing here is shared with the programs but the names of the counters. Frames are parsed into
//! structures, changed and written again; checksums are computed over everything.
//!
//! The model reads maps, not plans, so that tests can fill the maps with what no agent would write. A wrong
//! checksum has to stay wrong by the same amount.

mod arp;
mod balance;
mod checksum;
mod direct;
mod errors;
mod fragments;
pub(crate) mod host;
mod leave;
mod nat;
mod nd;
pub(crate) mod packet;
mod probe;
mod refuse;
pub(crate) mod tunnel;
mod unbalanced;
mod visit;

use std::net::IpAddr;

pub(crate) use checksum::checksum;
use kube_vip_common::stats::Reason;
pub(crate) use leave::leave;
pub(crate) use probe::AGE;

use self::host::Host;
use self::packet::{Content, Frame, Ip, Mac, Transport};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Drop,
    /// Pass to the kernel or the next program.
    Pass,
    Transmit,
    Redirect,
}

/// Another host, at `mac`, claims a VIP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Conflict {
    pub(crate) by_nd: bool,
    pub(crate) address: IpAddr,
    pub(crate) mac: Mac,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Outcome {
    pub(crate) verdict: Verdict,
    /// The output frame; irrelevant if dropped.
    pub(crate) frame: Vec<u8>,
    pub(crate) counted: Vec<Reason>,
    pub(crate) conflict: Option<Conflict>,
    /// The frame is delivered to a local backend.
    pub(crate) delivered: bool,
}

/// A handler's result, which carries a frame only if it was modified.
#[derive(Clone, Debug)]
pub(crate) enum Action {
    Untouched,
    /// Passed unmodified, and counted.
    Counted(Reason),
    Dropped(Reason),
    Conflict(Conflict),
    /// Rewritten and delivered to a local backend.
    Delivered(Frame, Vec<Reason>),
    Changed(Verdict, Frame, Vec<Reason>),
    /// Unmodified, with several counters.
    Many(Vec<Reason>, Verdict),
}

impl Action {
    /// Adds a counter.
    fn and(self, reason: Reason) -> Self {
        match self {
            Self::Untouched => Self::Counted(reason),
            Self::Counted(other) => Self::Many(vec![reason, other], Verdict::Pass),
            Self::Dropped(other) => Self::Many(vec![reason, other], Verdict::Drop),
            Self::Many(others, verdict) => Self::Many([vec![reason], others].concat(), verdict),
            Self::Delivered(frame, counted) => {
                Self::Delivered(frame, [vec![reason], counted].concat())
            }
            Self::Changed(verdict, frame, counted) => {
                Self::Changed(verdict, frame, [vec![reason], counted].concat())
            }
            Self::Conflict(_) => self,
        }
    }

    fn outcome(self, bytes: &[u8]) -> Outcome {
        let mut outcome = Outcome {
            verdict: Verdict::Pass,
            frame: bytes.to_vec(),
            counted: vec![],
            conflict: None,
            delivered: matches!(self, Self::Delivered(..)),
        };
        match self {
            Self::Untouched => {}
            Self::Many(reasons, verdict) => (outcome.verdict, outcome.counted) = (verdict, reasons),
            Self::Counted(reason) => outcome.counted.push(reason),
            Self::Dropped(reason) => {
                (outcome.verdict, outcome.counted) = (Verdict::Drop, vec![reason]);
            }
            Self::Conflict(conflict) => {
                outcome.verdict = Verdict::Drop;
                outcome.counted.push(Reason::AddressConflict);
                outcome.conflict = Some(conflict);
            }
            Self::Delivered(frame, reasons) => {
                (outcome.frame, outcome.counted) = (frame.bytes(), reasons);
            }
            Self::Changed(verdict, frame, reasons) => {
                outcome = Outcome { verdict, frame: frame.bytes(), counted: reasons, ..outcome };
            }
        }
        outcome
    }
}

/// A frame arrives on the uplink.
pub(crate) fn arrive(host: &mut Host, bytes: &[u8]) -> Outcome {
    handle(host, bytes).outcome(bytes)
}

fn handle(host: &mut Host, bytes: &[u8]) -> Action {
    let Some(frame) = Frame::parse(bytes) else { return Action::Untouched };
    let ip = match frame.kind {
        packet::ARP => return arp::handle(host, &frame),
        packet::IPV4 => Ip::parse_v4(&frame.rest),
        packet::IPV6 => Ip::parse_v6(&frame.rest),
        _ => None,
    };
    let Some(ip) = ip else { return Action::Untouched };
    if nd::names_a_target(&ip) {
        return nd::handle(host, &frame, &ip);
    }
    // Packets for unmanaged addresses pass before any validation.
    if !host.is.vips.contains_key(&ip.destination) {
        return Action::Untouched;
    }
    match (ip.content(), frame.kind) {
        ((Content::Whole(packet::IPIP), _), packet::IPV4)
        | ((Content::Whole(packet::IP6IP6), 0), packet::IPV6) => tunnel::handle(host, &frame, &ip),
        _ => ours(host, &frame, &ip),
    }
}

/// Handles a packet for a managed address.
fn ours(host: &mut Host, frame: &Frame, ip: &Ip) -> Action {
    host.has.onward = None;
    let (content, at) = ip.content();
    if content == Content::Later {
        return fragments::follow(host, frame, ip);
    }
    if let Some(end) = errors::handle(host, frame, ip) {
        return end;
    }
    let end = if let Some(protocol) = content.protocol()
        && let Some(transport) = Transport::parse(protocol, ip.behind(at))
        && let Some(frontend) =
            host.is.frontends.get(&(ip.destination, transport.destination, protocol)).copied()
    {
        balance::handle(host, frame, ip, frontend, transport)
    } else {
        unbalanced::handle(host, frame, ip)
    };
    if matches!(content, Content::First(_)) {
        fragments::remember(host, frame, ip, &end);
    }
    end
}

/// The last position: the receiver must not forward the frame again.
const LAST: u8 = 4;

/// The position that a TTL of 240 to 247 names.
fn marked(ip: &Ip) -> Option<u8> {
    ip.ttl.checked_sub(240).filter(|position| *position < 8)
}

/// The position (0 to 7) in a TTL mark. The mark is trusted only from a known agent's MAC address, if that host is
/// not the client. To prevent loops, a non-owner accepts the last position from any sender.
fn position(host: &Host, from: Mac, ip: &Ip) -> Option<u8> {
    let position = marked(ip)?;
    let number = host.is.peers.get(&from).copied().filter(|number| *number != host::THIS);
    let believed = number.is_some_and(|number| {
        let node = host.is.nodes.get(&number).copied().unwrap_or_default();
        // Through a tunnel only agents send.
        node.address(ip.is_v4()) != ip.source || from == host::tunnelled(number)
    });
    (believed || position == LAST && !owned(host, ip)).then_some(position)
}

/// Whether clients send their packets for that address to this host.
fn owned(host: &Host, ip: &Ip) -> bool {
    let vip = host.is.vips.get(&ip.destination).copied();
    vip.is_some_and(|vip| if vip.is_virtual { vip.routed || host.owns(vip) } else { vip.held })
}

fn is_from_agent(host: &Host, from: Mac, ip: &Ip) -> bool {
    position(host, from, ip).is_some()
}

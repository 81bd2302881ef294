//! Models replies to peers' data-plane probes. The wire format is in `kube-vip-common/src/probe.rs`.

use std::net::IpAddr;

use kube_vip_common::stats::Reason;

use super::checksum::checksum;
use super::host::Host;
use super::packet::{Content, Frame, Ip, UDP, pseudo};
use super::tunnel::LINKED;
use super::{Action, Verdict};

const HASH_VERSION: [u8; 2] = [0, 1];

/// Where the age is in an answer's frame, by version.
pub(crate) const AGE: [usize; 2] = [14 + 20 + 8 + 24, 14 + 40 + 8 + 24];

/// A datagram for the port of probes at an address that agents know this host by.
pub(super) fn handle(host: &Host, frame: &Frame, ip: &Ip) -> Action {
    answer(host, frame, ip).unwrap_or(Action::Untouched)
}

/// Returns `None` unless the packet is a probe request from a peer.
fn answer(host: &Host, frame: &Frame, ip: &Ip) -> Option<Action> {
    let plain = ip.header_length() == if ip.is_v4() { 20 } else { 40 };
    let ((Content::Whole(UDP), 0), true) = (ip.content(), plain) else { return None };
    let question: [u8; 32] = *ip.behind(8).first_chunk()?;
    let is_path_probe =
        question[..6] == *b"kvip\x01\x06" && question[16..24] == host.is.digest.to_be_bytes();
    let asker = match (is_path_probe, ip.is_v4()) {
        (true, true) => IpAddr::from(*ip.behind(40).first_chunk::<4>()?),
        (true, false) => IpAddr::from(*ip.behind(40).first_chunk::<16>()?),
        _ if question[..6] == *b"kvip\x01\x01" => ip.source,
        _ => return None,
    };
    let peer = host.is.peer_ips.get(&asker)? & !LINKED;
    let hop = host.is.nodes.get(&peer).copied().unwrap_or_default().hop(ip.is_v4());
    if is_path_probe && hop.interface == 0 {
        return None;
    }
    if !frame.is_complete(ip) {
        return Some(Action::Dropped(Reason::Malformed));
    }
    let mut segment = [&ip.payload[2..4], &ip.payload[..2], &[0, 40, 0, 0]].concat();
    segment.extend(b"kvip\x01\x02");
    segment.extend(HASH_VERSION);
    segment.extend(&question[8..16]);
    segment.extend(host.is.digest.to_be_bytes());
    segment.extend(host.age.to_be_bytes());
    let version = env!("CARGO_PKG_VERSION").split('.').map(|part| part.parse().unwrap_or(0));
    segment.extend(version.chain([0]).take(4).collect::<Vec<u8>>());
    let own = ip.destination;
    let check = match checksum(&pseudo(own, asker, UDP, &segment)) {
        0 => 0xffff,
        check => check,
    };
    segment[6..8].copy_from_slice(&check.to_be_bytes());
    let rest = Ip::new(own, asker, UDP, segment).bytes();
    if is_path_probe {
        let verdict = if hop.interface == 1 { Verdict::Transmit } else { Verdict::Redirect };
        let frame = Frame { to: hop.mac, from: hop.own, rest, ..frame.clone() };
        return Some(Action::Changed(verdict, frame, vec![Reason::ProbeAnswered]));
    }
    Some(Action::Changed(Verdict::Transmit, frame.returned(rest), vec![Reason::ProbeAnswered]))
}

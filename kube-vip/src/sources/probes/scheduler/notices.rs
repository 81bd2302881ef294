//! The notices between agents: `Hello` and `Goodbye`, which avoid waiting for the next probe, and `Serves`, which
//! describes the sender's VIPs and endpoints.
//!
//! Source addresses can be spoofed, so `Serves` carries a challenge that the receiver echoes as proof. A notice
//! without proof only triggers a new challenge.

use std::net::IpAddr;

use kube_vip_common::probe::{Kind, Message, NEEDS_SYMMETRIC_TCP, STILL_FORWARDS};
use tokio::time::Instant;

use super::Scheduler;
use crate::sources::probes::message;
use crate::sources::probes::path_wire::{decode_report, encode_report};
use crate::sources::probes::payload::Payload;
use crate::sources::probes::peer_state::PeerState;
use crate::sources::probes::table::ProbedPeer;

/// A message between agents. On the wire it reuses the fields of a probe.
#[derive(Clone, Copy)]
pub(super) struct Notice {
    pub(super) kind: Kind,
    /// A random number for the receiver to echo, or [`NO_CHALLENGE`].
    pub(super) challenge: u64,
    /// The echo of the receiver's challenge, which proves that the source address is not spoofed.
    pub(super) proof: u64,
    pub(super) flags: u32,
}

const NO_CHALLENGE: u64 = 0;

impl Notice {
    /// Converts from the wire format. That was made for probes, so a notice reuses three fields for other purposes.
    fn decode(message: &Message) -> Self {
        Self {
            kind: message.kind,
            // A random number that the sender wants echoed.
            challenge: message.nonce,
            // The sender's echo of our random number, which shows that its address is not spoofed.
            proof: message.digest,
            flags: message.age,
        }
    }

    /// Converts to the wire format. That was made for probes, so a notice reuses three fields for other purposes.
    pub(super) fn encode(self) -> Message {
        // The challenge is a random number for the receiver to echo, and the proof is our echo of the receiver's.
        let nonce = self.challenge;
        Message { digest: self.proof, age: self.flags, ..message(self.kind, nonce) }
    }
}

impl Scheduler {
    /// The kind of this host's routine notices: `Goodbye` once it is leaving, and otherwise `Serves`, which lists its
    /// VIPs.
    pub(super) fn routine_notice_kind(&self) -> Kind {
        if self.departure.is_some() { Kind::Goodbye } else { Kind::Serves }
    }

    /// Applies a message from a peer's agent: `Hello`, `Goodbye`, or `Serves`, which lists its VIPs.
    ///
    /// To rule out spoofing, each agent sends a random challenge that the other echoes as proof. This replies if the
    /// message carries a challenge, or if it lacks a valid proof and so the peer must be challenged.
    pub(super) fn handle_notice(&mut self, from: IpAddr, message: &Message, payload: Payload) {
        // Messages from hosts that are not probed are ignored.
        let Some(ProbedPeer { state, .. }) = self.table.probed_peer_mut(from) else { return };
        let now = Instant::now();
        let notice = Notice::decode(message);

        // If this host is stopping, the message may be a reply to its own `Goodbye`.
        if let Some(departure) = &mut self.departure {
            departure.record_reply(from, notice, now);
        }

        // The handlers of `Goodbye` and `Serves` return true if the peer must be challenged for a valid proof.
        let must_challenge = match notice.kind {
            // These kinds belong to probes, which reach user space only while this host's eBPF program is not attached.
            Kind::Question | Kind::PathProbe | Kind::Answer => return,
            Kind::Hello => {
                state.handle_hello(now);
                false
            }
            Kind::Goodbye => state.handle_goodbye(now, notice.proof),
            Kind::Serves => {
                // The peer's test results and endpoint digest are accepted only with a valid proof.
                if state.verify_proof(now, notice.proof) {
                    record_path_results(state, notice.flags, now);
                    self.inputs.digests.set_peer_digest(from, payload.endpoints);
                }
                state.handle_serves(now, payload.served, notice.proof)
            }
        };

        // Store the peer's challenge, so that our routine messages echo it. The challenge of a `Goodbye` is not stored.
        // Its sender would take such a routine message for our confirmation that we no longer forward to it.
        let is_challenged = notice.challenge != NO_CHALLENGE;
        if is_challenged && notice.kind != Kind::Goodbye {
            state.record_challenge(notice.challenge);
        }
        if must_challenge || is_challenged {
            self.reply_to_notice(from, notice, must_challenge, now);
        }
    }

    /// Answers a `notice` from the agent at `peer`. The reply echoes the notice's random challenge, which proves that
    /// our source address is not spoofed. With `must_challenge`, it also carries a challenge of our own.
    ///
    /// The reply to a `Goodbye` also says whether this host still forwards packets to the stopping peer, which waits
    /// for that to end.
    fn reply_to_notice(
        &mut self,
        peer: IpAddr,
        notice: Notice,
        must_challenge: bool,
        now: Instant,
    ) {
        // The reply is a `Goodbye` if this host is stopping. Otherwise it is a `Serves`, with our VIPs in
        // `self.own_payload`.
        let kind = self.routine_notice_kind();
        let Some(ProbedPeer { target, state }) = self.table.probed_peer_mut(peer) else { return };

        let mut flags = path_result_flags(state, now);
        if notice.kind == Kind::Goodbye {
            // The flag makes the peer wait. It is not set if this host has stopped forwarding to the peer, or is
            // stopping too.
            let is_stopping_too = self.departure.is_some();
            let has_stopped_forwarding = self.inputs.departed.borrow().contains(&peer);
            if !is_stopping_too && !has_stopped_forwarding {
                flags |= STILL_FORWARDS;
            }
        }

        let challenge = if must_challenge { state.issue_challenge(now) } else { NO_CHALLENGE };
        let reply = Notice { kind, challenge, proof: notice.challenge, flags };
        self.sockets.send_notice((peer, target.port).into(), &reply.encode(), self.own_payload);
    }

    /// Tells the peers the new digest of this host's endpoints, which the caller has stored in `self.own_payload`.
    ///
    /// In a large cluster, only the owners of VIPs are told at once. The others learn it with their next probe.
    pub(super) fn announce_endpoint_digest(&self) {
        let now = Instant::now();
        let is_small_cluster = self.pace.is_small();
        for (address, ProbedPeer { target, state }) in self.table.probed_peers() {
            let owns_vip = self.pace.is_owner(&address);
            if is_small_cluster || owns_vip {
                // `proof` repeats a random number that the peer has sent us, to show that our address is not spoofed.
                // We need no reply, so we send no such number ourselves.
                let notice = Notice {
                    // `Serves`, or `Goodbye` if this host is stopping.
                    kind: self.routine_notice_kind(),
                    challenge: NO_CHALLENGE,
                    proof: state.peer_challenge(),
                    // What our probes have found out about the network path to this peer.
                    flags: path_result_flags(state, now),
                };
                let to = (address, target.port).into();
                self.sockets.send_notice(to, &notice.encode(), self.own_payload);
            }
        }
    }

    /// Sends every probed peer an empty notice of this kind. Its `proof` echoes the peer's random challenge, to show
    /// that our address is not spoofed. It has no challenge of its own, so it asks for no reply.
    pub(super) fn send_to_all(&self, kind: Kind) {
        // In a large cluster, the owners of VIPs are told first, because they forward to this host (`false` sorts
        // before `true`). In a small one, `is_owner` is always false, so the order stays.
        let mut peers: Vec<_> = self.table.probed_peers().collect();
        peers.sort_by_key(|(address, _)| !self.pace.is_owner(address));

        for (address, ProbedPeer { target, state }) in peers {
            let notice =
                Notice { kind, challenge: NO_CHALLENGE, proof: state.peer_challenge(), flags: 0 };
            let to = (address, target.port).into();
            self.sockets.send_notice(to, &notice.encode(), Payload::default());
        }
    }
}

/// Encodes what this host's probes have found out about the path to a peer, as flags for a message to that peer.
pub(super) fn path_result_flags(state: &PeerState, now: Instant) -> u32 {
    let mut flags = encode_report(state.verifier.report(now));
    // A stateful firewall in front of this host drops TCP connections whose replies take another way.
    if state.stateful_firewalls().here {
        flags |= NEEDS_SYMMETRIC_TCP;
    }
    flags
}

/// Stores what a peer's probes have found out about its path to this host, from the `flags` of its message.
fn record_path_results(state: &mut PeerState, flags: u32, now: Instant) {
    state.verifier.record_peer_report(now, decode_report(flags));
    if let Some(tcp) = &mut state.tcp_test {
        // The peer sets this flag if its own test was blocked: a stateful firewall there must see both directions of a
        // connection.
        tcp.is_peer_blocked = flags & NEEDS_SYMMETRIC_TCP != 0;
    }
}

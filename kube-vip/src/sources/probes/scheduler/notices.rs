//! The notices between agents: `Hello` and `Goodbye`, which avoid waiting for the next probe, and `Serves`, which
//! describes the sender's VIPs and endpoints.
//!
//! Source addresses can be spoofed, so `Serves` carries a challenge that the receiver echoes as proof. A notice
//! without proof only triggers a new challenge, unless the peer is an older agent that never sends proofs.

use std::net::IpAddr;

use kube_vip_common::probe::{Kind, Message, NEEDS_SYMMETRIC_TCP, STILL_FORWARDS};
use tokio::time::Instant;

use super::Scheduler;
use crate::sources::probes::message;
use crate::sources::probes::path_wire::{decode_report, encode_report};
use crate::sources::probes::payload::Payload;
use crate::sources::probes::peer_state::PeerState;
use crate::sources::probes::table::DataPlane;

impl Scheduler {
    /// Applies a peer's notice, and replies if it carries a challenge or must be challenged itself.
    pub(super) fn handle_notice(&mut self, from: IpAddr, message: &Message, payload: Payload) {
        let Some(DataPlane { target, state }) = self.table.data_plane_mut(from) else { return };
        let now = Instant::now();
        // A notice reuses the fields of a probe. A challenge of 0 means none.
        let Message { digest: proof, nonce: peer_challenge, age: peer_flags, .. } = *message;
        let is_challenged = peer_challenge != 0;

        if let Some(farewell) = &mut self.farewell {
            farewell.handle_notice(from, message, now);
        }

        let must_challenge = match message.kind {
            // Probes reach user space only while this host's eBPF program is not attached.
            Kind::Question | Kind::PathProbe | Kind::Answer => return,
            Kind::Hello => {
                state.handle_hello(now);
                false
            }
            Kind::Goodbye => state.handle_goodbye(now, proof),
            Kind::Serves => {
                if state.verify_proof(now, proof) {
                    state.verifier.reported(now, decode_report(peer_flags));
                    self.inputs.digests.set_peer(from, payload.endpoints);
                    if let Some(tcp) = &mut state.tcp {
                        tcp.is_peer_blocked = peer_flags & NEEDS_SYMMETRIC_TCP != 0;
                    }
                }
                state.handle_serves(now, payload.served, proof)
            }
        };

        // Only the reply may echo the challenge of a `Goodbye`, since other notices lack `STILL_FORWARDS`.
        let mut flags = report_flags(state, now);
        if message.kind == Kind::Goodbye {
            if self.farewell.is_none() && !self.inputs.departed.borrow().contains(&from) {
                flags |= STILL_FORWARDS;
            }
        } else if is_challenged {
            state.record_challenge(peer_challenge);
        }

        if must_challenge || is_challenged {
            let challenge = if must_challenge { state.challenge(now) } else { 0 };
            let is_leaving = self.farewell.is_some();
            let reply = notice(is_leaving, challenge, peer_challenge, flags);
            self.sockets.send_notice((from, target.port).into(), &reply, self.payload);
        }
    }

    /// Tells the peers this host's endpoint digest. In a large cluster, only the owners are told at
    /// once. The others learn it with their next probe.
    pub(super) fn send_digest(&self) {
        let now = Instant::now();
        for (address, DataPlane { target, state }) in self.table.data_planes() {
            if self.pace.is_small() || self.pace.is_owner(&address) {
                let flags = report_flags(state, now);
                let notice = notice(self.farewell.is_some(), 0, state.proof(), flags);
                self.sockets.send_notice((address, target.port).into(), &notice, self.payload);
            }
        }
    }

    pub(super) fn send_to_all(&self, kind: Kind) {
        // The owners forward to this host, so they must hear first.
        let mut peers: Vec<_> = self.table.data_planes().collect();
        peers.sort_by_key(|(address, _)| !self.pace.is_owner(address));

        for (address, DataPlane { target, state }) in peers {
            let notice = Message { digest: state.proof(), ..message(kind, 0) };
            self.sockets.send_notice((address, target.port).into(), &notice, Payload::default());
        }
    }
}

/// Builds a `Serves` or `Goodbye` notice that carries our `challenge` and echoes the peer's as `proof`.
pub(super) fn notice(leaving: bool, challenge: u64, proof: u64, flags: u32) -> Message {
    let kind = if leaving { Kind::Goodbye } else { Kind::Serves };
    Message { digest: proof, age: flags, ..message(kind, challenge) }
}

pub(super) fn report_flags(state: &PeerState, now: Instant) -> u32 {
    let mut flags = encode_report(state.verifier.report(now));
    if state.stateful_sides().here {
        flags |= NEEDS_SYMMETRIC_TCP;
    }
    flags
}

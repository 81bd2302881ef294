//! Probes the peers' data planes, and the paths to them.

use std::net::IpAddr;

use kube_vip_common::probe::{Kind, Message};
use tokio::time::Instant;

use super::Scheduler;
use super::notices::{notice, report_flags};
use crate::plan::Pace;
use crate::sources::probes::peer_state::PeerState;
use crate::sources::probes::table::DataPlane;
use crate::sources::probes::{Returned, message, path_wire, tcp};
use crate::view::Targets;

impl Scheduler {
    /// Starts and stops probing peers to match `targets`. The probes that this makes due are
    /// staggered.
    pub(super) fn set_targets(&mut self, targets: &Targets) {
        self.sockets.bind(&targets.from, targets.port);
        self.port = targets.port;
        self.forget_former_peers(targets);

        let have_vips_changed = self.payload.served != targets.served;
        self.payload.served = targets.served;

        let now = Instant::now();
        let mut started = 0;
        for (address, &target) in &targets.peers {
            let soon = now + Pace::stagger(started);
            let slot = &mut self.table.get_or_insert(*address).data_plane;
            let is_new = slot.is_none();
            let peer =
                slot.get_or_insert_with(|| DataPlane { target, state: PeerState::new(soon) });

            peer.state.set_tests_tcp(soon, *self.inputs.tests_tcp.borrow());
            if let Some(blockages) = self.inputs.inherited.remove(address) {
                peer.state.inherit(now, &blockages);
            }

            peer.target = target;
            peer.state.set_factor(soon, self.pace.factor(address));
            let has_path_changed = peer.state.verifier.set_target(soon, targets.paths.get(address));
            if have_vips_changed {
                peer.state.probe_now(soon);
            }

            if is_new || has_path_changed || have_vips_changed {
                started += 1;
            }
        }
    }

    /// Stops probing the peers that are no longer among `targets`, and drops their digests.
    fn forget_former_peers(&mut self, targets: &Targets) {
        for (address, peer) in self.table.iter_mut() {
            if !targets.peers.contains_key(address) {
                peer.data_plane = None;
            }
        }
        self.inputs.digests.peers.send_modify(|digests| {
            digests.retain(|address, _| targets.peers.contains_key(address));
        });
    }

    pub(super) fn handle_returns(&mut self, returned: &Returned) {
        let now = Instant::now();
        for (index, (address, silent_at)) in returned.iter().enumerate() {
            if let Some(peer) = self.table.data_plane_mut(*address) {
                peer.state.handle_return(now + Pace::stagger(index), *silent_at);
            }
        }
    }

    pub(super) fn apply_pace(&mut self) {
        let now = Instant::now();
        let mut started = 0;
        for (address, peer) in self.table.iter_mut() {
            let Some(DataPlane { state, .. }) = &mut peer.data_plane else { continue };
            if state.set_factor(now + Pace::stagger(started), self.pace.factor(address)) {
                started += 1;
            }
        }
    }

    /// Sends the path probes that are due for a peer whose data plane answers.
    pub(super) fn verify_paths(&mut self, address: IpAddr, now: Instant) {
        let Some(DataPlane { target, state }) = self.table.data_plane_mut(address) else { return };
        let Some(digest) = state.digest() else { return };
        let Some(source) = state.verifier.source() else { return };
        let from = (source, self.port).into();
        let to = (address, target.port).into();

        let report = state.verifier.report(now);
        for probe in state.verifier.poll(now) {
            let message = Message { digest, ..message(Kind::PathProbe, probe.nonce) };
            let frame = path_wire::frame(probe, from, to, &message);
            self.path_socket.send(probe.hop.interface, &frame);
        }
        // The peer learns a new result from the notice that goes with the next probe.
        if state.verifier.report(now) != report {
            state.probe_now(now);
        }
    }

    pub(super) fn test_tcp(&mut self, address: IpAddr, now: Instant) {
        let Some(DataPlane { target, state }) = self.table.data_plane_mut(address) else { return };
        let Some(digest) = state.digest() else { return };
        let to = (address, target.port).into();

        // Without a next hop, the attempt goes unanswered.
        for segment in state.poll_tcp(now) {
            if let Some(hop) = self.channels.next_hop(address)
                && let Some(from) = self.sockets.source_for(address)
            {
                self.path_socket.send(hop.interface, &tcp::frame(segment, hop, from, to, digest));
            }
        }
    }

    /// Sends a peer's due probes, with a notice if one is needed. Returns whether a probe has left
    /// for a data plane that has answered so far.
    pub(super) fn probe_data_plane(&mut self, address: IpAddr, now: Instant) -> bool {
        let Some(DataPlane { target, state }) = self.table.data_plane_mut(address) else {
            return false;
        };
        let to = (address, target.port).into();

        let probes = state.poll_probes(now, target.size.is_some());
        if self.pace.is_small() {
            state.align(now);
        }
        if probes.is_empty() {
            return false;
        }

        let is_leaving = self.farewell.is_some();
        if state.take_notice(now) || is_leaving {
            let challenge = state.challenge(now);
            let notice = notice(is_leaving, challenge, state.proof(), report_flags(state, now));
            self.sockets.send_notice(to, &notice, self.payload);
        }
        for (nonce, is_full_size) in probes {
            let size = if is_full_size { target.size } else { None };
            self.sockets.send(to, &message(Kind::Question, nonce), size);
        }
        state.digest().is_some()
    }

    /// Passes an answer to the path probe, TCP test or liveness probe that has its nonce.
    pub(super) fn handle_answer(&mut self, from: IpAddr, answer: &Message) {
        let Some(peer) = self.table.get_mut(from) else { return };
        let Some(DataPlane { state, .. }) = &mut peer.data_plane else { return };
        let now = Instant::now();

        // A path probe is no heartbeat, because it may have taken another link.
        if state.verifier.answered(now, answer.nonce) {
            return;
        }
        if state.tcp.as_mut().is_some_and(|tcp| tcp.answered(now, answer.nonce)) {
            return;
        }
        if state.answered(now, answer)
            && let Some(heartbeat) = &mut peer.heartbeat
        {
            heartbeat.hear_other_answer(now);
        }
    }
}

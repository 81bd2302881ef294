//! Probes the peers' data planes, and the paths to them.

use std::net::IpAddr;

use kube_vip_common::probe::{Kind, Message};
use tokio::time::Instant;

use super::Scheduler;
use super::notices::{Notice, path_result_flags};
use crate::plan::Pace;
use crate::sources::probes::peer_state::{LivenessProbe, PeerState};
use crate::sources::probes::table::ProbedPeer;
use crate::sources::probes::{Returned, message, path_wire, tcp};
use crate::view::{PathTarget, Target, Targets};

impl Scheduler {
    /// Starts and stops probing peers to match `targets`. A peer is probed at once if it is new, or if its paths or
    /// this host's VIPs have changed. Those probes are staggered, to avoid a burst.
    pub(super) fn set_targets(&mut self, targets: &Targets) {
        let source_addresses = &targets.from;
        self.sockets.bind(source_addresses, targets.port);
        self.port = targets.port;
        self.forget_former_peers(targets);

        // `served` is the set of VIPs that this host serves. It is sent to each peer along with the next probe.
        let have_vips_changed = self.own_payload.served != targets.served;
        self.own_payload.served = targets.served;

        let now = Instant::now();
        let mut peers_made_due = 0;
        for (address, target) in &targets.peers {
            let start_at = now + Pace::stagger(peers_made_due);
            let paths = targets.paths.get(address);
            let is_new_or_changed = self.configure_peer(*address, *target, paths, start_at, now);

            if have_vips_changed && let Some(peer) = self.table.probed_peer_mut(*address) {
                peer.state.request_probe(start_at);
            }
            if is_new_or_changed || have_vips_changed {
                peers_made_due += 1;
            }
        }
    }

    /// Starts probing the peer at `address`, or updates how it is probed: its port, its network `paths` and the rate.
    /// Any probe that becomes due is scheduled for `start_at`.
    ///
    /// Returns whether the peer is new, or its paths have changed.
    fn configure_peer(
        &mut self,
        address: IpAddr,
        target: Target,
        paths: Option<&PathTarget>,
        start_at: Instant,
        now: Instant,
    ) -> bool {
        let slot = &mut self.table.get_or_insert(address).probed;
        let is_new = slot.is_none();
        let probed =
            slot.get_or_insert_with(|| ProbedPeer { target, state: PeerState::new(start_at) });
        probed.target = target;

        let state = &mut probed.state;
        state.set_tcp_test_enabled(start_at, *self.inputs.tests_tcp.borrow());
        // The previous agent on this host may have found some paths to the peer blocked.
        if let Some(blocked_paths) = self.inputs.inherited.remove(&address) {
            state.inherit(now, &blocked_paths);
        }

        state.set_slowdown(start_at, self.pace.factor(&address));
        let have_paths_changed = state.verifier.set_target(start_at, paths);
        is_new || have_paths_changed
    }

    /// Stops probing the peers that are no longer among `targets`, and drops their digests.
    fn forget_former_peers(&mut self, targets: &Targets) {
        for (address, peer) in self.table.iter_mut() {
            if !targets.peers.contains_key(address) {
                peer.probed = None;
            }
        }
        self.inputs.digests.peers.send_modify(|digests| {
            digests.retain(|address, _| targets.peers.contains_key(address));
        });
    }

    /// Probes the hosts that answer heartbeats again after an outage, since they may have rebooted. `returned` has, for
    /// each of them, a time at which it was still silent.
    pub(super) fn handle_returned_hosts(&mut self, returned: &Returned) {
        let now = Instant::now();
        for (index, (address, silent_at)) in returned.iter().enumerate() {
            if let Some(peer) = self.table.probed_peer_mut(*address) {
                peer.state.handle_return(now + Pace::stagger(index), *silent_at);
            }
        }
    }

    /// Adjusts each peer's probe interval to `self.pace`, which slows probing down in a large cluster. The peers whose
    /// interval has become much shorter are probed soon, at staggered times.
    pub(super) fn apply_pace(&mut self) {
        let now = Instant::now();
        let mut peers_made_due = 0;
        for (address, peer) in self.table.iter_mut() {
            let Some(ProbedPeer { state, .. }) = &mut peer.probed else { continue };
            let start_at = now + Pace::stagger(peers_made_due);
            // If the interval has at least halved, this also moves the next probe to `start_at`, and returns true.
            let is_made_due = state.set_slowdown(start_at, self.pace.factor(address));
            if is_made_due {
                peers_made_due += 1;
            }
        }
    }

    /// Sends the path probes that are due for the peer at `address`. They imitate forwarded packets and replies, to
    /// test whether the network delivers those.
    ///
    /// Only a peer that answers ordinary probes is tested, because each path probe must quote the configuration digest
    /// from the peer's answers.
    pub(super) fn verify_paths(&mut self, address: IpAddr, now: Instant) {
        let Some(ProbedPeer { target, state }) = self.table.probed_peer_mut(address) else {
            return;
        };
        let Some(digest) = state.digest_if_answering() else { return };
        let Some(source) = state.verifier.source() else { return };
        let from = (source, self.port).into();
        let to = (address, target.port).into();

        let report_before = state.verifier.report(now);
        for probe in state.verifier.poll(now) {
            let payload = Message { digest, ..message(Kind::PathProbe, probe.nonce) };
            let frame = path_wire::frame(probe, from, to, &payload);
            self.path_socket.send(probe.hop.interface, &frame);
        }

        // If the results have changed, tell the peer soon. They travel in a message that accompanies an ordinary probe.
        if state.verifier.report(now) != report_before {
            state.request_probe(now);
        }
    }

    /// Sends the TCP segments that are due in the test for a stateful firewall between this host and the peer at
    /// `address`.
    ///
    /// Only a peer that answers probes is tested. Its answers carry its configuration digest, and it ignores a segment
    /// without that digest.
    pub(super) fn test_tcp(&mut self, address: IpAddr, now: Instant) {
        let Some(ProbedPeer { target, state }) = self.table.probed_peer_mut(address) else {
            return;
        };
        let Some(digest) = state.digest_if_answering() else { return };
        let to = (address, target.port).into();

        // The test advances even if the peer's MAC address or our source address is unknown. The segments are then
        // dropped, and the attempt counts as unanswered.
        for segment in state.poll_tcp(now) {
            if let Some(hop) = self.channels.next_hop(address)
                && let Some(from) = self.sockets.source_for(address)
            {
                self.path_socket.send(hop.interface, &tcp::frame(segment, hop, from, to, digest));
            }
        }
    }

    /// Sends the due probes to a peer's eBPF programs, and if necessary a notice with this host's state to its agent.
    /// Returns whether a probe was sent and the peer has been answering, so that an answer can be expected.
    pub(super) fn probe_data_plane(&mut self, address: IpAddr, now: Instant) -> bool {
        let notice_kind = self.routine_notice_kind();
        let Some(ProbedPeer { target, state }) = self.table.probed_peer_mut(address) else {
            return false;
        };
        let to = (address, target.port).into();

        let mtu_probe_size = target.size;
        let tests_mtu = mtu_probe_size.is_some();
        let probes = state.poll_probes(now, tests_mtu);
        // In a small cluster, round the time of the next probe so that all peers' probes share one wakeup. In a large
        // one, that would be a burst.
        let is_small_cluster = self.pace.is_small();
        if is_small_cluster {
            state.align(now);
        }
        if probes.is_empty() {
            return false;
        }

        let is_leaving = notice_kind == Kind::Goodbye;
        if state.take_notice_request(now) || is_leaving {
            // Each agent proves its address by echoing the other's random challenge.
            let notice = Notice {
                kind: notice_kind,
                challenge: state.issue_challenge(now),
                proof: state.peer_challenge(),
                flags: path_result_flags(state, now),
            };
            self.sockets.send_notice(to, &notice.encode(), self.own_payload);
        }

        // On the wire, a probe is a `Question`.
        for LivenessProbe { nonce, is_full_size } in probes {
            let size = if is_full_size { mtu_probe_size } else { None };
            self.sockets.send(to, &message(Kind::Question, nonce), size);
        }
        // The peer's configuration digest is available exactly while the peer answers.
        state.digest_if_answering().is_some()
    }

    /// Records an answer from a peer's eBPF programs. Its nonce shows whether it belongs to a path probe, to the test
    /// for stateful firewalls, or to a liveness probe. Only the last also counts as a heartbeat.
    pub(super) fn handle_answer(&mut self, from: IpAddr, answer: &Message) {
        let Some(peer) = self.table.get_mut(from) else { return };
        let Some(ProbedPeer { state, .. }) = &mut peer.probed else { return };
        let now = Instant::now();

        // Each `record_answer` returns whether the nonce is one of its own. First try the path probes. Their answers
        // are no heartbeats, because they may have taken another link.
        if state.verifier.record_answer(now, answer.nonce) {
            return;
        }
        // Then try the TCP test for stateful firewalls.
        if state.tcp_test.as_mut().is_some_and(|tcp| tcp.record_answer(now, answer.nonce)) {
            return;
        }
        // That leaves the liveness probes.
        if state.record_answer(now, answer)
            && let Some(heartbeat) = &mut peer.heartbeat
        {
            heartbeat.record_probe_answer(now);
        }
    }
}

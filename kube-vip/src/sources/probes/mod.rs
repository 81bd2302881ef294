//! Probes each peer's data plane about once a second, or at the [`Pace`] of a large cluster.
//!
//! The peer's eBPF program answers, not its agent, so a reply proves that the data plane works and reports how long
//! it has run without an agent. Agents exchange only notices: `Hello` and `Goodbye`, which avoid waiting for the next
//! probe, and `Serves`, which describes the sender's VIPs and endpoints.
//!
//! Source addresses can be spoofed, so `Serves` carries a challenge that the receiver echoes as proof. A notice
//! without proof only triggers a new challenge, unless the peer is an older agent that never sends proofs.
//!
//! [`verifier`] checks whether the network also carries forwarded packets and their replies.

mod hysteresis;
mod inbox;
mod path_wire;
mod payload;
mod peer_state;
mod sockets;
mod verifier;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use kube_vip_common::hash::HASH_VERSION;
use kube_vip_common::probe::{Kind, Message, VERSION};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep_until};

pub(crate) use self::inbox::Datagrams;
use self::inbox::Inbox;
use self::path_wire::{PathSocket, decode_report, encode_report};
pub(crate) use self::payload::EndpointDigests;
use self::payload::Payload;
use self::peer_state::PeerState;
use self::sockets::Sockets;
use crate::plan::Pace;
use crate::view::{PathReport, Probes, Target, Targets};

/// The addresses of hosts whose kernel answers again, each with a time at which it was silent.
pub(crate) type Returned = BTreeMap<IpAddr, Instant>;

/// Sends `Hello` and `Goodbye` notices to all peers.
#[derive(Clone, Debug)]
pub struct Notifier {
    notices: mpsc::Sender<(Kind, oneshot::Sender<()>)>,
    inbox: Inbox,
}

impl Notifier {
    /// Subscribes to the other datagrams that arrive at the peer port.
    pub(crate) fn other_datagrams(&self) -> Datagrams {
        self.inbox.subscribe()
    }

    /// Notifies peers that this host's data plane is up, so that they probe it immediately.
    pub async fn hello(&self) {
        self.notify(Kind::Hello).await;
    }

    /// Notifies peers that this host's data plane is stopping. Returns once the notices are sent.
    pub async fn goodbye(&self) {
        self.notify(Kind::Goodbye).await;
    }

    async fn notify(&self, kind: Kind) {
        let (done, finished) = oneshot::channel();
        if self.notices.send((kind, done)).await.is_ok() {
            let _ = finished.await;
        }
    }
}

/// Probes the targets until all receivers are dropped.
pub fn follow(targets: watch::Receiver<Targets>) -> (watch::Receiver<Probes>, Notifier) {
    let pace = watch::Sender::default().subscribe();
    let returned = watch::Sender::default().subscribe();
    follow_at(targets, pace, returned, EndpointDigests::default())
}

pub(crate) fn follow_at(
    targets: watch::Receiver<Targets>,
    pace: watch::Receiver<Pace>,
    returned: watch::Receiver<Returned>,
    digests: EndpointDigests,
) -> (watch::Receiver<Probes>, Notifier) {
    let (known, receiver) = watch::channel(Probes::new());
    let (notifier, notices) = mpsc::channel(1);
    let (peers, sockets) = (BTreeMap::new(), Sockets::default());
    let notifier = Notifier { notices: notifier, inbox: sockets.inbox.clone() };
    let prober = Prober {
        known,
        peers,
        payload: Payload::default(),
        digests,
        leaving: false,
        pace: Pace::default(),
        sockets,
        port: 0,
        path_socket: PathSocket::default(),
    };
    tokio::spawn(prober.run(targets, pace, returned, notices));
    (receiver, notifier)
}

struct Prober {
    known: watch::Sender<Probes>,
    peers: BTreeMap<IpAddr, (Target, PeerState)>,
    /// What this host serves.
    payload: Payload,
    digests: EndpointDigests,
    /// Whether this host has sent `Goodbye`.
    leaving: bool,
    pace: Pace,
    sockets: Sockets,
    /// The local UDP port of `sockets`.
    port: u16,
    path_socket: PathSocket,
}

impl Prober {
    async fn run(
        mut self,
        mut targets: watch::Receiver<Targets>,
        mut pace: watch::Receiver<Pace>,
        mut returned: watch::Receiver<Returned>,
        mut notices: mpsc::Receiver<(Kind, oneshot::Sender<()>)>,
    ) {
        self.set_targets(&targets.borrow_and_update().clone());
        let mut own_digest = self.digests.own.subscribe();
        own_digest.mark_changed();
        let mut last_pass = Instant::now();
        loop {
            let pause = self.pace.pause();
            let due = match pause.is_zero() {
                true => self.peers.values().map(|(_, state)| state.next_timer()).min(),
                false => Some(last_pass + pause),
            };
            // Without peers there are no timers, so any long sleep will do.
            let due = due.unwrap_or_else(|| Instant::now() + Duration::from_secs(60));
            tokio::select! {
                // Apply updates first, so that notices reach new peers.
                biased;
                () = self.known.closed() => return,
                Ok(()) = pace.changed() => {
                    self.pace = pace.borrow_and_update().clone();
                    self.apply_pace();
                }
                Ok(()) = targets.changed() => {
                    let targets = targets.borrow_and_update().clone();
                    self.set_targets(&targets);
                }
                Ok(()) = returned.changed() => self.handle_returns(&returned.borrow_and_update()),
                Ok(()) = own_digest.changed() => {
                    self.payload.endpoints = *own_digest.borrow_and_update();
                    self.send_digest().await;
                    continue;
                }
                Some((kind, done)) = notices.recv() => {
                    self.send_notice(kind).await;
                    let _ = done.send(());
                }
                (from, message, payload) = self.sockets.receive() => {
                    if self.is_path_answer(from, &message) {
                        // Results change only when the round is evaluated.
                        continue;
                    }
                    self.handle_message(from, &message, payload).await;
                    if !pause.is_zero() && message.kind != Kind::Goodbye {
                        continue;
                    }
                }
                () = sleep_until(due) => {
                    self.verify_paths();
                    self.poll_probes().await;
                    last_pass = Instant::now();
                }
            }
            self.publish();
        }
    }

    fn set_targets(&mut self, targets: &Targets) {
        self.sockets.bind(&targets.from, targets.port);
        self.port = targets.port;
        self.peers.retain(|address, _| targets.peers.contains_key(address));
        self.digests
            .peers
            .send_modify(|all| all.retain(|address, _| self.peers.contains_key(address)));
        let has_other_vips =
            std::mem::replace(&mut self.payload.served, targets.served) != targets.served;
        let (now, mut started) = (Instant::now(), 0);
        for (address, target) in &targets.peers {
            let (soon, mut is_new) = (now + Pace::stagger(started), false);
            let (known, state) = self.peers.entry(*address).or_insert_with(|| {
                is_new = true;
                (*target, PeerState::new(soon))
            });
            *known = *target;
            state.set_factor(soon, self.pace.factor(address));
            let has_other_path = state.verifier.set_target(soon, targets.paths.get(address));
            if has_other_vips {
                state.probe_now(soon);
            }
            started += usize::from(is_new || has_other_path || has_other_vips);
        }
    }

    fn handle_returns(&mut self, returned: &Returned) {
        let now = Instant::now();
        for (index, (address, silent_at)) in returned.iter().enumerate() {
            if let Some((_, state)) = self.peers.get_mut(address) {
                state.handle_return(now + Pace::stagger(index), *silent_at);
            }
        }
    }

    fn apply_pace(&mut self) {
        let (now, mut started) = (Instant::now(), 0);
        for (address, (_, state)) in &mut self.peers {
            let soon = now + Pace::stagger(started);
            started += usize::from(state.set_factor(soon, self.pace.factor(address)));
        }
    }

    fn verify_paths(&mut self) {
        let now = Instant::now();
        for (address, (target, state)) in &mut self.peers {
            let Some((digest, source)) = state.digest().zip(state.verifier.source()) else {
                continue;
            };
            let (from, to) = ((source, self.port).into(), (*address, target.port).into());
            let report = state.verifier.report(now);
            for probe in state.verifier.poll(now) {
                let message = Message { digest, ..message(Kind::PathProbe, probe.nonce) };
                self.path_socket.send(probe, from, to, &message);
            }
            if state.verifier.report(now) != report {
                state.probe_now(now);
            }
        }
    }

    fn is_path_answer(&mut self, from: IpAddr, message: &Message) -> bool {
        let peer = self.peers.get_mut(&from).filter(|_| message.kind == Kind::Answer);
        peer.is_some_and(|(_, state)| state.verifier.answered(Instant::now(), message.nonce))
    }

    async fn poll_probes(&mut self) {
        let now = Instant::now();
        self.sockets.bind_missing();
        for (address, (target, state)) in &mut self.peers {
            let probes = state.poll_probes(now, target.size.is_some());
            if !probes.is_empty() && (state.take_notice(now) || self.leaving) {
                let notice = notice(
                    self.leaving,
                    state.challenge(now),
                    state.proof(),
                    state.verifier.report(now),
                );
                self.sockets
                    .send_notice((*address, target.port).into(), &notice, self.payload)
                    .await;
            }
            for (nonce, wide) in probes {
                let size = if wide { target.size } else { None };
                let probe = message(Kind::Question, nonce);
                self.sockets.send((*address, target.port).into(), &probe, size).await;
            }
        }
    }

    async fn handle_message(&mut self, from: IpAddr, message: &Message, payload: Payload) {
        let Some((target, state)) = self.peers.get_mut(&from) else { return };
        let (now, proof) = (Instant::now(), message.digest);
        let in_doubt = match message.kind {
            Kind::Answer => return state.answered(now, message),
            // Probes reach user space only while this host's eBPF program is not attached.
            Kind::Question | Kind::PathProbe => return,
            Kind::Hello => {
                state.handle_hello(now);
                false
            }
            Kind::Goodbye => state.handle_goodbye(now, proof),
            Kind::Serves => {
                if state.proves(now, proof) {
                    state.verifier.reported(now, decode_report(message.age));
                    self.digests.set_peer(from, payload.endpoints);
                }
                state.serves(now, payload.served, proof)
            }
        };
        if message.nonce != 0 {
            state.challenged(message.nonce);
        }
        if in_doubt || message.nonce != 0 {
            let challenge = if in_doubt { state.challenge(now) } else { 0 };
            let notice = notice(self.leaving, challenge, message.nonce, state.verifier.report(now));
            self.sockets.send_notice((from, target.port).into(), &notice, self.payload).await;
        }
    }

    /// In a large cluster, only the owners are told at once. The others learn it with their next probe.
    async fn send_digest(&mut self) {
        let now = Instant::now();
        for (address, (target, state)) in &self.peers {
            if self.pace.is_small() || self.pace.is_owner(address) {
                let notice = notice(self.leaving, 0, state.proof(), state.verifier.report(now));
                self.sockets
                    .send_notice((*address, target.port).into(), &notice, self.payload)
                    .await;
            }
        }
    }

    async fn send_notice(&mut self, kind: Kind) {
        self.leaving = kind == Kind::Goodbye;
        // The owners forward to this host, so they must hear first.
        let (owners, others): (Vec<_>, Vec<_>) =
            self.peers.iter().partition(|(address, _)| self.pace.is_owner(address));
        for (address, (target, state)) in owners.into_iter().chain(others) {
            let notice = Message { digest: state.proof(), ..message(kind, 0) };
            self.sockets
                .send_notice((*address, target.port).into(), &notice, Payload::default())
                .await;
        }
    }

    /// Updates the results in place, because a large cluster has thousands and few of them change.
    fn publish(&self) {
        self.known.send_if_modified(|known| {
            let probes = self.peers.values().map(|(_, state)| state.probe());
            if !known.keys().eq(self.peers.keys()) {
                *known = self.peers.keys().copied().zip(probes).collect();
                return true;
            }
            let mut has_changed = false;
            for (old, new) in known.values_mut().zip(probes) {
                has_changed |= !old.says(&new);
                *old = new;
            }
            has_changed
        });
    }
}

/// Builds a `Serves` or `Goodbye` notice that carries our `challenge` and echoes the peer's as `proof`.
fn notice(leaving: bool, challenge: u64, proof: u64, report: Option<PathReport>) -> Message {
    let kind = if leaving { Kind::Goodbye } else { Kind::Serves };
    Message { digest: proof, age: encode_report(report), ..message(kind, challenge) }
}

fn message(kind: Kind, nonce: u64) -> Message {
    Message { kind, hash: HASH_VERSION, nonce, digest: 0, age: 0, version: VERSION }
}

#[cfg(test)]
mod tests;

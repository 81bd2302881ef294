//! Whether the other hosts' data planes work: each is asked about once a second.
//!
//! What is answered is answered by the programs themselves, not by the agent over there, so it is
//! the data plane that is tried, and how long it has been without an agent. From agent to agent go
//! only notices: two so that nobody has to wait for the next question, "from now on" and "I am
//! leaving", and one of the VIPs that a host serves.
//!
//! Anybody can send a notice in another host's name. So with what it serves each host sends a number that
//! only the receiver gets to see, and the receiver repeats it at once. A notice without such a proof is
//! not believed: it makes a host ask for one. Agents of before that do not prove anything are believed.
//!
//! Whether the network carries forwarded packets and their replies is up to [`verifier`].

mod hysteresis;
mod path_wire;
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

use self::path_wire::{PathSocket, decode_report, encode_report};
use self::peer_state::Asked;
use self::sockets::Sockets;
use crate::view::{PathReport, Probes, Served, Target, Targets};

/// Speaks to the agents that are asked.
#[derive(Clone, Debug)]
pub struct Notifier(mpsc::Sender<(Kind, oneshot::Sender<()>)>);

impl Notifier {
    /// This host's data plane works from now on: the others need not wait to find out.
    pub async fn hello(&self) {
        self.say(Kind::Hello).await;
    }

    /// It ends now. When this returns the others have been told.
    pub async fn goodbye(&self) {
        self.say(Kind::Goodbye).await;
    }

    async fn say(&self, kind: Kind) {
        let (done, said) = oneshot::channel();
        if self.0.send((kind, done)).await.is_ok() {
            let _ = said.await;
        }
    }
}

/// Asks the targets until every receiver of the answers is gone.
pub fn follow(targets: watch::Receiver<Targets>) -> (watch::Receiver<Probes>, Notifier) {
    let (known, receiver) = watch::channel(Probes::new());
    let (notifier, notices) = mpsc::channel(1);
    let (peers, sockets) = (BTreeMap::new(), Sockets::default());
    let asker = Asker {
        known,
        peers,
        served: None,
        leaving: false,
        sockets,
        port: 0,
        path_socket: PathSocket::default(),
    };
    tokio::spawn(asker.run(targets, notices));
    (receiver, Notifier(notifier))
}

struct Asker {
    known: watch::Sender<Probes>,
    peers: BTreeMap<IpAddr, (Target, Asked)>,
    /// What this host serves.
    served: Option<Served>,
    /// This host has said goodbye.
    leaving: bool,
    sockets: Sockets,
    /// The UDP port of those sockets.
    port: u16,
    path_socket: PathSocket,
}

impl Asker {
    async fn run(
        mut self,
        mut targets: watch::Receiver<Targets>,
        mut notices: mpsc::Receiver<(Kind, oneshot::Sender<()>)>,
    ) {
        self.aim(&targets.borrow_and_update().clone());
        loop {
            let due = self.peers.values().map(|(_, asked)| asked.next_timer()).min();
            // Without peers there is nothing to wait for but other targets.
            let due = due.unwrap_or_else(|| Instant::now() + Duration::from_secs(60));
            tokio::select! {
                            // Whoever is to be told something has to be known before.
                            biased;
                            () = self.known.closed() => return,
                            Ok(()) = targets.changed() => {
                                let targets = targets.borrow_and_update().clone();
                                self.aim(&targets);
                            }
                            Some((kind, done)) = notices.recv() => {
                                self.tell(kind).await;
                                let _ = done.send(());
                            }
                            (from, message, served) = self.sockets.receive() => {
            if self.is_path_answer(from, &message) {
            // Results change only when the round is evaluated.
            continue;
            }
             self.hear(from, &message, served).await;
                            }
                            () = sleep_until(due) => {
            self.verify_paths();
            self.ask().await;
            }
                        }
            self.publish();
        }
    }

    fn aim(&mut self, targets: &Targets) {
        self.sockets.bind(&targets.from, targets.port);
        self.port = targets.port;
        self.peers.retain(|address, _| targets.peers.contains_key(address));
        let now = Instant::now();
        for (address, target) in &targets.peers {
            let new = || (*target, Asked::new(now));
            let (known, asked) = self.peers.entry(*address).or_insert_with(new);
            *known = *target;
            asked.verifier.set_target(now, targets.paths.get(address));
        }
        if self.served != targets.served {
            self.served = targets.served;
            self.peers.values_mut().for_each(|(_, asked)| asked.hasten(now));
        }
    }

    fn verify_paths(&mut self) {
        let now = Instant::now();
        for (address, (target, asked)) in &mut self.peers {
            let Some((digest, source)) = asked.digest().zip(asked.verifier.source()) else {
                continue;
            };
            let (from, to) = ((source, self.port).into(), (*address, target.port).into());
            let report = asked.verifier.report(now);
            for probe in asked.verifier.poll(now) {
                let message = Message { digest, ..message(Kind::PathProbe, probe.nonce) };
                self.path_socket.send(probe, from, to, &message);
            }
            if asked.verifier.report(now) != report {
                asked.hasten(now);
            }
        }
    }

    fn is_path_answer(&mut self, from: IpAddr, message: &Message) -> bool {
        let peer = self.peers.get_mut(&from).filter(|_| message.kind == Kind::Answer);
        peer.is_some_and(|(_, asked)| asked.verifier.answered(Instant::now(), message.nonce))
    }

    async fn ask(&mut self) {
        let now = Instant::now();
        self.sockets.bind_missing();
        for (address, (target, asked)) in &mut self.peers {
            let questions = asked.ask(now, target.size.is_some());
            if !questions.is_empty() {
                let notice = notice(
                    self.leaving,
                    asked.challenge(now),
                    asked.proof(),
                    asked.verifier.report(now),
                );
                self.sockets.tell((*address, target.port).into(), &notice, self.served).await;
            }
            for (nonce, wide) in questions {
                let size = if wide { target.size } else { None };
                let question = message(Kind::Question, nonce);
                self.sockets.send((*address, target.port).into(), &question, size).await;
            }
        }
    }

    async fn hear(&mut self, from: IpAddr, message: &Message, served: Option<Served>) {
        let Some((target, asked)) = self.peers.get_mut(&from) else { return };
        let (now, proof) = (Instant::now(), message.digest);
        let in_doubt = match message.kind {
            Kind::Answer => return asked.answered(now, message),
            // The kernel handed it up because this host's programs are not there to answer it.
            Kind::Question | Kind::PathProbe => return,
            Kind::Hello => {
                asked.greeted(now);
                false
            }
            Kind::Goodbye => asked.left(now, proof),
            Kind::Serves => {
                if asked.proves(now, proof) {
                    asked.verifier.reported(now, decode_report(message.age));
                }
                asked.serves(now, served, proof)
            }
        };
        if message.nonce != 0 {
            asked.challenged(message.nonce);
        }
        if in_doubt || message.nonce != 0 {
            let challenge = if in_doubt { asked.challenge(now) } else { 0 };
            let notice = notice(self.leaving, challenge, message.nonce, asked.verifier.report(now));
            self.sockets.tell((from, target.port).into(), &notice, self.served).await;
        }
    }

    async fn tell(&mut self, kind: Kind) {
        self.leaving = kind == Kind::Goodbye;
        for (address, (target, asked)) in &self.peers {
            let notice = Message { digest: asked.proof(), ..message(kind, 0) };
            self.sockets.tell((*address, target.port).into(), &notice, None).await;
        }
    }

    fn publish(&self) {
        let of = |(address, (_, asked)): (&IpAddr, &(Target, Asked))| (*address, asked.probe());
        let now: Probes = self.peers.iter().map(of).collect();
        self.known.send_if_modified(|known| {
            let same = known.len() == now.len()
                && known.iter().zip(&now).all(|((a, old), (b, new))| a == b && old.says(new));
            *known = now;
            !same
        });
    }
}

/// What a host says of itself: it asks for `challenge` to be repeated, and repeats `proof`.
fn notice(leaving: bool, challenge: u64, proof: u64, report: Option<PathReport>) -> Message {
    let kind = if leaving { Kind::Goodbye } else { Kind::Serves };
    Message { digest: proof, age: encode_report(report), ..message(kind, challenge) }
}

fn message(kind: Kind, nonce: u64) -> Message {
    Message { kind, hash: HASH_VERSION, nonce, digest: 0, age: 0, version: VERSION }
}

#[cfg(test)]
mod tests;

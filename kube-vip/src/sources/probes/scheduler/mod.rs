//! The task that sends all probes to peers, and reads their answers.

mod data_planes;
mod farewell;
mod heartbeats;
mod notices;

use std::net::IpAddr;
use std::time::Duration;

use kube_vip_base::cadence::RETRY;
use kube_vip_common::probe::{Kind, Message};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use self::farewell::Departure;
use super::channels::Channels;
use super::heartbeat::Channel;
use super::path_wire::PathSocket;
use super::payload::Payload;
use super::sockets::Sockets;
use super::table::Table;
use super::{Inputs, Results};
use crate::linux::timer::Timer;
use crate::plan::Pace;

/// The sleep of a host without peers.
const IDLE: Duration = Duration::from_secs(60);

pub(super) struct Scheduler {
    inputs: Inputs,
    results: Results,
    table: Table,
    pace: Pace,
    /// What this host serves.
    own_payload: Payload,
    /// Set once this host has sent `Goodbye`.
    departure: Option<Departure>,
    channels: Channels,
    sockets: Sockets,
    /// The local UDP port of `sockets`.
    port: u16,
    path_socket: PathSocket,
}

impl Scheduler {
    pub(super) fn new(
        inputs: Inputs,
        results: Results,
        channels: Channels,
        sockets: Sockets,
    ) -> Self {
        Self {
            inputs,
            results,
            table: Table::default(),
            pace: Pace::default(),
            own_payload: Payload::default(),
            departure: None,
            channels,
            sockets,
            port: 0,
            path_socket: PathSocket::default(),
        }
    }

    /// Runs the failure detector until all receivers of its results are dropped. Each pass sends the due probes,
    /// publishes the results, and then waits for a changed input, an answer or the next due time.
    ///
    /// `notices` brings requests to send `Hello` or `Goodbye` to all peers, each with a channel for replying whether it
    /// must be repeated.
    pub(super) async fn run(mut self, mut notices: mpsc::Receiver<(Kind, oneshot::Sender<bool>)>) {
        let mut targets = self.inputs.targets.clone();
        let mut tcp_test_enabled = self.inputs.tests_tcp.subscribe();
        // The pace says how much less often to probe in a large cluster. `self.pace` holds its latest value.
        let mut pace_updates = self.inputs.pace.subscribe();
        let mut wanted_heartbeats = self.inputs.heartbeats.subscribe();
        let mut hosts_back_from_outage = self.inputs.returned.subscribe();
        let mut endpoint_digest = self.inputs.digests.own.subscribe();
        // Have the loop apply the initial pace and digest.
        pace_updates.mark_changed();
        endpoint_digest.mark_changed();
        self.set_targets(&targets.borrow_and_update().clone());

        let mut timer = Timer::new();
        let mut last_pass = Instant::now();
        let mut next_pass = last_pass;
        loop {
            let now = Instant::now();
            if next_pass <= now {
                last_pass = now;
                self.send_due_probes(now);
            }
            // Publish the results, and update the peers' due times.
            self.table.commit(&self.results, Instant::now());

            // In a large cluster, a pause between passes collects the probes into batches. The pause is capped, so that
            // it does not delay the retry of a heartbeat.
            let pause = self.pace.pause().min(RETRY);
            let is_batching = !pause.is_zero();
            let next_probe = self.table.next_due().unwrap_or(now + IDLE);
            next_pass = next_probe.max(last_pass + pause);

            tokio::select! {
                // Apply changed inputs first, so that a `Hello` or `Goodbye` reaches the peers that were just added.
                biased;
                () = self.results.probes.closed() => return,
                Ok(()) = pace_updates.changed() => {
                    self.pace = pace_updates.borrow_and_update().clone();
                    self.apply_pace();
                    // The heartbeats' intervals depend on the pace too, so have them set again.
                    wanted_heartbeats.mark_changed();
                }
                // `set_targets` applies this setting, so have the next arm run.
                Ok(()) = tcp_test_enabled.changed() => targets.mark_changed(),
                Ok(()) = targets.changed() => {
                    let targets = targets.borrow_and_update().clone();
                    self.set_targets(&targets);
                }
                Ok(()) = wanted_heartbeats.changed() => {
                    let wanted_heartbeats = wanted_heartbeats.borrow_and_update().clone();
                    self.set_heartbeats(&wanted_heartbeats);
                }
                Ok(()) = hosts_back_from_outage.changed() => {
                    self.handle_returned_hosts(&hosts_back_from_outage.borrow_and_update());
                }
                Ok(()) = endpoint_digest.changed() => {
                    self.own_payload.endpoints = *endpoint_digest.borrow_and_update();
                    self.announce_endpoint_digest();
                }
                Some((kind, reply)) = notices.recv() => {
                    let must_repeat = self.notify(kind);
                    let _ = reply.send(must_repeat);
                }
                // A peer's agent or eBPF programs have sent a UDP message.
                (from, message, payload) = self.sockets.receive() => {
                    self.handle_message(from, &message, payload);
                }
                // A heartbeat by ping has been answered. While batching, the next pass reads the answer instead.
                () = self.channels.readable(), if !is_batching => self.read_pings(Instant::now()),
                () = timer.sleep_until(next_pass) => {}
            }
        }
    }

    /// Tells all peers that this host's data plane has started (`Hello`) or is stopping (`Goodbye`). Returns whether to
    /// call again, because some peer may still be forwarding to this stopping host.
    fn notify(&mut self, kind: Kind) -> bool {
        if kind == Kind::Goodbye {
            return self.say_goodbye();
        }

        self.departure = None;
        self.send_to_all(kind);
        false
    }

    /// Reads the pending answers, and then sends each peer all probes and heartbeats that are due.
    fn send_due_probes(&mut self, now: Instant) {
        self.sockets.bind_missing();

        // Read the answers first, so that none counts as missing merely because this process was paused.
        self.read_pings(now);
        self.read_arp_replies(now);
        for (from, message, payload) in self.sockets.inbox.take_messages() {
            self.handle_message(from, &message, payload);
        }

        for address in self.table.due_addresses(now) {
            self.verify_paths(address, now);
            self.test_tcp(address, now);
            let has_sent_probe = self.probe_data_plane(address, now);
            self.send_heartbeat(address, has_sent_probe, now);
        }
    }

    /// Dispatches a message that has arrived at the peer port. `payload` is the data that follows it in a notice.
    fn handle_message(&mut self, from: IpAddr, message: &Message, payload: Payload) {
        if message.kind != Kind::Answer {
            // The message is a notice from the peer's agent.
            self.handle_notice(from, message, payload);
        } else if let Some(round_trip) = self.channels.round_trip(message) {
            // The peer's eBPF programs have answered a heartbeat. Only a heartbeat's nonce yields a round-trip time.
            self.handle_heartbeat_answer(from, Channel::DataPlane, round_trip, Instant::now());
        } else {
            // They have answered some other kind of probe.
            self.handle_answer(from, message);
        }
    }
}

//! Sends the heartbeats, which show within half a second that a host has died.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use kube_vip_base::cadence::BEAT;
use kube_vip_kubernetes::lease::Liveness;
use tokio::time::Instant;

use super::{IDLE, Scheduler};
use crate::plan::Pace;
use crate::sources::probes::heartbeat::{Channel, Heartbeat, Rate};
use crate::sources::probes::{Results, WantedHeartbeats};

/// With many hosts the interval grows, so that at most 500 heartbeats leave per second.
const TIME_PER_HOST: Duration = Duration::from_millis(2);

impl Scheduler {
    /// Starts and stops heartbeats to match `wanted`. Hosts that are new, or whose heartbeats have become much more
    /// frequent, get one soon.
    pub(super) fn set_heartbeats(&mut self, wanted: &WantedHeartbeats) {
        // A host is urgent if the election or the forwarding tables depend on it. The others get fewer heartbeats.
        let urgent = &wanted.for_election | &wanted.for_tables;
        let hosts = &urgent | &wanted.background;
        self.stop_heartbeats_except(&hosts);

        let now = Instant::now();
        let mut due_soon = Vec::new();
        for host in &hosts {
            let rate = self.rate(host, urgent.contains(host), urgent.len());
            let is_due_soon = self.set_rate(*host, rate, now);
            if is_due_soon {
                due_soon.push((rate.interval, *host));
            }
        }
        self.send_soon(due_soon, now);

        // Open an ICMP socket for each IP version in use.
        for is_ipv4 in [false, true] {
            if hosts.iter().any(|address| address.is_ipv4() == is_ipv4) {
                self.channels.open_ping(is_ipv4);
            }
        }
    }

    /// Stops the heartbeats of all hosts but `hosts`, and forgets when their agents were last heard.
    fn stop_heartbeats_except(&mut self, hosts: &BTreeSet<IpAddr>) {
        for (address, peer) in self.table.iter_mut() {
            if !hosts.contains(address) {
                peer.heartbeat = None;
            }
        }
        self.inputs.messages.send_modify(|times| times.retain(|host, _| hosts.contains(host)));
    }

    /// Starts the heartbeats of `host`, or changes their rate. Returns whether the caller must bring the next one
    /// forward, because the host is new or the rate is much faster than before.
    fn set_rate(&mut self, host: IpAddr, rate: Rate, now: Instant) -> bool {
        let peer = self.table.get_or_insert(host);
        let Some(heartbeat) = &mut peer.heartbeat else {
            // The caller sets the real time of the first heartbeat, so as to stagger those of all new hosts.
            let far_future = now + IDLE;
            peer.heartbeat = Some(Heartbeat::new(far_future, rate));
            return true;
        };

        let old_rate = std::mem::replace(&mut heartbeat.rate, rate);
        rate.needs_early_heartbeat(old_rate)
    }

    /// Chooses how often `host` gets heartbeats. It is urgent if the election or the forwarding tables depend on it,
    /// and `urgent_hosts` is the number of such hosts.
    fn rate(&self, host: &IpAddr, is_urgent: bool, urgent_hosts: usize) -> Rate {
        // The slowdown is 1 in a small cluster, and grows with the number of peers.
        let slowdown = self.pace.factor(host);
        let interval = if !is_urgent {
            // `BEAT` is the usual interval. A host that is not urgent gets at least twice that.
            2 * BEAT * slowdown
        } else if self.pace.is_owner(host) {
            // This host may have to take over the VIPs of `host`, so it must notice its death in time, however many
            // other hosts it probes.
            BEAT
        } else {
            // With many urgent hosts the interval grows, to limit the total number of heartbeats per second.
            BEAT.max(TIME_PER_HOST * urgent_hosts as u32)
        };

        Rate {
            interval,
            // The results of slowed-down heartbeats are too old for an election.
            is_used_by_election: is_urgent || slowdown == 1,
            // Only a small cluster's heartbeats leave together. In a large one, they would be a burst.
            is_aligned: self.pace.is_small(),
        }
    }

    /// Brings the next heartbeat of each of `hosts` forward to about `now`. Each host comes with its heartbeat
    /// interval. They are staggered to avoid a burst, starting with the shortest interval.
    fn send_soon(&mut self, mut hosts: Vec<(Duration, IpAddr)>, now: Instant) {
        hosts.sort_unstable();
        for (index, (_, host)) in hosts.into_iter().enumerate() {
            if let Some(heartbeat) = self.table.heartbeat_mut(host) {
                heartbeat.send_by(now + Pace::stagger(index));
            }
        }
    }

    /// Sends a host's heartbeat if it is due: a ping, a probe of its eBPF programs or both, and an ARP request if it
    /// seems to be down.
    ///
    /// `has_sent_probe` says that another probe has just been sent to the host's eBPF programs. For a host that has
    /// been answering, that probe takes the heartbeat's place.
    pub(super) fn send_heartbeat(&mut self, address: IpAddr, has_sent_probe: bool, now: Instant) {
        let Some(peer) = self.table.get_mut(address) else { return };
        let Some(heartbeat) = &mut peer.heartbeat else { return };
        if now < heartbeat.due {
            return;
        }

        // Read these first, because `poll` advances the heartbeat's state.
        let was_late = heartbeat.liveness() == Liveness::Late;
        let is_covered_by_probe = has_sent_probe && heartbeat.has_answered_latest_heartbeat();

        let last_message = self.inputs.messages.borrow().get(&address).copied();
        let probes = heartbeat.poll(now, last_message);
        if is_covered_by_probe {
            return;
        }

        let channels_to_use = probes.channels;
        if channels_to_use.contains(&Channel::Ping) {
            self.channels.ping(address);
        }
        if channels_to_use.contains(&Channel::DataPlane) {
            // A peer's secondary address has no `probed` entry, so its port is not known. Ours is used instead,
            // because agents that share a Lease have the same port.
            let port = peer.probed.as_ref().map_or(self.port, |probed| probed.target.port);
            self.sockets.send((address, port).into(), &self.channels.heartbeat_message(), None);
        }
        if probes.needs_arp_check && self.channels.solicit(address, now) {
            heartbeat.record_arp_request();
        }

        // `poll` has scheduled a retry. Postpone it, unless quick retries are under way. A host that is down waits
        // longer the more hosts are down, and any other waits for its usual interval.
        let is_down = heartbeat.liveness() == Liveness::Down;
        let pause =
            if is_down { pause_for_down_host(&self.results) } else { heartbeat.rate.interval };
        heartbeat.postpone_unless_retrying(now + pause);

        // If the owner of a VIP in a large cluster has just gone down, it may be this host that is cut off. `pace`
        // lists the owners only in a large cluster.
        if was_late && is_down && self.pace.is_owner(&address) {
            self.check_all_hosts(now);
        }
    }

    /// Brings the next heartbeat of every peer forward, to find out soon whether this host is cut off from all of them.
    ///
    /// If it is, it stops resetting unknown connections. Those resets would end healthy connections when the network
    /// returns.
    fn check_all_hosts(&mut self, now: Instant) {
        let mut hosts = Vec::new();
        for (address, peer) in self.table.iter_mut() {
            if let Some(heartbeat) = &peer.heartbeat {
                // `send_soon` begins with the peers that have the shortest interval.
                hosts.push((heartbeat.rate.interval, *address));
            }
        }
        self.send_soon(hosts, now);
    }

    pub(super) fn read_pings(&mut self, now: Instant) {
        while let Some((from, round_trip)) = self.channels.receive_ping() {
            self.handle_heartbeat_answer(from, Channel::Ping, round_trip, now);
        }
    }

    pub(super) fn read_arp_replies(&mut self, now: Instant) {
        for address in self.channels.take_arp_replies(now) {
            if let Some(heartbeat) = self.table.heartbeat_mut(address) {
                heartbeat.record_arp_reply();
            }
        }
    }

    /// Records that the host `from` has answered a heartbeat on `channel`. Answers from hosts that get no heartbeats
    /// are ignored.
    pub(super) fn handle_heartbeat_answer(
        &mut self,
        from: IpAddr,
        channel: Channel,
        round_trip: Duration,
        now: Instant,
    ) {
        if let Some(heartbeat) = self.table.heartbeat_mut(from) {
            heartbeat.record_answer(now, channel, round_trip);
        }
    }
}

/// The least time between the heartbeats of a host that is down. The more hosts are down, the longer it is.
fn pause_for_down_host(results: &Results) -> Duration {
    let hosts_down = results.down.borrow().len() as u32;
    TIME_PER_HOST * hosts_down
}

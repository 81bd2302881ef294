//! Finds the links that have failed with their carrier up, on nodes that still live on another link. No I/O.
//!
//! A peer that is silent on one link only shows that one of the two connections to it has failed. It is this host's if
//! no other peer and no neighbour is heard there.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kube_vip_base::cadence;
use kube_vip_kubernetes::lease::Liveness;

use crate::view::DeadLinks;

/// Slightly less than the interval of the agents' heartbeats.
const HEARTBEAT_PERIOD: Duration = cadence::rounds(0.9);

/// A peer or neighbour is lost after this many missed heartbeats or unanswered requests.
const MAX_MISSES: u32 = 3;

/// The first two requests to the neighbours have this long for their answers.
const RETRY_INTERVAL: Duration = cadence::RETRY.saturating_mul(2);

/// The mean time until [`MAX_MISSES`] messages are missed.
const SLOW_DETECTION_TIME: Duration = cadence::rounds(MAX_MISSES as f64 - 0.5);

/// All peers are judged whenever a message arrives.
const MAX_PEERS: usize = 256;

/// The results of a peer's probes, by interface.
pub(super) type Probes = BTreeMap<u32, Liveness>;

#[derive(Default)]
pub(super) struct LinkWatch {
    peers: BTreeMap<String, Peer>,
    /// The links on which all peers are lost.
    neighbour_searches: BTreeMap<u32, Search>,
    dead_links: DeadLinks,
}

#[derive(Default)]
struct Peer {
    last_message: Duration,
    links: BTreeMap<u32, PeerLink>,
}

/// A peer's connection to one link.
#[derive(Default)]
struct PeerLink {
    /// The heartbeats that have since come by other links only, and when the last one was counted.
    missed_heartbeats: u32,
    last_counted_at: Duration,
    /// Its probes here were answered since those on another link last failed. A returning host answers on its links
    /// at different times.
    trusts_probes: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Presence {
    Present,
    Overdue,
    LostOnLink,
    /// It is not known to live on another link either.
    HostMayBeDown,
}

/// The state of this host's connection to one link.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OwnLink {
    Works,
    Dead,
    Unknown,
}

/// The search for any other host on a link.
#[derive(Default)]
struct Search {
    due: Duration,
    unanswered_requests: u32,
    has_neighbours: bool,
    was_ever_answered: bool,
}

impl LinkWatch {
    /// Records that a message from the peer `node` has arrived on `link`.
    ///
    /// A peer sends each heartbeat on all its links. So the message counts as a missed heartbeat on its other links, at
    /// most once per [`HEARTBEAT_PERIOD`], until it arrives there too.
    pub(super) fn hear_peer(&mut self, now: Duration, node: &str, link: u32) {
        if self.peers.len() >= MAX_PEERS && !self.peers.contains_key(node) {
            return;
        }

        let peer = self.peers.entry(node.to_owned()).or_default();
        peer.last_message = now;
        // Count a miss on every link, and then reset the one on which the message has arrived.
        for peer_link in peer
            .links
            .values_mut()
            .filter(|peer_link| peer_link.last_counted_at + HEARTBEAT_PERIOD <= now)
        {
            peer_link.missed_heartbeats = peer_link.missed_heartbeats.saturating_add(1);
            peer_link.last_counted_at = now;
        }
        peer.links.insert(link, PeerLink { last_counted_at: now, ..PeerLink::default() });
    }

    /// Records that some other host was heard on `link`, which shows that this host's own connection to it works.
    pub(super) fn hear_neighbour(&mut self, link: u32) {
        if let Some(search) = self.neighbour_searches.get_mut(&link) {
            search.was_ever_answered = true;
            search.unanswered_requests = 0;
        }
    }

    /// The links on which it is time to search for any live host, by sending ARP or neighbour discovery requests.
    /// Report each attempt to [`Self::record_search`].
    pub(super) fn due_searches(&self, now: Duration) -> Vec<u32> {
        self.neighbour_searches
            .iter()
            .filter(|(_, search)| search.due <= now)
            .map(|(link, _)| *link)
            .collect()
    }

    /// Records that the neighbours on `link` were asked to answer, and schedules the next request. It counts as
    /// unanswered until one is heard. `has_neighbours` says whether any was known.
    pub(super) fn record_search(&mut self, now: Duration, link: u32, has_neighbours: bool) {
        let Some(search) = self.neighbour_searches.get_mut(&link) else { return };
        search.has_neighbours |= has_neighbours;
        search.unanswered_requests = search.unanswered_requests.saturating_add(1);

        // The first requests follow each other quickly, so that a dead link is noticed soon.
        let is_urgent = !search.was_ever_answered && search.unanswered_requests < MAX_MISSES;
        search.due = now + if is_urgent { RETRY_INTERVAL } else { HEARTBEAT_PERIOD };
    }

    /// Estimates how long it took to notice that this host's dead links had failed; zero if there are none.
    ///
    /// Only detection by missed heartbeats takes noticeable time. Probes of a peer are much faster, and count as zero.
    pub(super) fn detection_time(&self) -> Duration {
        if self.dead_links.own.is_empty() {
            return Duration::ZERO;
        }

        for peer in self.peers.values() {
            for (link, peer_link) in &peer.links {
                // This peer used to answer probes on the dead link, so those have shown the failure.
                if peer_link.trusts_probes && self.dead_links.own.contains(link) {
                    return Duration::ZERO;
                }
            }
        }
        SLOW_DETECTION_TIME
    }

    pub(super) fn next_deadline(&self) -> Duration {
        self.neighbour_searches.values().map(|search| search.due).min().unwrap_or(Duration::MAX)
    }

    /// Finds the links that have failed although their carrier is up, on this host or on its peers. Only the `links`
    /// with the given interface indexes are considered.
    ///
    /// `probes` returns a peer's probe results by link, or `None` if the node has left.
    pub(super) fn update_dead_links(
        &mut self,
        now: Duration,
        links: &BTreeSet<u32>,
        probes: impl Fn(&str) -> Option<Probes>,
    ) -> &DeadLinks {
        let mut presence_by_link = BTreeMap::<u32, BTreeMap<String, Presence>>::new();
        // This one pass does two things: it fills `presence_by_link`, and drops the peers that have left.
        self.peers.retain(|node, peer| {
            let Some(probes) = probes(node) else { return false };
            // `HEARTBEAT_PERIOD` is slightly shorter than the real interval, so allow one more.
            let is_heard = now < peer.last_message + HEARTBEAT_PERIOD * (MAX_MISSES + 1);
            peer.links.retain(|link, _| links.contains(link));
            for (link, peer_link) in &mut peer.links {
                let presence = peer_link.update_presence(*link, &probes, is_heard);
                presence_by_link.entry(*link).or_default().insert(node.clone(), presence);
            }
            true
        });

        // On a link without peers, there is no need to search for other hosts.
        self.neighbour_searches.retain(|link, _| presence_by_link.contains_key(link));
        let previous = std::mem::take(&mut self.dead_links);
        for (link, peers) in presence_by_link {
            self.find_dead_links(link, &peers, &previous);
        }
        &self.dead_links
    }

    /// Decides whose connection to `link` has failed if some of the `peers` are no longer heard there, and records that
    /// in `dead_links`.
    ///
    /// Either this host is at fault, or the lost peers are. While that is undecided, only the peers that the `previous`
    /// result has blamed stay blamed.
    fn find_dead_links(
        &mut self,
        link: u32,
        peers: &BTreeMap<String, Presence>,
        previous: &DeadLinks,
    ) {
        let own_link = self.judge_own_link(link, peers);
        if own_link == OwnLink::Dead {
            self.dead_links.own.insert(link);
            return;
        }

        for (node, presence) in peers {
            let is_peer_at_fault = own_link == OwnLink::Works || previous.has_peer(node, link);
            if *presence == Presence::LostOnLink && is_peer_at_fault {
                self.dead_links.peers.entry(node.clone()).or_default().insert(link);
            }
        }
    }

    /// Returns whether this host's own connection to `link` works.
    ///
    /// It works if any of the `peers` is heard there. If they are lost, this function starts a search for other hosts
    /// on the link, and judges by whether those answer.
    fn judge_own_link(&mut self, link: u32, peers: &BTreeMap<String, Presence>) -> OwnLink {
        let lost_peers = count_peers(peers, Presence::LostOnLink);
        let hears_peer = count_peers(peers, Presence::Present) > 0;
        if hears_peer || lost_peers == 0 {
            self.neighbour_searches.remove(&link);
            return if hears_peer { OwnLink::Works } else { OwnLink::Unknown };
        }

        // Start no new search while some peer has missed only a few heartbeats, and may yet be heard.
        let has_overdue_peer = count_peers(peers, Presence::Overdue) > 0;
        if has_overdue_peer && !self.neighbour_searches.contains_key(&link) {
            return OwnLink::Unknown;
        }

        // A new entry starts the search, because it is due at once.
        let search = self.neighbour_searches.entry(link).or_default();
        let has_timed_out = search.unanswered_requests >= MAX_MISSES;
        // Silence blames this host only if at least two other hosts should have answered.
        let knows_several_hosts = search.has_neighbours || lost_peers > 1;
        if has_timed_out && knows_several_hosts {
            OwnLink::Dead
        } else if search.was_ever_answered || has_timed_out {
            // After a timeout with one peer and no neighbour, either side may have failed. The peer gets the blame.
            OwnLink::Works
        } else {
            OwnLink::Unknown
        }
    }
}

fn count_peers(peers: &BTreeMap<String, Presence>, wanted: Presence) -> usize {
    peers.values().filter(|presence| **presence == wanted).count()
}

fn any_other_link_is(probes: &Probes, link: u32, wanted: Liveness) -> bool {
    probes.iter().any(|(other, result)| *other != link && *result == wanted)
}

impl PeerLink {
    /// Decides whether the peer is still reachable on `link`, from its probes and missed heartbeats. `is_heard` says
    /// whether it has recently sent a message on any link.
    fn update_presence(&mut self, link: u32, probes: &Probes, is_heard: bool) -> Presence {
        let probe_here = probes.get(&link).copied().unwrap_or_default();
        let is_up_elsewhere = any_other_link_is(probes, link, Liveness::Up);
        let is_down_elsewhere = any_other_link_is(probes, link, Liveness::Down);

        if probe_here == Liveness::Up {
            self.trusts_probes = true;
            self.missed_heartbeats = 0;
            return Presence::Present;
        }

        let may_host_be_down = is_down_elsewhere || !is_heard;
        if may_host_be_down && !is_up_elsewhere {
            // A returning host answers on its links at different times, so until it has answered here again, a failed
            // probe does not show a dead link.
            self.trusts_probes = false;
            return Presence::HostMayBeDown;
        }

        // Probes that fail only here show a dead link. Store that verdict as the maximum of missed heartbeats, because
        // probing stops when the peer releases its Leases.
        if probe_here == Liveness::Down && self.trusts_probes && is_up_elsewhere {
            self.missed_heartbeats = MAX_MISSES;
        }

        // One miss is normal: a heartbeat may have arrived on another link first.
        let has_missed_heartbeats = self.missed_heartbeats > 1;
        // The result `Up` has returned above, so any known result is a failure.
        let is_probe_unanswered = probe_here != Liveness::Unknown;
        if self.missed_heartbeats >= MAX_MISSES {
            Presence::LostOnLink
        } else if is_probe_unanswered || has_missed_heartbeats {
            Presence::Overdue
        } else if is_heard {
            Presence::Present
        } else {
            Presence::HostMayBeDown
        }
    }
}

#[cfg(test)]
mod tests {
    use Liveness::{Down, Unknown, Up};

    use super::*;

    const FIRST: u32 = 1;
    const SECOND: u32 = 2;

    struct Host {
        watch: LinkWatch,
        now: Duration,
        has_neighbours: bool,
        hears_neighbours: bool,
    }

    impl Host {
        fn beside(peers: usize) -> Self {
            let mut host = Self {
                watch: LinkWatch::default(),
                now: Duration::ZERO,
                has_neighbours: true,
                hears_neighbours: false,
            };
            assert_eq!(host.run(1000, &vec![[Up, Up]; peers]), DeadLinks::default());
            host
        }

        /// Each peer has a result for both links. Its heartbeats cross those on which it is up.
        fn run(&mut self, milliseconds: u64, peers: &[[Liveness; 2]]) -> DeadLinks {
            let probes = |node: &str| -> Option<Probes> {
                Some([FIRST, SECOND].into_iter().zip(peers[node.parse::<usize>().ok()?]).collect())
            };
            for _ in 0..milliseconds / 20 {
                for node in (0..peers.len()).map(|number| number.to_string()) {
                    for (link, result) in probes(&node).unwrap() {
                        if result == Up && self.now.subsec_nanos() == 0 {
                            self.watch.hear_peer(self.now, &node, link);
                        }
                    }
                }
                for link in self.watch.due_searches(self.now) {
                    self.watch.record_search(self.now, link, self.has_neighbours);
                    if self.hears_neighbours {
                        self.watch.hear_neighbour(link);
                    }
                }
                self.watch.update_dead_links(self.now, &[SECOND].into(), probes);
                self.now += Duration::from_millis(20);
            }
            self.watch.dead_links.clone()
        }
    }

    #[test]
    fn one_silent_peer_has_lost_its_own_port() {
        let dead_links = Host::beside(2).run(20, &[[Up, Down], [Up, Up]]);
        assert!(
            dead_links.has_peer("0", SECOND)
                && dead_links.peers.len() == 1
                && dead_links.own.is_empty()
        );
    }

    #[test]
    fn a_host_that_hears_nobody_blames_no_peer() {
        let mut host = Host::beside(2);
        assert_eq!(host.run(100, &[[Up, Down]; 2]), DeadLinks::default());

        let dead_links = host.run(100, &[[Up, Down]; 2]);
        assert!(dead_links.own.contains(&SECOND) && dead_links.peers.is_empty());
        assert_eq!(host.run(20, &[[Up, Up]; 2]), DeadLinks::default());
    }

    #[test]
    fn heartbeats_decide_on_a_link_without_addresses() {
        let mut host = Host::beside(2);
        assert_eq!(host.run(2000, &[[Up, Unknown]; 2]), DeadLinks::default());
        assert!(host.run(200, &[[Up, Unknown]; 2]).own.contains(&SECOND));
    }

    #[test]
    fn a_port_is_kept_while_neighbours_answer_or_none_can_be_asked() {
        let mut isolated = Host { hears_neighbours: true, ..Host::beside(2) };
        assert!(isolated.run(10_000, &[[Up, Down]; 2]).own.is_empty());

        let mut one_of_two = Host { has_neighbours: false, ..Host::beside(1) };
        assert!(one_of_two.run(10_000, &[[Up, Down]]).own.is_empty());
    }

    #[test]
    fn the_death_and_return_of_a_host_accuse_no_port() {
        let mut host = Host::beside(2);
        assert_eq!(host.run(10_000, &[[Down, Down], [Up, Up]]), DeadLinks::default());
        assert_eq!(host.run(1000, &[[Up, Down], [Up, Up]]), DeadLinks::default());
    }
}

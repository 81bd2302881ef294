//! Degraded paths to peers, as log lines and events of the Node.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kube_vip_kubernetes::events::{Event, Subject};
use tokio::time::Instant;
use tracing::{info, warn};

use crate::config::Peer;
use crate::plan;
use crate::view::{Probe, View};

/// Paths that degrade within this time share one event, since one network filter usually affects all peers.
const SETTLE: Duration = Duration::from_secs(5);

/// Tracks which degraded paths have been reported.
#[derive(Default)]
pub struct PathEvents {
    /// The description of each degraded path, by peer.
    degraded: BTreeMap<String, String>,
    reported: BTreeSet<String>,
    due: Option<Instant>,
}

impl PathEvents {
    /// Finds the peers to which forwarding uses a fallback path, and logs each change. Returns an event for the Node if
    /// a new such path, or the recovery of all, has lasted long enough.
    pub(crate) fn due_event(&mut self, view: &View, now: Instant) -> Option<Event> {
        let mut degraded = BTreeMap::new();
        for peer in &view.config.remote_peers {
            let before = self.degraded.get(&peer.id);
            let mut current = degradation(view, peer);
            // While the peer is down, nothing shows that its path has recovered, so the last state is kept.
            if current.is_none() && !answers_all_probes(view, peer) {
                current = before.cloned();
            }

            if current.as_ref() != before {
                match &current {
                    Some(description) => warn!("{description}"),
                    None => info!("the path to {} is no longer degraded", peer.id),
                }
            }
            if let Some(description) = current {
                degraded.insert(peer.id.clone(), description);
            }
        }

        self.update(degraded, now)
    }

    /// Stores the degraded paths. Returns an event once a new one, or the recovery of all, has lasted [`SETTLE`].
    fn update(&mut self, degraded: BTreeMap<String, String>, now: Instant) -> Option<Event> {
        self.degraded = degraded;

        let unreported = self.degraded.iter().find(|(peer, _)| !self.reported.contains(*peer));
        let is_restored = self.degraded.is_empty() && !self.reported.is_empty();
        if unreported.is_none() && !is_restored {
            self.due = None;
            return None;
        }

        let due = *self.due.get_or_insert(now + SETTLE);
        if now < due {
            return None;
        }
        self.due = None;

        let (reason, note) = match unreported {
            Some((_, text)) => {
                ("PathDegraded", format!("{text} (peers affected: {})", self.degraded.len()))
            }
            None => ("PathRestored", "no path to a peer is degraded any more".to_owned()),
        };
        self.reported = self.degraded.keys().cloned().collect();

        Some(Event {
            about: Subject::Node,
            warning: unreported.is_some(),
            reason,
            action: "Forward",
            note,
        })
    }

    /// The time until the next event is due.
    pub(crate) fn due_in(&self, now: Instant) -> Option<Duration> {
        self.due.map(|due| due - now)
    }
}

/// Describes how the IPv4 path to a peer is degraded, or else the IPv6 path.
fn degradation(view: &View, peer: &Peer) -> Option<String> {
    [true, false].into_iter().find_map(|is_ipv4| plan::path_degradation(view, peer, is_ipv4))
}

fn answers_all_probes(view: &View, peer: &Peer) -> bool {
    let mut probes = peer.addresses.iter().filter_map(|address| view.probes.get(address));
    probes.all(|probe| matches!(probe, Probe::Answered(_)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_that_degrade_together_make_one_event() {
        let mut events = PathEvents::default();
        let start = Instant::now();
        let mut at = |seconds, peers: &[&str]| {
            let degraded = peers.iter().map(|it| ((*it).to_owned(), "blocked".to_owned()));
            let event = events.update(degraded.collect(), start + Duration::from_secs(seconds));
            event.map(|it| it.reason)
        };
        assert_eq!(at(0, &["n2"]), None);
        assert_eq!(at(2, &["n2", "n3"]), None);
        assert_eq!(at(5, &["n2", "n3"]), Some("PathDegraded"));
        assert_eq!(at(50, &["n3"]), None);
        assert_eq!(at(60, &[]), None);
        assert_eq!(at(65, &[]), Some("PathRestored"));
        assert_eq!(at(99, &[]), None);
    }
}

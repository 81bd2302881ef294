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
const EVENT_DELAY: Duration = Duration::from_secs(5);

/// Tracks which degraded paths have been reported.
#[derive(Default)]
pub(crate) struct PathEvents {
    /// The description of each degraded path, by peer.
    degraded: BTreeMap<String, String>,
    reported: BTreeSet<String>,
    due: Option<Instant>,
}

impl PathEvents {
    /// Finds the peers whose path is degraded, which means that forwarding to them uses a fallback, and logs each
    /// change. Returns an event for the Node if a new degradation, or the recovery of all paths, has lasted long
    /// enough.
    pub(crate) fn due_event(&mut self, view: &View, now: Instant) -> Option<Event> {
        let mut degraded = BTreeMap::new();
        for peer in &view.config.remote_peers {
            let old_description = self.degraded.get(&peer.id);
            let mut description = describe_degradation(view, peer);
            // While the peer is down, nothing shows that its path has recovered, so the last state is kept.
            if description.is_none() && !answers_all_probes(view, peer) {
                description = old_description.cloned();
            }

            if description.as_ref() != old_description {
                log_path_change(peer, description.as_deref());
            }
            if let Some(description) = description {
                degraded.insert(peer.id.clone(), description);
            }
        }

        self.update(degraded, now)
    }

    /// Stores the descriptions of the `degraded` paths, by peer. Returns an event for the Node once a newly degraded
    /// path, or the recovery of all paths, has lasted for [`EVENT_DELAY`]; that change then counts as reported.
    fn update(&mut self, degraded: BTreeMap<String, String>, now: Instant) -> Option<Event> {
        self.degraded = degraded;

        let has_new_degradation = self.unreported_degradation().is_some();
        let have_all_recovered = self.degraded.is_empty() && !self.reported.is_empty();
        if !has_new_degradation && !have_all_recovered {
            self.due = None;
            return None;
        }

        // The delay starts when the change is first seen.
        let due = *self.due.get_or_insert(now + EVENT_DELAY);
        if now < due {
            return None;
        }

        let event = self.build_event();
        self.due = None;
        self.reported = self.degraded.keys().cloned().collect();
        Some(event)
    }

    /// The description of the first degraded path for which no event has been sent.
    fn unreported_degradation(&self) -> Option<&str> {
        let (_, description) =
            self.degraded.iter().find(|(peer, _)| !self.reported.contains(*peer))?;
        Some(description.as_str())
    }

    /// Builds the Node's event: a warning about the first degraded path that has not been reported, or else the notice
    /// that all paths have recovered.
    fn build_event(&self) -> Event {
        let degradation = self.unreported_degradation();
        let (reason, note) = match degradation {
            Some(description) => {
                ("PathDegraded", format!("{description} (peers affected: {})", self.degraded.len()))
            }
            None => ("PathRestored", "no path to a peer is degraded any more".to_owned()),
        };
        Event {
            about: Subject::Node,
            warning: degradation.is_some(),
            reason,
            action: "Forward",
            note,
        }
    }

    /// The time until the next event is due.
    pub(crate) fn due_in(&self, now: Instant) -> Option<Duration> {
        self.due.map(|due| due - now)
    }
}

/// Describes how the IPv4 path to a peer is degraded, or else the IPv6 path.
fn describe_degradation(view: &View, peer: &Peer) -> Option<String> {
    [true, false].into_iter().find_map(|is_ipv4| plan::path_degradation(view, peer, is_ipv4))
}

/// Logs how the path to a peer is degraded, or that it has recovered if `degradation` is `None`.
fn log_path_change(peer: &Peer, degradation: Option<&str>) {
    match degradation {
        Some(description) => warn!("{description}"),
        None => info!("the path to {} is no longer degraded", peer.id),
    }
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

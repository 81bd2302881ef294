//! Remembers other load balancers across their restarts, and across those of these agents. Performs no I/O.
//!
//! Agents share what they have seen in a record. It also informs an agent on the other's own node, whose probes that
//! load balancer does not receive.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::balancer::{Balancer, Presence, Presences, State};
use crate::settings::Takeover;

const ANNOTATION: &str = "kube-vip.io/other-balancers";

/// Tenants can invent field managers, which come after the known products.
const MAX_ENTRIES: usize = 32;

/// The record, format 1: a JSON list in an annotation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Record(BTreeMap<Balancer, Entry>);

#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
struct Entry {
    balancer: Balancer,
    /// Grows while some agent sees it running.
    sightings: u64,
    #[serde(flatten)]
    presence: Presence,
}

/// A load balancer to write into the record, or with `None` to remove from it.
pub(super) type Edit = (Balancer, Option<Presence>);

impl Record {
    /// Skips invalid entries, such as a kind of load balancer that a later version knows.
    pub(super) fn parse(annotations: &BTreeMap<String, String>) -> Self {
        let text = annotations.get(ANNOTATION).map_or("", String::as_str);
        let values: Vec<serde_json::Value> = serde_json::from_str(text).unwrap_or_default();

        let entries = values.iter().filter_map(|value| Entry::deserialize(value).ok());
        Self(entries.map(|entry| (entry.balancer.clone(), entry)).collect())
    }

    /// Applies `edits` to the record in `annotations`, and counts a sighting for each entry that is
    /// written.
    pub(super) fn edit(annotations: &mut BTreeMap<String, String>, edits: &[Edit]) {
        let Self(mut entries) = Self::parse(annotations);
        for (balancer, presence) in edits {
            let old = entries.remove(balancer);
            if let Some(presence) = presence.clone() {
                let sightings = old.map_or(1, |old| old.sightings.wrapping_add(1));
                let entry = Entry { balancer: balancer.clone(), sightings, presence };
                entries.insert(balancer.clone(), entry);
            }
        }

        let entries: Vec<_> = entries.values().take(MAX_ENTRIES).collect();
        annotations.insert(ANNOTATION.to_owned(), serde_json::json!(entries).to_string());
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// How often a known load balancer is checked, and for how many checks it may be missing.
#[derive(Clone, Copy)]
pub(super) struct Pace {
    pub(super) interval: Duration,
    checks: u32,
}

impl Pace {
    /// Every agent checks, so a large cluster does it less often.
    pub(super) fn new(takeover: Takeover, nodes: usize) -> Self {
        const PER_NODE: Duration = Duration::from_millis(100);

        let (seconds, checks) = match takeover {
            Takeover::Requested => (1, 3),
            Takeover::Implied => (10, 6),
            _ => (10, 30),
        };
        let interval = Duration::from_secs(seconds).max(PER_NODE * nodes as u32);
        Self { interval, checks }
    }
}

struct Known {
    presence: Presence,
    /// When any agent last saw it running.
    seen: Instant,
    /// When its entry in the record last changed.
    recorded: Option<Instant>,
}

#[derive(Default)]
pub(super) struct Tracker {
    known: BTreeMap<Balancer, Known>,
    suspected: Presences,
    record: Record,
}

impl Tracker {
    /// Adopts what other agents have seen since the last version of the record.
    pub(super) fn read(&mut self, record: Record, now: Instant) {
        for (balancer, entry) in &record.0 {
            if self.record.0.get(balancer) != Some(entry) {
                self.confirm(balancer.clone(), entry.presence.clone(), now).recorded = Some(now);
            }
        }
        self.record = record;
    }

    /// Applies a survey's result, and returns the changes to the record. A load balancer for which
    /// `is_kept` holds is never forgotten.
    pub(super) fn update(
        &mut self,
        rivals: Presences,
        is_kept: impl Fn(&Balancer) -> bool,
        pace: Pace,
        now: Instant,
    ) -> Vec<Edit> {
        let mut edits = Vec::new();

        self.suspected.clear();
        for (balancer, presence) in rivals {
            if presence.state == State::Suspected {
                self.suspected.insert(balancer, presence);
                continue;
            }

            let known = self.confirm(balancer.clone(), presence, now);
            if known.recorded.is_none_or(|recorded| now - recorded >= pace.interval / 2) {
                edits.push((balancer, Some(known.presence.clone())));
            }
        }

        // A load balancer that misses two checks counts as stopped, and is later forgotten.
        self.known.retain(|balancer, known| {
            if self.suspected.contains_key(balancer) {
                return true;
            }

            let missing_for = now - known.seen;
            if missing_for >= pace.interval * 2 {
                known.presence.state = State::Stopped;
            }

            let stays = missing_for < pace.interval * pace.checks || is_kept(balancer);
            if !stays {
                edits.push((balancer.clone(), None));
            }
            stays
        });
        edits
    }

    /// Marks a load balancer as seen at `now`, keeping what earlier sightings showed it to take.
    fn confirm(&mut self, balancer: Balancer, mut presence: Presence, now: Instant) -> &mut Known {
        let mut recorded = None;
        if let Some(old) = self.known.remove(&balancer) {
            presence.classes.extend(old.presence.classes);
            presence.has_our_lease |= old.presence.has_our_lease;
            recorded = old.recorded;
        }
        self.known.entry(balancer).or_insert(Known { presence, seen: now, recorded })
    }

    /// The load balancers that have been seen running.
    pub(super) fn known(&self) -> impl Iterator<Item = &Balancer> {
        self.known.keys()
    }

    pub(super) fn has_suspicion(&self) -> bool {
        !self.suspected.is_empty()
    }

    /// All load balancers whose Services are left alone.
    pub(super) fn presences(&self) -> Presences {
        let mut all = self.suspected.clone();
        for (balancer, known) in &self.known {
            all.insert(balancer.clone(), known.presence.clone());
        }
        all
    }
}

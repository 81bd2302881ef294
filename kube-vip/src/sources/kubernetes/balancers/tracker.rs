//! Remembers other load balancers across their restarts, and across those of these agents. Performs no I/O.
//!
//! Agents share what they have seen in a record. It also informs an agent on the other's own node, whose probes that
//! load balancer does not receive.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::balancer::{Balancer, OtherBalancers, Presence, State};
use crate::settings::Takeover;

const ANNOTATION: &str = "kube-vip.io/other-balancers";

/// Tenants can invent field managers, which come after the known products.
const MAX_ENTRIES: usize = 32;

/// The record, format 1: a JSON list in an annotation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct SharedRecord {
    entries: BTreeMap<Balancer, Entry>,
}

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

impl SharedRecord {
    /// Parses the list of other load balancers that the agents share in an annotation. Skips invalid entries, such as a
    /// kind of load balancer that only a later version knows.
    pub(super) fn parse(annotations: &BTreeMap<String, String>) -> Self {
        let text = annotations.get(ANNOTATION).map_or("", String::as_str);
        let values: Vec<serde_json::Value> = serde_json::from_str(text).unwrap_or_default();

        let entries = values.iter().filter_map(|value| Entry::deserialize(value).ok());
        Self { entries: entries.map(|entry| (entry.balancer.clone(), entry)).collect() }
    }

    /// Applies `edits` to the list of other load balancers in `annotations`. An edit with a `Presence` writes that load
    /// balancer's entry, and one without removes it.
    pub(super) fn edit(annotations: &mut BTreeMap<String, String>, edits: &[Edit]) {
        let mut entries = Self::parse(annotations).entries;
        for (balancer, presence) in edits {
            let old = entries.remove(balancer);
            if let Some(presence) = presence.clone() {
                // The counter makes each write a change, which tells other agents that the load balancer still runs.
                let sightings = old.map_or(1, |old| old.sightings.wrapping_add(1));
                let entry = Entry { balancer: balancer.clone(), sightings, presence };
                entries.insert(balancer.clone(), entry);
            }
        }

        let entries: Vec<_> = entries.values().take(MAX_ENTRIES).collect();
        annotations.insert(ANNOTATION.to_owned(), serde_json::json!(entries).to_string());
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }
}

/// How often a known load balancer is checked, and for how many checks it may be missing.
#[derive(Clone, Copy)]
pub(super) struct SurveySchedule {
    pub(super) interval: Duration,
    max_missed_checks: u32,
}

impl SurveySchedule {
    /// Chooses how often an agent checks that the other load balancers still run, and how soon it forgets one that
    /// does not. Every agent does this, so the interval grows with the number of `nodes`.
    pub(super) fn new(takeover: Takeover, nodes: usize) -> Self {
        const PER_NODE: Duration = Duration::from_millis(100);

        let mut schedule = match takeover {
            // The user has asked for a takeover and is waiting for it. Allow only a few seconds.
            Takeover::Requested => Self { interval: Duration::from_secs(1), max_missed_checks: 3 },
            // Nobody has asked, but we run from a manifest that may be Go kube-vip's. Take over after a minute.
            Takeover::Implied => Self { interval: Duration::from_secs(10), max_missed_checks: 6 },
            // Without a takeover, the other load balancer gets five minutes.
            _ => Self { interval: Duration::from_secs(10), max_missed_checks: 30 },
        };
        schedule.interval = schedule.interval.max(PER_NODE * nodes as u32);
        schedule
    }
}

struct Known {
    presence: Presence,
    /// When any agent last saw it running.
    last_seen: Instant,
    /// When its entry in the record last changed.
    shared_record_changed_at: Option<Instant>,
}

#[derive(Default)]
pub(super) struct Tracker {
    known: BTreeMap<Balancer, Known>,
    suspected: OtherBalancers,
    last_record: SharedRecord,
}

impl Tracker {
    /// Learns from a new version of the record in which all agents list the load balancers that they see. An entry
    /// that has changed since the last version means that some agent has just seen that load balancer.
    pub(super) fn merge_record(&mut self, record: SharedRecord, now: Instant) {
        for (balancer, entry) in &record.entries {
            let has_changed = self.last_record.entries.get(balancer) != Some(entry);
            if has_changed {
                let known = self.mark_seen(balancer.clone(), entry.presence.clone(), now);
                known.shared_record_changed_at = Some(now);
            }
        }
        self.last_record = record;
    }

    /// Takes note of the `competitors`, the other load balancers that this agent has just found, and forgets those that
    /// have been missing for too long unless `must_remember` holds. Returns the edits to the record that all agents
    /// share: an entry to write, or `None` to remove one.
    pub(super) fn update(
        &mut self,
        competitors: OtherBalancers,
        must_remember: impl Fn(&Balancer) -> bool,
        schedule: SurveySchedule,
        now: Instant,
    ) -> Vec<Edit> {
        let mut edits = Vec::new();

        self.suspected.clear();
        for (balancer, presence) in competitors {
            if presence.state == State::Suspected {
                self.suspected.insert(balancer, presence);
                continue;
            }

            // Tell the other agents, unless one of them has just done so.
            let known = self.mark_seen(balancer.clone(), presence, now);
            let is_record_stale = known
                .shared_record_changed_at
                .is_none_or(|shared| now - shared >= schedule.interval / 2);
            if is_record_stale {
                edits.push((balancer, Some(known.presence.clone())));
            }
        }

        for forgotten in self.expire_missing(must_remember, schedule, now) {
            edits.push((forgotten, None));
        }
        edits
    }

    /// Marks the known load balancers that have not been seen for two check intervals as stopped. Removes and returns
    /// those that have missed `schedule.max_missed_checks`, unless `must_remember` holds for them.
    fn expire_missing(
        &mut self,
        must_remember: impl Fn(&Balancer) -> bool,
        schedule: SurveySchedule,
        now: Instant,
    ) -> Vec<Balancer> {
        let mut forgotten = Vec::new();
        self.known.retain(|balancer, known| {
            // A load balancer that may still be running is left as it is.
            if self.suspected.contains_key(balancer) {
                return true;
            }

            let missing_for = now - known.last_seen;
            if missing_for >= schedule.interval * 2 {
                known.presence.state = State::Stopped;
            }

            let forget_after = schedule.interval * schedule.max_missed_checks;
            let is_remembered = missing_for < forget_after || must_remember(balancer);
            if !is_remembered {
                forgotten.push(balancer.clone());
            }
            is_remembered
        });
        forgotten
    }

    /// Marks a load balancer as seen at `now`, and returns its entry. The classes and the Lease that it was earlier
    /// found to use are kept, because a single observation may not reveal all of them.
    fn mark_seen(
        &mut self,
        balancer: Balancer,
        mut presence: Presence,
        now: Instant,
    ) -> &mut Known {
        let mut shared_record_changed_at = None;
        if let Some(old) = self.known.remove(&balancer) {
            presence.classes.extend(old.presence.classes);
            presence.has_our_lease |= old.presence.has_our_lease;
            shared_record_changed_at = old.shared_record_changed_at;
        }
        self.known.entry(balancer).or_insert(Known {
            presence,
            last_seen: now,
            shared_record_changed_at,
        })
    }

    /// The load balancers that have been seen running.
    pub(super) fn known(&self) -> impl Iterator<Item = &Balancer> {
        self.known.keys()
    }

    /// Whether some other load balancer may be running, but has not been watched for long enough to be sure.
    pub(super) fn has_suspected_balancer(&self) -> bool {
        !self.suspected.is_empty()
    }

    /// All load balancers whose Services are left alone.
    pub(super) fn balancers(&self) -> OtherBalancers {
        let mut all = self.suspected.clone();
        for (balancer, known) in &self.known {
            all.insert(balancer.clone(), known.presence.clone());
        }
        all
    }
}

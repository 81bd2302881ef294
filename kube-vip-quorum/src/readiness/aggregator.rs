//! The leader: what the hosts see, and what that changes.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};

use super::{Count, News, Sight, Verdicts};
use crate::cluster::{NodeId, TenureId};

/// What one leader has heard. It begins empty with each tenure: until the hosts have told it what
/// they see, the log stands.
#[derive(Clone, Debug, Default)]
pub struct Hearing {
    tenure: TenureId,
    hosts: BTreeMap<NodeId, Heard>,
    /// For which live hosts and backends left out nothing was to change, unless something was heard
    /// since.
    judged: Option<(BTreeSet<NodeId>, BTreeSet<String>)>,
    /// A change is on its way into the log.
    proposed: bool,
}

#[derive(Clone, Debug, Default)]
struct Heard {
    life: u64,
    /// Up to this number it has told everything.
    number: u64,
    newest: u64,
    sights: BTreeMap<String, Sight>,
}

impl Hearing {
    /// A leader that has heard nothing.
    pub fn new(tenure: TenureId) -> Self {
        Self { tenure, ..Self::default() }
    }

    /// Whose it is.
    pub fn tenure(&self) -> TenureId {
        self.tenure
    }

    /// Takes in what a host tells; up to which number it has been heard now.
    pub fn take(&mut self, node: NodeId, news: &News) -> u64 {
        let heard = self.hosts.entry(node).or_default();
        if heard.life != news.life {
            *heard = Heard { life: news.life, ..Heard::default() };
            self.judged = None;
        }
        if heard.newest < news.newest {
            heard.newest = news.newest;
            self.judged = None;
        }
        // Questions overtake each other: what is older than what was heard is known, and what does
        // not follow it has to be told again.
        if news.after <= heard.number {
            for (number, (backend, sight)) in
                news.changes.range((Excluded(heard.number), Unbounded))
            {
                match sight {
                    Some(sight) => drop(heard.sights.insert(backend.clone(), *sight)),
                    None => drop(heard.sights.remove(backend)),
                }
                heard.number = *number;
                self.judged = None;
            }
            // What the host looks at no more it does not tell a leader that never knew of it.
            if heard.number < news.until {
                heard.number = news.until;
                self.judged = None;
            }
        }
        heard.number
    }

    /// What is to change of the backends that are left out, `unready`, now that these hosts are
    /// alive. It must then be proposed, and [`Hearing::settled`] called when it is in the log or
    /// will not get there.
    pub fn judge(&mut self, alive: BTreeSet<NodeId>, unready: &BTreeSet<String>) -> Verdicts {
        if self.proposed
            || self.judged.as_ref().is_some_and(|(hosts, out)| *hosts == alive && out == unready)
        {
            return Verdicts::new();
        }
        let (told, silent): (Vec<_>, Vec<_>) = alive
            .iter()
            .map(|node| self.hosts.get(node))
            .partition(|heard| heard.is_some_and(|heard| heard.number == heard.newest));
        let told: Vec<_> = told.into_iter().flatten().collect();
        let seen_down = told.iter().flat_map(|heard| &heard.sights);
        let seen_down = seen_down.filter(|(_, sight)| **sight == Sight::Down);
        // Nobody sees the others down, so they are ready and stay so.
        let doubtful: BTreeSet<_> = seen_down.map(|(backend, _)| backend).chain(unready).collect();
        let verdict = |backend: &String| {
            let mut count = Count { unsure: silent.len(), ..Count::default() };
            let sights = told.iter().filter_map(|heard| heard.sights.get(backend));
            sights.for_each(|sight| count.add(*sight));
            let was = !unready.contains(backend);
            let is = count.is_ready(was);
            (is != was).then(|| (backend.clone(), is))
        };
        let changes: Verdicts = doubtful.into_iter().filter_map(verdict).collect();
        self.proposed = !changes.is_empty();
        self.judged = (!self.proposed).then(|| (alive, unready.clone()));
        changes
    }

    /// What was proposed last is in the log, or will not get there.
    pub fn settled(&mut self) {
        self.proposed = false;
    }
}

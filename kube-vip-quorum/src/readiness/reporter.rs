//! The host that looks: what it has yet to tell the leader.

use std::collections::BTreeMap;

use super::{News, Sight};
use crate::cluster::TenureId;

/// So many changes go with one question: some 20 KiB.
const AT_ONCE: usize = 256;

/// What this host sees, each change with a number. A leader is told what follows the number that it
/// has answered with, so a lost message is repeated, and a new leader hears everything.
#[derive(Clone, Debug)]
pub struct Teller {
    newest: u64,
    /// The newest change of each backend; nothing where it is looked at no more.
    seen: BTreeMap<String, (u64, Option<Sight>)>,
    /// Which telling this is, who listens, and up to which number it has heard.
    life: u64,
    leader: TenureId,
    heard: u64,
}

/// From one telling to the next. Odd, so that none comes twice, and large, as they must not meet those of
/// other processes of this host.
const NEXT: u64 = 0x9e37_79b9_7f4a_7c15;

impl Teller {
    /// A host that sees nothing yet. `life` is drawn: it tells this process from earlier ones of the host.
    pub fn new(life: u64) -> Self {
        Self { newest: 0, seen: BTreeMap::new(), life, leader: TenureId::default(), heard: 0 }
    }

    /// This is what the host sees now; true if anything has changed.
    pub fn see(&mut self, sights: &BTreeMap<String, Sight>) -> bool {
        let before = self.newest;
        for (backend, (number, sight)) in &mut self.seen {
            if sight.is_some() && !sights.contains_key(backend) {
                self.newest += 1;
                (*number, *sight) = (self.newest, None);
            }
        }
        for (backend, sight) in sights {
            if self.seen.get(backend).is_none_or(|(_, last)| *last != Some(*sight)) {
                self.newest += 1;
                self.seen.insert(backend.clone(), (self.newest, Some(*sight)));
            }
        }
        self.newest != before
    }

    /// What to tell that leader with the next question.
    pub fn news(&mut self, leader: TenureId) -> News {
        if leader != self.leader {
            self.begin(leader);
        }
        let after = self.heard;
        let mut changes = BTreeMap::new();
        if after < self.newest {
            let new = self.seen.iter().filter(|(_, (number, _))| *number > after);
            changes.extend(new.map(|(backend, (number, sight))| (*number, (backend, *sight))));
        }
        // What was forgotten since has numbers of its own, and nobody has to hear of it.
        let rest = changes.keys().nth(AT_ONCE).copied();
        let until = rest.map_or(self.newest, |next| next - 1);
        let first = changes.into_iter().take(AT_ONCE);
        let changes = first.map(|(number, (backend, sight))| (number, (backend.clone(), sight)));
        News { life: self.life, after, until, newest: self.newest, changes: changes.collect() }
    }

    /// Up to that number the leader has heard the changes, as it answers to that news.
    pub fn heard(&mut self, news: &News, number: u64) {
        if news.life != self.life {
            return;
        }
        // It had said that it knew more. Since then it has heard an earlier process of this host, whose
        // question came late, and has begun anew with this one. What it has now may be of an old question,
        // with backends that were forgotten here once it knew that they are gone.
        if number < news.after {
            self.begin(self.leader);
            return;
        }
        // Answers overtake each other, too.
        self.heard = self.heard.max(number);
        let heard = self.heard;
        self.seen.retain(|_, (change, sight)| sight.is_some() || *change > heard);
    }

    /// Begins to tell everything, to one that takes it for another process's and forgets the rest.
    fn begin(&mut self, leader: TenureId) {
        self.life = self.life.wrapping_add(NEXT);
        (self.leader, self.heard) = (leader, 0);
        self.seen.retain(|_, (_, sight)| sight.is_some());
    }
}

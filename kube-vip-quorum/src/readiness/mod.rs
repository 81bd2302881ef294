//! Whether backends take connections, as all hosts are to see it. Pure.
//!
//! Each host looks at backends itself and tells the leader what it sees ([`Teller`]). The leader
//! counts ([`Hearing`]) and writes into the log what that changes; every host builds its tables
//! from there. Nothing about grants depends on any of it.
//!
//! A backend goes by the name of what is asked of it: what two hosts ask alike they judge together.

mod aggregator;
mod reporter;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

pub use aggregator::Hearing;
pub use reporter::Teller;

/// Whether backends take connections, by what is asked of them.
pub type Verdicts = BTreeMap<String, bool>;

/// What a host sees of a backend. Of two answers to one question the greater counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Sight {
    /// It takes connections.
    Up,
    /// It has not been looked at for long enough.
    Unsure,
    /// It does not take connections.
    Down,
}

/// What a host tells the leader: what has changed since the last that the leader has heard of.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct News {
    /// Which telling this is. With another one, the leader forgets what it has heard of the host: its
    /// process has started anew, or tells everything again.
    pub life: u64,
    /// The leader has heard the changes up to this number.
    pub after: u64,
    /// With those that are here it knows everything up to this one.
    pub until: u64,
    /// Number of the newest change; not all up to it need be here.
    pub newest: u64,
    /// The next changes by number: of which backend, and nothing where it is not looked at any more.
    pub changes: BTreeMap<u64, (String, Option<Sight>)>,
}

impl News {
    /// Whether there is nothing to tell, and never was.
    pub fn is_empty(&self) -> bool {
        self.newest == 0
    }
}

/// How many of the live hosts that look at a backend see it so.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Count {
    /// They see it up.
    pub up: usize,
    /// They see it down.
    pub down: usize,
    /// They do not know, or have not said yet.
    pub unsure: usize,
}

impl Count {
    /// Whether the backend takes connections: not if more than half see it down. While that depends
    /// on hosts that are unsure, it stays as it was.
    pub fn is_ready(self, was: bool) -> bool {
        let all = self.up + self.down + self.unsure;
        if 2 * self.down > all {
            false
        } else if 2 * (self.down + self.unsure) <= all {
            true
        } else {
            was
        }
    }

    fn add(&mut self, sight: Sight) {
        match sight {
            Sight::Up => self.up += 1,
            Sight::Unsure => self.unsure += 1,
            Sight::Down => self.down += 1,
        }
    }
}

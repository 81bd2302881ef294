//! Hands the checks' verdicts to the next agent, so that a restart changes no table.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::Healths;
use crate::linux::{StateFile, run_dir};

/// By [`Check::question`](crate::view::Check::question), the error of a backend that is down.
pub(crate) type Verdicts = BTreeMap<String, Option<String>>;

/// Older verdicts say little about which database is the primary.
const MAX_AGE: Duration = Duration::from_secs(30);

pub(crate) struct SavedVerdicts {
    file: StateFile,
    written: Verdicts,
    written_at: Option<Instant>,
}

impl SavedVerdicts {
    /// Returns the store in which the agent called `instance` keeps its health check results across restarts.
    pub(crate) fn of(instance: &str) -> Self {
        Self {
            file: StateFile::new(&run_dir(), instance, "health", ""),
            written: Verdicts::new(),
            written_at: None,
        }
    }

    pub(crate) fn read(&self) -> Verdicts {
        match self.file.read() {
            Ok((verdicts, age)) if age < MAX_AGE => verdicts,
            _ => Verdicts::new(),
        }
    }

    /// Saves the results of the health checks for the next agent, if they have changed or the file would soon be too
    /// old to be read. A failure is only logged.
    pub(crate) fn update(&mut self, healths: &Healths) {
        let verdicts = reliable_verdicts(healths);
        let is_old = self.written_at.is_some_and(|time| time.elapsed() > MAX_AGE / 2);
        if verdicts == self.written && !is_old {
            return;
        }

        if let Err(error) = self.file.write(&verdicts) {
            tracing::debug!(%error, "failed to save the health verdicts");
        }
        self.written = verdicts;
        self.written_at = Some(Instant::now());
    }
}

/// Selects the health check results that rest on enough probes to be saved. Each is stored under the text that
/// identifies its check, as `None` if the backend is up, and otherwise as its error.
fn reliable_verdicts(healths: &Healths) -> Verdicts {
    let mut verdicts = Verdicts::new();
    for (check, health) in healths {
        // A check that holds its connection open always starts as up, so its result is of no use to a new agent.
        let holds_connection = check.how.held;
        let has_enough_probes = health.sure;
        if !has_enough_probes || holds_connection {
            continue;
        }

        // A backend can be down although its last probe has passed. It is then saved with the error "recovering",
        // because `None` would mean that it is up.
        let error = if health.up {
            None
        } else {
            Some(health.error.clone().unwrap_or("recovering".into()))
        };
        let probe_key = check.question();
        verdicts.insert(probe_key, error);
    }
    verdicts
}

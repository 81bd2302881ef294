//! Records this instance's routes in a file, for cleanup after a crash.
//!
//! The routes cannot be tagged: all instances and Go kube-vip share the table and protocol, and routing daemons
//! export a metric as MED.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, ErrorKind, Write as _};
use std::path::{Path, PathBuf};

use tracing::warn;

use super::routes::Key;
use crate::linux::run_dir;

/// A file with table, protocol and address on each line.
pub(super) struct Ledger {
    path: PathBuf,
    keys: BTreeSet<Key>,
}

impl Ledger {
    /// Reads the file in which `instance` records the routes that it has added. A missing file counts as empty, and
    /// invalid lines are skipped.
    pub(super) fn open(run_dir: &Path, instance: &str) -> Self {
        let path = run_dir.join(format!("{instance}.routes"));
        let text = fs::read_to_string(&path).unwrap_or_default();
        let keys = text.lines().filter_map(parse_line).collect();
        Self { path, keys }
    }

    pub(super) fn keys(&self) -> &BTreeSet<Key> {
        &self.keys
    }

    /// Replaces the recorded routes, and saves the file if they have changed. A failure to save is only logged.
    pub(super) fn set(&mut self, keys: BTreeSet<Key>) {
        if keys == self.keys {
            return;
        }
        self.keys = keys;

        if let Err(error) = self.save() {
            let path = self.path.display();
            warn!(%path, %error, "failed to record routes; they will leak if this agent is killed");
        }
    }

    /// Writes the recorded routes to the file, one per line, or deletes the file if there are none.
    fn save(&self) -> io::Result<()> {
        if self.keys.is_empty() {
            return match fs::remove_file(&self.path) {
                Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
                result => result,
            };
        }

        let text: String = self.keys.iter().map(format_line).collect();
        let mut file = run_dir::open(&self.path)?;
        file.write_all(text.as_bytes())?;
        file.set_len(text.len() as u64)
    }
}

fn parse_line(line: &str) -> Option<Key> {
    let mut words = line.split(' ');
    let table = words.next()?.parse().ok()?;
    let protocol = words.next()?.parse().ok()?;
    let address = words.next()?.parse().ok()?;
    Some(Key { table, protocol, address })
}

fn format_line(key: &Key) -> String {
    format!("{} {} {}\n", key.table, key.protocol, key.address)
}

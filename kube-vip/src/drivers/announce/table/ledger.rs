//! Records this instance's routes in a file, for cleanup after a crash.
//!
//! The routes cannot be tagged: all instances and Go kube-vip share the table and protocol, and routing daemons
//! export a metric as MED.

use std::collections::BTreeSet;
use std::fs;
use std::io::{ErrorKind, Write as _};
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
    pub(super) fn open(run_dir: &Path, instance: &str) -> Self {
        let path = run_dir.join(format!("{instance}.routes"));
        let key = |line: &str| {
            let mut words = line.split(' ');
            let (table, protocol) = (words.next()?.parse().ok()?, words.next()?.parse().ok()?);
            Some(Key { table, protocol, address: words.next()?.parse().ok()? })
        };
        let keys = fs::read_to_string(&path).unwrap_or_default().lines().filter_map(key).collect();
        Self { path, keys }
    }

    pub(super) fn keys(&self) -> &BTreeSet<Key> {
        &self.keys
    }

    pub(super) fn set(&mut self, keys: BTreeSet<Key>) {
        if keys == self.keys {
            return;
        }
        self.keys = keys;
        let line = |it: &Key| format!("{} {} {}\n", it.table, it.protocol, it.address);
        let text: String = self.keys.iter().map(line).collect();
        let written = match text.is_empty() {
            true => fs::remove_file(&self.path),
            false => run_dir::open(&self.path).and_then(|mut file| {
                file.write_all(text.as_bytes())?;
                file.set_len(text.len() as u64)
            }),
        };
        if let Err(error) = written
            && !(text.is_empty() && error.kind() == ErrorKind::NotFound)
        {
            let path = self.path.display();
            warn!(%path, %error, "failed to record routes; they will leak if this agent is killed");
        }
    }
}

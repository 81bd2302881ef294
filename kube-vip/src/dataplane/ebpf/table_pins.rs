//! Where Maglev tables are pinned: `tables/<frontend id>`, beside the maps.

use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};

use tracing::warn;

use super::pins::Pins;
use super::sys::{self, map_info};

/// The directory for tables, beside the maps.
const TABLES: &str = "tables";

/// The tables, by frontend id: only who may do everything can open a map by the number that `TABLES`
/// has of it, and histories are to outlive the agent.
#[derive(Debug, Default)]
pub(crate) struct TablePins {
    directory: Option<PathBuf>,
}

impl TablePins {
    /// Those beside the maps there.
    pub(crate) fn at(place: &Path) -> Self {
        Self { directory: Some(place.join(TABLES)) }
    }

    /// In a directory of its own beside the maps.
    pub(crate) fn beside(pins: &Pins) -> Self {
        let directory = pins.maps().join(TABLES);
        let made = std::fs::create_dir_all(&directory).inspect_err(|error| {
            warn!(
                "{}: {error}; slots forget where they led when the agent ends",
                directory.display()
            );
        });
        Self { directory: made.is_ok().then_some(directory) }
    }

    /// Pins a table that is about to be put in place; there may be none before the `first` one. Whether it has to take
    /// the place of another pin [after that](Self::replace).
    pub(crate) fn prepare(&self, id: u32, table: BorrowedFd<'_>, first: bool) -> bool {
        let (Some(new), Some(directory)) = (self.coming(id), &self.directory) else { return false };
        if first && sys::pin(&directory.join(id.to_string()), table).is_ok() {
            return false;
        }
        // Of an agent that ended in between.
        let _ = std::fs::remove_file(&new);
        let pinned = sys::pin(&new, table);
        pinned.inspect_err(|error| warn!("{}: {error}", new.display())).is_ok()
    }

    /// Forgets the table before it.
    pub(crate) fn replace(&self, id: u32) {
        let (Some(new), Some(directory)) = (self.coming(id), &self.directory) else { return };
        if let Err(error) = std::fs::rename(&new, directory.join(id.to_string())) {
            warn!("{}: {error}", new.display());
        }
    }

    fn coming(&self, id: u32) -> Option<PathBuf> {
        Some(self.directory.as_ref()?.join(format!("{id}-new")))
    }

    /// The table with that number of the kernel's, if it is one that is pinned.
    pub(crate) fn get(&self, id: u32, number: u32) -> Option<OwnedFd> {
        let place = self.directory.as_ref()?.join(id.to_string());
        let tables = [Some(place), self.coming(id)].into_iter().flatten();
        tables.filter_map(|path| sys::pinned(&path).ok()).find(|table| {
            map_info(table.as_fd(), "a pinned table").is_ok_and(|found| found.id == number)
        })
    }
}

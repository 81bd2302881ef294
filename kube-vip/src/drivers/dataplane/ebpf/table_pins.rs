//! Pins Maglev tables at `tables/<frontend id>` in the map directory, and the pool at `tables/pool-<index>`.

use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};

use tracing::warn;

use super::pins::Pins;
use super::sys::{self, map_info};

const TABLES: &str = "tables";

/// The pins through which a restarted agent reads slot histories. Opening a table by its map id in `TABLES` would
/// need `CAP_SYS_ADMIN`.
#[derive(Debug, Default)]
pub(crate) struct TablePins {
    directory: Option<PathBuf>,
}

impl TablePins {
    /// Refers to the table pins in the map directory `path`.
    pub(crate) fn at(path: &Path) -> Self {
        Self { directory: Some(path.join(TABLES)) }
    }

    /// Creates the directory for table pins. On failure, pinning is disabled.
    pub(crate) fn create(pins: &Pins) -> Self {
        let directory = pins.maps().join(TABLES);
        if let Err(error) = std::fs::create_dir_all(&directory) {
            warn!(
                path = %directory.display(),
                %error,
                "failed to create the table pin directory; slot history will be lost on restart"
            );
            return Self { directory: None };
        }
        Self { directory: Some(directory) }
    }

    /// Pins the new Maglev table of frontend `id` before it is installed. The old table must keep its pin until then,
    /// so the new one usually gets a temporary pin. With `is_first_table`, there is probably no old pin, and the final
    /// name is tried first.
    ///
    /// Returns whether the pin is temporary, and needs [`commit_temporary_pin`](Self::commit_temporary_pin) afterwards.
    pub(crate) fn pin_new_table(
        &self,
        id: u32,
        table: BorrowedFd<'_>,
        is_first_table: bool,
    ) -> bool {
        let Some(final_pin) = self.table_path(id) else { return false };
        if is_first_table && sys::pin(&final_pin, table).is_ok() {
            return false;
        }

        let Some(temporary_pin) = self.temporary_path(id) else { return false };
        // An interrupted agent may have left a temporary pin.
        let _ = std::fs::remove_file(&temporary_pin);
        if let Err(error) = sys::pin(&temporary_pin, table) {
            warn!(path = %temporary_pin.display(), %error, "failed to pin a Maglev table");
            return false;
        }
        true
    }

    /// Gives a frontend's new Maglev table its final pin, by renaming the temporary one. That replaces the old table's
    /// pin.
    pub(crate) fn commit_temporary_pin(&self, frontend_id: u32) {
        let Some(temporary_pin) = self.temporary_path(frontend_id) else { return };
        let Some(path) = self.table_path(frontend_id) else { return };
        if let Err(error) = std::fs::rename(&temporary_pin, path) {
            warn!(path = %temporary_pin.display(), %error, "failed to pin a Maglev table");
        }
    }

    pub(crate) fn remove(&self, id: u32) {
        if let Some(path) = self.table_path(id) {
            // A leftover pin only wastes memory.
            let _ = std::fs::remove_file(path);
        }
    }

    /// Pins a chunk of the table pool, which is a map that holds many Maglev tables, in place of any earlier one.
    pub(crate) fn pin_chunk(&self, index: u32, chunk: BorrowedFd<'_>) {
        let Some(path) = self.chunk_path(index) else { return };
        let _ = std::fs::remove_file(&path);
        if let Err(error) = sys::pin(&path, chunk) {
            warn!(path = %path.display(), %error, "failed to pin Maglev tables");
        }
    }

    pub(crate) fn chunk(&self, index: u32) -> Option<OwnedFd> {
        sys::open_pinned(&self.chunk_path(index)?).ok()
    }

    pub(crate) fn chunks(&self) -> Vec<OwnedFd> {
        (0..).map_while(|index| self.chunk(index)).collect()
    }

    fn chunk_path(&self, index: u32) -> Option<PathBuf> {
        Some(self.directory.as_ref()?.join(format!("pool-{index}")))
    }

    fn table_path(&self, id: u32) -> Option<PathBuf> {
        Some(self.directory.as_ref()?.join(id.to_string()))
    }

    fn temporary_path(&self, id: u32) -> Option<PathBuf> {
        Some(self.directory.as_ref()?.join(format!("{id}-new")))
    }

    /// Opens a frontend's Maglev table through its final or its temporary pin, whichever refers to the kernel's map
    /// `map_id`.
    pub(crate) fn get(&self, frontend_id: u32, map_id: u32) -> Option<OwnedFd> {
        for path in [self.table_path(frontend_id)?, self.temporary_path(frontend_id)?] {
            let Ok(table) = sys::open_pinned(&path) else { continue };
            if map_info(table.as_fd(), "a pinned table").is_ok_and(|info| info.id == map_id) {
                return Some(table);
            }
        }
        None
    }
}

//! Guards that undo changes to the host if startup fails.

use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};

use crate::config::Vips;
use crate::drivers::dataplane::Driver;
use crate::sources::links::Links;

/// The directory for sockets and locks. Removed on drop if empty, so drop those first.
pub(super) struct RunDir(PathBuf);

impl RunDir {
    pub(super) fn new(path: PathBuf) -> Self {
        Self(path)
    }
}

impl Deref for RunDir {
    type Target = Path;

    fn deref(&self) -> &Path {
        &self.0
    }
}

impl Drop for RunDir {
    fn drop(&mut self) {
        // Other instances may be using it.
        let _ = std::fs::remove_dir(&self.0);
    }
}

/// A data plane that is removed again if the start fails.
pub(super) struct Rollback {
    driver: Driver,
    /// Keep the data plane: it already serves traffic, or fences addresses left by a previous agent.
    keeps_on_drop: bool,
}

impl Rollback {
    /// Guards `driver`, so that its data plane is removed if the start fails. It is kept if it was inherited from a
    /// previous agent. It is also kept if a VIP is still assigned to an interface, because only the data plane stops
    /// the kernel from answering for that VIP.
    pub(super) fn new(driver: Driver, vips: &Vips, links: &Links) -> Self {
        let has_ebpf = driver.unavailable.is_none();
        let is_inherited = has_ebpf && !driver.started_empty();
        let mut assigned = links.values().flat_map(|link| &link.addresses);
        let keeps_on_drop = is_inherited || assigned.any(|net| vips.contains(&net.addr()));
        Self { driver, keeps_on_drop }
    }

    /// Disarms the rollback after a successful start.
    pub(super) fn commit(mut self) -> Driver {
        self.keeps_on_drop = true;
        std::mem::replace(&mut self.driver, Driver::idle())
    }
}

impl Deref for Rollback {
    type Target = Driver;

    fn deref(&self) -> &Driver {
        &self.driver
    }
}

impl DerefMut for Rollback {
    fn deref_mut(&mut self) -> &mut Driver {
        &mut self.driver
    }
}

impl Drop for Rollback {
    fn drop(&mut self) {
        if !self.keeps_on_drop {
            std::mem::replace(&mut self.driver, Driver::idle()).close();
        }
    }
}

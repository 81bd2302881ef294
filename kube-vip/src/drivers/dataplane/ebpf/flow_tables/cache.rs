//! Creates, renews and removes the [flow cache](kube_vip_common::flow_cache).

use std::hash::{BuildHasher as _, RandomState};
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::Mutex;

use aya::Ebpf;
use kube_vip_common::flow_cache::{BUCKETS, Bucket, MAP_FLAGS, Seeds};

use super::lock;
use crate::drivers::dataplane::ebpf::maps::owned_fd;
use crate::drivers::dataplane::ebpf::object::LoadError;
use crate::drivers::dataplane::ebpf::sys::{self, RawMap, SysError};

pub(crate) const NAME: &str = "FLOW_CACHE";
pub(crate) const SEEDS: &str = "CACHE_SEEDS";

/// The cache takes 8 MiB, which is too much beside a table of this size.
const MAX_UNCACHED_ENTRIES: u32 = 65536;

pub(crate) struct FlowCache {
    outer: OwnedFd,
    seeds: OwnedFd,
    /// Whether the agent is exiting. Locked during each change.
    is_stopped: Mutex<bool>,
}

impl FlowCache {
    pub(super) fn new(programs: &Ebpf) -> Result<Self, LoadError> {
        Ok(Self {
            outer: owned_fd(programs, NAME)?,
            seeds: owned_fd(programs, SEEDS)?,
            is_stopped: Mutex::new(false),
        })
    }

    /// Empties the cache of connections, and adapts it to a table with `entries`, of which `flows` are in use.
    pub(super) fn renew(&self, entries: u32, flows: u32) -> Result<(), SysError> {
        let is_stopped = lock(&self.is_stopped);
        let mut seeds = self.seeds()?;

        let has_cache = seeds.handshakes != 0;
        if entries <= MAX_UNCACHED_ENTRIES {
            return if has_cache { self.remove() } else { Ok(()) };
        }
        if !has_cache {
            self.create()?;
            seeds.handshakes = random_seed();
        }

        // Cached connections look idle to the LRU table, which must know better before it evicts any.
        let has_room = flows < entries / 4 * 3;
        // A new seed empties the cache of connections, and 0 pauses it.
        seeds.connections = if has_room && !*is_stopped { random_seed() } else { 0 };
        self.set_seeds(seeds)
    }

    /// Must follow the removal of open TCP connections from `FLOWS4`. The next check of that table ends the pause.
    pub(crate) fn pause(&self) -> Result<(), SysError> {
        let _guard = lock(&self.is_stopped);
        self.set_seeds(Seeds { connections: 0, ..self.seeds()? })
    }

    /// Pauses for good. The next agent may be an older release, which finds handshakes only in `HALF4`.
    pub(crate) fn stop(&self) -> Result<(), SysError> {
        *lock(&self.is_stopped) = true;
        self.pause()
    }

    fn create(&self) -> Result<(), SysError> {
        let array = RawMap::array("CACHED_FLOWS", size_of::<Bucket>(), 2 * BUCKETS, MAP_FLAGS)?;
        sys::update(self.outer.as_fd(), NAME, &0_u32, &sys::fd_number(array.map().as_fd()))
    }

    fn remove(&self) -> Result<(), SysError> {
        self.set_seeds(Seeds::default())?;
        sys::remove(self.outer.as_fd(), NAME, &0_u32)
    }

    fn seeds(&self) -> Result<Seeds, SysError> {
        Ok(sys::lookup(self.seeds.as_fd(), SEEDS, &0_u32)?.unwrap_or_default())
    }

    fn set_seeds(&self, seeds: Seeds) -> Result<(), SysError> {
        sys::update(self.seeds.as_fd(), SEEDS, &0_u32, &seeds)
    }
}

fn random_seed() -> u64 {
    RandomState::new().hash_one(0).max(1)
}

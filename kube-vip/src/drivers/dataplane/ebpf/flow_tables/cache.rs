//! Creates, renews and removes the [flow cache](kube_vip_common::flow_cache).

use std::os::fd::{AsFd as _, OwnedFd};

use aya::Ebpf;
use kube_vip_common::flow_cache::{BUCKETS, Bucket, MAP_FLAGS, Seeds};
use parking_lot::Mutex;

use crate::drivers::dataplane::ebpf::maps::owned_fd;
use crate::drivers::dataplane::ebpf::object::LoadError;
use crate::drivers::dataplane::ebpf::sys::{self, RawMap, SysError};

pub(crate) const NAME: &str = "FLOW_CACHE";
pub(crate) const SEEDS: &str = "CACHE_SEEDS";

/// The cache takes 8 MiB, which is too much beside a table of this size.
const MAX_UNCACHED_ENTRIES: u32 = 65536;

/// The value of [`Seeds::connections`] that pauses the cache.
const PAUSED: u64 = 0;

pub(crate) struct FlowCache {
    outer_map: OwnedFd,
    seeds: OwnedFd,
    /// Whether the agent is exiting. Locked during each change.
    is_agent_exiting: Mutex<bool>,
}

impl FlowCache {
    pub(super) fn new(programs: &Ebpf) -> Result<Self, LoadError> {
        Ok(Self {
            outer_map: owned_fd(programs, NAME)?,
            seeds: owned_fd(programs, SEEDS)?,
            is_agent_exiting: Mutex::new(false),
        })
    }

    /// Adapts the flow cache to the IPv4 flow table behind it, which has room for `table_size` flows and holds
    /// `stored_flows`. Only a large table gets a cache, and that is paused while the table is nearly full.
    ///
    /// Also empties the cache of open connections, because a race may have left an ended one there.
    pub(super) fn renew(&self, table_size: u32, stored_flows: u32) -> Result<(), SysError> {
        // This lock also serialises all changes of the cache's two hash seeds.
        let is_agent_exiting = self.is_agent_exiting.lock();
        let mut seeds = self.seeds()?;

        // The seed for handshakes is 0 if there is no cache.
        let has_cache = seeds.handshakes != 0;
        if table_size <= MAX_UNCACHED_ENTRIES {
            return if has_cache { self.remove() } else { Ok(()) };
        }
        if !has_cache {
            self.create()?;
            seeds.handshakes = random_seed();
        }

        // Packets of cached connections never touch the LRU flow table, so it would evict those first. Pause the cache
        // before the table is full.
        let has_room = stored_flows < table_size / 4 * 3;
        // A new seed invalidates the connections that were cached under the old one.
        seeds.connections = if has_room && !*is_agent_exiting { random_seed() } else { PAUSED };
        self.set_seeds(seeds)
    }

    /// Pauses the flow cache until the next [`renew`](Self::renew): the programs add nothing to it, and look up open
    /// connections in the flow table instead. Call this after removing open TCP connections from `FLOWS4`, or their
    /// cached copies would keep them alive.
    pub(crate) fn pause(&self) -> Result<(), SysError> {
        // Only the lock is needed here, not its value: it serialises all changes of the cache's hash seeds.
        let _guard = self.is_agent_exiting.lock();
        // The programs treat this reserved value of the hash seed as the signal to pause.
        self.set_seeds(Seeds { connections: PAUSED, ..self.seeds()? })
    }

    /// Pauses the flow cache permanently, so that the programs record all new handshakes in the ordinary flow tables.
    /// Without an agent, nothing would pause it before the table is full.
    pub(crate) fn stop(&self) -> Result<(), SysError> {
        *self.is_agent_exiting.lock() = true;
        self.pause()
    }

    /// Allocates the flow cache's array, and installs it in the outer map through which the programs reach it.
    fn create(&self) -> Result<(), SysError> {
        // One half of the array holds open connections, and the other handshakes.
        let bucket_count = 2 * BUCKETS;
        let array = RawMap::array("CACHED_FLOWS", size_of::<Bucket>(), bucket_count, MAP_FLAGS)?;
        sys::update(self.outer_map.as_fd(), NAME, &0_u32, &sys::fd_number(array.map().as_fd()))
    }

    /// Switches the flow cache off, and removes its array from the outer map through which the programs reach it.
    fn remove(&self) -> Result<(), SysError> {
        // Hash seeds of 0 tell the programs that there is no cache.
        self.set_seeds(Seeds::default())?;
        sys::remove(self.outer_map.as_fd(), NAME, &0_u32)
    }

    fn seeds(&self) -> Result<Seeds, SysError> {
        Ok(sys::lookup(self.seeds.as_fd(), SEEDS, &0_u32)?.unwrap_or_default())
    }

    fn set_seeds(&self, seeds: Seeds) -> Result<(), SysError> {
        sys::update(self.seeds.as_fd(), SEEDS, &0_u32, &seeds)
    }
}

/// A random hash seed other than 0, which would mean that the cache is off.
fn random_seed() -> u64 {
    fastrand::u64(1..)
}

//! Copies the live flow state that affects a packet into the dry run's private maps.
//!
//! The packet's own flow is copied first. Any other key that the program then writes is looked up in the live maps.
//! If it exists there, its entry is copied and the program runs again.

use std::collections::HashSet;
use std::path::Path;

use aya::Ebpf;

use super::DryRunError;
use super::record::Record;
use crate::drivers::dataplane::ebpf::maps::owned_fd;
use crate::drivers::dataplane::ebpf::records::{Flow, Key};
use crate::drivers::dataplane::ebpf::sys::{RawMap, SysError};

/// The stateful maps, grouped by key type. An entry can conflict with one in another map of its group.
pub(super) const MAPS: [&[&str]; 3] = [
    &["FLOWS4", "REVERSE4", "HALF4", "NAT4", "STRAYS4"],
    &["FLOWS6", "REVERSE6", "HALF6", "NAT6", "STRAYS6"],
    &["RATES"],
];

/// The size of each private map, which exceeds the entries that one packet can touch.
pub(super) const MAX_ENTRIES: u32 = 256;

/// The map that holds the NAT port allocator's counter.
const NAT_PORTS: &str = "NAT_PORTS";

/// A live map and its private copy.
struct Pair {
    name: &'static str,
    live: RawMap,
    own: RawMap,
}

impl Pair {
    fn of(name: &'static str, directory: &Path, programs: &Ebpf) -> Result<Self, DryRunError> {
        let live = RawMap::open_pinned(&directory.join(name), name)?;
        Ok(Self { name, live, own: RawMap::of(owned_fd(programs, name)?, name)? })
    }

    fn copy(&self, key: &[u8]) -> Result<(), SysError> {
        if let Some(value) = self.live.get(key)? {
            self.own.write(key, &value)?;
        }
        Ok(())
    }

    /// The keys in the private copy.
    fn keys(&self) -> Result<Vec<Vec<u8>>, SysError> {
        let key_size = self.own.info.key_size as usize;
        let mut all = Vec::new();
        self.own.read(|keys, _| {
            all.extend(keys.chunks(key_size).map(<[u8]>::to_vec));
            Ok(())
        })?;
        Ok(all)
    }
}

/// The maps of one key type.
struct Group {
    pairs: Vec<Pair>,
    /// Keys that have been looked up in the live maps.
    queried: HashSet<Vec<u8>>,
}

impl Group {
    fn of(names: &[&'static str], directory: &Path, programs: &Ebpf) -> Result<Self, DryRunError> {
        let mut pairs = Vec::new();
        for name in names {
            pairs.push(Pair::of(name, directory, programs)?);
        }
        Ok(Self { pairs, queried: HashSet::new() })
    }

    /// Looks up the keys that the program has added. Returns whether any is taken in the live maps.
    fn query_new_keys(&mut self) -> Result<bool, SysError> {
        let mut is_taken = false;
        for written in &self.pairs {
            for key in written.keys()? {
                if self.queried.contains(&key) {
                    continue;
                }

                for pair in &self.pairs {
                    is_taken |= pair.live.get(&key)?.is_some();
                }
                self.queried.insert(key);
            }
        }
        Ok(is_taken)
    }

    /// Clears the private maps, then copies the live entries of all queried keys.
    fn copy(&self) -> Result<(), SysError> {
        for pair in &self.pairs {
            for key in pair.keys()? {
                pair.own.remove(&key)?;
            }
            for key in &self.queried {
                pair.copy(key)?;
            }
        }
        Ok(())
    }
}

/// The flow state of one IP version.
pub(super) struct FlowState {
    by_tuple: Group,
    by_client: Group,
    ports: Pair,
}

impl FlowState {
    /// Pairs the maps of `programs` with the live maps pinned in `place`.
    pub(super) fn of(directory: &Path, programs: &Ebpf, ipv6: bool) -> Result<Self, DryRunError> {
        let [v4, v6, clients] = MAPS;
        let flows = if ipv6 { v6 } else { v4 };
        Ok(Self {
            by_tuple: Group::of(flows, directory, programs)?,
            by_client: Group::of(clients, directory, programs)?,
            ports: Pair::of(NAT_PORTS, directory, programs)?,
        })
    }

    /// Resets the private maps to the live entries of `flow`.
    pub(super) fn begin(&mut self, flow: &Flow) -> Result<(), SysError> {
        let key = Key::of(flow.client, flow.vip, flow.protocol);
        let mut keys = vec![key];

        // The reply direction has its own entry.
        for pair in &self.by_tuple.pairs {
            if let Some(value) = pair.live.get(key.bytes())?
                && let Some(record) = Record::read(flow, pair.name, &value)
            {
                keys.push(Key::of(record.server, record.client, flow.protocol));
            }
        }

        self.by_tuple.queried = keys.iter().map(|key| key.bytes().to_vec()).collect();
        self.by_client.queried.clear();
        self.copy()
    }

    /// Whether the program wrote a key that is taken in the live maps. If so, this copies the live entries, and the
    /// program must run again.
    pub(super) fn has_missed(&mut self) -> Result<bool, SysError> {
        let mut has_missed = self.by_tuple.query_new_keys()?;
        has_missed |= self.by_client.query_new_keys()?;
        if has_missed {
            self.copy()?;
        }
        Ok(has_missed)
    }

    fn copy(&self) -> Result<(), SysError> {
        self.by_tuple.copy()?;
        self.by_client.copy()?;
        self.ports.copy(&0_u32.to_ne_bytes())
    }
}

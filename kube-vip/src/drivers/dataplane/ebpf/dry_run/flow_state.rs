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

    fn copy(&self, key: &[u8]) -> Result<Option<Vec<u8>>, SysError> {
        let value = self.live.get(key)?;
        value.iter().try_for_each(|value| self.own.write(key, value))?;
        Ok(value)
    }

    /// The keys in the private copy.
    fn keys(&self) -> Result<Vec<Vec<u8>>, SysError> {
        let (mut all, length) = (Vec::new(), self.own.info.key_size as usize);
        self.own.read(|keys, _| {
            all.extend(keys.chunks(length).map(<[u8]>::to_vec));
            Ok(())
        })?;
        Ok(all)
    }
}

/// The flow state of one IP version.
pub(super) struct FlowState {
    /// The maps keyed by 5-tuple, then those keyed by client.
    maps: [Vec<Pair>; 2],
    ports: Pair,
    /// Keys that have been looked up in the live maps.
    queried: [HashSet<Vec<u8>>; 2],
}

impl FlowState {
    /// Pairs the maps of `programs` with the live maps pinned in `place`.
    pub(super) fn of(directory: &Path, programs: &Ebpf, ipv6: bool) -> Result<Self, DryRunError> {
        let pairs = |names: &[&'static str]| {
            names.iter().map(|&name| Pair::of(name, directory, programs)).collect::<Result<_, _>>()
        };
        let [v4, v6, clients] = MAPS;
        let maps = [pairs(if ipv6 { v6 } else { v4 })?, pairs(clients)?];
        let ports = Pair::of(NAT_PORTS, directory, programs)?;
        Ok(Self { maps, ports, queried: Default::default() })
    }

    /// Resets the private maps to the live entries of `flow`.
    pub(super) fn begin(&mut self, flow: &Flow) -> Result<(), SysError> {
        let key = Key::of(flow.client, flow.vip, flow.protocol);
        let mut keys = vec![key];
        for pair in &self.maps[0] {
            let value = pair.live.get(key.bytes())?;
            let to = value.and_then(|value| Record::read(flow, pair.name, &value));
            // The reply direction has its own entry.
            keys.extend(to.map(|to| Key::of(to.server, to.client, flow.protocol)));
        }
        self.queried = Default::default();
        self.queried[0].extend(keys.iter().map(|key| key.bytes().to_vec()));
        self.copy()
    }

    /// Whether the program wrote a key that is taken in the live maps. If so, it must run again.
    pub(super) fn has_missed(&mut self) -> Result<bool, SysError> {
        let mut missed = false;
        for (maps, queried) in self.maps.iter().zip(&mut self.queried) {
            for written in maps {
                for key in written.keys()? {
                    if queried.contains(&key) {
                        continue;
                    }
                    for pair in maps {
                        missed |= pair.live.get(&key)?.is_some();
                    }
                    queried.insert(key);
                }
            }
        }
        if missed {
            self.copy()?;
        }
        Ok(missed)
    }

    /// Clears the private maps, then copies the live entries of all queried keys.
    fn copy(&self) -> Result<(), SysError> {
        for (maps, queried) in self.maps.iter().zip(&self.queried) {
            for pair in maps {
                pair.keys()?.iter().try_for_each(|key| pair.own.remove(key))?;
                queried.iter().try_for_each(|key| pair.copy(key).map(drop))?;
            }
        }
        self.ports.copy(&0_u32.to_ne_bytes()).map(drop)
    }
}

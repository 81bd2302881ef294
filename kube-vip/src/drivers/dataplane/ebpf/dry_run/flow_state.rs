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
struct MapPair {
    name: &'static str,
    live: RawMap,
    private: RawMap,
}

impl MapPair {
    /// Opens the map `name` twice: the running agent's live one, which is pinned in `directory`, and the dry run's
    /// private copy in `programs`.
    fn open(name: &'static str, directory: &Path, programs: &Ebpf) -> Result<Self, DryRunError> {
        let live = RawMap::open_pinned(&directory.join(name), name)?;
        Ok(Self { name, live, private: RawMap::of(owned_fd(programs, name)?, name)? })
    }

    /// Copies an entry, if it exists, from the running agent's live map to the dry run's private copy.
    fn copy_entry(&self, key: &[u8]) -> Result<(), SysError> {
        if let Some(value) = self.live.get(key)? {
            self.private.write(key, &value)?;
        }
        Ok(())
    }

    /// The keys in the private copy.
    fn private_keys(&self) -> Result<Vec<Vec<u8>>, SysError> {
        let key_size = self.private.info.key_size as usize;
        let mut all = Vec::new();
        self.private.read(|keys, _| {
            all.extend(keys.chunks(key_size).map(<[u8]>::to_vec));
            Ok(())
        })?;
        Ok(all)
    }
}

/// The maps of one key type.
struct MapGroup {
    maps: Vec<MapPair>,
    /// The keys whose live entries, if any, belong in the private maps.
    keys_to_copy: HashSet<Vec<u8>>,
}

impl MapGroup {
    fn open(
        names: &[&'static str],
        directory: &Path,
        programs: &Ebpf,
    ) -> Result<Self, DryRunError> {
        let mut maps = Vec::new();
        for name in names {
            maps.push(MapPair::open(name, directory, programs)?);
        }
        Ok(Self { maps, keys_to_copy: HashSet::new() })
    }

    /// Returns whether the dry run has written a new key that also exists in the running agent's live maps. Adds all
    /// new keys to `keys_to_copy`, so that each is checked only once.
    fn has_written_live_key(&mut self) -> Result<bool, SysError> {
        let mut exists_in_live_maps = false;
        for written_map in &self.maps {
            for key in written_map.private_keys()? {
                if self.keys_to_copy.contains(&key) {
                    continue;
                }

                // The maps share a key type, so an entry in any of them can affect the packet.
                for map in &self.maps {
                    exists_in_live_maps |= map.live.get(&key)?.is_some();
                }
                self.keys_to_copy.insert(key);
            }
        }
        Ok(exists_in_live_maps)
    }

    /// Clears the dry run's private copies of the maps, and refills them with the running agent's live entries for
    /// `keys_to_copy`.
    fn reset_private_maps(&self) -> Result<(), SysError> {
        for map in &self.maps {
            for key in map.private_keys()? {
                map.private.remove(&key)?;
            }
            for key in &self.keys_to_copy {
                map.copy_entry(key)?;
            }
        }
        Ok(())
    }
}

/// The flow state of one IP version.
pub(super) struct FlowState {
    flow_maps: MapGroup,
    rate_limit_maps: MapGroup,
    nat_port_counter: MapPair,
}

impl FlowState {
    /// Opens the running agent's live flow maps, which are pinned in `directory`, each together with the dry run's
    /// private copy of it in `programs`.
    pub(super) fn of(directory: &Path, programs: &Ebpf, ipv6: bool) -> Result<Self, DryRunError> {
        let [ipv4_flow_maps, ipv6_flow_maps, client_maps] = MAPS;
        let flow_map_names = if ipv6 { ipv6_flow_maps } else { ipv4_flow_maps };
        Ok(Self {
            flow_maps: MapGroup::open(flow_map_names, directory, programs)?,
            rate_limit_maps: MapGroup::open(client_maps, directory, programs)?,
            nat_port_counter: MapPair::open(NAT_PORTS, directory, programs)?,
        })
    }

    /// Prepares a dry run of `flow`: empties the private copies of the maps that the dry run works on, and fills them
    /// with that flow's entries from the running agent's live maps.
    pub(super) fn begin(&mut self, flow: &Flow) -> Result<(), SysError> {
        let key = Key::of(flow.client, flow.vip, flow.protocol);
        let mut keys = vec![key];

        // If the flow has a live record, that gives the key of the entry for its replies.
        for map in &self.flow_maps.maps {
            if let Some(value) = map.live.get(key.bytes())?
                && let Some(record) = Record::read(flow, map.name, &value)
            {
                keys.push(Key::of(record.server, record.client, flow.protocol));
            }
        }

        // Copy only this flow's entries, and forget the keys of the previous run.
        self.flow_maps.keys_to_copy = keys.iter().map(|key| key.bytes().to_vec()).collect();
        self.rate_limit_maps.keys_to_copy.clear();
        self.reset_private_maps()
    }

    /// Returns true if the dry run has missed a live entry, and must run again. That is so if it has written a new key
    /// that also exists in the running agent's maps. The private maps are then reset, and get that entry too.
    pub(super) fn reload_if_incomplete(&mut self) -> Result<bool, SysError> {
        let mut was_incomplete = self.flow_maps.has_written_live_key()?;
        was_incomplete |= self.rate_limit_maps.has_written_live_key()?;
        if was_incomplete {
            self.reset_private_maps()?;
        }
        Ok(was_incomplete)
    }

    /// Resets the dry run's private maps to the running agent's state, including the NAT port allocator's counter.
    fn reset_private_maps(&self) -> Result<(), SysError> {
        self.flow_maps.reset_private_maps()?;
        self.rate_limit_maps.reset_private_maps()?;
        let only_index = 0_u32.to_ne_bytes();
        self.nat_port_counter.copy_entry(&only_index)
    }
}

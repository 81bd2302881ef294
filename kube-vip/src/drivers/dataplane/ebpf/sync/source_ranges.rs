//! Writes `SOURCE_RANGES`. Ranges are added before a frontend is restricted, and removed after it stops using them.

use std::collections::BTreeSet;

use aya::maps::lpm_trie::Key;
use ipnet::IpNet;
use kube_vip_common::address::Address;
use kube_vip_common::source::{Source, bits, unrouted_id};

use super::{MapSync, SyncError, ignore_missing, map_error};
use crate::drivers::dataplane::ebpf::maps::Maps;
use crate::plan::DataPlane;

/// An LPM trie key: prefix length and data.
pub(super) type TrieKey = (u32, Source);

const NAME: &str = "SOURCE_RANGES";

impl MapSync {
    /// Adds the missing ranges to the LPM trie `SOURCE_RANGES`, and returns all ranges that it should hold.
    ///
    /// The trie has the allowed client ranges of each frontend, under its id. Under a reserved id for each IP version,
    /// it also has the networks to which this host has no route.
    pub(super) fn add_sources(
        &mut self,
        maps: &mut Maps,
        desired: &DataPlane,
    ) -> Result<BTreeSet<TrieKey>, SyncError> {
        let mut wanted = BTreeSet::new();
        for (port, frontend) in desired.frontends.iter() {
            let Some(sources) = &frontend.sources else { continue };
            let id = self.frontend_ids.get_or_take(&(*port, frontend.size), "frontends")?;
            wanted.extend(sources.iter().map(|range| trie_key(id, range)));
        }

        for network in &self.unrouted.networks {
            wanted.insert(trie_key(unrouted_id(network.addr().is_ipv4()), network));
        }
        self.unrouted.has_changed = false;

        let new: Vec<TrieKey> = wanted.difference(&self.source_ranges).copied().collect();
        for range in new {
            // Only the key matters.
            maps.source_ranges.insert(&key(range), 0, 0).map_err(map_error(NAME))?;
            self.source_ranges.insert(range);
        }
        Ok(wanted)
    }

    /// Removes the ranges that are not in `wanted`.
    pub(super) fn remove_sources(
        &mut self,
        maps: &mut Maps,
        wanted: BTreeSet<TrieKey>,
    ) -> Result<(), SyncError> {
        for range in self.source_ranges.difference(&wanted) {
            let removed = maps.source_ranges.remove(&key(*range));
            ignore_missing(removed).map_err(map_error(NAME))?;
        }
        self.source_ranges = wanted;
        Ok(())
    }
}

/// Reads the ranges that a previous agent wrote.
pub(super) fn recover(maps: &Maps) -> BTreeSet<TrieKey> {
    let keys = maps.source_ranges.keys().filter_map(Result::ok);
    keys.map(|key| (key.prefix_len(), key.data())).collect()
}

/// The key in the LPM trie `SOURCE_RANGES` for a frontend's address range: its prefix length and its data.
fn trie_key(frontend_id: u32, range: &IpNet) -> TrieKey {
    let address = Address::from(range.network()).octets;
    // The trie's prefix also covers the frontend id, and for IPv4 the prefix that maps the address to IPv6.
    let key_bits = bits(range.addr().is_ipv4(), range.prefix_len().into());
    (key_bits, Source { frontend: frontend_id, address })
}

fn key((bits, source): TrieKey) -> Key<Source> {
    Key::new(bits, source)
}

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

const MAP_NAME: &str = "SOURCE_RANGES";

impl MapSync {
    /// Adds the missing ranges to the LPM trie `SOURCE_RANGES`, and returns all ranges that it should hold.
    ///
    /// The trie has the frontends' allowed client ranges. The programs also use it to look up the client networks to
    /// which this host has no route (`unrouted`).
    pub(super) fn add_source_ranges(
        &mut self,
        maps: &mut Maps,
        desired: &DataPlane,
    ) -> Result<BTreeSet<TrieKey>, SyncError> {
        /// The trie is used as a set, so only its keys matter.
        const UNUSED_VALUE: u32 = 0;

        let wanted = self.collect_source_ranges(desired)?;

        // `wanted` includes the latest unrouted networks, so their change needs no further update.
        self.unrouted.has_changed = false;

        let missing: Vec<TrieKey> = wanted.difference(&self.source_ranges).copied().collect();
        for range in missing {
            let result = maps.source_ranges.insert(&to_aya_key(range), &UNUSED_VALUE, 0);
            result.map_err(map_error(MAP_NAME))?;
            self.source_ranges.insert(range);
        }
        Ok(wanted)
    }

    /// Lists the keys that the LPM trie `SOURCE_RANGES` should hold. The allowed client ranges of a frontend are stored
    /// under its id, which is allocated if necessary. The networks to which this host has no route are stored under a
    /// reserved id for each IP version.
    fn collect_source_ranges(
        &mut self,
        desired: &DataPlane,
    ) -> Result<BTreeSet<TrieKey>, SyncError> {
        let mut keys = BTreeSet::new();
        for (port, frontend) in desired.frontends.iter() {
            let Some(allowed_ranges) = &frontend.sources else { continue };
            let id = self.frontend_ids.get_or_take(&(*port, frontend.size), "frontends")?;
            keys.extend(allowed_ranges.iter().map(|range| trie_key(id, range)));
        }

        for network in &self.unrouted.networks {
            let reserved_id = unrouted_id(network.addr().is_ipv4());
            keys.insert(trie_key(reserved_id, network));
        }
        Ok(keys)
    }

    /// Removes the ranges that are not in `wanted`.
    pub(super) fn retain_source_ranges(
        &mut self,
        maps: &mut Maps,
        wanted: BTreeSet<TrieKey>,
    ) -> Result<(), SyncError> {
        for range in self.source_ranges.difference(&wanted) {
            let removed = maps.source_ranges.remove(&to_aya_key(*range));
            ignore_missing(removed).map_err(map_error(MAP_NAME))?;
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
    // A key is the 32-bit frontend id followed by an IPv6 address, with IPv4 mapped into `::ffff:0:0/96`. `bits` adds
    // those leading bits to the range's prefix length.
    let key_prefix_length = bits(range.addr().is_ipv4(), range.prefix_len().into());
    (key_prefix_length, Source { frontend: frontend_id, address })
}

fn to_aya_key((bits, source): TrieKey) -> Key<Source> {
    Key::new(bits, source)
}

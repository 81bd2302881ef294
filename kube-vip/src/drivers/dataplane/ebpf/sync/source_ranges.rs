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
pub(super) type Range = (u32, Source);

const NAME: &str = "SOURCE_RANGES";

impl MapSync {
    /// Adds the missing ranges, and returns all desired ones.
    pub(super) fn add_sources(
        &mut self,
        maps: &mut Maps,
        desired: &DataPlane,
    ) -> Result<BTreeSet<Range>, SyncError> {
        let mut wanted = BTreeSet::new();
        for (port, frontend) in desired.frontends.iter() {
            let Some(sources) = &frontend.sources else { continue };
            let id = self.frontends.get_or_take(&(*port, frontend.size), "frontends")?;
            wanted.extend(sources.iter().map(|range| element(id, range)));
        }

        for network in &self.unrouted.networks {
            wanted.insert(element(unrouted_id(network.addr().is_ipv4()), network));
        }
        self.unrouted.has_changed = false;

        let new: Vec<Range> = wanted.difference(&self.sources).copied().collect();
        for range in new {
            maps.source_ranges.insert(&key(range), 0, 0).map_err(map_error(NAME))?;
            self.sources.insert(range);
        }
        Ok(wanted)
    }

    /// Removes the ranges that are not in `wanted`.
    pub(super) fn remove_sources(
        &mut self,
        maps: &mut Maps,
        wanted: BTreeSet<Range>,
    ) -> Result<(), SyncError> {
        for range in self.sources.difference(&wanted) {
            let removed = maps.source_ranges.remove(&key(*range));
            ignore_missing(removed).map_err(map_error(NAME))?;
        }
        self.sources = wanted;
        Ok(())
    }
}

/// Reads the ranges that a previous agent wrote.
pub(super) fn recover(maps: &Maps) -> BTreeSet<Range> {
    let keys = maps.source_ranges.keys().filter_map(Result::ok);
    keys.map(|key| (key.prefix_len(), key.data())).collect()
}

fn element(frontend: u32, range: &IpNet) -> Range {
    let address = Address::from(range.network()).octets;
    let prefix_len = bits(range.addr().is_ipv4(), range.prefix_len().into());
    (prefix_len, Source { frontend, address })
}

fn key((bits, source): Range) -> Key<Source> {
    Key::new(bits, source)
}

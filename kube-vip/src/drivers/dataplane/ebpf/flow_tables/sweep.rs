//! Counts the flows in a table, removes finished ones, and [makes room](super::eviction) if it cannot grow.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::os::fd::{AsFd as _, OwnedFd};

use aya::Pod;
use kube_vip_common::clock::Clock;
use kube_vip_common::frontend::{CLIENT_AFFINITY, Frontend, FrontendKey};
use kube_vip_common::hash::{self, FlowHash};
use kube_vip_common::settings::Settings;

use super::FlowTable;
use super::eviction::{Class, ClassCounts, EvictionDetector};
use crate::drivers::dataplane::ebpf::records::Flow;
use crate::drivers::dataplane::ebpf::sys::{self, SysError};

/// In seconds, in Kubernetes as on plain hosts.
const MAX_AFFINITY_TIMEOUT: u32 = 24 * 60 * 60;

/// The maps that decide how long a record is needed.
pub(super) struct Sweeper {
    pub(super) clock: OwnedFd,
    pub(super) settings: OwnedFd,
    pub(super) frontends: OwnedFd,
}

/// A table whose records the sweep understands.
pub(super) trait ClassifiedTable {
    type Key: Pod + Default;
    type Value: Pod + Default + PartialEq;

    fn flow_table(&self) -> &FlowTable;
    fn classify(&self, key: &Self::Key, value: &Self::Value) -> Classification;
    fn remove(&self, key: &Self::Key, value: &Self::Value) -> Result<(), SysError>;
}

pub(super) struct Classification {
    pub(super) flow: Flow,
    pub(super) class: Class,
    /// In `CLOCK` seconds.
    pub(super) last_used: u32,
}

/// The result of a sweep, in flows.
#[derive(Default)]
pub(super) struct Count {
    /// Those that remain in the table.
    pub(super) stored: u32,
    pub(super) open: u32,
    /// The established ones that were lost since the last sweep.
    pub(super) evicted: u64,
}

/// A record that may be removed.
struct Candidate<S: ClassifiedTable> {
    class: Class,
    last_used: u32,
    fingerprint: u64,
    key: S::Key,
    value: S::Value,
}

/// One pass over a table. The fingerprints are complete only if it cannot grow.
struct Scan<S: ClassifiedTable> {
    counts: ClassCounts,
    removable: Vec<Candidate<S>>,
    all_fingerprints: Vec<u64>,
    connection_fingerprints: Vec<u64>,
}

impl Sweeper {
    /// Removes a flow table's expired records, and counts the rest. If the table cannot grow, also removes the least
    /// valuable records to keep room for new flows, and counts the established flows that were lost.
    ///
    /// `usable_entries` is the number of records that fit before the kernel evicts some, or `None` if the table can
    /// still grow. Flows are compared between sweeps by a fingerprint, the hash of their 5-tuple.
    pub(super) fn sweep<S: ClassifiedTable>(
        &self,
        table: &S,
        usable_entries: Option<u32>,
        eviction_detector: &mut EvictionDetector,
    ) -> Result<Count, SysError> {
        let cannot_grow = usable_entries.is_some();
        let Scan {
            counts: mut records_by_class,
            removable,
            all_fingerprints,
            connection_fingerprints,
        } = self.scan(table, cannot_grow)?;
        // A table that can still grow has no limit.
        let record_limit = usable_entries.unwrap_or(u32::MAX);

        // The kernel evicts silently. In a full table, the established flows that have vanished count as evicted.
        let is_overfull = records_by_class.total() > record_limit;
        let evicted_by_kernel =
            if is_overfull { eviction_detector.count_missing(all_fingerprints) } else { 0 };

        // Remove the expired records, and any that must make room. Remember the established flows for the next sweep:
        // every TCP or SCTP connection, plus the UDP sessions that `remove_least_valuable` keeps and appends.
        let mut established_fingerprints = connection_fingerprints;
        let removed_sessions = remove_least_valuable(
            table,
            removable,
            record_limit,
            &mut records_by_class,
            &mut established_fingerprints,
        )?;
        eviction_detector.set_established(established_fingerprints);

        let entries_per_flow = table.flow_table().spec.entries_per_flow;
        Ok(Count {
            stored: records_by_class.total() / entries_per_flow,
            open: records_by_class.open_count() / entries_per_flow,
            evicted: (evicted_by_kernel + removed_sessions).div_ceil(entries_per_flow.into()),
        })
    }

    /// Reads a flow table once, counts its records by class, and lists those that may be removed.
    ///
    /// While the table can grow, only expired records are listed and fingerprinted. Once it `cannot_grow`, all records
    /// are fingerprinted, to detect evictions by the kernel. All may then be removed, except established TCP and SCTP
    /// connections.
    fn scan<S: ClassifiedTable>(&self, table: &S, cannot_grow: bool) -> Result<Scan<S>, SysError> {
        let mut scan = Scan {
            counts: ClassCounts::default(),
            removable: Vec::new(),
            all_fingerprints: Vec::new(),
            connection_fingerprints: Vec::new(),
        };
        let mut affinity_by_frontend = BTreeMap::new();
        let now = self.now()?;

        table.flow_table().read_batches(|keys: &[S::Key], values: &[S::Value]| {
            for (&key, &value) in keys.iter().zip(values) {
                let classification = table.classify(&key, &value);
                let class =
                    self.class_with_affinity(&classification, now, &mut affinity_by_frontend);
                let Classification { flow, last_used, .. } = classification;

                scan.counts.add(class);
                let needs_fingerprint = cannot_grow || class == Class::Expired;
                if !needs_fingerprint {
                    continue;
                }

                let fingerprint = fingerprint_of(&flow);
                scan.all_fingerprints.push(fingerprint);
                if class == Class::Connection {
                    scan.connection_fingerprints.push(fingerprint);
                } else {
                    scan.removable.push(Candidate { class, last_used, fingerprint, key, value });
                }
            }
        })?;
        Ok(scan)
    }

    /// Returns a record's class, which decides how early it is removed. Session affinity reads a client's last backend
    /// even from an expired record. If it may still need this one, the class becomes `Closed`, which is removed only
    /// for room.
    ///
    /// `affinity_by_frontend` caches which frontends have session affinity, by address and IP protocol.
    fn class_with_affinity(
        &self,
        record: &Classification,
        now: u32,
        affinity_by_frontend: &mut BTreeMap<(SocketAddr, u8), bool>,
    ) -> Class {
        let Classification { flow, class, last_used } = *record;
        let age = now.saturating_sub(last_used);
        if class != Class::Expired || age > MAX_AFFINITY_TIMEOUT {
            return class;
        }

        let cached = affinity_by_frontend.entry((flow.vip, flow.protocol));
        let has_affinity = *cached.or_insert_with(|| self.has_affinity(&flow));
        if has_affinity { Class::Closed } else { Class::Expired }
    }

    /// The current time in seconds, as the eBPF programs see it in the map `CLOCK`. They stamp flows with this clock,
    /// which only advances while an agent runs. By the real time, active flows would seem idle after an agent's
    /// absence.
    pub(super) fn now(&self) -> Result<u32, SysError> {
        let clock: Option<Clock> = sys::lookup(self.clock.as_fd(), "CLOCK", &0_u32)?;
        Ok(clock.unwrap_or_default().seconds)
    }

    /// The idle timeout of UDP flows, in seconds.
    pub(super) fn udp_idle(&self) -> Result<u32, SysError> {
        Ok(self.settings()?.udp_idle)
    }

    pub(super) fn settings(&self) -> Result<Settings, SysError> {
        Ok(sys::lookup(self.settings.as_fd(), "SETTINGS", &0_u32)?.unwrap_or_default())
    }

    /// Whether the flow's frontend has session affinity.
    fn has_affinity(&self, flow: &Flow) -> bool {
        let key = FrontendKey {
            address: flow.vip.ip().into(),
            port: flow.vip.port(),
            protocol: flow.protocol.into(),
            pad: 0,
        };
        let frontend = sys::lookup::<_, Frontend>(self.frontends.as_fd(), "FRONTENDS", &key);
        matches!(frontend, Ok(Some(frontend)) if frontend.flags & CLIENT_AFFINITY != 0)
    }
}

/// Removes the expired `candidates` from `table`, and as many others as it takes to keep room in a table that can hold
/// `usable_entries` records. `counts` has the table's records by class, and is kept up to date.
///
/// Returns the number of removed records of UDP sessions. The fingerprints (5-tuple hashes) of the sessions that stay
/// are appended to `kept_sessions`.
fn remove_least_valuable<S: ClassifiedTable>(
    table: &S,
    mut candidates: Vec<Candidate<S>>,
    usable_entries: u32,
    counts: &mut ClassCounts,
    kept_sessions: &mut Vec<u64>,
) -> Result<u64, SysError> {
    // The least valuable and oldest come first. The fingerprint keeps the two records of a NAT flow together.
    candidates.sort_unstable_by_key(|record| (record.class, record.last_used, record.fingerprint));

    let mut removed_sessions = 0;
    for Candidate { class, fingerprint, key, value, .. } in candidates {
        let is_session = class == Class::UdpSession;
        // A record is read again, and stays if it has been used or replaced since it became a candidate.
        if counts.must_remove(class, usable_entries)
            && table.flow_table().lookup(&key)? == Some(value)
        {
            table.remove(&key, &value)?;
            counts.remove(class);
            if is_session {
                removed_sessions += 1;
            }
        } else if is_session {
            kept_sessions.push(fingerprint);
        }
    }
    Ok(removed_sessions)
}

/// The hash of a flow's 5-tuple, by which it is recognised in the next sweep.
fn fingerprint_of(flow: &Flow) -> u64 {
    const SEED: u64 = 0;

    hash::of_flow(SEED, flow.client, flow.vip, flow.protocol).map_or(0, FlowHash::value)
}

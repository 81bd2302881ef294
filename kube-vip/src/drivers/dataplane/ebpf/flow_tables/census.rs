//! Counts the flows in a table, removes finished ones, and [makes room](super::eviction) if it cannot grow.

use std::collections::BTreeMap;
use std::os::fd::{AsFd as _, OwnedFd};

use aya::Pod;
use kube_vip_common::clock::Clock;
use kube_vip_common::frontend::{CLIENT_AFFINITY, Frontend, FrontendKey};
use kube_vip_common::hash::{self, FlowHash};
use kube_vip_common::settings::Settings;

use super::FlowTable;
use super::eviction::{Class, Roll, Tally};
use crate::drivers::dataplane::ebpf::records::Flow;
use crate::drivers::dataplane::ebpf::sys::{self, SysError};

/// In seconds, in Kubernetes as on plain hosts.
const MAX_AFFINITY_TIMEOUT: u32 = 24 * 60 * 60;

/// The maps that decide how long a record is needed.
pub(super) struct Census {
    pub(super) clock: OwnedFd,
    pub(super) settings: OwnedFd,
    pub(super) frontends: OwnedFd,
}

/// A table whose records the census understands.
pub(super) trait Subject {
    type Key: Pod + Default;
    type Value: Pod + Default + PartialEq;

    fn table(&self) -> &FlowTable;
    fn assess(&self, key: &Self::Key, value: &Self::Value) -> Assessment;
    fn remove(&self, key: &Self::Key, value: &Self::Value) -> Result<(), SysError>;
}

pub(super) struct Assessment {
    pub(super) flow: Flow,
    pub(super) class: Class,
    /// In `CLOCK` seconds.
    pub(super) last_used: u32,
}

/// The result of a census, in flows.
#[derive(Default)]
pub(super) struct Count {
    /// Those that remain in the table.
    pub(super) stored: u32,
    pub(super) open: u32,
    /// The established ones that were lost since the last census.
    pub(super) evicted: u64,
}

/// A record that may be removed.
struct Candidate<S: Subject> {
    class: Class,
    last_used: u32,
    fingerprint: u64,
    key: S::Key,
    value: S::Value,
}

/// One pass over a table. The fingerprints are collected only if it cannot grow.
struct Survey<S: Subject> {
    tally: Tally,
    candidates: Vec<Candidate<S>>,
    present: Vec<u64>,
    connections: Vec<u64>,
}

impl Census {
    /// Counts a table's flows, and removes the expired ones and those that must make room. `usable` is the number of
    /// records that fit without evictions, or `None` if the table can grow.
    pub(super) fn take<S: Subject>(
        &self,
        subject: &S,
        usable: Option<u32>,
        roll: &mut Roll,
    ) -> Result<Count, SysError> {
        let Survey { mut tally, mut candidates, present, connections } =
            self.survey(subject, usable.is_some())?;
        let usable = usable.unwrap_or(u32::MAX);

        // The kernel evicts silently. In a full table, the established flows that have vanished count as evicted.
        let is_full = tally.total() > usable;
        let mut evicted = if is_full { roll.count_missing(present) } else { 0 };

        // The least valuable and oldest come first. The fingerprint keeps the two records of a NAT flow together.
        candidates
            .sort_unstable_by_key(|record| (record.class, record.last_used, record.fingerprint));
        let mut established = connections;
        for Candidate { class, fingerprint, key, value, .. } in candidates {
            let is_session = class == Class::Session;
            // A flow stays if it has been used or replaced since the survey.
            if tally.must_remove(class, usable) && subject.table().lookup(&key)? == Some(value) {
                subject.remove(&key, &value)?;
                tally.remove(class);
                if is_session {
                    evicted += 1;
                }
            } else if is_session {
                established.push(fingerprint);
            }
        }
        roll.replace(established);

        let per_flow = subject.table().spec.entries_per_flow;
        Ok(Count {
            stored: tally.total() / per_flow,
            open: tally.at_least(Class::Brief) / per_flow,
            evicted: evicted.div_ceil(per_flow.into()),
        })
    }

    /// Tallies the records by class, and lists those that may be removed: the expired ones, and in a table that cannot
    /// grow, all but connections.
    fn survey<S: Subject>(&self, subject: &S, has_full_size: bool) -> Result<Survey<S>, SysError> {
        let mut survey = Survey {
            tally: Tally::default(),
            candidates: Vec::new(),
            present: Vec::new(),
            connections: Vec::new(),
        };
        let mut affinity_by_frontend = BTreeMap::new();
        let now = self.now()?;

        subject.table().read_batches(|keys: &[S::Key], values: &[S::Value]| {
            for (&key, &value) in keys.iter().zip(values) {
                let Assessment { flow, mut class, last_used } = subject.assess(&key, &value);
                let age = now.saturating_sub(last_used);
                // Session affinity still needs a finished flow, to learn the client's last visit.
                if class == Class::Expired && age <= MAX_AFFINITY_TIMEOUT {
                    let cached = affinity_by_frontend.entry((flow.vip, flow.protocol));
                    let has_affinity = *cached.or_insert_with(|| self.has_affinity(&flow));
                    if has_affinity {
                        class = Class::Closed;
                    }
                }

                survey.tally.add(class);
                let is_listed = has_full_size || class == Class::Expired;
                if !is_listed {
                    continue;
                }

                let fingerprint = hash::of_flow(0, flow.client, flow.vip, flow.protocol)
                    .map_or(0, FlowHash::value);
                survey.present.push(fingerprint);
                if class == Class::Connection {
                    survey.connections.push(fingerprint);
                } else {
                    survey.candidates.push(Candidate { class, last_used, fingerprint, key, value });
                }
            }
        })?;
        Ok(survey)
    }

    /// The programs' time. It stops with the agent, and so do the timestamps of active flows.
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

//! The peers on which to look for flows to Pods that this host has not heard of; see [`OpenFlows::ahead`].

use std::collections::BTreeSet;

use crate::config::{Protocol, TransportAddr};
use crate::drivers::dataplane::ebpf::ids::Ids;
use crate::plan::OpenFlows;
use crate::view::Lead;

/// Hosts are named by their index into `NODES`.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct HostsAhead {
    current: BTreeSet<u32>,
    current_or_recent: BTreeSet<u32>,
}

impl HostsAhead {
    pub(super) fn new(flows: &OpenFlows, node_ids: &Ids<String>) -> Self {
        let mut hosts = Self::default();
        for (name, lead) in &flows.ahead {
            let Some(id) = node_ids.get(name) else { continue };
            hosts.current_or_recent.insert(id);
            if *lead == Lead::Current {
                hosts.current.insert(id);
            }
        }
        hosts
    }

    /// The hosts that the histories of a frontend's table must name.
    ///
    /// A needless host costs a new TCP connection nothing. But the first datagram of each new UDP flow would visit it,
    /// and be lost if it has just failed.
    pub(super) fn get(&self, (_, _, protocol): &TransportAddr) -> &BTreeSet<u32> {
        if *protocol == Protocol::Udp { &self.current } else { &self.current_or_recent }
    }
}

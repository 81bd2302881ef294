//! The peers on which to look for flows to Pods that this host has not heard of; see [`OpenFlows::ahead`].

use std::collections::{BTreeMap, BTreeSet};

use crate::config::{Protocol, TransportAddr};
use crate::drivers::dataplane::ebpf::ids::Ids;
use crate::plan::OpenFlows;
use crate::view::Lead;

/// Hosts are named by their index into `NODES`.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct HostsAhead {
    unreported: BTreeSet<u32>,
    all: BTreeSet<u32>,
    /// Replaces the others for some ports that are left to the service proxy.
    at_delegated_ports: BTreeMap<TransportAddr, BTreeSet<u32>>,
}

impl HostsAhead {
    /// Translates the names of the "hosts ahead" to their node ids. Hosts without an id are skipped.
    ///
    /// A peer is ahead if it may have flows to Pods that this host has not heard of, as after a partition.
    pub(super) fn new(flows: &OpenFlows, node_ids: &Ids<String>) -> Self {
        let mut hosts = Self::default();
        for (name, lead) in &flows.ahead {
            let Some(id) = node_ids.get(name) else { continue };
            hosts.all.insert(id);
            // `Unreported` means that this host was cut off, and may also lack that peer's reports of its UDP sessions.
            if *lead == Lead::Unreported {
                hosts.unreported.insert(id);
            }
        }

        // A TCP port may be left (delegated) to the service proxy because a peer seems to have missed its changes. That
        // peer may still have connections there, so such a port has its own list.
        for (port, names) in &flows.ahead_at_delegated_ports {
            let ids = names.iter().filter_map(|name| node_ids.get(name)).collect();
            hosts.at_delegated_ports.insert(*port, ids);
        }
        hosts
    }

    /// Whether a port has hosts ahead although it is left to the service proxy.
    pub(super) fn has_hosts_for_delegated_port(&self, port: &TransportAddr) -> bool {
        self.at_delegated_ports.contains_key(port)
    }

    /// The peers on which to look for a frontend's unknown flows, because they know Pods that this host has missed.
    ///
    /// For UDP, these are only the peers whose reports of their sessions may be missing here. A needless host costs a
    /// new TCP connection nothing, but the first datagram of each new UDP flow would visit it, and be lost if it has
    /// just failed.
    pub(super) fn get(&self, port: &TransportAddr) -> &BTreeSet<u32> {
        if let Some(hosts) = self.at_delegated_ports.get(port) {
            return hosts;
        }

        let (_, _, protocol) = *port;
        if protocol == Protocol::Udp { &self.unreported } else { &self.all }
    }
}

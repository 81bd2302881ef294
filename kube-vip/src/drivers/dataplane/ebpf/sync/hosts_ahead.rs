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
    /// Translates the names of the peers that are "ahead" to their node ids, and skips those without an id. A peer is
    /// ahead if it may have flows to Pods that this host does not know, as after a partition.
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

        // If a peer seems not to know a TCP port's latest plan, that port may be left ("delegated") to the service
        // proxy. The peer may still have connections there, so such a port has its own list.
        for (port, names) in &flows.ahead_at_delegated_ports {
            let ids = names.iter().filter_map(|name| node_ids.get(name)).collect();
            hosts.at_delegated_ports.insert(*port, ids);
        }
        hosts
    }

    /// Whether this port is left to the service proxy, and has its own list of peers to search for unknown flows.
    pub(super) fn has_hosts_for_delegated_port(&self, port: &TransportAddr) -> bool {
        self.at_delegated_ports.contains_key(port)
    }

    /// The peers on which to look for a frontend's unknown flows, because they know Pods that this host does not.
    pub(super) fn get(&self, port: &TransportAddr) -> &BTreeSet<u32> {
        // Some ports that are left to the service proxy have their own list.
        if let Some(hosts) = self.at_delegated_ports.get(port) {
            return hosts;
        }

        let (_, _, protocol) = *port;
        // For TCP, a needless peer costs new connections nothing. But each new UDP flow would send its first datagram
        // there, and lose it if that peer has just failed. So UDP searches only the peers whose session reports this
        // host may have missed.
        if protocol == Protocol::Udp { &self.unreported } else { &self.all }
    }
}

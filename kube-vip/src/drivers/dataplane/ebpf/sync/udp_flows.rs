//! Ends the UDP flows whose backend has left their frontend, as kube-proxy does in conntrack.
//!
//! The programs only check that a flow's backend exists. It may exist for another frontend, or be another Pod with the
//! same address. Reply records stay, so that answers in flight still come from the VIP.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use kube_vip_common::backend::NO_BACKEND;
use kube_vip_common::client::{ClientEnd, ClientKey, TO_BACKEND};
use kube_vip_common::frontend::{Protocol, THROUGH_NETFILTER};
use kube_vip_common::growth::Group;
use kube_vip_common::nat::REPLY;
use kube_vip_common::node::THIS_NODE;
use kube_vip_common::stray::Stray;
use tracing::warn;

use super::deliveries::delete_connections;
use super::delta::Delta;
use super::{MapSync, server};
use crate::config::TransportAddr;
use crate::drivers::dataplane::ebpf::flow_tables::FlowTables;
use crate::drivers::dataplane::ebpf::maps::Maps;
use crate::drivers::dataplane::ebpf::records::ip_version::{Direction, V4, V6, Version, flow};
use crate::drivers::dataplane::ebpf::records::servers::Servers;
use crate::drivers::dataplane::ebpf::sys::SysError;
use crate::drivers::dataplane::ebpf::tables::TableSpec;
use crate::linux::netfilter::{Connection, Filter, NetfilterError};
use crate::plan::{DataPlane, Frontend};

/// Where a frontend's flows may continue.
struct Members {
    backends: BTreeSet<SocketAddr>,
    /// All paths to the backends' hosts, as indices into `NODES`.
    hosts: BTreeSet<u32>,
}

/// The UDP frontends that may have outdated flows.
struct Affected {
    frontends: BTreeMap<SocketAddr, Members>,
}

impl MapSync {
    /// Ends the UDP flows whose backend has left a changed frontend: in the flow tables, for local sockets, and in
    /// conntrack. Call this after switching the tables, so that the flows select their backends from the new ones.
    ///
    /// `was_synced` is false after a restart or a failed update, when the previous plan is unknown.
    pub(super) fn end_udp_flows(
        &mut self,
        maps: &Maps,
        desired: &DataPlane,
        delta: &Delta,
        was_synced: bool,
    ) -> Result<(), SysError> {
        // The service proxy (such as kube-proxy) counts as a backend too. Find the ports at which its sessions must
        // end, for example because all their Pods have left.
        let ports_with_ended_proxy_sessions = self.update_proxy_sessions(delta, was_synced);
        let affected = self.affected_frontends(desired, delta, &ports_with_ended_proxy_sessions);

        let tables = &maps.flow_tables;
        let servers = Servers::new(&maps.backends_fd);
        if affected.frontends.keys().any(SocketAddr::is_ipv4) {
            affected.end_flows::<V4>(tables, &servers)?;
        }
        if affected.frontends.keys().any(SocketAddr::is_ipv6) {
            affected.end_flows::<V6>(tables, &servers)?;
        }
        if !affected.frontends.is_empty() {
            affected.end_socket_redirects(tables)?;
        }

        self.delete_stale_conntrack_entries(&affected);
        Ok(())
    }

    /// Deletes outdated conntrack entries of the affected UDP frontends that have our DNAT rules: the entries whose
    /// backend has left, and those without any DNAT. Netfilter decides NAT only for a flow's first packet, so such a
    /// flow would otherwise never reach the backend that the programs select now.
    fn delete_stale_conntrack_entries(&self, affected: &Affected) {
        if !affected.frontends.keys().any(|frontend| self.has_udp_dnat_rules(*frontend)) {
            return;
        }

        delete_connections(|Connection { target: frontend, server: backend, protocol, .. }| {
            let Some(members) = affected.remaining_at(*frontend, *protocol) else { return false };
            let is_untranslated = backend == frontend;
            let has_backend_left = !members.backends.contains(backend);
            self.has_udp_dnat_rules(*frontend) && (is_untranslated || has_backend_left)
        });
    }

    fn has_udp_dnat_rules(&self, frontend: SocketAddr) -> bool {
        self.deliveries.has_rules_for(&server(Protocol::Udp, frontend))
    }

    /// The existing UDP frontends whose DNAT is about to move from the eBPF programs to netfilter. Call this before
    /// their entries in `FRONTENDS` are updated.
    pub(super) fn udp_ports_switching_to_netfilter(&self, delta: &Delta) -> BTreeSet<SocketAddr> {
        let mut ports = BTreeSet::new();
        for (port, _) in &delta.changed {
            if matches!(port, (_, _, Protocol::Udp))
                && self.uses_netfilter(port)
                && let Some(old_entry) = self.frontend_entries.get(port)
                && old_entry.flags & THROUGH_NETFILTER == 0
            {
                ports.insert(socket_address(port));
            }
        }
        ports
    }

    /// The changed UDP frontends that may have lost a backend, each with its "members": the backends and hosts with
    /// which its flows may continue. At `ports_without_proxy`, the service proxy is not among those.
    fn affected_frontends(
        &self,
        desired: &DataPlane,
        delta: &Delta,
        ports_without_proxy: &BTreeSet<TransportAddr>,
    ) -> Affected {
        let mut frontends = BTreeMap::new();
        for (port, frontend) in &delta.changed {
            if !matches!(port, (_, _, Protocol::Udp)) {
                continue;
            }

            let address = socket_address(port);
            let mut members = self.usable_backends_and_hosts(desired, address, frontend);
            // The frontend's own address stands for the service proxy.
            if ports_without_proxy.contains(port) {
                members.backends.remove(&address);
            }

            let may_have_lost_backend = match self.applied_frontends.get(port) {
                Some(old) => {
                    let old_members = self.usable_backends_and_hosts(desired, address, old);
                    !old_members.backends.is_subset(&members.backends)
                }
                // A new frontend may have the address of a deleted one, or flows from before this agent's start.
                None => true,
            };
            // A replaced Pod stays in the Maglev table for a while after it has left the plan. When that time is over,
            // `delta` lists the port as both changed and expired, although its plan is the same.
            let has_replaced_pod_expired = delta.expired.contains(port);
            if has_replaced_pod_expired || may_have_lost_backend {
                frontends.insert(address, members);
            }
        }
        Affected { frontends }
    }

    /// The hosts that may have sessions of a UDP frontend, as indices into `NODES`; `None` for other protocols.
    ///
    /// After a change of the Maglev table, the first datagram of each new flow searches such hosts for an older
    /// session. Each needless host would cost it an extra hop.
    pub(super) fn session_hosts(
        &self,
        desired: &DataPlane,
        port: &TransportAddr,
        spec: &TableSpec,
        hosts_without_agent: &BTreeSet<u32>,
    ) -> Option<BTreeSet<u32>> {
        if !matches!(port, (_, _, Protocol::Udp)) {
            return None;
        }

        let mut hosts = BTreeSet::from([THIS_NODE.into()]);
        for entry in spec.entries().filter(|entry| !entry.is_down) {
            hosts.insert(entry.node.into());
        }

        // A host that runs without its agent has left the table, but keeps its sessions and cannot report them.
        if !hosts_without_agent.is_empty()
            && let Some(frontend) = desired.frontends.get(port)
        {
            let usable = self.usable_backends_and_hosts(desired, socket_address(port), frontend);
            hosts.extend(usable.hosts.intersection(hosts_without_agent));
        }
        Some(hosts)
    }

    /// The backends and hosts with which the flows of the frontend at `address` may continue. That includes draining
    /// and unreachable backends, but not those that are `excluded` for being down.
    fn usable_backends_and_hosts(
        &self,
        desired: &DataPlane,
        address: SocketAddr,
        frontend: &Frontend,
    ) -> Members {
        let mut members = Members { backends: BTreeSet::new(), hosts: BTreeSet::new() };
        let all_backends = frontend.served_by();
        for (server, backend) in all_backends.iter() {
            if !backend.excluded {
                members.backends.insert(*server);
                members.hosts.extend(backend.node.and_then(|name| self.node_id(desired, &name)));
            }
        }

        // Each alternate path to a host has a node id of its own. Include those of the hosts found above.
        let alternate_paths = &desired.detours;
        for (name, path) in alternate_paths {
            if let Some(peer) = self.node_id(desired, &path.peer)
                && members.hosts.contains(&peer)
            {
                members.hosts.extend(self.node_id(desired, name));
            }
        }

        // Flows that are left to the service proxy are recorded with the VIP itself as their backend. They may
        // continue, because the proxy ends them when their Pod leaves. A frontend on a host's own address has no such
        // flows.
        if !frontend.host_address {
            members.backends.insert(address);
        }
        members
    }
}

fn socket_address(&(address, port, _): &TransportAddr) -> SocketAddr {
    SocketAddr::new(address, port)
}

/// Removes the UDP flows to `ports` that have no conntrack entry. Call this when those frontends have switched from
/// DNAT by the programs to DNAT by netfilter.
///
/// A flow without an entry never got through the host's firewall. Its record would keep it on the old, blocked path,
/// whereas a new flow goes through netfilter.
pub(super) fn end_flows_dropped_by_firewall(
    maps: &Maps,
    ports: &BTreeSet<SocketAddr>,
) -> Result<(), SysError> {
    if ports.is_empty() {
        return Ok(());
    }

    let known_to_conntrack = match udp_flows_in_conntrack() {
        Ok(flows) => flows,
        Err(error) => {
            warn!(%error, "failed to list conntrack entries; a UDP client that keeps its port may fail");
            return Ok(());
        }
    };

    end_flows_unknown_to_conntrack::<V4>(&maps.flow_tables, ports, &known_to_conntrack)?;
    end_flows_unknown_to_conntrack::<V6>(&maps.flow_tables, ports, &known_to_conntrack)
}

/// Lists the source and the original destination of each UDP flow in conntrack.
fn udp_flows_in_conntrack() -> Result<BTreeSet<(SocketAddr, SocketAddr)>, NetfilterError> {
    let mut flows = BTreeSet::new();
    Filter::open()?.connections(
        |Connection { protocol, addresses, client_port, target, .. }| {
            if protocol == Protocol::Udp as u8 {
                let [client_ip, ..] = addresses;
                flows.insert((SocketAddr::new(client_ip, client_port), target));
            }
        },
    )?;
    Ok(flows)
}

/// Removes the UDP flows to `ports` that have not passed the firewall. `known_to_conntrack` has the client and backend
/// of those that have.
fn end_flows_unknown_to_conntrack<V: Version>(
    tables: &FlowTables,
    ports: &BTreeSet<SocketAddr>,
    known_to_conntrack: &BTreeSet<(SocketAddr, SocketAddr)>,
) -> Result<(), SysError> {
    for table in [tables.half_open::<V>(), tables.established::<V>()] {
        table.remove_if(|key: &V::Tuple, endpoint: &V::Endpoint| {
            let (client, frontend, protocol) = V::parts(key);
            let backend = V::address(endpoint);
            let is_affected = protocol == Protocol::Udp as u8 && ports.contains(&frontend);
            // A flow that the service proxy has is recorded with the frontend as its backend.
            let is_proxied = backend == frontend;
            if !is_affected || is_proxied {
                return false;
            }

            // Conntrack sees the packets after the programs have rewritten them.
            let rewritten_client = V::rewrite_client_port(endpoint, client);
            !known_to_conntrack.contains(&(rewritten_client, backend))
        })?;
    }
    Ok(())
}

/// Forgets the UDP sessions that peers have reported, except those of `hosts`. The other peers have left, or have lost
/// their flow tables.
pub(super) fn retain_sessions_of(maps: &Maps, hosts: &BTreeSet<u32>) -> Result<(), SysError> {
    retain_reported_sessions::<V4>(&maps.flow_tables, hosts)?;
    retain_reported_sessions::<V6>(&maps.flow_tables, hosts)
}

/// Forgets the UDP sessions that peers other than `hosts` have reported as their own.
fn retain_reported_sessions<V: Version>(
    tables: &FlowTables,
    hosts: &BTreeSet<u32>,
) -> Result<(), SysError> {
    tables.strays::<V>().remove_if(|key: &V::Tuple, stray: &Stray| {
        flow::<V>(key).is_udp() && !hosts.contains(&stray.node)
    })
}

impl Affected {
    /// The backends, and their hosts, that `frontend` has in the new plan. Returns `None` unless it is a UDP frontend
    /// that may have lost a backend.
    fn remaining_at(&self, frontend: SocketAddr, protocol: u8) -> Option<&Members> {
        if protocol != Protocol::Udp as u8 {
            return None;
        }
        self.frontends.get(&frontend)
    }

    /// Whether `backend` has left the UDP `frontend`. False for a frontend that is not listed, because that has lost
    /// none.
    fn has_left(&self, frontend: SocketAddr, protocol: u8, backend: SocketAddr) -> bool {
        self.remaining_at(frontend, protocol)
            .is_some_and(|members| !members.backends.contains(&backend))
    }

    /// Ends the UDP flows whose backend has left their frontend, both to local backends and through NAT. Also forgets
    /// the flows that a peer has reported (strays), if that peer no longer hosts one of the frontend's backends.
    fn end_flows<V: Version>(
        &self,
        tables: &FlowTables,
        servers: &Servers<'_>,
    ) -> Result<(), SysError> {
        self.end_local_flows::<V>(tables, servers)?;
        self.forget_strays::<V>(tables)?;
        self.end_nat_flows::<V>(tables)
    }

    /// Removes each UDP flow to a local backend that has left the flow's frontend, or that cannot be identified any
    /// more. Only the frontends that may have lost a backend are checked.
    fn end_local_flows<V: Version>(
        &self,
        tables: &FlowTables,
        backend_lookup: &Servers<'_>,
    ) -> Result<(), SysError> {
        // Half-open flows come first, or one that is confirmed meanwhile would be missed in both tables.
        for table in [tables.half_open::<V>(), tables.established::<V>()] {
            table.remove_if(|key: &V::Tuple, record: &V::Endpoint| {
                let (_, frontend, protocol) = V::parts(key);
                let Some(remaining) = self.remaining_at(frontend, protocol) else { return false };
                let backend = backend_lookup.of::<V>(record).map(|(backend, _timestamp)| backend);
                backend.is_none_or(|backend| !remaining.backends.contains(&backend))
            })?;
        }
        Ok(())
    }

    /// Removes the affected UDP frontends' "strays" (records of flows that a peer has reported as its own), if that
    /// peer no longer hosts one of the frontend's backends.
    fn forget_strays<V: Version>(&self, tables: &FlowTables) -> Result<(), SysError> {
        tables.strays::<V>().remove_if(|key: &V::Tuple, stray: &Stray| {
            let (_, frontend, protocol) = V::parts(key);
            let Some(remaining) = self.remaining_at(frontend, protocol) else { return false };
            !remaining.hosts.contains(&stray.node)
        })
    }

    /// Ends the UDP flows through NAT whose backend has left their frontend, by clearing the backend in the record for
    /// the client's direction. The flow then ends with the client's next datagram. The record is not removed, because a
    /// reply needs the records of both directions.
    fn end_nat_flows<V: Version>(&self, tables: &FlowTables) -> Result<(), SysError> {
        let nat_table = tables.nat::<V>();
        let records_to_end = nat_table.filter(|key: &V::Tuple, record: &V::Nat| {
            let (_, frontend, protocol) = V::parts(key);
            let direction = V::direction(record);
            let is_from_client = direction.flags & REPLY == 0;
            let has_backend = direction.backend != NO_BACKEND;
            is_from_client
                && has_backend
                && self.has_left(frontend, protocol, direction.destination)
        })?;

        for (key, record) in records_to_end {
            let without_backend = Direction { backend: NO_BACKEND, ..V::direction(&record) };
            nat_table.update(&key, &V::nat(&without_backend))?;
        }
        Ok(())
    }

    /// Removes the records that redirect this host's own UDP sockets to a backend which has left its frontend.
    fn end_socket_redirects(&self, tables: &FlowTables) -> Result<(), SysError> {
        tables.main_table(Group::Clients).remove_if(|key: &ClientKey, end: &ClientEnd| {
            let frontend = SocketAddr::new(key.address.to_ip(), key.port);
            let backend = SocketAddr::new(end.address.to_ip(), end.port);
            key.direction == TO_BACKEND && self.has_left(frontend, key.protocol, backend)
        })
    }
}

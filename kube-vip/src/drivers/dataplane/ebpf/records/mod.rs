//! Accesses the flow maps for replication: NAT flows (`NAT4`, `NAT6`), flows to local backends (`FLOWS4`, `FLOWS6`),
//! and flows that peers report (`STRAYS4`, `STRAYS6`).
//!
//! These maps are used independently of the driver.

mod flows;
pub(super) mod ip_version;
mod nat;
pub(super) mod servers;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::sync::Arc;

use aya::maps::{Map, MapData, PerCpuArray, RingBuf};
use kube_vip_common::flow::{Tuple4, Tuple6};
use kube_vip_common::frontend::Protocol;
use kube_vip_common::growth::Group;
use kube_vip_common::stats::{Count, Reason};

use self::ip_version::{V4, V6, Version as _};
use self::servers::Servers;
use super::affinity::Sessions;
use super::clock;
use super::flow_tables::{FlowTable, FlowTables};
use super::sys::{self, SysError};
use crate::config::TransportAddr;
use crate::view::Mac;

/// The data plane handles that flow replication needs.
pub struct ReplicationMaps {
    pub records: Records,
    /// The ring buffers `NAT_CHANGES4` and `NAT_CHANGES6`, which carry the keys of changed NAT flows.
    pub changes: [RingBuf<MapData>; 2],
    /// The session affinity state.
    pub sessions: Sessions,
}

/// A handle to the flow, NAT and stray tables.
pub struct Records {
    pub(crate) tables: Arc<FlowTables>,
    pub(crate) stats: OwnedFd,
    pub(crate) backends: OwnedFd,
    /// The tables may have the flows of an earlier agent.
    pub(crate) is_inherited: bool,
}

/// A connection, as its client sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Flow {
    pub client: SocketAddr,
    /// The VIP and the balanced port.
    pub vip: SocketAddr,
    /// IP protocol number.
    pub protocol: u8,
}

impl Flow {
    pub(crate) fn is_udp(&self) -> bool {
        self.protocol == Protocol::Udp as u8
    }

    /// The flow's frontend; `None` unless the protocol is TCP, UDP or SCTP.
    pub fn port(&self) -> Option<TransportAddr> {
        let protocol = [Protocol::Tcp, Protocol::Udp, Protocol::Sctp]
            .into_iter()
            .find(|protocol| *protocol as u8 == self.protocol)?;
        Some((self.vip.ip(), self.vip.port(), protocol))
    }
}

/// A flow with its start time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Recorded {
    pub flow: Flow,
    /// The `CLOCK` second in which the flow began; 0 if unknown.
    pub since: u32,
}

/// The next hop of one direction of a NAT flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Link {
    /// The outgoing ifindex.
    pub interface: u32,
    /// The destination MAC address.
    pub there: Mac,
    /// The source MAC address.
    pub own: Mac,
}

/// Both directions of a NAT flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Translation {
    pub flow: Flow,
    /// The source port after NAT. The source address is the VIP.
    pub port: u16,
    pub server: SocketAddr,
    /// Index into `BACKENDS`.
    pub backend: u32,
    /// See [`kube_vip_common::nat`].
    pub state: u16,
    /// The `CLOCK` second of the last packet.
    pub seen: u32,
    /// The next hop towards the client, if known.
    pub to_client: Option<Link>,
    /// The next hop towards the backend, if known.
    pub to_server: Option<Link>,
}

/// A key of `NAT4` or `NAT6`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Key {
    V4(Tuple4),
    V6(Tuple6),
}

impl Key {
    /// The key of packets from `from` to `to`.
    pub fn of(from: SocketAddr, to: SocketAddr, protocol: u8) -> Self {
        match from {
            SocketAddr::V4(_) => Self::V4(V4::tuple(from, to, protocol)),
            SocketAddr::V6(_) => Self::V6(V6::tuple(from, to, protocol)),
        }
    }

    /// The raw map key.
    pub(crate) fn bytes(&self) -> &[u8] {
        match self {
            Self::V4(tuple) => sys::bytes(tuple),
            Self::V6(tuple) => sys::bytes(tuple),
        }
    }

    /// Parses the key of a changed NAT flow from the ring buffer `NAT_CHANGES4` or `NAT_CHANGES6`. Its length tells the
    /// IP version.
    pub fn read(bytes: &[u8]) -> Option<Self> {
        if bytes.len() >= size_of::<Tuple6>() {
            sys::read(bytes).map(Self::V6)
        } else {
            sys::read(bytes).map(Self::V4)
        }
    }
}

/// The result of storing a flow that a peer reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Put {
    Written,
    /// An existing entry took precedence.
    Kept,
}

impl Records {
    fn table(&self, group: Group) -> &FlowTable {
        self.tables.main_table(group)
    }

    /// The current time in seconds since boot, which is the unit of the timestamps in flow records.
    pub fn now() -> u32 {
        clock::seconds()
    }

    /// Looks up a NAT flow by the key of either direction. Flows whose NAT source is the node's address are skipped,
    /// because they cannot survive a failover.
    pub fn translation(&self, key: &Key) -> Result<Option<Translation>, SysError> {
        match key {
            Key::V4(tuple) => nat::get::<V4>(self.table(Group::Nat4), tuple),
            Key::V6(tuple) => nat::get::<V6>(self.table(Group::Nat6), tuple),
        }
    }

    /// Visits the NAT flows in batches, until `each` returns false.
    pub fn translations(
        &self,
        mut each: impl FnMut(Vec<Translation>) -> bool,
    ) -> Result<(), SysError> {
        let mut wants_more = true;
        nat::visit_batches::<V4>(self.table(Group::Nat4), &mut wants_more, &mut each)?;
        nat::visit_batches::<V6>(self.table(Group::Nat6), &mut wants_more, &mut each)
    }

    /// Makes room for a NAT flow, and writes the records for both its directions. With `keeps_existing`, an existing
    /// entry takes precedence.
    pub fn put_translation(
        &self,
        translation: &Translation,
        keeps_existing: bool,
    ) -> Result<Put, SysError> {
        match translation.server.ip() {
            IpAddr::V4(_) => {
                self.tables.reserve(Group::Nat4, 1);
                nat::put::<V4>(self.table(Group::Nat4), translation, keeps_existing)
            }
            IpAddr::V6(_) => {
                self.tables.reserve(Group::Nat6, 1);
                nat::put::<V6>(self.table(Group::Nat6), translation, keeps_existing)
            }
        }
    }

    /// Updates the next hops through which the replies of NAT flows reach their clients. Returns the number of changed
    /// flows.
    ///
    /// `next_hop_by_client` holds `(next_hop, is_routed)` for each client. If `is_routed`, the next hop is a router,
    /// and all other flows that used the client's old router move to the new one too.
    pub fn lead_back(
        &self,
        next_hop_by_client: &BTreeMap<IpAddr, (Link, bool)>,
    ) -> Result<usize, SysError> {
        let ipv4 = nat::update_client_next_hops::<V4>(self.table(Group::Nat4), next_hop_by_client)?;
        let ipv6 = nat::update_client_next_hops::<V6>(self.table(Group::Nat6), next_hop_by_client)?;
        Ok(ipv4 + ipv6)
    }

    /// Calls `each` for every open flow to a local backend, with its start time.
    pub fn flows(&self, mut each: impl FnMut(Recorded)) -> Result<(), SysError> {
        self.open_flows(|flow, _is_proxied| each(flow))
    }

    /// Calls `each(flow_with_start_time, is_proxied)` for every open flow to a local backend. `is_proxied` is true if
    /// the flow was left to the service proxy, such as kube-proxy.
    pub(crate) fn open_flows(&self, mut each: impl FnMut(Recorded, bool)) -> Result<(), SysError> {
        flows::visit_open::<V4>(self.table(Group::Flows4), &mut each)?;
        flows::visit_open::<V6>(self.table(Group::Flows6), &mut each)
    }

    /// Looks up a flow that is delivered to a backend on this host. Returns `(flow, backend, start_time)`.
    pub fn delivery(&self, key: &Key) -> Result<Option<(Flow, SocketAddr, u32)>, SysError> {
        let backend_lookup = Servers::new(&self.backends);
        match key {
            Key::V4(tuple) => flows::get::<V4>(self.table(Group::Flows4), &backend_lookup, tuple),
            Key::V6(tuple) => flows::get::<V6>(self.table(Group::Flows6), &backend_lookup, tuple),
        }
    }

    /// Iterates over one kind of flows, and calls `each(flow, backend, timestamp)`. An unknown timestamp is 0.
    ///
    /// If `to_local_backends`, these are the flows to this host's backends. Otherwise they are the NAT flows.
    pub fn visits(
        &self,
        to_local_backends: bool,
        mut each: impl FnMut(&Flow, SocketAddr, u32),
    ) -> Result<(), SysError> {
        if to_local_backends {
            // Some records hold only their backend's id, which this resolves to an address.
            let backend_lookup = Servers::new(&self.backends);
            flows::visit_with_backend::<V4>(self.table(Group::Flows4), &backend_lookup, &mut each)?;
            return flows::visit_with_backend::<V6>(
                self.table(Group::Flows6),
                &backend_lookup,
                &mut each,
            );
        }

        // Iterate over the NAT flows, which come in batches.
        self.translations(|batch| {
            for translation in &batch {
                each(&translation.flow, translation.server, translation.seen);
            }
            // Continue with the next batch.
            true
        })
    }

    /// Calls `each(flow, backend, timestamp)` for every record of a half-open flow. The table also holds the records
    /// for the reply direction; those are passed as if the backend were the client of a flow.
    pub(crate) fn for_each_half_open_flow(
        &self,
        mut each: impl FnMut(&Flow, SocketAddr, u32),
    ) -> Result<(), SysError> {
        let servers = Servers::new(&self.backends);
        flows::visit_with_backend::<V4>(self.tables.half_open::<V4>(), &servers, &mut each)?;
        flows::visit_with_backend::<V6>(self.tables.half_open::<V6>(), &servers, &mut each)
    }

    /// Records that the peer at index `node` of `NODES` has the `reported` flows, so that the programs forward their
    /// packets there.
    ///
    /// Clients reuse ports, so a known flow may have the same key as a reported one. An older local flow is removed. A
    /// newer flow stays and is returned, and the report is then not stored.
    pub fn put_strays(&self, reported: &[Recorded], node: u32) -> Result<Vec<Recorded>, SysError> {
        let ipv4 = reported.iter().filter(|record| record.flow.vip.is_ipv4());
        let ipv6 = reported.iter().filter(|record| record.flow.vip.is_ipv6());

        let mut newer = flows::put_strays::<V4>(&self.tables, ipv4, node)?;
        newer.extend(flows::put_strays::<V6>(&self.tables, ipv6, node)?);
        Ok(newer)
    }

    /// Stores a "stray": a record that redirects a flow's packets to the peer at index `node` of `NODES`. Unlike
    /// [`put_strays`](Self::put_strays), it never replaces another host's flow. Use it for unverified reports.
    ///
    /// Returns [`Put::Written`] if the record was stored. Otherwise returns [`Put::Kept`], together with the
    /// conflicting flow if that is newer than the report.
    pub fn offer_stray(
        &self,
        reported: &Recorded,
        node: u32,
    ) -> Result<(Put, Option<Recorded>), SysError> {
        match reported.flow.vip.ip() {
            IpAddr::V4(_) => flows::offer_stray::<V4>(&self.tables, reported, node),
            IpAddr::V6(_) => flows::offer_stray::<V6>(&self.tables, reported, node),
        }
    }

    /// Stores a "stray", a record that leads a UDP session's packets to the peer at index `node` of `NODES`. If
    /// `ends_local_flow`, also removes a flow with the same key on this host.
    pub(crate) fn put_udp_stray(
        &self,
        flow: &Flow,
        node: u32,
        ends_local_flow: bool,
    ) -> Result<Put, SysError> {
        match flow.vip.ip() {
            IpAddr::V4(_) => flows::put_udp_stray::<V4>(&self.tables, flow, node, ends_local_flow),
            IpAddr::V6(_) => flows::put_udp_stray::<V6>(&self.tables, flow, node, ends_local_flow),
        }
    }

    /// Records that the peer at index `node` of `NODES` has a UDP session, and returns [`Put::Written`]. Changes
    /// nothing and returns [`Put::Kept`] if the session is already known on this host or on a peer, or if there is no
    /// room.
    pub(crate) fn offer_udp_stray(&self, flow: &Flow, node: u32) -> Result<Put, SysError> {
        match flow.vip.ip() {
            IpAddr::V4(_) => flows::offer_udp_stray::<V4>(&self.tables, flow, node),
            IpAddr::V6(_) => flows::offer_udp_stray::<V6>(&self.tables, flow, node),
        }
    }

    /// Visits the flows that peers have reported, each with the peer's index into `NODES`.
    pub(crate) fn strays(&self, mut each: impl FnMut(Flow, u32)) -> Result<(), SysError> {
        flows::for_each_stray::<V4>(&self.tables, &mut each)?;
        flows::for_each_stray::<V6>(&self.tables, &mut each)
    }

    /// Looks up a flow among the "strays", the flows that peers have reported as their own, and returns that peer's
    /// index into the map `NODES`.
    pub(crate) fn stray_node(&self, flow: &Flow) -> Result<Option<u32>, SysError> {
        match flow.vip.ip() {
            IpAddr::V4(_) => flows::stray_node::<V4>(&self.tables, flow),
            IpAddr::V6(_) => flows::stray_node::<V6>(&self.tables, flow),
        }
    }

    /// Forgets that a peer has reported `flow` as its own.
    pub(crate) fn remove_stray(&self, flow: &Flow) -> Result<(), SysError> {
        match flow.vip.ip() {
            IpAddr::V4(_) => flows::remove_stray::<V4>(&self.tables, flow),
            IpAddr::V6(_) => flows::remove_stray::<V6>(&self.tables, flow),
        }
    }

    /// Whether this host has the connection, and has not seen a FIN from both ends. A reset does not count as a close,
    /// because it may have been forged.
    pub(crate) fn may_be_open(&self, flow: &Flow) -> Result<bool, SysError> {
        match flow.vip.ip() {
            IpAddr::V4(_) => flows::may_be_open::<V4>(&self.tables, flow),
            IpAddr::V6(_) => flows::may_be_open::<V6>(&self.tables, flow),
        }
    }

    /// Whether some flows are still only in the previous agent's maps.
    pub(crate) fn is_migrating(&self) -> Result<bool, SysError> {
        self.tables.is_migrating()
    }

    /// The number of changes to NAT flows that the programs could not tell the agent, because their ring buffer was
    /// full.
    pub fn untold(&self) -> u64 {
        self.counter(Reason::NatUntold).unwrap_or(0)
    }

    /// The number of packets that the programs have counted for `reason`, summed over all CPUs.
    fn counter(&self, reason: Reason) -> Option<u64> {
        let data = MapData::from_fd(self.stats.try_clone().ok()?).ok()?;
        let stats: PerCpuArray<_, Count> = Map::PerCpuArray(data).try_into().ok()?;
        let per_cpu = stats.get(&(reason as u32), 0).ok()?;
        Some(per_cpu.iter().map(|count| count.packets).sum())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_distinguished_by_length() {
        let bytes = |words: usize| vec![7; words * 8];
        assert!(matches!(Key::read(&bytes(2)), Some(Key::V4(_))));
        assert!(matches!(Key::read(&bytes(5)), Some(Key::V6(_))));
        assert_eq!(Key::read(&bytes(1)), None);
    }
}

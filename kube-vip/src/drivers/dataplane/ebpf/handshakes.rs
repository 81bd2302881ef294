//! Reads `HANDSHAKES`, and writes `NO_RETRY`.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::Arc;

use aya::Ebpf;
use kube_vip_common::backend::{Backend, IN_USE};
use kube_vip_common::frontend::FrontendKey;
use kube_vip_common::handshake::Handshakes;

use super::flow_tables::FlowTables;
use super::maps::owned_fd;
use super::object::LoadError;
use super::records::ip_version::{V4, V6, Version};
use super::records::servers::Servers;
use super::sync::frontend_key;
use super::sys::{self, RawMap, SysError};
use crate::config::{Protocol, TransportAddr};

pub(super) const NAME: &str = "HANDSHAKES";
pub(super) const WITHHELD: &str = "WITHHELD";
pub(super) const NO_RETRY: &str = "NO_RETRY";

/// Takes a flow's client and timestamp.
type Visitor<'a> = &'a mut dyn FnMut(IpAddr, u32);

pub(crate) struct HandshakeCounters {
    counters: RawMap,
    backends: OwnedFd,
    no_retry: RawMap,
    flows: Arc<FlowTables>,
}

impl HandshakeCounters {
    pub(super) fn new(programs: &Ebpf, flows: Arc<FlowTables>) -> Result<Self, LoadError> {
        let counters = RawMap::of(owned_fd(programs, NAME)?, NAME)?;
        let no_retry = RawMap::of(owned_fd(programs, NO_RETRY)?, NO_RETRY)?;
        Ok(Self { counters, backends: owned_fd(programs, "BACKENDS")?, no_retry, flows })
    }

    /// Replaces the frontends whose refusals reach the clients at once.
    pub(crate) fn set_no_retry(&self, ports: &BTreeSet<TransportAddr>) -> Result<(), SysError> {
        let wanted: BTreeSet<FrontendKey> = ports.iter().map(frontend_key).collect();
        let mut present = BTreeSet::new();
        self.no_retry.read(|keys, _| {
            present
                .extend(keys.chunks(size_of::<FrontendKey>()).filter_map(sys::read::<FrontendKey>));
            Ok(())
        })?;

        let map = self.no_retry.map().as_fd();
        for key in present.difference(&wanted) {
            sys::remove(map, NO_RETRY, key)?;
        }
        for key in wanted.difference(&present) {
            sys::update(map, NO_RETRY, key, &0_u32)?;
        }
        Ok(())
    }

    /// The counts by backend id, summed over all CPUs.
    pub(crate) fn read(&self) -> Result<Vec<(u32, Handshakes)>, SysError> {
        let mut all = Vec::new();
        self.counters.read(|keys, values| {
            let ids = keys.as_chunks().0.iter().copied().map(u32::from_ne_bytes);
            all.extend(ids.zip(values.chunks(self.counters.sizes().1).map(sum)));
            Ok(())
        })?;
        Ok(all)
    }

    /// The backend that has this id now.
    pub(crate) fn backend(&self, id: u32) -> Option<TransportAddr> {
        let backend: Backend = sys::lookup(self.backends.as_fd(), "BACKENDS", &id).ok()??;
        let mut protocols = [Protocol::Tcp, Protocol::Udp, Protocol::Sctp].into_iter();
        let protocol = protocols.find(|protocol| *protocol as u8 == backend.protocol)?;
        (backend.flags & IN_USE != 0).then(|| (backend.address.to_ip(), backend.port, protocol))
    }

    /// Removes the counts of an id whose backend is gone, if it has any.
    pub(crate) fn remove(&self, id: u32) {
        let _ = self.counters.remove(&id.to_ne_bytes());
    }

    /// The client of the newest connection that a local backend has accepted. Reads a whole flow table.
    pub(crate) fn last_client(&self, backend: SocketAddr) -> Option<IpAddr> {
        let mut newest = None;
        self.visit_clients(backend, true, &mut |client, time| {
            newest = newest.max(Some((time, client)));
        });
        newest.map(|(_, client)| client)
    }

    /// Some clients of a local backend whose flows are not established. Reads a whole flow table.
    pub(crate) fn waiting_clients(&self, backend: SocketAddr) -> BTreeSet<IpAddr> {
        const MAX_CLIENTS: usize = 256;

        let mut clients = BTreeSet::new();
        self.visit_clients(backend, false, &mut |client, _| {
            if clients.len() < MAX_CLIENTS {
                clients.insert(client);
            }
        });
        clients
    }

    fn visit_clients(&self, backend: SocketAddr, established: bool, visit: Visitor<'_>) {
        match backend {
            SocketAddr::V4(_) => self.visit_clients_in::<V4>(backend, established, visit),
            SocketAddr::V6(_) => self.visit_clients_in::<V6>(backend, established, visit),
        }
    }

    fn visit_clients_in<V: Version>(
        &self,
        backend: SocketAddr,
        established: bool,
        visit: Visitor<'_>,
    ) {
        let table =
            if established { self.flows.established::<V>() } else { self.flows.half_open::<V>() };
        let servers = Servers::new(&self.backends);

        // Callers want only a sample, so a partial read will do.
        let _ = table.read_batches(|flows: &[V::Tuple], endpoints: &[V::Endpoint]| {
            for (flow, endpoint) in flows.iter().zip(endpoints) {
                if let Some((server, time)) = servers.of::<V>(endpoint)
                    && server == backend
                {
                    visit(V::parts(flow).0.ip(), time);
                }
            }
        });
    }
}

fn sum(per_cpu: &[u8]) -> Handshakes {
    let mut sum = Handshakes::default();
    for counts in per_cpu.chunks(size_of::<Handshakes>()).filter_map(sys::read::<Handshakes>) {
        sum.opened = sum.opened.wrapping_add(counts.opened);
        sum.answered = sum.answered.wrapping_add(counts.answered);
        sum.completed = sum.completed.wrapping_add(counts.completed);
        sum.refused = sum.refused.wrapping_add(counts.refused);
        sum.retried = sum.retried.wrapping_add(counts.retried);
        sum.withheld = sum.withheld.wrapping_add(counts.withheld);
    }
    sum
}

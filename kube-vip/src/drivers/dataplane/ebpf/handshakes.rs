//! Reads `HANDSHAKES` and `UNROUTED`, and writes `NO_RETRY`.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::Arc;

use aya::{Ebpf, Pod};
use kube_vip_common::address::Address;
use kube_vip_common::backend::{Backend, IN_USE};
use kube_vip_common::frontend::FrontendKey;
use kube_vip_common::handshake::Handshakes;

use super::flow_tables::FlowTables;
use super::maps::owned_fd;
use super::object::LoadError;
use super::records::ip_version::{V4, V6, Version};
use super::records::servers::Servers;
use super::sync::{frontend_key, frontend_port};
use super::sys::{self, RawMap, SysError};
use crate::config::{Protocol, TransportAddr};

pub(super) const NAME: &str = "HANDSHAKES";
pub(super) const WITHHELD: &str = "WITHHELD";
pub(super) const NO_RETRY: &str = "NO_RETRY";
pub(super) const UNROUTED: &str = "UNROUTED";

pub(crate) struct HandshakeCounters {
    counters: RawMap,
    backends: OwnedFd,
    no_retry: RawMap,
    unrouted: RawMap,
    flows: Arc<FlowTables>,
}

impl HandshakeCounters {
    /// Opens the eBPF maps that count each backend's TCP handshakes, and the related maps of `programs`.
    pub(super) fn new(programs: &Ebpf, flows: Arc<FlowTables>) -> Result<Self, LoadError> {
        // `RawMap::of` keeps the map's name for error messages.
        let counters = RawMap::of(owned_fd(programs, NAME)?, NAME)?;
        // The frontends whose refused connections must not be tried with another backend.
        let no_retry = RawMap::of(owned_fd(programs, NO_RETRY)?, NO_RETRY)?;
        // For each frontend, the last client to which this host had no route.
        let unrouted = RawMap::of(owned_fd(programs, UNROUTED)?, UNROUTED)?;
        Ok(Self { counters, backends: owned_fd(programs, "BACKENDS")?, no_retry, unrouted, flows })
    }

    /// Makes the eBPF map `NO_RETRY` hold exactly `ports`. If a backend of these frontends refuses a connection, the
    /// refusal reaches the client at once, without another backend being tried.
    pub(crate) fn set_no_retry(&self, ports: &BTreeSet<TransportAddr>) -> Result<(), SysError> {
        let wanted: BTreeSet<FrontendKey> = ports.iter().map(frontend_key).collect();
        let mut present = BTreeSet::new();
        self.no_retry.read(|keys, _| {
            present.extend(decode_array::<FrontendKey>(keys));
            Ok(())
        })?;

        let map = self.no_retry.map().as_fd();
        for key in present.difference(&wanted) {
            sys::remove(map, NO_RETRY, key)?;
        }
        for key in wanted.difference(&present) {
            // The map is used as a set, so the value has no meaning.
            sys::update(map, NO_RETRY, key, &0_u32)?;
        }
        Ok(())
    }

    /// Reads the TCP handshake counters of each backend, summed over all CPUs, and returns them with the backend's id.
    pub(crate) fn read(&self) -> Result<Vec<(u32, Handshakes)>, SysError> {
        let (key_size, value_size) = self.counters.sizes();
        let mut all = Vec::new();
        self.counters.read(|keys, values| {
            let ids = keys.chunks(key_size).filter_map(sys::read::<u32>);
            let counts = values.chunks(value_size).map(sum_over_cpus);
            all.extend(ids.zip(counts));
            Ok(())
        })?;
        Ok(all)
    }

    /// Looks up the address, port and protocol of the backend with this id in the eBPF map `BACKENDS`. Returns `None`
    /// if the id is unused.
    pub(crate) fn backend(&self, id: u32) -> Option<TransportAddr> {
        let backend: Backend = sys::lookup(self.backends.as_fd(), "BACKENDS", &id).ok()??;
        if backend.flags & IN_USE == 0 {
            return None;
        }

        let mut protocols = [Protocol::Tcp, Protocol::Udp, Protocol::Sctp].into_iter();
        let protocol = protocols.find(|protocol| *protocol as u8 == backend.protocol)?;
        Some((backend.address.to_ip(), backend.port, protocol))
    }

    /// Removes the counts of an id whose backend is gone, if it has any.
    pub(crate) fn remove(&self, id: u32) {
        let _ = self.counters.remove(&id.to_ne_bytes());
    }

    /// The client of the newest connection that a local backend has accepted. Reads a whole flow table.
    pub(crate) fn last_client(&self, backend: SocketAddr) -> Option<IpAddr> {
        match backend {
            SocketAddr::V4(_) => self.last_client_in::<V4>(backend),
            SocketAddr::V6(_) => self.last_client_in::<V6>(backend),
        }
    }

    /// The client of the newest established flow to `backend` in the table of IP version `V`.
    fn last_client_in<V: Version>(&self, backend: SocketAddr) -> Option<IpAddr> {
        let table = self.flows.established::<V>();
        let servers = Servers::new(&self.backends);
        let mut newest = None;

        // A read error is ignored, because any recent client is good enough.
        let _ = table.read_batches(|flows: &[V::Tuple], endpoints: &[V::Endpoint]| {
            for (flow, endpoint) in flows.iter().zip(endpoints) {
                if let Some((server, time)) = servers.of::<V>(endpoint)
                    && server == backend
                {
                    let (client, _vip, _protocol) = V::parts(flow);
                    // Tuples are compared by their first field, so this keeps the client with the latest time.
                    newest = newest.max(Some((time, client.ip())));
                }
            }
        });
        newest.map(|(_, client)| client)
    }

    /// Some clients whose handshakes with one of these servers have not completed. Reads a whole flow table.
    pub(crate) fn waiting_clients(&self, servers: [SocketAddr; 2]) -> BTreeSet<IpAddr> {
        match servers[0] {
            SocketAddr::V4(_) => self.waiting_clients_in::<V4>(servers),
            SocketAddr::V6(_) => self.waiting_clients_in::<V6>(servers),
        }
    }

    /// Samples a few clients that have a half-open flow of IP version `V` with a backend. `servers` has the backend's
    /// address and its frontend's, because a flow that netfilter translates is recorded under the latter.
    fn waiting_clients_in<V: Version>(&self, servers: [SocketAddr; 2]) -> BTreeSet<IpAddr> {
        const MAX_CLIENTS: usize = 8;

        let mut clients = BTreeSet::new();
        let table = self.flows.half_open::<V>();

        // A read error is ignored, because a sample is good enough. The table has a record for each flow's reply
        // direction, whose source is the server.
        let _ = table.read_batches(|replies: &[V::Tuple], _: &[V::Endpoint]| {
            for reply in replies {
                let (server, client, _protocol) = V::parts(reply);
                if servers.contains(&server) && clients.len() < MAX_CLIENTS {
                    clients.insert(client.ip());
                }
            }
        });
        clients
    }

    /// Returns each frontend's latest unrouted client, if it has had one since the previous call. A client is unrouted
    /// if this host has no route to it. The programs send its packets back to the VIP's owner, and note it in
    /// `UNROUTED`.
    ///
    /// A frontend's entry is removed only once the frontend `is_gone`. Until then, the programs need it to keep sending
    /// the open connections of such clients to the owner.
    pub(crate) fn take_unrouted_clients(
        &self,
        is_gone: impl Fn(&TransportAddr) -> bool,
    ) -> Result<Vec<(TransportAddr, IpAddr)>, SysError> {
        let map = self.unrouted.map().as_fd();
        let mut clients = Vec::new();

        for (key, client) in self.read_unrouted()? {
            let port = frontend_port(&key);
            if is_gone(&port) {
                sys::remove(map, UNROUTED, &key)?;
            } else if client != Address::default() {
                // Reset the entry to the zero address, so that the next call does not return this client again.
                sys::update(map, UNROUTED, &key, &Address::default())?;
                clients.push((port, client.to_ip()));
            }
        }
        Ok(clients)
    }

    /// Reads the eBPF map `UNROUTED`, which holds for each frontend the last client to which this host had no route.
    fn read_unrouted(&self) -> Result<Vec<(FrontendKey, Address)>, SysError> {
        let mut entries = Vec::new();
        self.unrouted.read(|keys, values| {
            let frontends = decode_array::<FrontendKey>(keys);
            let clients = decode_array::<Address>(values);
            entries.extend(frontends.zip(clients));
            Ok(())
        })?;
        Ok(entries)
    }
}

/// Decodes the bytes of a packed array of `T`.
fn decode_array<T: Pod>(bytes: &[u8]) -> impl Iterator<Item = T> {
    bytes.chunks(size_of::<T>()).filter_map(sys::read::<T>)
}

/// Sums the handshake counters in the bytes of a per-CPU map value.
fn sum_over_cpus(per_cpu: &[u8]) -> Handshakes {
    let mut sum = Handshakes::default();
    for counts in decode_array::<Handshakes>(per_cpu) {
        sum.opened = sum.opened.wrapping_add(counts.opened);
        sum.answered = sum.answered.wrapping_add(counts.answered);
        sum.completed = sum.completed.wrapping_add(counts.completed);
        sum.refused = sum.refused.wrapping_add(counts.refused);
        sum.retried = sum.retried.wrapping_add(counts.retried);
        sum.withheld = sum.withheld.wrapping_add(counts.withheld);
    }
    sum
}

//! A modelled host: its configuration and flow state.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use kube_vip_common::vip::ANYONE;

use super::Verdict;
use super::packet::{ACK, FIN, Mac, RST, Transport};

/// Number of this host among the nodes.
pub(crate) const THIS: u32 = 1;

/// When ownership begins and ends, seen from now.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Lease {
    #[default]
    Never,
    Over,
    NotYet,
    Now,
    Forever,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Vip {
    /// The data plane answers ARP and NDP for this address.
    pub(crate) is_virtual: bool,
    /// The kernel has it as a local address.
    pub(crate) held: bool,
    /// Backends listen on it.
    pub(crate) served: bool,
    /// Other agents know this host by it: their probes and tunnels end here.
    pub(crate) own: bool,
    /// Only frontend ports are reachable at this address.
    pub(crate) guarded: bool,
    /// Routers send its packets to any host.
    pub(crate) routed: bool,
    pub(crate) lease: u32,
    /// Node of the owner, 0 where it is not known.
    pub(crate) owner: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Frontend {
    pub(crate) id: u32,
    pub(crate) seed: u64,
    pub(crate) by_client: bool,
    /// It is on the host's own address.
    pub(crate) host_address: bool,
    /// A client that finds no backend is not answered.
    pub(crate) silent: bool,
    /// Segments of unknown connections are not reset.
    pub(crate) awaits_backend: bool,
    /// The allowed source prefix.
    pub(crate) only: Option<(IpAddr, u8)>,
}

impl Frontend {
    pub(crate) fn is_for(&self, client: IpAddr) -> bool {
        let bits = |address: IpAddr| match address {
            IpAddr::V4(v4) => u128::from(v4.to_bits()) << 96,
            IpAddr::V6(v6) => v6.to_bits(),
        };
        let differs = |(network, _)| (bits(network) ^ bits(client)).leading_zeros();
        self.only.is_none_or(|only| differs(only) >= only.1.into())
    }
}

/// A backend and its node; node 0 means none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Slot {
    pub(crate) backend: u32,
    pub(crate) node: u32,
    /// The slot's previous nodes, which may still have connections; most recent first, zero-padded.
    pub(crate) past: [u32; 4],
}

impl Slot {
    pub(crate) fn was_here(&self) -> bool {
        self.past.contains(&THIS)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Table {
    pub(crate) slots: Vec<Slot>,
    /// Backends on this host.
    pub(crate) locals: Vec<Slot>,
    /// The table changed recently.
    pub(crate) settling: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Backend {
    pub(crate) address: IpAddr,
    pub(crate) port: u16,
    pub(crate) protocol: u8,
    /// The backend fails its health checks.
    pub(crate) down: bool,
}

/// The next hop to a node for one IP family.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Hop {
    /// The node's, or a router's.
    pub(crate) mac: Mac,
    /// The source MAC address.
    pub(crate) own: Mac,
    /// The outgoing interface; 0 if unreachable.
    pub(crate) interface: u32,
    /// The tunnel MTU, if the node is behind a router.
    pub(crate) tunnel: Option<u32>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Node {
    pub(crate) hop4: Hop,
    pub(crate) hop6: Hop,
    pub(crate) v4: Option<[u8; 4]>,
    pub(crate) v6: Option<[u8; 16]>,
    /// The node's position in the cluster-wide order.
    pub(crate) rank: u8,
    /// The node has stopped answering.
    pub(crate) is_silent: bool,
}

impl Node {
    pub(crate) fn hop(&self, v4: bool) -> Hop {
        if v4 { self.hop4 } else { self.hop6 }
    }

    /// Its address of that family; the unspecified one where it has none.
    pub(crate) fn address(&self, v4: bool) -> IpAddr {
        if v4 { self.v4.unwrap_or_default().into() } else { self.v6.unwrap_or_default().into() }
    }
}

/// The Ethernet address of a frame that came out of a tunnel from that node.
pub(crate) const fn tunnelled(node: u32) -> Mac {
    let [.., high, low] = node.to_be_bytes();
    [0x06, b'k', b'v', b'i', high, low]
}

/// Address, port, protocol.
pub(crate) type Port = (IpAddr, u16, u8);

/// The map contents that the agent writes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Configuration {
    pub(crate) vips: BTreeMap<IpAddr, Vip>,
    pub(crate) leases: Vec<Lease>,
    pub(crate) frontends: BTreeMap<Port, Frontend>,
    /// By the frontend's id.
    pub(crate) tables: BTreeMap<u32, Table>,
    pub(crate) backends: BTreeMap<u32, Backend>,
    pub(crate) nodes: BTreeMap<u32, Node>,
    pub(crate) peers: BTreeMap<Mac, u32>,
    /// By IP address, for what comes out of tunnels and for probes.
    pub(crate) peer_ips: BTreeMap<IpAddr, u32>,
    /// Connections reported to be on another node, and that node.
    pub(crate) strays: BTreeMap<Tuple, u32>,
    /// Own Ethernet address of the interface that everything arrives on.
    pub(crate) uplink: Option<Mac>,
    /// Addresses and ports whose replies are looked for.
    pub(crate) served: Vec<(IpAddr, u16)>,
    /// A closed port used for TCP resets; 0 if none.
    pub(crate) closed_port: u16,
    /// The probe port; 0 if none.
    pub(crate) probe_port: u16,
    /// The digest of the hash seeds, reported in probe replies.
    pub(crate) digest: u64,
}

/// One direction of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Tuple {
    pub(crate) source: IpAddr,
    pub(crate) source_port: u16,
    pub(crate) destination: IpAddr,
    pub(crate) destination_port: u16,
    pub(crate) protocol: u8,
}

impl Tuple {
    /// The flow of a reply, whose record is `vip`.
    pub(crate) fn flow_of(reply: &Self, vip: &Endpoint) -> Self {
        Self {
            source: reply.destination,
            source_port: vip.clients(reply.destination_port),
            destination: vip.address,
            destination_port: vip.port,
            protocol: reply.protocol,
        }
    }

    /// The replies to a flow, whose record is `backend`.
    pub(crate) fn reply_to(flow: &Self, backend: &Endpoint) -> Self {
        Self {
            source: backend.address,
            source_port: backend.port,
            destination: flow.source,
            destination_port: backend.clients(flow.source_port),
            protocol: flow.protocol,
        }
    }
}

/// Where a connection goes or its reply comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Endpoint {
    pub(crate) address: IpAddr,
    pub(crate) port: u16,
    pub(crate) backend: u32,
    /// The client has opened a direct connection to the backend.
    pub(crate) direct: bool,
    /// The remapped client port; 0 if unchanged.
    pub(crate) client_port: u16,
    /// The expected acknowledgment number, once the backend has replied.
    pub(crate) answer: Option<u32>,
    pub(crate) ends: Teardown,
}

/// A connection's teardown state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Teardown {
    pub(crate) client_done: bool,
    pub(crate) backend_done: bool,
    pub(crate) reset: bool,
}

impl Endpoint {
    pub(crate) fn new(address: IpAddr, port: u16, backend: u32) -> Self {
        Self {
            address,
            port,
            backend,
            direct: false,
            client_port: 0,
            answer: None,
            ends: Teardown::default(),
        }
    }

    /// The remapped client port, or `port` if unchanged.
    pub(crate) fn clients(&self, port: u16) -> u16 {
        if self.client_port == 0 { port } else { self.client_port }
    }
}

/// Identifies the fragments of one packet in one direction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FragmentId {
    pub(crate) leaves: bool,
    pub(crate) source: IpAddr,
    pub(crate) destination: IpAddr,
    /// The IP identification, plus the protocol for IPv4.
    pub(crate) id: (u32, u8),
}

/// The outcome of a first fragment, applied to later ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Fate {
    pub(crate) verdict: Verdict,
    pub(crate) source: IpAddr,
    pub(crate) destination: IpAddr,
    pub(crate) to: Mac,
    pub(crate) from: Mac,
    pub(crate) ttl: u8,
    /// The backend id, for replies.
    pub(crate) backend: u32,
    /// The slot and position, if the fragment was tunnelled.
    pub(crate) tunnel: Option<(Slot, u8)>,
}

/// The next hop of a translated flow.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Link {
    /// 0 while it is not known.
    pub(crate) interface: u32,
    pub(crate) mac: Mac,
    pub(crate) own: Mac,
}

/// The rewrite for one direction of a NAT flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Translation {
    pub(crate) source: IpAddr,
    pub(crate) source_port: u16,
    pub(crate) destination: IpAddr,
    pub(crate) destination_port: u16,
    pub(crate) backend: u32,
    /// This is the backend-to-client direction.
    pub(crate) reply: bool,
    pub(crate) link: Link,
    pub(crate) state: u16,
}

impl Translation {
    /// The tuple of the other direction.
    pub(crate) fn other(&self, protocol: u8) -> Tuple {
        Tuple {
            source: self.destination,
            source_port: self.destination_port,
            destination: self.source,
            destination_port: self.source_port,
            protocol,
        }
    }
}

/// Packets and bytes.
pub(crate) type Traffic = (u64, u64);

/// The state that the programs write.
#[derive(Clone, Debug, Default)]
pub(crate) struct Memory {
    /// Client → VIP: the backend.
    pub(crate) flows: BTreeMap<Tuple, Endpoint>,
    /// Backend → client: the VIP.
    pub(crate) replies: BTreeMap<Tuple, Endpoint>,
    pub(crate) fragments: BTreeMap<FragmentId, Fate>,
    /// The slot and position, if the current packet is to be tunnelled.
    pub(crate) onward: Option<(Slot, u8)>,
    /// Both directions of flows that this host translates.
    pub(crate) translations: BTreeMap<Tuple, Translation>,
    /// Attempt counter for NAT port allocation.
    pub(crate) next_try: u32,
    /// Both directions of half-open flows.
    pub(crate) half: BTreeMap<Tuple, Endpoint>,
    /// The reply tuples of direct connections to local backends.
    pub(crate) direct: BTreeSet<Tuple>,
    pub(crate) arrived: BTreeMap<u32, Traffic>,
    pub(crate) sent: BTreeMap<u32, Traffic>,
    pub(crate) replied: BTreeMap<u32, Traffic>,
}

impl Memory {
    /// Clears the `direct` flag when the client uses the VIP again.
    pub(crate) fn not_direct(&mut self, reply: &Tuple) {
        for records in [&mut self.replies, &mut self.half] {
            if let Some(vip) = records.get_mut(reply) {
                vip.direct = false;
            }
        }
    }

    /// Updates a flow's teardown state from a client or backend segment.
    pub(crate) fn ends(&mut self, flow: &Tuple, transport: &Transport, client: bool) {
        let Some(record) = self.flows.get_mut(flow) else { return };
        if transport.has(RST) {
            record.ends.reset = true;
        } else if transport.has(ACK) {
            record.ends.reset = false;
        }
        let done =
            if client { &mut record.ends.client_done } else { &mut record.ends.backend_done };
        *done |= transport.has(FIN);
    }

    /// Forgets both directions of a flow.
    pub(crate) fn forget(&mut self, flow: &Tuple, reply: &Tuple) {
        self.flows.remove(flow);
        self.replies.remove(reply);
        self.half.remove(flow);
        self.half.remove(reply);
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Host {
    pub(crate) is: Configuration,
    pub(crate) has: Memory,
    /// The agent's heartbeat age in seconds, copied from the program's reply because it depends on timing.
    pub(crate) age: u32,
}

impl Host {
    /// The entry of a VIP that moves between hosts.
    pub(crate) fn virtual_ip(&self, address: IpAddr) -> Option<Vip> {
        self.is.vips.get(&address).copied().filter(|vip| vip.is_virtual)
    }

    pub(crate) fn owns(&self, vip: Vip) -> bool {
        let lease = self.is.leases.get(vip.lease as usize).copied().unwrap_or_default();
        matches!(lease, Lease::Now | Lease::Forever)
    }

    /// Whether `mac` may claim the VIP: the owner may, or any agent while the owner is unknown. Any address may if
    /// the owner could be an unknown host.
    pub(crate) fn may_announce(&self, vip: Vip, mac: Mac) -> bool {
        let known = self.is.peers.get(&mac);
        vip.owner == ANYONE || known.is_some_and(|node| vip.owner == 0 || vip.owner == *node)
    }

    /// Whether the frame is another host's unicast, flooded by a switch.
    pub(crate) fn is_anothers(&self, to: Mac) -> bool {
        to[0] & 1 == 0 && self.is.uplink.is_some_and(|own| own != to)
    }
}

/// Adds a packet.
pub(crate) fn add(traffic: &mut BTreeMap<u32, Traffic>, id: u32, bytes: usize) {
    let (packets, sum) = traffic.entry(id).or_default();
    (*packets, *sum) = (*packets + 1, *sum + bytes as u64);
}

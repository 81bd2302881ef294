//! Receives the events of packets that have `meta nftrace` set (`net/netfilter/nf_tables_trace.c`).

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd as _;
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{setsockopt, sockopt::RcvBufForce};

use super::attributes::{find, number, number64, text};
use super::{Filter, ListedTable, NetfilterError, nfta};

/// `NFNLGRP_NFTRACE`.
const GROUP: u32 = 9;
const BUFFER_BYTES: usize = 4 << 20;

/// `enum nft_trace_attributes`.
const TABLE: u16 = 1;
const CHAIN: u16 = 2;
const RULE: u16 = 3;
const VERDICT: u16 = 5;
const ID: u16 = 6;
const NETWORK_HEADER: u16 = 8;
const TRANSPORT_HEADER: u16 = 9;
const OUTPUT_INTERFACE: u16 = 12;
const POLICY: u16 = 16;

/// A subscription to the events of all traced packets in this network namespace.
pub(crate) struct TraceEvents {
    filter: Filter,
}

/// A packet has matched a rule or reached the end of a chain.
pub(crate) struct TraceEvent {
    /// The same for all events of a packet. A later packet may reuse it.
    pub(crate) id: u32,
    /// Present in the first event of each base chain.
    pub(crate) packet: Option<TracedPacket>,
    pub(crate) table: ListedTable,
    pub(crate) chain: String,
    /// The rule's handle; `None` for the chain's policy.
    pub(crate) rule: Option<u64>,
    pub(crate) is_dropped: bool,
    /// A process decides about the packet.
    pub(crate) is_queued: bool,
}

#[derive(Clone, Copy)]
pub(crate) struct TracedPacket {
    pub(crate) source: SocketAddr,
    pub(crate) destination: SocketAddr,
    pub(crate) tcp_flags: u8,
    /// 0 before routing.
    pub(crate) output_interface: u32,
}

impl TraceEvents {
    /// Subscribes to the events of packets that have `nftrace` set.
    pub(crate) fn open() -> Result<Self, NetfilterError> {
        let filter = Filter::open()?;
        filter.socket.add_membership(GROUP).map_err(NetfilterError::Socket)?;
        // If this fails, the buffer keeps its default size, and `receive` reports any overrun.
        let _ = setsockopt(&filter.socket, RcvBufForce, &BUFFER_BYTES);
        Ok(Self { filter })
    }

    /// Whether an event arrives within `timeout`.
    pub(crate) fn wait(&self, timeout: Duration) -> bool {
        let timeout = PollTimeout::try_from(timeout).unwrap_or(PollTimeout::MAX);
        poll(&mut [PollFd::new(self.filter.socket.as_fd(), PollFlags::POLLIN)], timeout) == Ok(1)
    }

    /// Reads one event; `None` if its family does not filter IP packets.
    pub(crate) fn receive(&self) -> io::Result<Option<TraceEvent>> {
        let mut message = vec![0; 2048];
        let received = self.filter.socket.recv(&mut message, libc::MSG_DONTWAIT)?;
        message.truncate(received);
        Ok(parse(&message))
    }
}

/// Parses an `nftrace` event, which says that a packet has matched a rule or met a chain's policy.
///
/// Returns `None` if the event has no verdict, is malformed, or is from a family that does not filter IP packets.
fn parse(message: &[u8]) -> Option<TraceEvent> {
    // The message has a `struct nlmsghdr`, then a `struct nfgenmsg` that begins with the family, then attributes.
    const FAMILY_OFFSET: usize = 16;
    const ATTRIBUTES_OFFSET: usize = 20;
    /// `NF_VERDICT_MASK`. The other bits hold a queue number or an error number.
    const VERDICT_MASK: u32 = 0xff;

    let family = *message.get(FAMILY_OFFSET)?;
    let attributes = message.get(ATTRIBUTES_OFFSET..)?;

    // The verdict comes either from the chain's policy or from a rule.
    let policy = number(attributes, POLICY);
    let verdict = match policy {
        Some(policy) => policy,
        None => number(find(attributes, VERDICT)?, nfta::VERDICT_CODE)?,
    };
    let verdict = (verdict & VERDICT_MASK).cast_signed();
    let rule_handle = if policy.is_none() { number64(attributes, RULE) } else { None };

    Some(TraceEvent {
        id: number(attributes, ID)?,
        packet: parse_packet(attributes),
        table: ListedTable::new(family, text(attributes, TABLE)?)?,
        chain: text(attributes, CHAIN)?.to_owned(),
        rule: rule_handle,
        is_dropped: verdict == libc::NF_DROP,
        is_queued: verdict == libc::NF_QUEUE,
    })
}

/// Reads the traced packet's endpoints and TCP flags from the header copies in an `nftrace` event. Only the first event
/// of each base chain has those.
fn parse_packet(attributes: &[u8]) -> Option<TracedPacket> {
    const SOURCE: usize = 0;
    const DESTINATION: usize = 1;
    const TCP_FLAGS_OFFSET: usize = 13;

    let network = find(attributes, NETWORK_HEADER)?;
    let transport = find(attributes, TRANSPORT_HEADER)?;
    Some(TracedPacket {
        source: endpoint(network, transport, SOURCE)?,
        destination: endpoint(network, transport, DESTINATION)?,
        tcp_flags: transport.get(TCP_FLAGS_OFFSET).copied().unwrap_or(0),
        output_interface: number(attributes, OUTPUT_INTERFACE).unwrap_or(0),
    })
}

/// Reads an address and port from a packet's IP header (`network`) and its TCP or UDP header (`transport`).
///
/// Both headers have the source directly before the destination. `index` is 0 for the source, and 1 for the
/// destination.
fn endpoint(network: &[u8], transport: &[u8], index: usize) -> Option<SocketAddr> {
    const IPV4_SOURCE_OFFSET: usize = 12;
    const IPV6_SOURCE_OFFSET: usize = 8;

    let ip_version = network.first()? >> 4;
    let address = if ip_version == 4 {
        let offset = IPV4_SOURCE_OFFSET + 4 * index;
        IpAddr::from(*network.get(offset..)?.first_chunk::<4>()?)
    } else {
        let offset = IPV6_SOURCE_OFFSET + 16 * index;
        IpAddr::from(*network.get(offset..)?.first_chunk::<16>()?)
    };

    let port = u16::from_be_bytes(*transport.get(2 * index..)?.first_chunk()?);
    Some(SocketAddr::new(address, port))
}

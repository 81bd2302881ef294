//! Sends packets into this host as if from clients, and follows them through netfilter.
//!
//! A temporary table recognises them by a random number and sets `nftrace`. It drops replies, datagrams and whatever is
//! bound for another host, so that only a local backend's kernel sees anything: a SYN, and then a reset.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::Result;
use kube_vip_common::handshake::LOOPBACK_ETHERTYPE;
use kube_vip_common::mark::DEFAULT_TTL;

use super::Port;
use crate::linux::frames::{self, RST, SYN, TCP, UDP};
use crate::linux::netfilter::Expression::{Compare, Do, Load, Put, Segment, SetTrace};
use crate::linux::netfilter::Register::One;
use crate::linux::netfilter::{
    Batch, Comparison, Expression, Family, Filter, Hook, ListedTable, Meta, Table, TraceEvent,
    TraceEvents, TracedPacket, Verdict,
};
use crate::linux::{PacketSocket, Wire as _};
use crate::view::Mac;

/// Local backends answer within the sending system call, unless their address must be resolved first.
const TIMEOUT: Duration = Duration::from_millis(300);

static TABLE_IN_USE: Mutex<()> = Mutex::new(());

const LOOPBACK_INDEX: u32 = 1;

/// The chains that see a packet first and after destination NAT, and those that see it last.
const ENTRIES: [(&str, Hook<'_>); 3] = [
    ("prerouting", Hook::PreroutingFirst),
    ("translated", Hook::PreroutingLast),
    ("output", Hook::OutputFirst),
];
const EXITS: [(&str, Hook<'_>); 2] =
    [("input", Hook::InputLast), ("postrouting", Hook::BeforeSourceNat)];

/// The first packet of a connection.
#[derive(Clone, Copy)]
pub(super) struct Attempt {
    pub(super) client: IpAddr,
    pub(super) destination: Port,
    /// The uplink whose egress program returns the packet. Without one it arrives on `lo`.
    pub(super) uplink: Option<(u32, Mac)>,
    /// Selects the backend, if netfilter translates the packet.
    pub(super) label: Option<u32>,
}

/// How far an attempt has come.
#[derive(Clone, Debug, Default)]
pub(super) enum Fate {
    /// It has not reached netfilter, as with an eBPF network plugin.
    #[default]
    Unseen,
    /// It or its reply was last seen inside the host, on its way to this address.
    Lost(IpAddr),
    Queued,
    Dropped {
        table: ListedTable,
        chain: String,
        rule: Option<u64>,
        is_reply: bool,
    },
    /// It has passed the host, and the trace has stopped it on its way to this address.
    Passed(SocketAddr),
    Unanswered,
    Reset(SocketAddr),
    /// The reply of this backend was about to leave through this interface.
    Answered(SocketAddr, u32),
}

impl Fate {
    /// Whether a later event may still change it.
    fn is_open(&self) -> bool {
        matches!(self, Self::Unseen | Self::Lost(_) | Self::Queued | Self::Unanswered)
    }
}

/// Traces the attempts, and lets SYNs reach `backends`. Blocks.
pub(super) fn run(table: &str, attempts: &[Attempt], backends: &[IpAddr]) -> Result<Vec<Fate>> {
    if attempts.is_empty() {
        return Ok(Vec::new());
    }

    let _table = TABLE_IN_USE.lock().unwrap_or_else(PoisonError::into_inner);
    let random = RandomState::new().hash_one(0);
    let mut trace = Trace {
        table,
        attempts,
        number: random as u32,
        // 14 random bits leave room for the attempts' ports above it.
        first_port: 0x8000 + (random >> 50) as u16,
        fates: vec![Fate::Unseen; attempts.len()],
        packets: BTreeMap::new(),
    };

    let events = TraceEvents::open()?;
    let filter = Filter::open()?;
    let mut socket = PacketSocket::open_fenced()?;

    let mut creation = Batch::new();
    let mut removal = Batch::new();
    for (family, is_ipv4) in [(Family::Ipv4, true), (Family::Ipv6, false)] {
        if attempts.iter().any(|attempt| attempt.client.is_ipv4() == is_ipv4) {
            let table = Table { family, name: table };
            let backends = backends.iter().filter(|backend| backend.is_ipv4() == is_ipv4);
            add_rules(&mut creation, table, trace.number, backends);
            removal.delete_table(table);
        }
    }

    filter.change(creation)?;
    let result = trace.exchange(&events, &mut socket);
    filter.change(removal)?;
    result.map(|()| trace.fates)
}

/// Creates the table that traces the packets which carry `number`, and drops all but the SYNs to `backends`.
fn add_rules<'a>(
    batch: &mut Batch,
    table: Table<'_>,
    number: u32,
    backends: impl Iterator<Item = &'a IpAddr>,
) {
    const SEQUENCE_OFFSET: u32 = 4;
    const ACKNOWLEDGEMENT_OFFSET: u32 = 8;
    const UDP_PAYLOAD_OFFSET: u32 = 8;

    let marker = number.to_be_bytes();
    let acknowledgement = number.wrapping_add(1).to_be_bytes();
    let syn = match_segment(&[TCP], SEQUENCE_OFFSET, &marker);
    let reply = match_segment(&[TCP], ACKNOWLEDGEMENT_OFFSET, &acknowledgement);
    let datagram = match_segment(&[UDP], UDP_PAYLOAD_OFFSET, &marker);

    recreate_table(batch, table);

    let [(input, _), (postrouting, _)] = EXITS;
    for backend in backends {
        accept_to_backend(batch, table, postrouting, &syn, *backend);
    }

    add_rule(batch, table, input, &datagram, &[Do(Verdict::Drop)]);
    for packet in [syn, reply, datagram] {
        add_rule(batch, table, postrouting, &packet, &[Do(Verdict::Drop)]);
        for (chain, _) in ENTRIES {
            add_rule(batch, table, chain, &packet, &[Put(One, &[1]), SetTrace(One)]);
        }
    }
}

/// Matches the packets of `protocol` that have `number` at `offset` from the start of their transport header.
fn match_segment<'r>(protocol: &'r [u8], offset: u32, number: &'r [u8]) -> [Expression<'r>; 4] {
    [
        Load(Meta::Transport, One),
        Compare(One, Comparison::Equal, protocol),
        Segment { offset, length: 4, to: One },
        Compare(One, Comparison::Equal, number),
    ]
}

/// Creates `table` afresh, with its chains but without rules.
fn recreate_table(batch: &mut Batch, table: Table<'_>) {
    // A killed agent may have left the table.
    batch.add_table(table, false);
    batch.delete_table(table);
    batch.add_table(table, false);
    for (chain, hook) in ENTRIES.into_iter().chain(EXITS) {
        batch.add_chain(table, chain, Some(hook));
    }
}

/// Adds a rule that accepts what matches `packet` and is addressed to `backend`.
fn accept_to_backend(
    batch: &mut Batch,
    table: Table<'_>,
    chain: &str,
    packet: &[Expression<'_>],
    backend: IpAddr,
) {
    let address = frames::octets(backend);
    let destination_offset = if table.family == Family::Ipv4 { 16 } else { 24 };
    let destination =
        Expression::Packet { offset: destination_offset, length: address.len() as u32, to: One };

    let accept = [destination, Compare(One, Comparison::Equal, &address), Do(Verdict::Accept)];
    add_rule(batch, table, chain, packet, &accept);
}

fn add_rule(
    batch: &mut Batch,
    table: Table<'_>,
    chain: &str,
    packet: &[Expression<'_>],
    action: &[Expression<'_>],
) {
    batch.add_rule(table, chain, &[packet, action].concat());
}

struct Trace<'a> {
    table: &'a str,
    attempts: &'a [Attempt],
    /// The sequence number of SYNs, and the payload of datagrams.
    number: u32,
    /// Attempts have consecutive source ports.
    first_port: u16,
    fates: Vec<Fate>,
    /// The last headers by trace id.
    packets: BTreeMap<u32, TracedPacket>,
}

impl Trace<'_> {
    /// Sends all attempts, waits for their fates, and resets the connections that a backend has answered.
    fn exchange(&mut self, events: &TraceEvents, socket: &mut PacketSocket) -> Result<()> {
        for index in 0..self.attempts.len() {
            self.send(socket, index, SYN, self.number);
            self.read_events(events)?;
        }

        let end = Instant::now() + TIMEOUT;
        while self.fates.iter().any(Fate::is_open) && Instant::now() < end {
            events.wait(end.saturating_duration_since(Instant::now()));
            self.read_events(events)?;
        }

        for (index, fate) in self.fates.iter().enumerate() {
            if matches!(fate, Fate::Answered(..) | Fate::Dropped { is_reply: true, .. }) {
                self.send(socket, index, RST, self.number.wrapping_add(1));
            }
        }
        Ok(())
    }

    /// Records the events that are waiting.
    fn read_events(&mut self, events: &TraceEvents) -> Result<()> {
        // Someone else may be tracing all traffic.
        const MAX_EVENTS: usize = 1024;

        for _ in 0..MAX_EVENTS {
            if !events.wait(Duration::ZERO) {
                break;
            }
            if let Some(event) = events.receive()? {
                self.record_event(event);
            }
        }
        Ok(())
    }

    /// Injects a packet of the attempt at `index`. `number` is its TCP sequence number or its UDP payload.
    fn send(&self, socket: &mut PacketSocket, index: usize, flags: u8, number: u32) {
        let Attempt { client, destination, uplink, label } = self.attempts[index];
        let from = SocketAddr::new(client, self.first_port + index as u16);
        let (protocol, segment) = match destination {
            Port::Tcp(to) => (TCP, frames::tcp(from, to, number, flags)),
            Port::Udp(to) => (UDP, frames::udp(from, to, &number.to_be_bytes())),
        };
        let packet =
            frames::ip(client, destination.address().ip(), protocol, DEFAULT_TTL, &segment);

        let (interface, mac) = uplink.unwrap_or((LOOPBACK_INDEX, Mac::default()));
        let source = label.map_or(mac.0, kube_vip_common::label::to_mac);
        let frame = match uplink {
            Some(_) => [&mac.0[..], &source, &LOOPBACK_ETHERTYPE.to_be_bytes(), &packet].concat(),
            None => frames::ethernet(mac, mac, client.is_ipv4(), &packet),
        };

        // The egress program drops the original, which looks like an error.
        let _ = socket.send(interface, &frame);
    }

    fn index_of(&self, client: SocketAddr) -> Option<usize> {
        let index = usize::from(client.port().checked_sub(self.first_port)?);
        let attempt = self.attempts.get(index)?;
        (attempt.client == client.ip()).then_some(index)
    }

    /// Updates the fate of the attempt to which the event's packet belongs, if any.
    fn record_event(&mut self, event: TraceEvent) {
        let TraceEvent { id, packet, table, chain, rule, is_dropped, is_queued } = event;
        if let Some(packet) = packet {
            self.packets.insert(id, packet);
        }
        let Some(packet) = self.packets.get(&id) else { return };

        let reply = self.index_of(packet.destination);
        let Some(index) = reply.or(self.index_of(packet.source)) else { return };
        let is_reply = reply.is_some();
        let is_trace_table = table.name == self.table;
        let is_exit = is_trace_table && EXITS.iter().any(|(name, _)| *name == chain);

        self.fates[index] = if is_exit {
            fate_at_exit(packet, is_reply, is_dropped)
        } else if is_dropped {
            // A `reject` sends its reset before the rule's event.
            Fate::Dropped { table, chain, rule, is_reply }
        } else if is_queued {
            Fate::Queued
        } else if is_trace_table {
            // The attempt counts as lost until a later event shows it again.
            Fate::Lost(packet.destination.ip())
        } else {
            return;
        };
    }
}

/// The fate of an attempt whose packet has reached one of the [`EXITS`].
fn fate_at_exit(packet: &TracedPacket, is_reply: bool, is_dropped: bool) -> Fate {
    if is_reply && packet.tcp_flags & RST != 0 {
        Fate::Reset(packet.source)
    } else if is_reply {
        Fate::Answered(packet.source, packet.output_interface)
    } else if is_dropped {
        // Only the trace's own rule has stopped it.
        Fate::Passed(packet.destination)
    } else {
        Fate::Unanswered
    }
}

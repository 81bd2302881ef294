//! Sends packets into this host as if from clients, and follows them through netfilter.
//!
//! A temporary table recognises them by a random number and sets `nftrace`. It drops replies, datagrams and whatever is
//! bound for another host, so that only a local backend's kernel sees anything: a SYN, and then a reset.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::Result;
use kube_vip_common::handshake::LOOPBACK_ETHERTYPE;
use kube_vip_common::mark::DEFAULT_TTL;
use parking_lot::Mutex;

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

const INPUT_CHAIN: &str = "input";
const POSTROUTING_CHAIN: &str = "postrouting";

/// The chains that see a packet first and after destination NAT, and those that see it last.
const FIRST_CHAINS: [(&str, Hook<'_>); 3] = [
    ("prerouting", Hook::PreroutingFirst),
    ("translated", Hook::PreroutingLast),
    ("output", Hook::OutputFirst),
];
const LAST_CHAINS: [(&str, Hook<'_>); 2] =
    [(INPUT_CHAIN, Hook::InputLast), (POSTROUTING_CHAIN, Hook::BeforeSourceNat)];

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

impl Attempt {
    /// Wraps an IP `packet` in an Ethernet frame that comes back into this host when it is sent. Returns the index of
    /// the interface to send it on, and the frame.
    fn frame(&self, packet: &[u8]) -> (u32, Vec<u8>) {
        // Without eBPF programs or an Ethernet uplink, the frame goes through `lo`, which needs no MAC addresses.
        let Some((uplink_index, Mac(uplink_mac))) = self.uplink else {
            let no_mac = Mac::default();
            return (
                LOOPBACK_INDEX,
                frames::ethernet(no_mac, no_mac, self.client.is_ipv4(), packet),
            );
        };

        // The netfilter rule that picks the backend reads the backend's label from the source MAC address. There is no
        // label if the packet is already addressed to the backend.
        let source_mac = self.label.map_or(uplink_mac, kube_vip_common::label::to_mac);
        // This EtherType makes the uplink's egress program feed a copy back into the uplink's ingress.
        let ethertype = LOOPBACK_ETHERTYPE.to_be_bytes();
        (uplink_index, [&uplink_mac[..], &source_mac, &ethertype, packet].concat())
    }
}

/// How far an attempt has come.
#[derive(Clone, Debug, Default)]
pub(super) enum Outcome {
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

impl Outcome {
    /// Whether a later netfilter trace event may still change this outcome of a test packet.
    fn may_change(&self) -> bool {
        matches!(self, Self::Unseen | Self::Lost(_) | Self::Queued | Self::Unanswered)
    }
}

/// Injects a test packet for each connection attempt, follows it through netfilter with `nftrace`, and returns the
/// outcomes in the same order. Blocks the thread.
///
/// A temporary nftables table for each IP version, named `table_name`, turns the tracing on. It also keeps the packets
/// from leaving the host, except for SYNs to `backends`.
pub(super) fn run(
    table_name: &str,
    attempts: &[Attempt],
    backends: &[IpAddr],
) -> Result<Vec<Outcome>> {
    if attempts.is_empty() {
        return Ok(Vec::new());
    }

    let _guard = TABLE_IN_USE.lock();
    let mut trace = Trace::new(table_name, attempts);

    let events = TraceEvents::open()?;
    let netfilter = Filter::open()?;
    // The test packets must seem to arrive from outside, so the eBPF egress program loops them back. It recognises them
    // by the socket priority, which the constructor `open_fenced` sets.
    let mut socket = PacketSocket::open_fenced()?;

    let (create_tables, delete_tables) = trace.table_changes(backends);
    netfilter.change(create_tables)?;
    let result = trace.exchange(&events, &mut socket);
    // The tables are deleted even if the trace has failed.
    netfilter.change(delete_tables)?;

    result?;
    Ok(trace.outcomes)
}

/// Creates the table that turns on `nftrace` for the test packets: TCP SYNs with the sequence number `marker`, the
/// replies to them, and UDP datagrams with `marker` as their payload.
///
/// The table also keeps those packets from leaving the host, except for SYNs to `backends`.
fn add_rules<'a>(
    batch: &mut Batch,
    table: Table<'_>,
    marker: u32,
    backends: impl Iterator<Item = &'a IpAddr>,
) {
    const SEQUENCE_OFFSET: u32 = 4;
    const ACKNOWLEDGEMENT_OFFSET: u32 = 8;
    const UDP_PAYLOAD_OFFSET: u32 = 8;

    let marker_bytes = marker.to_be_bytes();
    let acknowledgement = marker.wrapping_add(1).to_be_bytes();
    let syn = match_segment(&[TCP], SEQUENCE_OFFSET, &marker_bytes);
    let reply = match_segment(&[TCP], ACKNOWLEDGEMENT_OFFSET, &acknowledgement);
    let datagram = match_segment(&[UDP], UDP_PAYLOAD_OFFSET, &marker_bytes);

    recreate_table(batch, table);

    // These rules come first, as exceptions to the drops in the same chain below.
    for backend in backends {
        accept_to_backend(batch, table, POSTROUTING_CHAIN, &syn, *backend);
    }

    // No server may receive a datagram, since it would take it for a request.
    add_rule(batch, table, INPUT_CHAIN, &datagram, &[Do(Verdict::Drop)]);

    // This puts the value 1 into register `One`, and sets the packet's trace flag from there.
    let enable_nftrace = [Put(One, &[1]), SetTrace(One)];
    for packet in [syn, reply, datagram] {
        add_rule(batch, table, POSTROUTING_CHAIN, &packet, &[Do(Verdict::Drop)]);
        for (chain, _) in FIRST_CHAINS {
            add_rule(batch, table, chain, &packet, &enable_nftrace);
        }
    }
}

/// Builds the nftables expressions that match packets of `protocol` with the four bytes `number` at `offset` in their
/// transport header. `One` is the register that holds each loaded value.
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
    // A killed agent may have left the table behind. Adding it first lets the deletion succeed either way.
    let is_owned = false;
    batch.add_table(table, is_owned);
    batch.delete_table(table);

    batch.add_table(table, is_owned);
    for (chain, hook) in FIRST_CHAINS.into_iter().chain(LAST_CHAINS) {
        batch.add_chain(table, chain, Some(hook));
    }
}

/// Adds an nftables rule to `chain` that accepts a packet if it matches the expressions in `packet` and is addressed to
/// `backend`.
fn accept_to_backend(
    batch: &mut Batch,
    table: Table<'_>,
    chain: &str,
    packet: &[Expression<'_>],
    backend: IpAddr,
) {
    const IPV4_DESTINATION_OFFSET: u32 = 16;
    const IPV6_DESTINATION_OFFSET: u32 = 24;

    let address = frames::octets(backend);
    let destination_offset = if table.family == Family::Ipv4 {
        IPV4_DESTINATION_OFFSET
    } else {
        IPV6_DESTINATION_OFFSET
    };

    // Load the destination from the IP header into register `One`, and go on only if it is the backend's address.
    let load_destination =
        Expression::Packet { offset: destination_offset, length: address.len() as u32, to: One };
    let is_backend = Compare(One, Comparison::Equal, &address);
    add_rule(batch, table, chain, packet, &[load_destination, is_backend, Do(Verdict::Accept)]);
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
    /// The random number that identifies the packets: the sequence number of SYNs, and the payload of datagrams.
    marker: u32,
    /// Attempts have consecutive source ports.
    first_port: u16,
    outcomes: Vec<Outcome>,
    /// The last headers by trace id.
    packets: BTreeMap<u32, TracedPacket>,
}

impl<'a> Trace<'a> {
    /// Prepares a trace of `attempts`, with a random marker to identify its packets and a random first source port.
    fn new(table: &'a str, attempts: &'a [Attempt]) -> Self {
        Self {
            table,
            attempts,
            marker: fastrand::u32(..),
            // The ports of all attempts must fit above it.
            first_port: fastrand::u16(0x8000..0xc000),
            outcomes: vec![Outcome::Unseen; attempts.len()],
            packets: BTreeMap::new(),
        }
    }

    /// Returns two nftables batches. The first creates a temporary table for each IP version that the test packets use,
    /// and the second deletes those tables.
    ///
    /// The tables turn on tracing for the test packets, which they recognise by `self.marker`. They also keep those
    /// packets from leaving the host, except for test SYNs to `backends`.
    fn table_changes(&self, backends: &[IpAddr]) -> (Batch, Batch) {
        let mut creation = Batch::new();
        let mut removal = Batch::new();
        for family in [Family::Ipv4, Family::Ipv6] {
            let is_ipv4 = family == Family::Ipv4;
            if !self.attempts.iter().any(|attempt| attempt.client.is_ipv4() == is_ipv4) {
                continue;
            }

            let table = Table { family, name: self.table };
            let backends = backends.iter().filter(|backend| backend.is_ipv4() == is_ipv4);
            add_rules(&mut creation, table, self.marker, backends);
            removal.delete_table(table);
        }
        (creation, removal)
    }

    /// Sends all attempts, waits for their outcomes, and resets the connections that a backend has answered.
    fn exchange(&mut self, events: &TraceEvents, socket: &mut PacketSocket) -> Result<()> {
        // The marker, by which the trace recognises its packets, is the sequence number of the SYNs.
        for index in 0..self.attempts.len() {
            self.send(socket, index, SYN, self.marker);
            self.read_events(events)?;
        }

        let deadline = Instant::now() + TIMEOUT;
        while self.outcomes.iter().any(Outcome::may_change) && Instant::now() < deadline {
            events.wait(deadline.saturating_duration_since(Instant::now()));
            self.read_events(events)?;
        }

        let sequence_after_syn = self.marker.wrapping_add(1);
        for (index, outcome) in self.outcomes.iter().enumerate() {
            let has_backend_replied =
                matches!(outcome, Outcome::Answered(..) | Outcome::Dropped { is_reply: true, .. });
            if has_backend_replied {
                self.send(socket, index, RST, sequence_after_syn);
            }
        }
        Ok(())
    }

    /// Reads the netfilter trace events that have arrived, without waiting for more, and updates the outcomes.
    fn read_events(&mut self, events: &TraceEvents) -> Result<()> {
        // Another program may be tracing all traffic, in which case the events would never end.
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
        let attempt = self.attempts[index];
        let source = SocketAddr::new(attempt.client, self.first_port + index as u16);
        let (protocol, segment) = match attempt.destination {
            Port::Tcp(to) => (TCP, frames::tcp(source, to, number, flags)),
            Port::Udp(to) => (UDP, frames::udp(source, to, &number.to_be_bytes())),
        };

        let destination = attempt.destination.address().ip();
        let packet = frames::ip(attempt.client, destination, protocol, DEFAULT_TTL, &segment);
        let (interface, frame) = attempt.frame(&packet);

        // An uplink's egress program drops the frame after looping a copy back, so even a successful send fails.
        let _ = socket.send(interface, &frame);
    }

    /// Returns the index of the attempt that was sent from `client`, if any. Attempts have consecutive source ports.
    fn attempt_index(&self, client: SocketAddr) -> Option<usize> {
        let index = usize::from(client.port().checked_sub(self.first_port)?);
        let attempt = self.attempts.get(index)?;
        (attempt.client == client.ip()).then_some(index)
    }

    /// Updates the outcome of the connection attempt to which a netfilter trace event belongs, if any.
    fn record_event(&mut self, event: TraceEvent) {
        let TraceEvent { id, packet, table, chain, rule, is_dropped, is_queued } = event;
        // Only some events carry the packet's headers. The later ones refer to it by its trace id.
        if let Some(packet) = packet {
            self.packets.insert(id, packet);
        }
        let Some(packet) = self.packets.get(&id) else { return };

        // A reply is addressed to an attempt's client, and the attempt's own packet comes from it.
        let replied_attempt = self.attempt_index(packet.destination);
        let Some(index) = replied_attempt.or(self.attempt_index(packet.source)) else { return };
        let is_reply = replied_attempt.is_some();

        // The trace's temporary table has chains before and after all of the host's own.
        let is_own_table = table.name == self.table;
        let is_last_chain = is_own_table && LAST_CHAINS.iter().any(|(name, _)| *name == chain);

        self.outcomes[index] = if is_last_chain {
            outcome_at_last_chain(packet, is_reply, is_dropped)
        } else if is_dropped {
            // This may replace `Reset`, because the reset that a `reject` rule sends is traced before the rule itself.
            Outcome::Dropped { table, chain, rule, is_reply }
        } else if is_queued {
            Outcome::Queued
        } else if is_own_table {
            // The packet has entered netfilter. If no later event replaces this outcome, it has vanished on the way.
            Outcome::Lost(packet.destination.ip())
        } else {
            return;
        };
    }
}

/// Returns the outcome of a test packet, or its reply, that has passed all of the host's own netfilter rules.
///
/// It has then reached one of the [`LAST_CHAINS`] of the table that kube-vip adds for the trace. That table drops the
/// packets that must not leave the host or reach a server.
fn outcome_at_last_chain(
    packet: &TracedPacket,
    is_reply: bool,
    is_dropped_by_trace_table: bool,
) -> Outcome {
    if is_reply && packet.tcp_flags & RST != 0 {
        Outcome::Reset(packet.source)
    } else if is_reply {
        Outcome::Answered(packet.source, packet.output_interface)
    } else if is_dropped_by_trace_table {
        // The packet was not meant to go further, so no reply is expected.
        Outcome::Passed(packet.destination)
    } else {
        // The SYN goes on to the backend. The event of a reply will replace this outcome.
        Outcome::Unanswered
    }
}

//! The [`Family`] trait abstracts over IPv4 and IPv6, so that each stage is written once.

mod entries;
mod extensions;
mod v4;
mod v6;

use aya_ebpf::Global;
use aya_ebpf::programs::TcContext;
use kube_vip_common::address::Address;
use kube_vip_common::checksum::Sum;
use kube_vip_common::filter::Bit;
use kube_vip_common::growth::Group;
use kube_vip_common::hash::FlowHash;
use kube_vip_common::node::{Hop, Node};
use kube_vip_common::stray::Stray;

use crate::frame::{Cursor, MacPair, Wire};
use crate::hook::{Frame, Hook};
use crate::maps::FlowTable;

pub use self::entries::{NatEntry, Record};
pub use self::v4::V4;
pub use self::v6::{Ipv6Address, V6};

/// Set to 0 by the agent at load time if there is no IPv6 VIP.
#[unsafe(no_mangle)]
static HAS_IPV6: Global<u8> = Global::new(1);

/// Whether IPv6 is enabled. This is a load-time constant, so the verifier prunes the disabled code.
///
/// Every path to a global function for IPv6 must test this. Without IPv6, the agent links such a call to the function's
/// IPv4 twin (`kube-vip-base/src/ipv6_stages.rs`).
#[inline(always)]
pub(crate) fn has_v6() -> bool {
    HAS_IPV6.load() != 0
}

/// IP protocol numbers.
pub mod protocol {
    /// RFC 792.
    pub const ICMP: u8 = 1;
    /// RFC 2003.
    pub const IPV4: u8 = 4;
    /// RFC 9293.
    pub const TCP: u8 = 6;
    /// RFC 768.
    pub const UDP: u8 = 17;
    /// RFC 2473.
    pub const IPV6: u8 = 41;
    /// RFC 4443.
    pub const ICMPV6: u8 = 58;
    /// RFC 9260.
    pub const SCTP: u8 = 132;
}

/// Source and destination ports with the protocol.
#[derive(Clone, Copy)]
pub struct Ports {
    /// Source port, host order.
    pub source: u16,
    /// Destination port, host order.
    pub destination: u16,
    /// IP protocol number.
    pub protocol: u8,
}

impl Ports {
    /// Swaps source and destination.
    #[inline(always)]
    #[must_use]
    pub fn reversed(self) -> Self {
        Self { source: self.destination, destination: self.source, ..self }
    }

    /// The last word of a flow key.
    #[inline(always)]
    fn word(self) -> u64 {
        join_u32(join_u16(self.source, self.destination), self.protocol.into())
    }

    /// Both ports in network byte order.
    #[inline(always)]
    pub(crate) fn in_network_order(self) -> u32 {
        join_u16(self.source.to_be(), self.destination.to_be())
    }

    /// The last word of a `FRONTENDS` key.
    #[inline(always)]
    pub fn frontend_word(self) -> u64 {
        join_u32(join_u16(self.destination, self.protocol.into()), 0)
    }
}

/// Encodes a sequence number as a non-zero word, leaving 0 for "none". An `Option` would take two registers, one of
/// them sometimes uninitialised.
#[inline(always)]
pub const fn encode_sequence(number: u32) -> u64 {
    1 << 32 | number as u64
}

/// Combines two 32-bit words into the 64-bit word that has `first` at the lower memory address.
#[inline(always)]
fn join_u32(first: u32, second: u32) -> u64 {
    // Building the word from bytes would cost a mask and an `or` for each byte.
    let first = u64::from(first);
    let second = u64::from(second);
    if cfg!(target_endian = "little") { first | second << 32 } else { first << 32 | second }
}

/// Combines two 16-bit words into the 32-bit word that has `first` at the lower memory address.
#[inline(always)]
pub(crate) fn join_u16(first: u16, second: u16) -> u32 {
    let first = u32::from(first);
    let second = u32::from(second);
    if cfg!(target_endian = "little") { first | second << 16 } else { first << 16 | second }
}

/// One direction of a NAT flow: the family-independent form of a `NAT4` or `NAT6` value.
#[derive(Clone, Copy)]
pub struct Translation<B> {
    /// Source to rewrite to.
    pub source: B,
    /// Destination to rewrite to.
    pub destination: B,
    /// Ports to rewrite to, and the protocol.
    pub ports: Ports,
    /// Index into `BACKENDS`.
    pub backend: u32,
    /// Whether this is the reply direction.
    pub reply: bool,
    pub link: Link,
    pub tracking: NatState,
}

/// The next hop of a NAT flow.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Link {
    /// Egress interface; 0 while unknown.
    pub ifindex: u32,
    /// Next-hop and source MAC addresses.
    pub addresses: MacPair,
}

impl Link {
    pub const UNKNOWN: Self = Self { ifindex: 0, addresses: [0; 3] };
}

/// The connection-tracking state of a NAT flow.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct NatState {
    /// See [`kube_vip_common::nat`].
    pub state: u16,
    /// Time of the last packet, in `CLOCK` seconds.
    pub seen: u32,
}

/// The kind of payload that follows the IP header.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Payload {
    /// An unfragmented packet of this protocol, whose header is at the cursor.
    Protocol(u8),
    /// The first fragment of a packet of this protocol, whose header is at the cursor.
    FirstFragment(u8),
    /// A fragment without a transport header.
    LaterFragment,
    /// A truncated or inconsistent header.
    Malformed,
}

impl Payload {
    /// The protocol whose header is at the cursor.
    #[inline(always)]
    pub fn protocol(self) -> Option<u8> {
        match self {
            Self::Protocol(protocol) | Self::FirstFragment(protocol) => Some(protocol),
            _ => None,
        }
    }
}

/// A [`Payload`] packed into one word that can be spilled to the stack. LLVM leaves the enum's unused protocol byte
/// uninitialised, and kernels before 6.3 reject reads of uninitialised stack.
#[derive(Clone, Copy)]
pub struct PackedPayload(u32);

impl PackedPayload {
    const FIRST: u32 = 1 << 8;
    const LATER: u32 = 2 << 8;
    const MALFORMED: u32 = 3 << 8;

    /// Unpacks the word, whose low byte is the protocol, and whose higher bits say what kind of payload it is.
    #[inline(always)]
    pub fn unpack(self) -> Payload {
        // Without `black_box`, LLVM could unpack the word earlier, and keep the enum on the stack. Older verifiers
        // reject its uninitialised byte.
        let number = core::hint::black_box(self.0);
        match number & !0xff {
            0 => Payload::Protocol(number as u8),
            Self::FIRST => Payload::FirstFragment(number as u8),
            Self::LATER => Payload::LaterFragment,
            _ => Payload::Malformed,
        }
    }
}

impl From<Payload> for PackedPayload {
    /// Packs the protocol into the low byte, and the kind of payload into the higher bits.
    #[inline(always)]
    fn from(payload: Payload) -> Self {
        Self(match payload {
            Payload::Protocol(protocol) => protocol.into(),
            Payload::FirstFragment(protocol) => Self::FIRST | u32::from(protocol),
            Payload::LaterFragment => Self::LATER,
            Payload::Malformed => Self::MALFORMED,
        })
    }
}

/// An IP version.
pub trait Family {
    /// The fixed part of the header.
    type Header: Wire + 'static;
    /// Bytes of an address.
    type Bytes: Copy + PartialEq;
    /// Key of the flow maps.
    type Tuple: 'static;
    /// Value of the flow maps.
    type FlowRecord: Record + 'static;
    /// Value of `NAT4` or `NAT6`.
    type Nat: NatEntry<Bytes = Self::Bytes> + 'static;

    /// Whether this is IPv4.
    const IS_V4: bool = Self::ICMP == protocol::ICMP;
    /// The tables of local flows.
    const FLOW_GROUP: Group = if Self::IS_V4 { Group::Flows4 } else { Group::Flows6 };
    /// The table of NAT flows.
    const NAT_GROUP: Group = if Self::IS_V4 { Group::Nat4 } else { Group::Nat6 };
    /// IP protocol number of ICMP or ICMPv6.
    const ICMP: u8;
    /// IP protocol number for encapsulating this IP version.
    const ENCAPSULATED: u8;

    fn source(ip: &Self::Header) -> Self::Bytes;
    fn destination(ip: &Self::Header) -> Self::Bytes;
    /// Protocol or next header.
    fn protocol(ip: &Self::Header) -> u8;
    /// TTL or hop limit.
    fn ttl(ip: &Self::Header) -> u8;
    /// Sets the TTL or hop limit and updates the IPv4 header checksum.
    fn set_ttl(ctx: impl Hook, ip: &mut Self::Header, ttl: u8);
    /// Sets the destination and updates the IPv4 header checksum.
    fn set_destination(ctx: impl Hook, ip: &mut Self::Header, destination: Self::Bytes);
    /// Sets the source and updates the IPv4 header checksum.
    fn set_source(ctx: impl Hook, ip: &mut Self::Header, source: Self::Bytes);
    /// Sets both addresses and the TTL. `change` is the checksum delta of the addresses.
    fn translate(
        ctx: impl Hook,
        ip: &mut Self::Header,
        source: Self::Bytes,
        destination: Self::Bytes,
        ttl: u8,
        change: Sum,
    );
    /// Swaps source and destination.
    fn swap_addresses(ip: &mut Self::Header);
    /// Writes a complete header for a payload of `length` bytes.
    fn write(
        ip: &mut Self::Header,
        source: Self::Bytes,
        destination: Self::Bytes,
        protocol: u8,
        length: u16,
    );
    /// The pseudo-header sum (RFC 9293 §3.1, RFC 8200 §8.1).
    fn pseudo(source: Self::Bytes, destination: Self::Bytes, protocol: u8, length: u16) -> Sum;
    /// Total packet length according to the header.
    fn total_length(ip: &Self::Header) -> u32;
    /// Whether errors and resets may be sent to this source (RFC 1122 §3.2.2, RFC 4443 §2.4).
    fn is_answerable(source: Self::Bytes) -> bool;
    /// Fast-path parser: skips IPv4 options and returns the next protocol. For fragments and extension headers the
    /// result is `None` or a number other than TCP and UDP.
    fn protocol_after_options<const W: bool>(
        ip: &Self::Header,
        cursor: &mut Cursor<'_, W>,
    ) -> Option<u8>;
    /// Like [`Self::protocol_after_options`], but `None` if there are IPv4 options.
    fn protocol_if_no_options(ip: &Self::Header) -> Option<u8>;
    /// Skips options or extension headers and classifies the payload.
    fn skip_to_payload<const W: bool>(
        frame: impl Frame,
        ip: &Self::Header,
        cursor: &mut Cursor<'_, W>,
    ) -> Payload;

    /// Whether a local UDP socket is connected to the packet's sender.
    fn has_connected_socket(ctx: impl Hook, ip: &Self::Header, ports: Ports) -> bool;

    /// Whether packets with this tuple belong to a connected TCP or UDP socket of this host.
    fn has_connection(ctx: impl Hook, arriving: &Self::Tuple) -> bool;

    /// Whether this ICMP type is an error that quotes a packet.
    fn is_error(kind: u8) -> bool;
    /// The ICMP checksum delta for changing an address in the outer or quoted header.
    fn icmp_checksum_delta(old: Self::Bytes, new: Self::Bytes) -> Sum;

    /// Converts an address to its map representation.
    fn address(bytes: Self::Bytes) -> Address;
    /// Key of `FRONTENDS`, in words.
    fn frontend_key(destination: Self::Bytes, ports: Ports) -> [u64; 3];
    /// Key of `FRAGS`, in words.
    fn fragment_key(
        source: Self::Bytes,
        destination: Self::Bytes,
        id: u32,
        direction: u32,
    ) -> [u64; 5];
    /// Converts an address from its map representation.
    fn bytes(address: &Address) -> Self::Bytes;
    /// The address's bit in `FILTER`.
    fn filter_bit(bytes: Self::Bytes) -> Bit;
    /// This family's address of a node.
    fn node_address(node: &Node) -> Self::Bytes;
    /// Whether an address is in the node's Pod CIDR.
    fn is_pod_of(node: &Node, address: Self::Bytes) -> bool;
    /// This family's next hop to a node.
    fn hop(node: &Node) -> &Hop;
    /// The checksum delta for replacing `old` with `new`.
    fn checksum_delta(old: Self::Bytes, new: Self::Bytes) -> Sum;

    /// Hash of the client's address alone.
    fn hash_client(seed: u64, source: Self::Bytes) -> FlowHash;
    /// Hash of the whole tuple.
    fn hash_flow(
        seed: u64,
        source: Self::Bytes,
        destination: Self::Bytes,
        ports: Ports,
    ) -> FlowHash;

    /// Key of the flow maps.
    fn tuple(source: Self::Bytes, destination: Self::Bytes, ports: Ports) -> Self::Tuple;
    /// Source, destination and ports of a key of the flow maps.
    fn tuple_parts(tuple: &Self::Tuple) -> (Self::Bytes, Self::Bytes, Ports);
    /// Value of the flow maps.
    fn new_record(address: Self::Bytes, port: u16, backend: u32) -> Self::FlowRecord;
    /// Address, port and backend of a value of the flow maps.
    fn record_parts(endpoint: &Self::FlowRecord) -> (Self::Bytes, u16, u32);

    /// The tuple itself, if this is IPv4.
    #[inline(always)]
    fn as_ipv4(_: &Self::Tuple) -> Option<&kube_vip_common::flow::Tuple4> {
        None
    }
    /// `FLOWS4` or `FLOWS6`.
    fn flows() -> &'static Records<Self>;
    /// `REVERSE4` or `REVERSE6`.
    fn replies() -> &'static Records<Self>;
    /// `HALF4` or `HALF6`.
    fn half_open_table() -> &'static Records<Self>;
    /// `STRAYS4` or `STRAYS6`: the connections that peers have reported as their own.
    fn peer_reports() -> &'static FlowTable<Self::Tuple, Stray>;

    /// Looks up `NAT4` or `NAT6`.
    fn nat_entry(tuple: &Self::Tuple) -> Option<&'static Self::Nat>;
    /// Whether the NAT entry for `tuple` exists and is the reverse of `flow`.
    fn nat_is_reverse(tuple: &Self::Tuple, flow: &Self::Tuple) -> bool;
    /// The state of a NAT entry.
    fn nat_state(tuple: &Self::Tuple) -> Option<NatState>;
    /// The key of a NAT entry's opposite direction.
    fn nat_opposite_key(tuple: &Self::Tuple) -> Option<Self::Tuple>;
    /// Builds a NAT map value.
    fn nat_value(to: &Translation<Self::Bytes>) -> Self::Nat;
    /// Inserts a NAT entry. Returns false if it exists or the insert fails.
    fn nat_insert(tuple: &Self::Tuple, value: &Self::Nat) -> bool;
    /// Updates a NAT entry's state, and its next hop unless `link` is unknown.
    fn nat_update(tuple: &Self::Tuple, tracking: NatState, link: Link);
    /// Deletes one direction of a NAT flow.
    fn nat_remove(tuple: &Self::Tuple) -> bool;
    /// Notifies the agent that a NAT entry changed. Returns false if the ring buffer is full.
    fn nat_notify(tuple: &Self::Tuple) -> bool;

    /// Updates the L4 checksum at `checksum_offset` for a changed pseudo-header address.
    fn replace_in_pseudo(
        ctx: &TcContext,
        checksum_offset: usize,
        old: Self::Bytes,
        new: Self::Bytes,
        is_udp: bool,
    ) -> Result<(), i64>;
    /// Updates the ICMP or ICMPv6 checksum at `checksum_offset` for a changed outer or quoted address.
    fn update_icmp_checksum(
        ctx: &TcContext,
        checksum_offset: usize,
        old: Self::Bytes,
        new: Self::Bytes,
    ) -> Result<(), i64>;
    /// Changes the source in the IP header at `ip_offset`, and its checksum.
    fn replace_source(
        ctx: &TcContext,
        ip_offset: usize,
        old: Self::Bytes,
        new: Self::Bytes,
    ) -> Result<(), i64>;
    /// Like [`replace_source`](Self::replace_source) in one helper call; `ip` must still be a valid packet pointer.
    fn store_source(
        ctx: &TcContext,
        ip_offset: usize,
        ip: &Self::Header,
        new: Self::Bytes,
    ) -> Result<(), i64>;
    /// Like [`store_source`](Self::store_source) for a [plain](crate::plain) packet, whose transport header is
    /// replaced in the same call.
    fn store_source_and_transport(
        ctx: &TcContext,
        ip: &Self::Header,
        new: Self::Bytes,
        transport: [u32; 5],
    ) -> Result<(), i64>;
    /// Changes the destination in the IP header at `ip_offset`, and its checksum.
    fn replace_destination(
        ctx: &TcContext,
        ip_offset: usize,
        old: Self::Bytes,
        new: Self::Bytes,
    ) -> Result<(), i64>;
}

/// A flow table.
pub type Records<F> = FlowTable<<F as Family>::Tuple, <F as Family>::FlowRecord>;

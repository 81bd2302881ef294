//! IPv4 (RFC 791).

use core::mem::offset_of;

use aya_ebpf::programs::TcContext;
use kube_vip_common::address::Address;
use kube_vip_common::checksum::Sum;
use kube_vip_common::filter::Bit;
use kube_vip_common::flow::{Endpoint4, Tuple4};
use kube_vip_common::hash::{self, FlowHash};
use kube_vip_common::mark::DEFAULT_TTL;
use kube_vip_common::nat::{Nat4, REPLY};
use kube_vip_common::node::{Hop, Node};
use kube_vip_common::stray::Stray;
use network_types::eth::EthHdr;
use network_types::ip::Ipv4Hdr;

use super::{Family, Link, NatState, Payload, Ports, Records, Translation, protocol};
use crate::frame::{Cursor, Key as _};
use crate::helpers;
use crate::hook::{Frame, Hook};
use crate::maps::{
    self, Entries as _, FLOWS4_REF, HALF4_REF, NAT_CHANGES4, NAT4_REF, REVERSE4_REF, STRAYS4_REF,
};

/// IPv4 (RFC 791).
pub struct V4;

/// Mask of the More Fragments flag and the fragment offset (RFC 791 §3.1).
const FRAGMENT_MASK: [u8; 2] = [0x3f, 0xff];
/// More fragments, no offset.
const MORE_FRAGMENTS: [u8; 2] = [0x20, 0];

/// The size of `struct bpf_sock_tuple` for IPv4: two addresses and two ports.
const SOCKET_TUPLE_BYTES: u32 = 12;

/// Moves the cursor past any IPv4 options, and returns the payload's protocol and whether it is a fragment.
#[inline(always)]
fn classify_payload<const W: bool>(ip: &Ipv4Hdr, cursor: &mut Cursor<'_, W>) -> Payload {
    // A header without options has five words of four bytes.
    let header_words = usize::from(ip.vihl & 0xf);
    if header_words < 5 {
        return Payload::Malformed;
    }
    // Options are not validated.
    cursor.skip((header_words - 5) * 4);

    // `FRAGMENT_MASK` masks the More Fragments flag and the offset. A first fragment has the flag and no offset.
    match u16::from_ne_bytes(ip.frags) & u16::from_ne_bytes(FRAGMENT_MASK) {
        0 => Payload::Protocol(ip.proto),
        more if more == u16::from_ne_bytes(MORE_FRAGMENTS) => Payload::FirstFragment(ip.proto),
        _ => Payload::LaterFragment,
    }
}

/// Concatenates two addresses in memory order.
#[inline(always)]
fn join_addresses([a, b, c, d]: [u8; 4], [e, f, g, h]: [u8; 4]) -> u64 {
    u64::from_ne_bytes([a, b, c, d, e, f, g, h])
}

impl Family for V4 {
    type Header = Ipv4Hdr;
    type Bytes = [u8; 4];
    type Tuple = Tuple4;
    type FlowRecord = Endpoint4;
    type Nat = Nat4;

    const ICMP: u8 = protocol::ICMP;
    const ENCAPSULATED: u8 = protocol::IPV4;

    #[inline(always)]
    fn source(ip: &Ipv4Hdr) -> [u8; 4] {
        ip.src_addr
    }

    #[inline(always)]
    fn destination(ip: &Ipv4Hdr) -> [u8; 4] {
        ip.dst_addr
    }

    #[inline(always)]
    fn protocol(ip: &Ipv4Hdr) -> u8 {
        ip.proto
    }

    #[inline(always)]
    fn ttl(ip: &Ipv4Hdr) -> u8 {
        ip.ttl
    }

    #[inline(always)]
    fn set_ttl(_: impl Hook, ip: &mut Ipv4Hdr, ttl: u8) {
        // The TTL is the first byte of its 16-bit word.
        let old = u16::from_ne_bytes([ip.ttl, 0]);
        let new = u16::from_ne_bytes([ttl, 0]);
        let change = Sum::default().remove(old.into()).add(new.into());
        ip.check = change.update(u16::from_ne_bytes(ip.check)).to_ne_bytes();
        ip.ttl = ttl;
    }

    #[inline(always)]
    fn set_destination(_: impl Hook, ip: &mut Ipv4Hdr, destination: [u8; 4]) {
        let change = Self::checksum_delta(ip.dst_addr, destination);
        ip.check = change.update(u16::from_ne_bytes(ip.check)).to_ne_bytes();
        ip.dst_addr = destination;
    }

    #[inline(always)]
    fn set_source(_: impl Hook, ip: &mut Ipv4Hdr, source: [u8; 4]) {
        let change = Self::checksum_delta(ip.src_addr, source);
        ip.check = change.update(u16::from_ne_bytes(ip.check)).to_ne_bytes();
        ip.src_addr = source;
    }

    /// Sets both addresses and the TTL, and updates the header checksum for NAT. `change` is the checksum delta of the
    /// addresses.
    #[inline(always)]
    fn translate(
        _: impl Hook,
        ip: &mut Ipv4Hdr,
        source: [u8; 4],
        destination: [u8; 4],
        ttl: u8,
        change: Sum,
    ) {
        // The checksum sums 16-bit words, and the TTL shares its word with the protocol.
        let old = u16::from_ne_bytes([ip.ttl, ip.proto]);
        let new = u16::from_ne_bytes([ttl, ip.proto]);
        let change = change.remove(old.into()).add(new.into());
        ip.check = change.update(u16::from_ne_bytes(ip.check)).to_ne_bytes();

        ip.ttl = ttl;
        ip.src_addr = source;
        ip.dst_addr = destination;
    }

    #[inline(always)]
    fn swap_addresses(ip: &mut Ipv4Hdr) {
        (ip.src_addr, ip.dst_addr) = (ip.dst_addr, ip.src_addr);
    }

    /// Writes a complete IPv4 header for a payload of `length` bytes.
    #[inline(always)]
    fn write(ip: &mut Ipv4Hdr, source: [u8; 4], destination: [u8; 4], protocol: u8, length: u16) {
        /// Version 4, and a header of five words.
        const VERSION_AND_IHL: u8 = 0x45;
        /// With this flag, the identification may be 0 (RFC 6864).
        const DONT_FRAGMENT: u8 = 0x40;

        let [length_high, length_low] = (length + size_of::<Ipv4Hdr>() as u16).to_be_bytes();

        // Sum the header's five words, with a checksum field of 0.
        let version_and_length = [VERSION_AND_IHL, 0, length_high, length_low];
        let id_and_flags = [0, 0, DONT_FRAGMENT, 0];
        let ttl_and_protocol = [DEFAULT_TTL, protocol, 0, 0];
        let sum = [version_and_length, id_and_flags, ttl_and_protocol, source, destination]
            .into_iter()
            .fold(Sum::default(), |sum, word| sum.add(u32::from_ne_bytes(word)));

        *ip = Ipv4Hdr {
            vihl: VERSION_AND_IHL,
            tos: 0,
            tot_len: [length_high, length_low],
            id: [0, 0],
            frags: [DONT_FRAGMENT, 0],
            ttl: DEFAULT_TTL,
            proto: protocol,
            check: sum.checksum().to_ne_bytes(),
            src_addr: source,
            dst_addr: destination,
        };
    }

    /// Returns the one's complement sum of the pseudo-header, for a transport segment of `length` bytes.
    #[inline(always)]
    fn pseudo(source: [u8; 4], destination: [u8; 4], protocol: u8, length: u16) -> Sum {
        let [high, low] = length.to_be_bytes();
        Sum::default()
            .add(u32::from_ne_bytes(source))
            .add(u32::from_ne_bytes(destination))
            .add(u32::from_ne_bytes([0, protocol, high, low]))
    }

    #[inline(always)]
    fn total_length(ip: &Ipv4Hdr) -> u32 {
        u16::from_be_bytes(ip.tot_len).into()
    }

    #[inline(always)]
    fn is_answerable([first, ..]: [u8; 4]) -> bool {
        // Not "this network", not loopback, not multicast, reserved or broadcast (RFC 1122 §3.2.1.3).
        first != 0 && first != 127 && first < 224
    }

    /// Skips any options and returns the protocol, or `None` for a fragment or a malformed header.
    #[inline(always)]
    fn protocol_after_options<const W: bool>(
        ip: &Ipv4Hdr,
        cursor: &mut Cursor<'_, W>,
    ) -> Option<u8> {
        match classify_payload(ip, cursor) {
            Payload::Protocol(protocol) => Some(protocol),
            _ => None,
        }
    }

    /// Returns the payload's protocol, or `None` if the packet has options or is a fragment.
    #[inline(always)]
    fn protocol_if_no_options(ip: &Ipv4Hdr) -> Option<u8> {
        let is_unfragmented = u16::from_ne_bytes(ip.frags) & u16::from_ne_bytes(FRAGMENT_MASK) == 0;
        // The low four bits are the header's length in words, which is 5 without options.
        (ip.vihl & 0xf == 5 && is_unfragmented).then_some(ip.proto)
    }

    /// Skips any options, classifies the payload, and stores the packet's fragment id in the cursor.
    #[inline(always)]
    fn skip_to_payload<const W: bool>(
        _: impl Frame,
        ip: &Ipv4Hdr,
        cursor: &mut Cursor<'_, W>,
    ) -> Payload {
        // Identification and protocol distinguish fragmented packets between two addresses (RFC 791 §3.2).
        let [high, low] = ip.id;
        cursor.fragment = u32::from_ne_bytes([high, low, ip.proto, 0]);
        classify_payload(ip, cursor)
    }

    /// Whether a local UDP socket is connected to the packet's sender. The lookup takes a `struct bpf_sock_tuple`: both
    /// addresses, followed by both ports.
    #[inline(always)]
    fn has_connected_socket(ctx: impl Hook, ip: &Ipv4Hdr, ports: Ports) -> bool {
        let tuple = [
            join_addresses(ip.src_addr, ip.dst_addr),
            super::join_u32(ports.in_network_order(), 0),
        ];
        helpers::has_connected_socket(ctx, &tuple, SOCKET_TUPLE_BYTES)
    }

    /// Whether packets that arrive with this tuple belong to a connected TCP or UDP socket of this host. The lookup
    /// takes a `struct bpf_sock_tuple`: both addresses, followed by both ports.
    #[inline(always)]
    fn has_connection(ctx: impl Hook, arriving: &Tuple4) -> bool {
        let (source, destination, ports) = Self::tuple_parts(arriving);
        // The 0 only pads the tuple to whole words.
        let tuple =
            [join_addresses(source, destination), super::join_u32(ports.in_network_order(), 0)];
        helpers::has_connection(ctx, &tuple, SOCKET_TUPLE_BYTES, ports.protocol)
    }

    #[inline(always)]
    fn is_error(kind: u8) -> bool {
        // Unreachable, time exceeded, parameter problem (RFC 792).
        matches!(kind, 3 | 11 | 12)
    }

    /// Returns how the ICMP checksum changes when an address in the outer or the quoted IP header is replaced: not at
    /// all.
    #[inline(always)]
    fn icmp_checksum_delta(_: [u8; 4], _: [u8; 4]) -> Sum {
        // A quoted address and its header's checksum change by opposite amounts, and ICMP has no pseudo-header.
        Sum::default()
    }

    #[inline(always)]
    fn address(bytes: [u8; 4]) -> Address {
        Address::from_v4(bytes)
    }

    /// Builds the `FRONTENDS` key as three words: the IPv4-mapped address (`::ffff:a.b.c.d`), then port and protocol.
    #[inline(always)]
    fn frontend_key(destination: [u8; 4], ports: Ports) -> [u64; 3] {
        let mapped_prefix = super::join_u16(0, 0xffff);
        let address_low = super::join_u32(mapped_prefix, u32::from_ne_bytes(destination));
        [0, address_low, ports.frontend_word()]
    }

    /// Builds the `FRAGS` key as five words: two for each IPv4-mapped address, and one for `id` and `direction`.
    #[inline(always)]
    fn fragment_key(source: [u8; 4], destination: [u8; 4], id: u32, direction: u32) -> [u64; 5] {
        let word = |[a, b, c, d]: [u8; 4]| u64::from_ne_bytes([0, 0, 0xff, 0xff, a, b, c, d]);
        [0, word(source), 0, word(destination), super::join_u32(id, direction)]
    }

    #[inline(always)]
    fn bytes(address: &Address) -> [u8; 4] {
        address.v4()
    }

    #[inline(always)]
    fn filter_bit(bytes: [u8; 4]) -> Bit {
        Bit::of_v4(u32::from_ne_bytes(bytes))
    }

    #[inline(always)]
    fn node_address(node: &Node) -> [u8; 4] {
        // The field stores the address IPv4-mapped, in 16 bytes.
        node.v4.v4()
    }

    /// Whether `address` is in the node's Pod CIDR.
    #[inline(always)]
    fn is_pod_of(node: &Node, address: [u8; 4]) -> bool {
        let [address, network, mask] =
            [address, node.pods4.network, node.pods4.mask].map(u32::from_ne_bytes);
        address & mask == network
    }

    #[inline(always)]
    fn hop(node: &Node) -> &Hop {
        &node.hop4
    }

    #[inline(always)]
    fn checksum_delta(old: [u8; 4], new: [u8; 4]) -> Sum {
        Sum::default().remove(u32::from_ne_bytes(old)).add(u32::from_ne_bytes(new))
    }

    #[inline(always)]
    fn hash_client(seed: u64, source: [u8; 4]) -> FlowHash {
        FlowHash::new(seed).mix(u32::from_be_bytes(source).into())
    }

    /// Hashes the 5-tuple. All hosts must compute the same value, because it selects the backend.
    #[inline(always)]
    fn hash_flow(seed: u64, source: [u8; 4], destination: [u8; 4], ports: Ports) -> FlowHash {
        FlowHash::new(seed)
            .mix(hash::addresses4(u32::from_be_bytes(source), u32::from_be_bytes(destination)))
            .mix(hash::ports(ports.source, ports.destination, ports.protocol))
    }

    #[inline(always)]
    fn tuple(source: [u8; 4], destination: [u8; 4], p: Ports) -> Tuple4 {
        let source = u32::from_ne_bytes(source);
        let destination = u32::from_ne_bytes(destination);
        Tuple4::from_words([super::join_u32(source, destination), p.word()])
    }

    #[inline(always)]
    fn tuple_parts(tuple: &Tuple4) -> ([u8; 4], [u8; 4], Ports) {
        let ports = Ports {
            source: tuple.source_port,
            destination: tuple.destination_port,
            protocol: tuple.protocol as u8,
        };
        (tuple.source, tuple.destination, ports)
    }

    /// Builds a flow record that rewrites packets to `address` and `port`. Whole words keep the stack access aligned.
    #[inline(always)]
    fn new_record(address: [u8; 4], port: u16, backend: u32) -> Endpoint4 {
        // The three words hold: address, port and flags; backend id and client port; timestamp. The zeros are initial
        // values and padding.
        let first = super::join_u32(u32::from_ne_bytes(address), super::join_u16(port, 0));
        Endpoint4::from_words([first, super::join_u32(backend, 0), 0])
    }

    /// Returns the address, the port and the backend id in a flow record.
    #[inline(always)]
    fn record_parts(endpoint: &Endpoint4) -> ([u8; 4], u16, u32) {
        (endpoint.address, endpoint.port, endpoint.backend)
    }

    #[inline(always)]
    fn as_ipv4(tuple: &Tuple4) -> Option<&Tuple4> {
        Some(tuple)
    }

    #[inline(always)]
    fn flows() -> &'static Records<Self> {
        &FLOWS4_REF
    }

    #[inline(always)]
    fn replies() -> &'static Records<Self> {
        &REVERSE4_REF
    }

    #[inline(always)]
    fn half_open_table() -> &'static Records<Self> {
        &HALF4_REF
    }

    /// Returns the table of connections that peers have reported as their own.
    #[inline(always)]
    fn peer_reports() -> &'static maps::FlowTable<Tuple4, Stray> {
        &STRAYS4_REF
    }

    #[inline(always)]
    fn nat_entry(tuple: &Tuple4) -> Option<&'static Nat4> {
        // Wrapping the value again turns the mutable reference into a shared one.
        Some(maps::get_inlined(&NAT4_REF, tuple)?)
    }

    /// Whether a NAT entry for `tuple` exists and is the opposite direction of `flow`: it rewrites packets to `flow`
    /// with source and destination swapped.
    #[inline(always)]
    fn nat_is_reverse(tuple: &Tuple4, flow: &Tuple4) -> bool {
        let Some(nat) = Self::nat_entry(tuple) else { return false };

        (nat.source_port, nat.destination_port) == (flow.destination_port, flow.source_port)
            && (nat.source, nat.destination) == (flow.destination, flow.source)
    }

    #[inline(always)]
    fn nat_state(tuple: &Tuple4) -> Option<NatState> {
        maps::read(&NAT4_REF, tuple, |nat| NatState { state: nat.state, seen: nat.seen })
    }

    /// Returns the key of a NAT entry's opposite direction, which is the rewritten tuple with source and destination
    /// swapped.
    #[inline(always)]
    fn nat_opposite_key(tuple: &Tuple4) -> Option<Tuple4> {
        maps::read(&NAT4_REF, tuple, |nat| {
            let ports = Ports {
                source: nat.destination_port,
                destination: nat.source_port,
                protocol: tuple.protocol as u8,
            };
            Self::tuple(nat.destination, nat.source, ports)
        })
    }

    /// Converts one direction of a NAT flow to a value of the `NAT4` map.
    #[inline(always)]
    fn nat_value(translation: &Translation<[u8; 4]>) -> Nat4 {
        Nat4 {
            source: translation.source,
            destination: translation.destination,
            source_port: translation.ports.source,
            destination_port: translation.ports.destination,
            backend: translation.backend,
            seen: translation.tracking.seen,
            ifindex: translation.link.ifindex,
            link: translation.link.addresses,
            state: translation.tracking.state,
            flags: if translation.reply { REPLY } else { 0 },
        }
    }

    #[inline(always)]
    fn nat_insert(tuple: &Tuple4, value: &Nat4) -> bool {
        NAT4_REF.insert(tuple, value, maps::NO_EXIST).is_ok()
    }

    /// Updates a NAT entry's connection state and timestamp. Also replaces its next hop, unless `link` is unknown
    /// (interface index 0).
    #[inline(always)]
    fn nat_update(tuple: &Tuple4, tracking: NatState, link: Link) {
        if let Some(nat) = maps::get_inlined(&NAT4_REF, tuple) {
            nat.state = tracking.state;
            nat.seen = tracking.seen;
            if link.ifindex != 0 {
                nat.ifindex = link.ifindex;
                nat.link = link.addresses;
            }
        }
    }

    #[inline(always)]
    fn nat_remove(tuple: &Tuple4) -> bool {
        maps::remove_inlined(&NAT4_REF, tuple)
    }

    #[inline(always)]
    fn nat_notify(tuple: &Tuple4) -> bool {
        NAT_CHANGES4.output(tuple, 0).is_ok()
    }

    /// Updates the TCP or UDP checksum at `checksum_offset` for an address that changes in the pseudo-header.
    #[inline(always)]
    fn replace_in_pseudo(
        ctx: &TcContext,
        checksum_offset: usize,
        old: [u8; 4],
        new: [u8; 4],
        is_udp: bool,
    ) -> Result<(), i64> {
        helpers::replace_v4(ctx, checksum_offset, old, new, is_udp)
    }

    /// Does nothing, because replacing an IPv4 address in an ICMP error does not change the ICMP checksum.
    #[inline(always)]
    fn update_icmp_checksum(_: &TcContext, _: usize, _: [u8; 4], _: [u8; 4]) -> Result<(), i64> {
        // A quoted address and its header's checksum change by opposite amounts, and ICMP has no pseudo-header.
        Ok(())
    }

    #[inline(always)]
    fn replace_source(
        ctx: &TcContext,
        ip_offset: usize,
        old: [u8; 4],
        new: [u8; 4],
    ) -> Result<(), i64> {
        replace_address(ctx, ip_offset, offset_of!(Ipv4Hdr, src_addr), old, new)
    }

    /// Replaces the source address and the checksum of the IPv4 header at `ip_offset`, with a single helper call.
    #[inline(always)]
    fn store_source(
        ctx: &TcContext,
        ip_offset: usize,
        ip: &Ipv4Hdr,
        new: [u8; 4],
    ) -> Result<(), i64> {
        let check = Self::checksum_delta(ip.src_addr, new).update(u16::from_ne_bytes(ip.check));
        // TTL, protocol, checksum and source are adjacent in the header, so they are stored as one aligned word.
        let [check0, check1] = check.to_ne_bytes();
        let [src0, src1, src2, src3] = new;
        let word = u64::from_ne_bytes([ip.ttl, ip.proto, check0, check1, src0, src1, src2, src3]);
        ctx.store(ip_offset + offset_of!(Ipv4Hdr, ttl), &word, 0)
    }

    /// Replaces the source address and the first 20 bytes of the transport header with a single helper call. The packet
    /// must have no VLAN tags, and nothing between the two headers.
    #[inline(always)]
    fn store_source_and_transport(
        ctx: &TcContext,
        ip: &Ipv4Hdr,
        new_source: [u8; 4],
        transport: [u32; 5],
    ) -> Result<(), i64> {
        let check =
            Self::checksum_delta(ip.src_addr, new_source).update(u16::from_ne_bytes(ip.check));
        let ttl_protocol_check = super::join_u16(u16::from_ne_bytes([ip.ttl, ip.proto]), check);
        let [ports, word1, word2, word3, word4] = transport;

        // The store covers everything from the TTL to the end of the transport header.
        let words = [
            super::join_u32(ttl_protocol_check, u32::from_ne_bytes(new_source)),
            super::join_u32(u32::from_ne_bytes(ip.dst_addr), ports),
            super::join_u32(word1, word2),
            super::join_u32(word3, word4),
        ];
        ctx.store(size_of::<EthHdr>() + offset_of!(Ipv4Hdr, ttl), &words, 0)
    }

    /// Replaces the destination address of the IPv4 header at `ip_offset`, and updates its checksum.
    #[inline(always)]
    fn replace_destination(
        ctx: &TcContext,
        ip_offset: usize,
        old: [u8; 4],
        new: [u8; 4],
    ) -> Result<(), i64> {
        replace_address(ctx, ip_offset, offset_of!(Ipv4Hdr, dst_addr), old, new)
    }
}

/// Replaces the address at `field_offset` in the IPv4 header at `ip_offset`, and updates the header's checksum.
#[inline(always)]
fn replace_address(
    ctx: &TcContext,
    ip_offset: usize,
    field_offset: usize,
    old: [u8; 4],
    new: [u8; 4],
) -> Result<(), i64> {
    const ADDRESS_BYTES: u64 = 4;

    let from = u64::from(u32::from_ne_bytes(old));
    let to = u64::from(u32::from_ne_bytes(new));
    ctx.l3_csum_replace(ip_offset + offset_of!(Ipv4Hdr, check), from, to, ADDRESS_BYTES)?;
    ctx.store(ip_offset + field_offset, &new, 0)
}

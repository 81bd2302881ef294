//! IPv6 (RFC 8200).

use core::mem::offset_of;

use aya_ebpf::programs::TcContext;
use kube_vip_common::address::Address;
use kube_vip_common::checksum::Sum;
use kube_vip_common::filter::Bit;
use kube_vip_common::flow::{Endpoint6, Tuple6};
use kube_vip_common::hash::{self, FlowHash};
use kube_vip_common::mark::DEFAULT_TTL;
use kube_vip_common::nat::{Nat6, REPLY};
use kube_vip_common::node::{Hop, Node};
use kube_vip_common::stray::Stray;
use network_types::eth::EthHdr;
use network_types::ip::Ipv6Hdr;

use super::{Family, Link, NatState, Payload, Ports, Records, Translation, extensions, protocol};
use crate::frame::{self, Cursor, Key as _};
use crate::helpers;
use crate::hook::{Frame, Hook};
use crate::maps::{
    self, Entries as _, FLOWS6_REF, HALF6_REF, NAT_CHANGES6, NAT6_REF, REVERSE6_REF, STRAYS6_REF,
};

/// IPv6 (RFC 8200).
pub struct V6;

/// The size of `struct bpf_sock_tuple` for IPv6: two addresses and two ports.
const SOCKET_TUPLE_BYTES: u32 = 36;

/// An IPv6 address as two native-endian words. Sixteen separate bytes would each take a register or stack slot.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Ipv6Address {
    high: u64,
    low: u64,
}

impl Ipv6Address {
    #[inline(always)]
    pub fn from_octets(bytes: &[u8; 16]) -> Self {
        let [high, low] = frame::address_words(bytes);
        Self { high, low }
    }

    #[inline(always)]
    pub fn octets(self) -> [u8; 16] {
        frame::octets([self.high, self.low])
    }

    /// The address as four words, for checksums.
    #[inline(always)]
    pub fn checksum_words(self) -> [u32; 4] {
        let Self { high, low } = self;
        [high as u32, (high >> 32) as u32, low as u32, (low >> 32) as u32]
    }
}

impl Family for V6 {
    type Header = Ipv6Hdr;
    type Bytes = Ipv6Address;
    type Tuple = Tuple6;
    type FlowRecord = Endpoint6;
    type Nat = Nat6;

    const ICMP: u8 = protocol::ICMPV6;
    const ENCAPSULATED: u8 = protocol::IPV6;

    #[inline(always)]
    fn source(ip: &Ipv6Hdr) -> Ipv6Address {
        Ipv6Address::from_octets(&ip.src_addr)
    }

    #[inline(always)]
    fn destination(ip: &Ipv6Hdr) -> Ipv6Address {
        Ipv6Address::from_octets(&ip.dst_addr)
    }

    #[inline(always)]
    fn protocol(ip: &Ipv6Hdr) -> u8 {
        ip.next_hdr
    }

    #[inline(always)]
    fn ttl(ip: &Ipv6Hdr) -> u8 {
        ip.hop_limit
    }

    /// Sets the hop limit. IPv6 has no header checksum, but the kernel may hold a sum of the whole packet, which must
    /// follow the change.
    #[inline(always)]
    fn set_ttl(ctx: impl Hook, ip: &mut Ipv6Hdr, ttl: u8) {
        // The hop limit is the second byte of its 16-bit word.
        let old = u32::from(u16::from_ne_bytes([0, ip.hop_limit]));
        let new = u32::from(u16::from_ne_bytes([0, ttl]));
        ctx.update_packet_sum(Sum::default().remove(old).add(new));
        ip.hop_limit = ttl;
    }

    #[inline(always)]
    fn set_destination(ctx: impl Hook, ip: &mut Ipv6Hdr, destination: Ipv6Address) {
        ctx.update_packet_sum(Self::checksum_delta(Self::destination(ip), destination));
        ip.dst_addr = destination.octets();
    }

    #[inline(always)]
    fn set_source(ctx: impl Hook, ip: &mut Ipv6Hdr, source: Ipv6Address) {
        ctx.update_packet_sum(Self::checksum_delta(Self::source(ip), source));
        ip.src_addr = source.octets();
    }

    /// Sets both addresses and the hop limit for NAT. `change` is the checksum delta of the addresses.
    #[inline(always)]
    fn translate(
        ctx: impl Hook,
        ip: &mut Ipv6Hdr,
        source: Ipv6Address,
        destination: Ipv6Address,
        hop_limit: u8,
        change: Sum,
    ) {
        ctx.update_packet_sum(change);
        Self::set_ttl(ctx, ip, hop_limit);
        ip.src_addr = source.octets();
        ip.dst_addr = destination.octets();
    }

    #[inline(always)]
    fn swap_addresses(ip: &mut Ipv6Hdr) {
        (ip.src_addr, ip.dst_addr) = (ip.dst_addr, ip.src_addr);
    }

    /// Writes a complete IPv6 header for a payload of `length` bytes.
    #[inline(always)]
    fn write(
        ip: &mut Ipv6Hdr,
        source: Ipv6Address,
        destination: Ipv6Address,
        protocol: u8,
        length: u16,
    ) {
        *ip = Ipv6Hdr {
            // Version 6, with no traffic class or flow label.
            vcf: [0x60, 0, 0, 0],
            payload_len: length.to_be_bytes(),
            next_hdr: protocol,
            hop_limit: DEFAULT_TTL,
            src_addr: source.octets(),
            dst_addr: destination.octets(),
        };
    }

    /// Returns the one's complement sum of the pseudo-header, for a transport segment of `length` bytes.
    #[inline(always)]
    fn pseudo(source: Ipv6Address, destination: Ipv6Address, protocol: u8, length: u16) -> Sum {
        let [high, low] = length.to_be_bytes();
        // Each address is summed as four 32-bit words.
        let [a, b, c, d] = source.checksum_words();
        let [e, f, g, h] = destination.checksum_words();

        let addresses = Sum::default().add(a).add(b).add(c).add(d).add(e).add(f).add(g).add(h);
        addresses
            .add(u32::from_ne_bytes([0, 0, high, low]))
            .add(u32::from_ne_bytes([0, 0, 0, protocol]))
    }

    #[inline(always)]
    fn total_length(ip: &Ipv6Hdr) -> u32 {
        u32::from(u16::from_be_bytes(ip.payload_len)) + size_of::<Ipv6Hdr>() as u32
    }

    /// Whether errors and resets may be sent to `source`. It must not be a multicast, unspecified or loopback address.
    #[inline(always)]
    fn is_answerable(source: Ipv6Address) -> bool {
        // The shift extracts the first byte, which is 0xff for multicast. The other two addresses have a zero upper
        // half.
        source.high.to_be() >> 56 != 0xff && source.high != 0
    }

    /// Returns the Next Header field. IPv6 has no options to skip, and for an extension header the result is that
    /// header's type, which callers do not take for TCP or UDP.
    #[inline(always)]
    fn protocol_after_options<const W: bool>(ip: &Ipv6Hdr, _: &mut Cursor<'_, W>) -> Option<u8> {
        Some(ip.next_hdr)
    }

    #[inline(always)]
    fn protocol_if_no_options(ip: &Ipv6Hdr) -> Option<u8> {
        Some(ip.next_hdr)
    }

    #[inline(always)]
    fn skip_to_payload<const W: bool>(
        frame: impl Frame,
        ip: &Ipv6Hdr,
        cursor: &mut Cursor<'_, W>,
    ) -> Payload {
        extensions::skip(frame, ip.next_hdr, cursor)
    }

    /// Whether a local UDP socket is connected to the packet's sender. The lookup takes a `struct bpf_sock_tuple`: both
    /// addresses, followed by both ports.
    #[inline(always)]
    fn has_connected_socket(ctx: impl Hook, ip: &Ipv6Hdr, ports: Ports) -> bool {
        let from = Self::source(ip);
        let to = Self::destination(ip);
        let tuple =
            [from.high, from.low, to.high, to.low, super::join_u32(ports.in_network_order(), 0)];
        helpers::has_connected_socket(ctx, &tuple, SOCKET_TUPLE_BYTES)
    }

    /// Whether packets that arrive with this tuple belong to a connected TCP or UDP socket of this host. The lookup
    /// takes a `struct bpf_sock_tuple`: both addresses, followed by both ports.
    #[inline(always)]
    fn has_connection(ctx: impl Hook, arriving: &Tuple6) -> bool {
        let (from, to, ports) = Self::tuple_parts(arriving);
        let tuple =
            [from.high, from.low, to.high, to.low, super::join_u32(ports.in_network_order(), 0)];
        helpers::has_connection(ctx, &tuple, SOCKET_TUPLE_BYTES, ports.protocol)
    }

    #[inline(always)]
    fn is_error(kind: u8) -> bool {
        // Unreachable, packet too big, time exceeded, parameter problem (RFC 4443 §3).
        matches!(kind, 1..=4)
    }

    #[inline(always)]
    fn icmp_checksum_delta(old: Ipv6Address, new: Ipv6Address) -> Sum {
        // The checksum covers quoted addresses as payload, and outer addresses through the pseudo-header.
        Self::checksum_delta(old, new)
    }

    /// Converts an IPv6 address from its form in registers to the one that the maps store.
    #[inline(always)]
    fn address(address: Ipv6Address) -> Address {
        Address::from_v6(address.octets())
    }

    #[inline(always)]
    fn frontend_key(destination: Ipv6Address, ports: Ports) -> [u64; 3] {
        [destination.high, destination.low, ports.frontend_word()]
    }

    #[inline(always)]
    fn fragment_key(from: Ipv6Address, to: Ipv6Address, id: u32, direction: u32) -> [u64; 5] {
        [from.high, from.low, to.high, to.low, super::join_u32(id, direction)]
    }

    #[inline(always)]
    fn bytes(address: &Address) -> Ipv6Address {
        Ipv6Address::from_octets(&address.octets)
    }

    /// Hashes an address to its bit in `FILTER`, the bitmaps that preselect the packets for our addresses.
    #[inline(always)]
    fn filter_bit(address: Ipv6Address) -> Bit {
        Bit::of_v6(address.high, address.low)
    }

    #[inline(always)]
    fn node_address(node: &Node) -> Ipv6Address {
        Ipv6Address::from_octets(&node.v6.octets)
    }

    /// Whether `address` is in the node's Pod CIDR.
    #[inline(always)]
    fn is_pod_of(node: &Node, address: Ipv6Address) -> bool {
        let network = Ipv6Address::from_octets(&node.pods6.network.octets);
        let mask = Ipv6Address::from_octets(&node.pods6.mask.octets);
        address.high & mask.high == network.high && address.low & mask.low == network.low
    }

    #[inline(always)]
    fn hop(node: &Node) -> &Hop {
        &node.hop6
    }

    #[inline(always)]
    fn checksum_delta(old: Ipv6Address, new: Ipv6Address) -> Sum {
        let [a, b, c, d] = old.checksum_words();
        let [e, f, g, h] = new.checksum_words();
        Sum::default().remove(a).add(e).remove(b).add(f).remove(c).add(g).remove(d).add(h)
    }

    #[inline(always)]
    fn hash_client(seed: u64, source: Ipv6Address) -> FlowHash {
        FlowHash::new(seed).mix(source.high.to_be()).mix(source.low.to_be())
    }

    /// Hashes the 5-tuple. All hosts must compute the same value, because it selects the backend.
    #[inline(always)]
    fn hash_flow(
        seed: u64,
        source: Ipv6Address,
        destination: Ipv6Address,
        ports: Ports,
    ) -> FlowHash {
        // `to_be` gives hosts of either byte order the same numbers.
        let high = destination.high.to_be();
        let low = destination.low.to_be();
        let addresses_hash = Self::hash_client(seed, source).mix(high ^ low.rotate_left(32));
        addresses_hash.mix(hash::ports(ports.source, ports.destination, ports.protocol))
    }

    #[inline(always)]
    fn tuple(from: Ipv6Address, to: Ipv6Address, p: Ports) -> Tuple6 {
        Tuple6::from_words([from.high, from.low, to.high, to.low, p.word()])
    }

    #[inline(always)]
    fn tuple_parts(tuple: &Tuple6) -> (Ipv6Address, Ipv6Address, Ports) {
        let ports = Ports {
            source: tuple.source_port,
            destination: tuple.destination_port,
            protocol: tuple.protocol as u8,
        };
        (
            Ipv6Address::from_octets(&tuple.source),
            Ipv6Address::from_octets(&tuple.destination),
            ports,
        )
    }

    /// Builds a flow record that rewrites packets to `address` and `port`. Whole words keep the stack access aligned.
    #[inline(always)]
    fn new_record(address: Ipv6Address, port: u16, backend: u32) -> Endpoint6 {
        // The third word holds the port, the flags (0) and the backend id. The fourth has the client port and the
        // timestamp, which start as 0.
        let third = super::join_u32(super::join_u16(port, 0), backend);
        Endpoint6::from_words([address.high, address.low, third, 0])
    }

    /// Returns the address, the port and the backend id in a flow record.
    #[inline(always)]
    fn record_parts(endpoint: &Endpoint6) -> (Ipv6Address, u16, u32) {
        (Ipv6Address::from_octets(&endpoint.address), endpoint.port, endpoint.backend)
    }

    #[inline(always)]
    fn flows() -> &'static Records<Self> {
        &FLOWS6_REF
    }

    #[inline(always)]
    fn replies() -> &'static Records<Self> {
        &REVERSE6_REF
    }

    #[inline(always)]
    fn half_open_table() -> &'static Records<Self> {
        &HALF6_REF
    }

    /// Returns the table of connections that peers have reported as their own.
    #[inline(always)]
    fn peer_reports() -> &'static maps::FlowTable<Tuple6, Stray> {
        &STRAYS6_REF
    }

    #[inline(always)]
    fn nat_entry(tuple: &Tuple6) -> Option<&'static Nat6> {
        // Wrapping the value again turns the mutable reference into a shared one.
        Some(maps::get_inlined(&NAT6_REF, tuple)?)
    }

    /// Whether a NAT entry for `tuple` exists and is the opposite direction of `flow`. The source that it writes must
    /// be the destination of `flow`, and the other way round, for both ports and addresses.
    #[inline(always)]
    fn nat_is_reverse(tuple: &Tuple6, flow: &Tuple6) -> bool {
        let Some(nat) = Self::nat_entry(tuple) else { return false };

        (nat.source_port, nat.destination_port) == (flow.destination_port, flow.source_port)
            && (Ipv6Address::from_octets(&nat.source), Ipv6Address::from_octets(&nat.destination))
                == (
                    Ipv6Address::from_octets(&flow.destination),
                    Ipv6Address::from_octets(&flow.source),
                )
    }

    #[inline(always)]
    fn nat_state(tuple: &Tuple6) -> Option<NatState> {
        maps::read(&NAT6_REF, tuple, |nat| NatState { state: nat.state, seen: nat.seen })
    }

    /// Returns the key of a NAT entry's opposite direction, which is the rewritten tuple with source and destination
    /// swapped.
    #[inline(always)]
    fn nat_opposite_key(tuple: &Tuple6) -> Option<Tuple6> {
        maps::read(&NAT6_REF, tuple, |nat| {
            let ports = Ports {
                source: nat.destination_port,
                destination: nat.source_port,
                protocol: tuple.protocol as u8,
            };
            Self::tuple(
                Ipv6Address::from_octets(&nat.destination),
                Ipv6Address::from_octets(&nat.source),
                ports,
            )
        })
    }

    /// Converts one direction of a NAT flow to a value of the `NAT6` map.
    #[inline(always)]
    fn nat_value(translation: &Translation<Ipv6Address>) -> Nat6 {
        Nat6 {
            source: translation.source.octets(),
            destination: translation.destination.octets(),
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
    fn nat_insert(tuple: &Tuple6, value: &Nat6) -> bool {
        NAT6_REF.insert(tuple, value, maps::NO_EXIST).is_ok()
    }

    /// Updates a NAT entry's connection state and timestamp. Also replaces its next hop, unless `link` is unknown
    /// (interface index 0).
    #[inline(always)]
    fn nat_update(tuple: &Tuple6, tracking: NatState, link: Link) {
        if let Some(nat) = maps::get_inlined(&NAT6_REF, tuple) {
            nat.state = tracking.state;
            nat.seen = tracking.seen;
            if link.ifindex != 0 {
                nat.ifindex = link.ifindex;
                nat.link = link.addresses;
            }
        }
    }

    #[inline(always)]
    fn nat_remove(tuple: &Tuple6) -> bool {
        maps::remove_inlined(&NAT6_REF, tuple)
    }

    #[inline(always)]
    fn nat_notify(tuple: &Tuple6) -> bool {
        NAT_CHANGES6.output(tuple, 0).is_ok()
    }

    /// Updates the TCP or UDP checksum at `checksum_offset` for an address that changes in the pseudo-header.
    #[inline(always)]
    fn replace_in_pseudo(
        ctx: &TcContext,
        checksum_offset: usize,
        old: Ipv6Address,
        new: Ipv6Address,
        is_udp: bool,
    ) -> Result<(), i64> {
        helpers::update_l4_checksum(ctx, checksum_offset, Self::checksum_delta(old, new), is_udp)
    }

    /// Updates the ICMPv6 checksum at `checksum_offset` for an address that changes in the outer or the quoted header.
    #[inline(always)]
    fn update_icmp_checksum(
        ctx: &TcContext,
        checksum_offset: usize,
        old: Ipv6Address,
        new: Ipv6Address,
    ) -> Result<(), i64> {
        const NOT_UDP: bool = false;

        helpers::update_l4_checksum(ctx, checksum_offset, Self::checksum_delta(old, new), NOT_UDP)
    }

    #[inline(always)]
    fn replace_source(
        ctx: &TcContext,
        ip_offset: usize,
        _: Ipv6Address,
        new: Ipv6Address,
    ) -> Result<(), i64> {
        ctx.store(ip_offset + offset_of!(Ipv6Hdr, src_addr), &new.octets(), 0)
    }

    #[inline(always)]
    fn store_source(
        ctx: &TcContext,
        ip_offset: usize,
        ip: &Ipv6Hdr,
        new: Ipv6Address,
    ) -> Result<(), i64> {
        Self::replace_source(ctx, ip_offset, Self::source(ip), new)
    }

    /// Replaces the source address and the first 20 bytes of the transport header with a single helper call. The packet
    /// must have no VLAN tags, and nothing between the two headers.
    #[inline(always)]
    fn store_source_and_transport(
        ctx: &TcContext,
        ip: &Ipv6Hdr,
        new_source: Ipv6Address,
        transport: [u32; 5],
    ) -> Result<(), i64> {
        let destination = Self::destination(ip);
        let [ports, word1, word2, word3, word4] = transport;

        // The store covers both addresses (32 bytes) and the transport header (20 bytes). Those 52 bytes are built in
        // seven 64-bit words, whose last four bytes are not stored.
        let words = [
            new_source.high,
            new_source.low,
            destination.high,
            destination.low,
            super::join_u32(ports, word1),
            super::join_u32(word2, word3),
            super::join_u32(word4, 0),
        ];
        // SAFETY: the first 52 of 56 initialised bytes.
        let bytes = unsafe { &*words.as_ptr().cast::<[u8; 52]>() };
        ctx.store(size_of::<EthHdr>() + offset_of!(Ipv6Hdr, src_addr), bytes, 0)
    }

    #[inline(always)]
    fn replace_destination(
        ctx: &TcContext,
        ip_offset: usize,
        _: Ipv6Address,
        new: Ipv6Address,
    ) -> Result<(), i64> {
        ctx.store(ip_offset + offset_of!(Ipv6Hdr, dst_addr), &new.octets(), 0)
    }
}

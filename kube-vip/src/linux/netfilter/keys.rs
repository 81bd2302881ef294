//! Encodes addresses and ports as nftables set keys, and loads them from packets.

use std::net::{IpAddr, SocketAddr};

use super::{Batch, ConntrackKey, Expression, Meta, Register, Set, Table};
use crate::config::Protocol;

// The ids of data types in the `nft` tool.
const TYPE_IPADDR: u32 = 7;
const TYPE_IP6ADDR: u32 = 8;
const TYPE_INET_PROTOCOL: u32 = 12;
const TYPE_INET_SERVICE: u32 = 13;
const TYPE_CLASSID: u32 = 23;
/// The type of a concatenation has the id of each part in this many bits, the first part in the highest.
const TYPE_BITS: u32 = 6;

/// The size of a register in bytes. Each part of a concatenation is padded to a multiple of it.
const WORD_LENGTH: u32 = 4;

/// The number of 32-bit registers that an address fills.
pub(crate) fn address_words(v4: bool) -> u32 {
    if v4 { 1 } else { 4 }
}

/// The length of an address in bytes.
pub(crate) fn address_length(v4: bool) -> u32 {
    WORD_LENGTH * address_words(v4)
}

fn address_type(v4: bool) -> u32 {
    if v4 { TYPE_IPADDR } else { TYPE_IP6ADDR }
}

/// Loads the source address from the IP header into the register `to`.
pub(crate) fn load_source_address(v4: bool, to: Register) -> Expression<'static> {
    let offset = if v4 { 12 } else { 8 };
    Expression::Packet { offset, length: address_length(v4), to }
}

/// Loads the destination address from the IP header into the register `to`.
pub(crate) fn load_destination_address(v4: bool, to: Register) -> Expression<'static> {
    let offset = if v4 { 16 } else { 24 };
    Expression::Packet { offset, length: address_length(v4), to }
}

/// Loads the destination address that the packet's connection had before NAT into the register `to`.
pub(crate) fn load_original_destination(v4: bool, to: Register) -> Expression<'static> {
    let key =
        if v4 { ConntrackKey::OriginalDestination4 } else { ConntrackKey::OriginalDestination6 };
    Expression::Track(key, to)
}

/// Loads the source port of a TCP, UDP or SCTP packet into the register `to`.
pub(crate) fn load_source_port(to: Register) -> Expression<'static> {
    Expression::Segment { offset: 0, length: 2, to }
}

/// Returns the nftables expressions that load a packet's destination address, protocol and port into consecutive 32-bit
/// registers. Together they form a set key in the layout of [`key`].
pub(crate) fn destination(v4: bool) -> [Expression<'static>; 3] {
    const DESTINATION_PORT_OFFSET: u32 = 2;

    // `Register::One` starts at `Word(0)`, so the protocol and the port follow the address.
    let protocol_register = Register::Word(address_words(v4));
    let port_register = Register::Word(address_words(v4) + 1);
    [
        load_destination_address(v4, Register::One),
        Expression::Load(Meta::Transport, protocol_register),
        // `Segment` loads from the transport header.
        Expression::Segment { offset: DESTINATION_PORT_OFFSET, length: 2, to: port_register },
    ]
}

/// Matches the packets whose destination address, protocol and port are in `set`, a [`port_set`].
pub(crate) fn match_destination_in(set: &str, v4: bool) -> [Expression<'_>; 4] {
    let [load_address, load_protocol, load_port] = destination(v4);
    [load_address, load_protocol, load_port, Expression::In(Register::One, set)]
}

/// Describes an nftables set of addresses.
pub(crate) fn address_set(name: &str, v4: bool) -> Set<'_> {
    Set { name, kind: address_type(v4), length: address_length(v4), map: false, timeout: false }
}

/// Describes an nftables set whose keys concatenate an address, a protocol and a port, as [`key`] builds them.
pub(crate) fn port_set(name: &str, v4: bool) -> Set<'_> {
    address_set(name, v4).with_key_part(TYPE_INET_PROTOCOL).with_key_part(TYPE_INET_SERVICE)
}

impl Set<'_> {
    /// Appends a part of the type `part_type` to the concatenated keys of this nftables set. The part fills one
    /// register.
    fn with_key_part(self, part_type: u32) -> Self {
        // `nft` encodes the type of a concatenation by shifting in the type of each part.
        Self { kind: self.kind << TYPE_BITS | part_type, length: self.length + WORD_LENGTH, ..self }
    }
}

/// Creates an nftables map from a destination and a packet priority to an address and a port. The priority carries the
/// label of the backend that the eBPF programs have selected.
///
/// Each key is a [`key`] followed by the priority, and each value comes from [`encode_endpoint`].
pub(crate) fn add_endpoint_map(batch: &mut Batch, table: Table<'_>, name: &str, v4: bool) {
    // `TYPE_CLASSID` is the type of a packet priority in `nft`.
    let keys = port_set(name, v4).with_key_part(TYPE_CLASSID);
    // A value concatenates an address and a port, which is padded to a whole register.
    let value_type = address_type(v4) << TYPE_BITS | TYPE_INET_SERVICE;
    let value_length = address_length(v4) + WORD_LENGTH;
    batch.add_value_map(table, keys, value_type, value_length);
}

/// Concatenates address and port, the latter padded to 32 bits.
pub(crate) fn encode_endpoint(address: SocketAddr) -> Vec<u8> {
    [&octets(&address.ip())[..], &address.port().to_be_bytes(), &[0, 0]].concat()
}

/// Concatenates address, protocol and port, each padded to 32 bits.
pub(crate) fn key(address: IpAddr, port: u16, protocol: Protocol) -> Vec<u8> {
    let [high, low] = port.to_be_bytes();
    [&octets(&address)[..], &[protocol as u8, 0, 0, 0], &[high, low, 0, 0]].concat()
}

pub(crate) fn octets(address: &IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(v4) => v4.octets().to_vec(),
        IpAddr::V6(v6) => v6.octets().to_vec(),
    }
}

//! Encodes addresses and ports as nftables set keys.

use std::net::IpAddr;

use super::{Expression, Meta, Register, Set};
use crate::config::Protocol;

/// Returns the nftables expressions that load a packet's destination address, protocol and port into consecutive 32-bit
/// registers. Together they form a set key in the layout of [`key`].
pub(crate) fn destination(v4: bool) -> [Expression<'static>; 3] {
    const DESTINATION_PORT_OFFSET: u32 = 2;

    // The position of the destination address in the IP header.
    let (offset, length) = if v4 { (16, 4) } else { (24, 16) };
    let address_words = length / 4;
    let protocol_register = Register::Word(address_words);
    let port_register = Register::Word(address_words + 1);
    [
        Expression::Packet { offset, length, to: Register::One },
        Expression::Load(Meta::Transport, protocol_register),
        Expression::Segment { offset: DESTINATION_PORT_OFFSET, length: 2, to: port_register },
    ]
}

/// Describes an nftables set whose keys concatenate an address, a protocol and a port, as [`key`] builds them.
pub(crate) fn port_set(name: &str, v4: bool) -> Set<'_> {
    // The ids of nft's data types.
    const TYPE_IPADDR: u32 = 7;
    const TYPE_IP6ADDR: u32 = 8;
    const TYPE_INET_PROTOCOL: u32 = 12;
    const TYPE_INET_SERVICE: u32 = 13;
    /// The type of a concatenation has the id of each part in this many bits, the first part in the highest.
    const TYPE_BITS: u32 = 6;
    /// The protocol and the port are each padded to four bytes.
    const PROTOCOL_AND_PORT_LENGTH: u32 = 8;

    let address_type = if v4 { TYPE_IPADDR } else { TYPE_IP6ADDR };
    let address_length = if v4 { 4 } else { 16 };
    let kind =
        (address_type << (2 * TYPE_BITS)) | (TYPE_INET_PROTOCOL << TYPE_BITS) | TYPE_INET_SERVICE;
    Set {
        name,
        kind,
        length: address_length + PROTOCOL_AND_PORT_LENGTH,
        map: false,
        timeout: false,
    }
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

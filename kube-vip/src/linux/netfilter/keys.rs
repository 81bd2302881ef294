//! Encodes addresses and ports as nftables set keys.

use std::net::IpAddr;

use super::{Expression, Meta, Register, Set};
use crate::config::Protocol;

/// Loads a packet's destination address, protocol and port, in the layout of [`key`].
pub(crate) fn destination(v4: bool) -> [Expression<'static>; 3] {
    let (offset, length) = if v4 { (16, 4) } else { (24, 16) };
    [
        Expression::Packet { offset, length, to: Register::One },
        Expression::Load(Meta::Transport, Register::Word(length / 4)),
        Expression::Segment { offset: 2, length: 2, to: Register::Word(length / 4 + 1) },
    ]
}

/// A set whose elements are made by [`key`].
pub(crate) fn port_set(name: &str, v4: bool) -> Set<'_> {
    // `TYPE_IPADDR` or `TYPE_IP6ADDR`, `TYPE_INET_PROTOCOL` and `TYPE_INET_SERVICE` of nft.
    let (address, length) = if v4 { (7, 12) } else { (8, 24) };
    Set { name, kind: address << 12 | 12 << 6 | 13, length, map: false, timeout: false }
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

//! The header of the PROXY protocol (HAProxy's doc/proxy-protocol.txt, §2).

use std::net::SocketAddr;

use super::frames::octets;
use crate::config::ProxyProtocol;

const SIGNATURE: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";
/// Version 2, and the command `PROXY`.
const VERSION_2_PROXY: u8 = 0x21;
const TCP_OVER_IPV4: u8 = 0x11;
const TCP_OVER_IPV6: u8 = 0x21;

/// Builds the PROXY protocol header, as text for version 1 or binary for version 2, for a TCP connection from `client`
/// to `server`. Both must have the same IP version.
pub(crate) fn header(version: ProxyProtocol, client: SocketAddr, server: SocketAddr) -> Vec<u8> {
    let source = client.ip().to_canonical();
    let destination = server.ip().to_canonical();
    let source_port = client.port();
    let destination_port = server.port();

    if version == ProxyProtocol::V1 {
        let family = if source.is_ipv4() { "TCP4" } else { "TCP6" };
        let line =
            format!("PROXY {family} {source} {destination} {source_port} {destination_port}\r\n");
        return line.into_bytes();
    }

    // The length covers both addresses and both ports.
    let (protocol, length) =
        if source.is_ipv4() { (TCP_OVER_IPV4, 12_u16) } else { (TCP_OVER_IPV6, 36) };
    let parts: [&[u8]; 7] = [
        SIGNATURE,
        &[VERSION_2_PROXY, protocol],
        &length.to_be_bytes(),
        &octets(source),
        &octets(destination),
        &source_port.to_be_bytes(),
        &destination_port.to_be_bytes(),
    ];
    parts.concat()
}

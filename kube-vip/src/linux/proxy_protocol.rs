//! The header of the PROXY protocol (HAProxy's doc/proxy-protocol.txt, §2).

use std::net::{IpAddr, SocketAddr};

use crate::config::ProxyProtocol;

const SIGNATURE: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";

/// The header for a TCP connection between two addresses of one IP version.
pub(crate) fn header(version: ProxyProtocol, client: SocketAddr, server: SocketAddr) -> Vec<u8> {
    let source = client.ip().to_canonical();
    let destination = server.ip().to_canonical();
    let ports = [client.port(), server.port()];

    if version == ProxyProtocol::V1 {
        let family = if source.is_ipv4() { "TCP4" } else { "TCP6" };
        return format!("PROXY {family} {source} {destination} {} {}\r\n", ports[0], ports[1])
            .into_bytes();
    }

    let addresses = [source, destination].map(|address| match address {
        IpAddr::V4(v4) => v4.octets().to_vec(),
        IpAddr::V6(v6) => v6.octets().to_vec(),
    });
    // Version and command, family and transport, length.
    let fixed = if source.is_ipv4() { [0x21, 0x11, 0, 12] } else { [0x21, 0x21, 0, 36] };
    [SIGNATURE, &fixed, &addresses.concat(), ports.map(u16::to_be_bytes).as_flattened()].concat()
}

//! The addresses of both labs. Sections are known by their index in the round.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use lab::VIPS;

/// The number of ordinary clients, which each have an address.
pub(super) const CLIENTS: usize = 12;

/// The client that `ban` keeps out.
pub(super) const BANNED: usize = CLIENTS;

pub(super) const SERVER_NETWORKS: [&str; 2] = ["10.78.0.0/16", "fd78::/64"];

pub(super) fn frontend(section: usize, is_ipv6: bool) -> SocketAddr {
    SocketAddr::new(VIPS[usize::from(is_ipv6)], 8000 + section as u16)
}

/// Each server has its own address, so that it can lose power alone.
pub(super) fn server(section: usize, server: usize, is_ipv6: bool) -> SocketAddr {
    let host = server as u8 + 1;
    if is_ipv6 {
        (Ipv6Addr::new(0xfd78, 0, 0, 0, 0, 0, section as u16, host.into()), 8080).into()
    } else {
        (Ipv4Addr::new(10, 78, section as u8, host), 8080).into()
    }
}

pub(super) fn client(client: usize, is_ipv6: bool) -> IpAddr {
    if is_ipv6 {
        Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 0, 0x210 + client as u16).into()
    } else {
        Ipv4Addr::new(10, 77, 0, 210 + client as u8).into()
    }
}

/// The line for `ip -batch` that adds an address to a host.
pub(super) fn add(address: IpAddr) -> String {
    let flags = if address.is_ipv6() { "nodad preferred_lft 0" } else { "" };
    format!("address add {address} dev eth0 {flags}\n")
}

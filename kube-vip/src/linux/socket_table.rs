//! Lists this host's sockets from `/proc/net`.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::net::{IpAddr, SocketAddr};

/// `TCP_ESTABLISHED` and `TCP_LISTEN` in `include/net/tcp_states.h`.
const ESTABLISHED: &str = "01";
const LISTEN: &str = "0A";

struct Socket {
    local: SocketAddr,
    remote: SocketAddr,
    is_listening: bool,
    is_established: bool,
}

/// Returns the local addresses of all listening TCP sockets.
///
/// The kernel lists listeners before all connections (`net/ipv4/tcp_ipv4.c`, `tcp_get_idx`), so reading stops at the
/// first other socket.
pub(crate) fn tcp_listeners() -> BTreeSet<SocketAddr> {
    let mut listeners = BTreeSet::new();
    for path in ["/proc/net/tcp", "/proc/net/tcp6"] {
        let sockets = read(path).take_while(|socket| socket.is_listening);
        listeners.extend(sockets.map(|socket| socket.local));
    }
    listeners
}

/// Whether this host has an established TCP connection with `peer` that has `port` at either end.
pub(crate) fn is_connected(peer: IpAddr, port: u16) -> bool {
    let mut sockets = read("/proc/net/tcp").chain(read("/proc/net/tcp6"));
    sockets.any(|socket| {
        let has_port = socket.remote.port() == port || socket.local.port() == port;
        socket.is_established && socket.remote.ip() == peer && has_port
    })
}

/// Returns the host's own addresses to which a local UDP socket is connected.
///
/// Linux also makes such an address the socket's source, so the socket fails once the address is removed.
pub(crate) fn addresses_with_udp_clients() -> BTreeSet<IpAddr> {
    let sockets = read("/proc/net/udp").chain(read("/proc/net/udp6"));
    let clients = sockets
        .filter(|socket| socket.remote.port() != 0 && socket.local.ip() == socket.remote.ip());
    clients.map(|socket| socket.local.ip()).collect()
}

fn read(path: &str) -> impl Iterator<Item = Socket> {
    let lines = File::open(path).into_iter().flat_map(|file| BufReader::new(file).lines());
    lines.skip(1).map_while(|line| parse_socket(&line.ok()?))
}

/// Parses a line of `/proc/net/tcp` or `/proc/net/udp`. It begins with a line number, the local and the remote address,
/// and the state.
fn parse_socket(line: &str) -> Option<Socket> {
    let mut columns = line.split_whitespace().skip(1);
    let local = parse_address(columns.next()?)?;
    let remote = parse_address(columns.next()?)?;
    let state = columns.next()?;
    Some(Socket {
        local,
        remote,
        is_listening: state == LISTEN,
        is_established: state == ESTABLISHED,
    })
}

/// Parses an address and port as `/proc/net/tcp` prints them, in hexadecimal like `0100007F:0050`. An IPv4-mapped IPv6
/// address is returned as IPv4.
fn parse_address(text: &str) -> Option<SocketAddr> {
    let (address, port) = text.split_once(':')?;

    // The address is printed as 32-bit words of eight digits, each in the host's byte order.
    let mut octets = Vec::new();
    for start in (0..address.len()).step_by(8) {
        let word = u32::from_str_radix(address.get(start..start + 8)?, 16).ok()?;
        octets.extend(word.to_ne_bytes());
    }

    let address = match <[u8; 16]>::try_from(&octets[..]) {
        Ok(v6) => IpAddr::from(v6).to_canonical(),
        Err(_) => IpAddr::from(*octets.first_chunk::<4>()?),
    };
    Some((address, u16::from_str_radix(port, 16).ok()?).into())
}

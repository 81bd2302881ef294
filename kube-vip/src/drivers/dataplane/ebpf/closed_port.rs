//! Reserves a TCP port without listening on it, so that the kernel resets segments redirected there.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use socket2::{Domain, SockAddr, Socket, Type};

/// Keeps the port bound for IPv4 and IPv6 until dropped.
pub(crate) struct ClosedPort {
    number: u16,
    _sockets: Vec<Socket>,
}

/// The number of ports to try, since a free IPv4 port may be in use for IPv6.
const MAX_ATTEMPTS: usize = 16;

impl ClosedPort {
    /// Binds one ephemeral TCP port for both IPv4 and IPv6 without listening on it, so that the kernel resets the
    /// segments that are redirected there. Tries again if the port that IPv4 got is in use for IPv6.
    pub(crate) fn take() -> io::Result<Self> {
        let mut last_error = io::Error::from(io::ErrorKind::AddrInUse);
        for _ in 0..MAX_ATTEMPTS {
            let v4 = bound((Ipv4Addr::UNSPECIFIED, 0).into())?;
            let number = v4.local_addr()?.as_socket().map_or(0, |address| address.port());

            match bound((Ipv6Addr::UNSPECIFIED, number).into()) {
                Ok(v6) => return Ok(Self { number, _sockets: vec![v4, v6] }),
                // IPv6 is disabled on this host.
                Err(error) if error.raw_os_error() == Some(libc::EAFNOSUPPORT) => {
                    return Ok(Self { number, _sockets: vec![v4] });
                }
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }

    pub(crate) fn number(&self) -> u16 {
        self.number
    }
}

/// Creates a TCP socket that is bound to `address` but does not listen.
fn bound(address: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    if address.is_ipv6() {
        socket.set_only_v6(true)?;
    }
    socket.bind(&SockAddr::from(address))?;
    Ok(socket)
}

//! TCP listeners, send queues and MD5 signatures.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::ops::Range;
use std::os::fd::{AsRawFd as _, RawFd};

use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::TcpListener;

const BACKLOG: i32 = 1024;

/// The kernel lowers this to `net.core.somaxconn` (listen(2)).
const GROUP_BACKLOG: i32 = i32::MAX;

/// Listens on an address. `[::]` is dual-stack, and falls back to `0.0.0.0` if IPv6 is disabled.
pub(crate) fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let is_ipv6_only = false;
    let socket = open(address, is_ipv6_only, |_| Ok(()))?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

/// Opens `count` listening sockets on `address`, over which the kernel spreads the connections (`SO_REUSEPORT`). The
/// host need not have the address yet. As with [`bind`], `[::]` is dual-stack, unless `is_ipv6_only`.
///
/// `is_shared` says that this process still has other sockets on the port, which the new ones must be able to join.
pub(crate) fn bind_group(
    address: SocketAddr,
    count: usize,
    is_ipv6_only: bool,
    is_shared: bool,
) -> io::Result<Vec<Socket>> {
    let mut sockets = Vec::new();
    for index in 0..count {
        let socket = open(address, is_ipv6_only, |socket| {
            // `IP_FREEBIND` serves both IP versions.
            socket.set_freebind_v4(true)?;
            // The first socket binds without `SO_REUSEPORT`, so that it fails if another program has the port.
            socket.set_reuse_port(is_shared || index > 0)
        })?;

        // Once it is bound, the first socket must let the others join.
        socket.set_reuse_port(is_shared || count > 1)?;
        socket.listen(GROUP_BACKLOG)?;
        sockets.push(socket);
    }
    Ok(sockets)
}

/// Whether the peer has yet to acknowledge something that was written (`SIOCOUTQ` in tcp(7)).
pub(crate) fn awaits_acknowledgement(socket: RawFd) -> bool {
    let mut bytes: libc::c_int = 0;
    // SAFETY: the request writes one `int` whatever the descriptor is, and `bytes` outlives the call.
    let result = unsafe { libc::ioctl(socket, libc::TIOCOUTQ, &raw mut bytes) };
    result == 0 && bytes > 0
}

/// Binds a socket, after calling `prepare` on it. A dual-stack `[::]` falls back to `0.0.0.0` without IPv6.
fn open(
    address: SocketAddr,
    is_ipv6_only: bool,
    prepare: impl Fn(&Socket) -> io::Result<()>,
) -> io::Result<Socket> {
    let is_dual_stack = address.is_ipv6() && address.ip().is_unspecified() && !is_ipv6_only;
    match open_at(address, is_dual_stack, &prepare) {
        Err(error) if is_dual_stack && is_ipv6_unavailable(&error) => {
            let any_ipv4 = SocketAddr::from((Ipv4Addr::UNSPECIFIED, address.port()));
            let is_dual_stack = false;
            open_at(any_ipv4, is_dual_stack, &prepare)
        }
        result => result,
    }
}

fn is_ipv6_unavailable(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EAFNOSUPPORT | libc::EADDRNOTAVAIL))
}

/// Creates a non-blocking TCP socket, lets `prepare` set further options, and binds it to `address`. An IPv6 socket
/// also serves IPv4 if `is_dual_stack`.
fn open_at(
    address: SocketAddr,
    is_dual_stack: bool,
    prepare: &dyn Fn(&Socket) -> io::Result<()>,
) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    socket.set_reuse_address(true)?;
    if address.is_ipv6() {
        socket.set_only_v6(!is_dual_stack)?;
    }
    socket.set_nonblocking(true)?;
    prepare(&socket)?;

    socket.bind(&address.into())?;
    Ok(socket)
}

/// Enables TCP MD5 signatures (RFC 2385) for `remote`, whose port is ignored. Call this before `connect` or `listen`.
///
/// # Errors
/// The key has more than 80 bytes, or the kernel lacks `CONFIG_TCP_MD5SIG`.
pub(crate) fn sign_with_md5(socket: &Socket, remote: SocketAddr, key: &[u8]) -> io::Result<()> {
    // libc lacks `struct tcp_md5sig` (include/uapi/linux/tcp.h), so it is built by hand. It has a `sockaddr_storage`,
    // two bytes of flags, the key's length, an interface, and the key.
    const KEY_LEN_OFFSET: usize = 130;
    const KEY_OFFSET: usize = 136;
    const MAX_KEY_LEN: usize = 80;

    if key.len() > MAX_KEY_LEN {
        return Err(io::ErrorKind::InvalidInput.into());
    }

    let mut option = [0; KEY_OFFSET + MAX_KEY_LEN];
    write_sockaddr(&mut option, remote);
    option[KEY_LEN_OFFSET..][..2].copy_from_slice(&(key.len() as u16).to_ne_bytes());
    option[KEY_OFFSET..][..key.len()].copy_from_slice(key);

    let value = option.as_ptr().cast();
    let length = option.len() as libc::socklen_t;
    // SAFETY: the kernel copies `length` bytes from `option`, which outlives the call.
    let result = unsafe {
        libc::setsockopt(socket.as_raw_fd(), libc::IPPROTO_TCP, libc::TCP_MD5SIG, value, length)
    };
    nix::errno::Errno::result(result).map(drop).map_err(|errno| {
        io::Error::other(format!("failed to enable TCP MD5 (requires CONFIG_TCP_MD5SIG): {errno}"))
    })
}

/// Writes `address`, without its port, as a `sockaddr_in` or `sockaddr_in6` to the start of the zeroed buffer `out`.
fn write_sockaddr(out: &mut [u8], address: SocketAddr) {
    // The positions of the fields.
    const FAMILY: Range<usize> = 0..2;
    const IPV4_ADDRESS: Range<usize> = 4..8;
    const IPV6_ADDRESS: Range<usize> = 8..24;
    const IPV6_SCOPE_ID: Range<usize> = 24..28;

    match address {
        SocketAddr::V4(v4) => {
            out[FAMILY].copy_from_slice(&(libc::AF_INET as u16).to_ne_bytes());
            out[IPV4_ADDRESS].copy_from_slice(&v4.ip().octets());
        }
        SocketAddr::V6(v6) => {
            out[FAMILY].copy_from_slice(&(libc::AF_INET6 as u16).to_ne_bytes());
            out[IPV6_ADDRESS].copy_from_slice(&v6.ip().octets());
            out[IPV6_SCOPE_ID].copy_from_slice(&v6.scope_id().to_ne_bytes());
        }
    }
}

//! Socket-level load balancing for local processes, by cgroup `sock_addr` programs.
//!
//! Local traffic never passes the ingress hook, and a local backend's replies would not pass the egress hook. So
//! [`redirect`] replaces the VIP with a backend in `connect` and `sendmsg`, at no cost per packet, and [`reverse`]
//! restores the VIP in `recvmsg` and `getpeername`.
//!
//! Dual-stack sockets use IPv4-mapped addresses, as the maps do. Their unconnected sends to such addresses reach the
//! IPv4 hook (Linux net/ipv6/udp.c, `udpv6_sendmsg`).

use aya_ebpf::programs::SockAddrContext;

mod client;
mod redirect;
mod reverse;
mod socket;

use self::socket::Call;
pub use self::socket::{AddressFamily, V4, V6};

/// Return value of a cgroup program.
#[repr(i32)]
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// Fail the system call.
    Refuse = 0,
    /// Continue with the possibly rewritten address.
    Proceed = 1,
}

/// Handles `connect` on TCP and UDP sockets.
#[inline(always)]
pub fn connect<N: AddressFamily>(ctx: SockAddrContext) -> Verdict {
    redirect::connect::<N>(&Call::new(ctx.sock_addr))
}

/// Handles UDP `sendto`, `sendmsg` and `sendmmsg` with a destination address.
#[inline(always)]
pub fn sendmsg<N: AddressFamily>(ctx: SockAddrContext) -> Verdict {
    redirect::send::<N>(&Call::new(ctx.sock_addr))
}

/// Handles UDP `recvfrom`, `recvmsg` and `recvmmsg` that return the source address.
///
/// Minimum kernel: 5.2.
#[inline(always)]
pub fn recvmsg<N: AddressFamily>(ctx: SockAddrContext) -> Verdict {
    reverse::restore_vip::<N>(&Call::new(ctx.sock_addr))
}

/// Handles `getpeername`.
///
/// Minimum kernel: 5.8.
#[inline(always)]
pub fn getpeername<N: AddressFamily>(ctx: SockAddrContext) -> Verdict {
    reverse::restore_vip::<N>(&Call::new(ctx.sock_addr))
}

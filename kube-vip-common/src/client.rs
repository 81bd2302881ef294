//! `CLIENTS`: records the backend that each local socket was redirected to, so that it still sees the VIP as its
//! peer.
//!
//! This is one LRU map, not per-socket storage, because a socket may talk to several VIPs.

use crate::address::Address;
use crate::assert_size;

/// Key of `CLIENTS`: a socket and a remote address.
#[repr(C, align(8))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct ClientKey {
    /// Socket cookie; the kernel never reuses one.
    pub cookie: u64,
    /// The VIP or the backend, depending on [`ClientKey::direction`].
    pub address: Address,
    /// Host byte order.
    pub port: u16,
    /// IP protocol number.
    pub protocol: u8,
    /// [`TO_BACKEND`] or [`TO_VIP`].
    pub direction: u8,
    /// Always 0.
    pub pad: u32,
}

/// Value of `CLIENTS`: the address that replaces the one in the key.
#[repr(C, align(8))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClientEnd {
    pub address: Address,
    /// Host byte order.
    pub port: u16,
    /// Always 0.
    pub pad: u16,
    /// Index into `BACKENDS`.
    pub backend: u32,
}

/// Direction of a [`ClientKey`]: from the VIP to the backend that was chosen for it (UDP only).
pub const TO_BACKEND: u8 = 0;
/// Direction of a [`ClientKey`]: from the backend to the VIP it is shown as.
pub const TO_VIP: u8 = 1;

assert_size!(ClientKey: 32, ClientEnd: 24);

/// Names of the cgroup programs in attach order: reverse translation must be active before sockets are redirected.
pub const PROGRAMS: [&str; 8] = [
    "getpeername4",
    "getpeername6",
    "recvmsg4",
    "recvmsg6",
    "sendmsg4",
    "sendmsg6",
    "connect4",
    "connect6",
];

//! Safe access to the `bpf_sock_addr` context.

use aya_ebpf::bindings::bpf_sock_addr;
use aya_ebpf::helpers::generated as raw;
use kube_vip_common::address::Address;

use crate::frame::{address_words, octets};

/// A system call on a socket.
pub struct Call(*mut bpf_sock_addr);

/// A socket address. The IP address is two native-endian words, with IPv4 mapped.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct SocketAddress {
    pub(super) address: [u64; 2],
    /// Host order.
    pub(super) port: u16,
}

impl SocketAddress {
    #[inline(always)]
    pub(super) fn new(address: &Address, port: u16) -> Self {
        Self { address: address_words(&address.octets), port }
    }

    #[inline(always)]
    pub(super) fn to_address(self) -> Address {
        Address { octets: octets(self.address) }
    }

    /// Returns the IPv4 address if this is an IPv4-mapped one (`::ffff:a.b.c.d`).
    #[inline(always)]
    pub(super) fn v4(self) -> Option<[u8; 4]> {
        let [high, low] = self.address;
        let [a, b, c, d, address @ ..] = low.to_ne_bytes();
        (high == 0 && [a, b, c, d] == [0, 0, 0xff, 0xff]).then_some(address)
    }
}

/// Reads a context field. Volatile, so that LLVM does not narrow the load, which the verifier would reject.
macro_rules! read {
    ($call:expr, $($field:tt)+) => {
        // SAFETY: the context is valid for the program's whole run.
        unsafe { (&raw const (*$call.0).$($field)+).read_volatile() }
    };
}

/// Writes a context field; volatile to keep the store's full width.
macro_rules! write {
    ($call:expr, $value:expr, $($field:tt)+) => {
        // SAFETY: as for reading; these fields may be written.
        unsafe { (&raw mut (*$call.0).$($field)+).write_volatile($value) }
    };
}

impl Call {
    #[inline(always)]
    pub(super) const fn new(ctx: *mut bpf_sock_addr) -> Self {
        Self(ctx)
    }

    /// IP protocol number.
    #[inline(always)]
    pub(super) fn protocol(&self) -> u32 {
        read!(self, protocol)
    }

    /// `SO_PRIORITY`.
    ///
    /// Minimum kernel: 5.3.
    #[inline(always)]
    pub(super) fn priority(&self) -> u32 {
        let socket = read!(self, __bindgen_anon_1.sk);
        // SAFETY: the socket of the call, which the kernel holds while the program runs.
        unsafe { (&raw const (*socket).priority).read_volatile() }
    }

    /// The socket cookie.
    ///
    /// Minimum kernel: 4.12.
    #[inline(always)]
    pub(super) fn cookie(&self) -> u64 {
        // SAFETY: the program's own context.
        unsafe { raw::bpf_get_socket_cookie(self.0.cast()) }
    }

    /// The cookie of the socket's network namespace.
    ///
    /// Minimum kernel: 5.7, in all programs for socket addresses.
    #[inline(always)]
    pub(super) fn namespace(&self) -> u64 {
        // SAFETY: the context is the program's own.
        unsafe { raw::bpf_get_netns_cookie(self.0.cast()) }
    }

    #[inline(always)]
    fn port(&self) -> u16 {
        // In network order, in a word whose other half is zero.
        u16::from_be(read!(self, user_port) as u16)
    }

    #[inline(always)]
    fn set_port(&self, port: u16) {
        write!(self, port.to_be().into(), user_port);
    }
}

/// The cookie of the initial network namespace.
///
/// Minimum kernel: 5.7.
#[inline(always)]
pub(super) fn initial_namespace() -> u64 {
    // SAFETY: the helper accepts a null context, which selects the initial namespace.
    unsafe { raw::bpf_get_netns_cookie(core::ptr::null_mut()) }
}

/// Reads and writes the address argument of a system call, for one address family.
pub trait AddressFamily {
    fn address(call: &Call) -> SocketAddress;
    fn set_address(call: &Call, new_address: SocketAddress);
}

/// `struct sockaddr_in`.
pub struct V4;

impl AddressFamily for V4 {
    /// Reads the call's IPv4 socket address, in IPv4-mapped form.
    #[inline(always)]
    fn address(call: &Call) -> SocketAddress {
        let [a, b, c, d] = read!(call, user_ip4).to_ne_bytes();
        let low = u64::from_ne_bytes([0, 0, 0xff, 0xff, a, b, c, d]);
        SocketAddress { address: [0, low], port: call.port() }
    }

    /// Replaces the call's IPv4 socket address with `new_address`, which is IPv4-mapped.
    #[inline(always)]
    fn set_address(call: &Call, new_address: SocketAddress) {
        let [_, low] = new_address.address;
        let [.., a, b, c, d] = low.to_ne_bytes();
        write!(call, u32::from_ne_bytes([a, b, c, d]), user_ip4);
        call.set_port(new_address.port);
    }
}

/// `struct sockaddr_in6`.
pub struct V6;

impl AddressFamily for V6 {
    /// Reads the call's IPv6 socket address, which the context holds as four 32-bit words.
    #[inline(always)]
    fn address(call: &Call) -> SocketAddress {
        let [a, b, c, d] = [
            read!(call, user_ip6[0]),
            read!(call, user_ip6[1]),
            read!(call, user_ip6[2]),
            read!(call, user_ip6[3]),
        ];
        SocketAddress { address: [join(a, b), join(c, d)], port: call.port() }
    }

    /// Replaces the call's IPv6 socket address, one 32-bit word at a time.
    #[inline(always)]
    fn set_address(call: &Call, new_address: SocketAddress) {
        let [high, low] = new_address.address;
        let [a, b] = split(high);
        let [c, d] = split(low);

        write!(call, a, user_ip6[0]);
        write!(call, b, user_ip6[1]);
        write!(call, c, user_ip6[2]);
        write!(call, d, user_ip6[3]);
        call.set_port(new_address.port);
    }
}

/// Concatenates two words in memory order.
#[inline(always)]
fn join(first: u32, second: u32) -> u64 {
    let [a, b, c, d] = first.to_ne_bytes();
    let [e, f, g, h] = second.to_ne_bytes();
    u64::from_ne_bytes([a, b, c, d, e, f, g, h])
}

#[inline(always)]
fn split(both: u64) -> [u32; 2] {
    let [a, b, c, d, e, f, g, h] = both.to_ne_bytes();
    [u32::from_ne_bytes([a, b, c, d]), u32::from_ne_bytes([e, f, g, h])]
}

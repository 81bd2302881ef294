//! Wrappers for eBPF helpers that have no safe form in aya.

use core::ffi::c_void;

use aya_ebpf::EbpfContext as _;
use aya_ebpf::Global;
use aya_ebpf::helpers::generated as raw;
use aya_ebpf::programs::TcContext;
use kube_vip_common::checksum::Sum;

use crate::family::protocol;
use crate::hook::{Hook, Raw};

/// Nanoseconds of `CLOCK_BOOTTIME`. About 30 ns: only on rare paths.
///
/// Minimum kernel: 5.8.
#[inline(always)]
pub fn boot_time() -> u64 {
    // SAFETY: no arguments.
    unsafe { raw::bpf_ktime_get_boot_ns() }
}

/// A pseudo-random number; not cryptographically secure.
///
/// Minimum kernel: 4.1.
#[inline(always)]
pub fn random() -> u32 {
    // SAFETY: no arguments.
    unsafe { raw::bpf_get_prandom_u32() }
}

/// A shared, out-of-line `bpf_map_lookup_elem`. Returns null if the key is missing.
///
/// The verifier inlines each lookup of a known map and shifts all later instructions (Linux kernel/bpf/verifier.c,
/// `do_misc_fixups`), which takes a millisecond per call site in a program of this size. It skips call sites that serve
/// several maps. `cargo xtask build-ebpf` therefore routes slow-path lookups through this function; the fast path stays
/// inlined.
///
/// The Rust code must call this function with at least two different maps. With only one, LLVM would hard-code that
/// map.
///
/// # Safety
///
/// `map` must point to a map, and `key` to a value of its key size.
#[inline(never)]
pub unsafe fn look_up(map: *const c_void, key: *const c_void) -> *mut c_void {
    // SAFETY: guaranteed by the caller.
    unsafe { raw::bpf_map_lookup_elem(map.cast_mut(), key) }
}

/// Set to non-zero by the agent at load time if the kernel has `bpf_set_retval`.
#[unsafe(no_mangle)]
static HAS_SET_RETVAL: Global<u8> = Global::new(0);

/// Makes a rejected system call fail with `ECONNREFUSED` instead of `EPERM`.
///
/// Minimum kernel: 5.18. On older ones the verifier prunes the call, because the flag is a load-time constant.
#[inline(always)]
pub fn connection_refused() {
    const ECONNREFUSED: i32 = 111;
    if HAS_SET_RETVAL.load() != 0 {
        // SAFETY: the helper takes no pointers.
        unsafe { raw::bpf_set_retval(-ECONNREFUSED) };
    }
}

/// Whether a connected local UDP socket matches `tuple`, whose first `length` bytes are a `struct bpf_sock_tuple`.
///
/// Minimum kernel: 4.20.
#[inline(always)]
pub fn has_connected_socket<const WORDS: usize>(
    ctx: impl Hook,
    tuple: &[u64; WORDS],
    length: u32,
) -> bool {
    has_connection(ctx, tuple, length, protocol::UDP)
}

/// Whether this host has a connected TCP or UDP socket that matches `tuple`, whose first `length` bytes are a
/// `struct bpf_sock_tuple`. Listening and unconnected sockets do not count.
#[inline(always)]
pub fn has_connection<const WORDS: usize>(
    ctx: impl Hook,
    tuple: &[u64; WORDS],
    length: u32,
    protocol: u8,
) -> bool {
    /// `BPF_F_CURRENT_NETNS`: the namespace of the receiving interface.
    const CURRENT_NETNS: u64 = u64::MAX;
    /// `TCP_CLOSE`, the state of unconnected UDP sockets (Linux net/ipv4/datagram.c), and `TCP_LISTEN`.
    const UNCONNECTED: u32 = 7;
    const LISTENING: u32 = 10;

    let ctx = match ctx.raw() {
        Raw::Xdp(ctx) => ctx.cast(),
        Raw::Tc(ctx) => ctx.cast(),
    };
    let tuple = tuple.as_ptr().cast_mut().cast();

    // SAFETY: the context is the program's own. The helpers read `length` bytes, which `tuple` has for all callers.
    let socket = unsafe {
        if protocol == protocol::TCP {
            // LLVM would otherwise merge both calls into an indirect one.
            core::hint::black_box(raw::bpf_sk_lookup_tcp(ctx, tuple, length, CURRENT_NETNS, 0))
        } else {
            raw::bpf_sk_lookup_udp(ctx, tuple, length, CURRENT_NETNS, 0)
        }
    };
    if socket.is_null() {
        return false;
    }

    // SAFETY: the socket stays until it is released.
    let state = unsafe { (&raw const (*socket).state).read_volatile() };
    // SAFETY: releases the reference from the lookup, which is not used afterwards.
    unsafe { raw::bpf_sk_release(socket.cast()) };
    state != UNCONNECTED && state != LISTENING
}

/// Redirects the frame to another interface and returns the program's return code.
#[inline(always)]
pub fn redirect(ifindex: u32) -> u32 {
    // SAFETY: the helper takes no pointers.
    unsafe { raw::bpf_redirect(ifindex, 0) as u32 }
}

/// Number of GSO segments in the skb, at least 1.
///
/// Minimum kernel: 5.1.
#[inline(always)]
pub fn segments(ctx: &TcContext) -> u64 {
    let skb: *const aya_ebpf::bindings::__sk_buff = ctx.as_ptr().cast();
    // SAFETY: the context is valid for the program's whole run; the field is a plain number.
    let segments = unsafe { (*skb).gso_segs };
    if segments == 0 { 1 } else { u64::from(segments) }
}

/// `BPF_F_PSEUDO_HDR`: the change is in the pseudo-header, so a partial checksum has it too.
const PSEUDO_HEADER: u64 = 1 << 4;
/// `BPF_F_MARK_MANGLED_0`: a UDP checksum that is zero stays, one that becomes zero is all ones.
const ZERO_MEANS_NONE: u64 = 1 << 5;

/// Returns the flag that tells `bpf_l4_csum_replace` to treat a zero checksum as "none", as UDP requires, or 0 for
/// other protocols.
#[inline(always)]
const fn udp_flag(udp: bool) -> u64 {
    if udp { ZERO_MEANS_NONE } else { 0 }
}

/// Updates the TCP or UDP checksum at `checksum_offset` for a changed IPv4 address in the pseudo-header.
#[inline(always)]
pub fn replace_v4(
    ctx: &TcContext,
    checksum_offset: usize,
    old: [u8; 4],
    new: [u8; 4],
    is_udp: bool,
) -> Result<(), i64> {
    const ADDRESS_BYTES: u64 = 4;

    let old = u64::from(u32::from_ne_bytes(old));
    let new = u64::from(u32::from_ne_bytes(new));
    ctx.l4_csum_replace(checksum_offset, old, new, PSEUDO_HEADER | udp_flag(is_udp) | ADDRESS_BYTES)
}

/// Updates the transport checksum at `checksum_offset` by `change`, the checksum delta of its pseudo-header.
#[inline(always)]
pub fn update_l4_checksum(
    ctx: &TcContext,
    checksum_offset: usize,
    change: Sum,
    is_udp: bool,
) -> Result<(), i64> {
    // Without a field size in the flags, the helper takes 0 and a delta in place of the old and the new value.
    // `checksum` folds the sum to 16 bits but also complements it, which `!` undoes.
    let delta = !change.checksum();
    ctx.l4_csum_replace(checksum_offset, 0, delta.into(), PSEUDO_HEADER | udp_flag(is_udp))
}

/// Updates the transport checksum at `checksum_offset` for a changed port, given in host order.
#[inline(always)]
pub fn replace_port(
    ctx: &TcContext,
    checksum_offset: usize,
    old: u16,
    new: u16,
    is_udp: bool,
) -> Result<(), i64> {
    const PORT_BYTES: u64 = 2;

    let flags = udp_flag(is_udp) | PORT_BYTES;
    ctx.l4_csum_replace(checksum_offset, old.to_be().into(), new.to_be().into(), flags)
}

//! Kernel helpers without a safe form in aya.

use core::ffi::c_void;

use aya_ebpf::EbpfContext as _;
use aya_ebpf::Global;
use aya_ebpf::helpers::generated as raw;
use aya_ebpf::programs::TcContext;
use kube_vip_common::checksum::Sum;

use crate::hook::{Hook, Raw};

/// Nanoseconds of `CLOCK_BOOTTIME`. About 30 ns: only on rare paths.
///
/// Minimum kernel: 5.8.
#[inline(always)]
pub fn boot_time() -> u64 {
    // SAFETY: no arguments.
    unsafe { raw::bpf_ktime_get_boot_ns() }
}

/// A number that is different each time, not fit for secrets.
///
/// Minimum kernel: 4.1.
#[inline(always)]
pub fn random() -> u32 {
    // SAFETY: no arguments.
    unsafe { raw::bpf_get_prandom_u32() }
}

/// An element of a map, or null.
///
/// The verifier replaces each call of the helper by instructions for that map, and moves all that follows
/// (Linux kernel/bpf/verifier.c, `do_misc_fixups`): among so many instructions that takes it a millisecond
/// each time. A call that may be for any map it leaves as it is. So there is one, which `cargo xtask
/// build-ebpf` has all stages use; what every packet passes keeps its own.
///
/// # Safety
///
/// `map` is one, and `key` as long as its keys.
#[inline(never)]
pub unsafe fn look_up(map: *const c_void, key: *const c_void) -> *mut c_void {
    // SAFETY: by this function's own terms.
    unsafe { raw::bpf_map_lookup_elem(map.cast_mut(), key) }
}

/// Not 0 where the kernel has `bpf_set_retval`; set by the agent when it loads the programs.
#[unsafe(no_mangle)]
static HAS_SET_RETVAL: Global<u8> = Global::new(0);

/// Makes the system call that is refused end with `ECONNREFUSED`, where the kernel can; it ends with
/// `EPERM` otherwise.
///
/// Minimum kernel: 5.18. On older ones the verifier leaves the call out, because the number is
/// constant when it looks.
#[inline(always)]
pub fn connection_refused() {
    const ECONNREFUSED: i32 = 111;
    if HAS_SET_RETVAL.load() != 0 {
        // SAFETY: a number only.
        unsafe { raw::bpf_set_retval(-ECONNREFUSED) };
    }
}

/// Whether a UDP socket of this host is connected to whom a packet comes from, given its addresses and
/// ports as they travel (`struct bpf_sock_tuple`), `length` bytes of these words.
///
/// Minimum kernel: 4.20.
#[inline(always)]
pub fn is_awaited<const WORDS: usize>(ctx: impl Hook, tuple: &[u64; WORDS], length: u32) -> bool {
    /// `BPF_F_CURRENT_NETNS`: that of the interface.
    const HERE: u64 = u64::MAX;
    /// `TCP_ESTABLISHED`, which is said of UDP too (Linux net/ipv4/datagram.c).
    const CONNECTED: u32 = 1;
    let ctx = match ctx.raw() {
        Raw::Xdp(ctx) => ctx.cast(),
        Raw::Tc(ctx) => ctx.cast(),
    };
    let tuple = tuple.as_ptr().cast_mut().cast();
    // SAFETY: the context is the program's own; the helper reads `length` bytes, which callers have.
    let socket = unsafe { raw::bpf_sk_lookup_udp(ctx, tuple, length, HERE, 0) };
    if socket.is_null() {
        return false;
    }
    // SAFETY: the socket stays until it is released.
    let state = unsafe { (&raw const (*socket).state).read_volatile() };
    // SAFETY: the reference that the helper gave, which nobody uses any more.
    unsafe { raw::bpf_sk_release(socket.cast()) };
    state == CONNECTED
}

/// Sends the frame out through another interface; the value is what the program returns.
#[inline(always)]
pub fn redirect(ifindex: u32) -> u32 {
    // SAFETY: numbers only.
    unsafe { raw::bpf_redirect(ifindex, 0) as u32 }
}

/// Number of segments an skb stands for.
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

#[inline(always)]
const fn kind(udp: bool) -> u64 {
    if udp { ZERO_MEANS_NONE } else { 0 }
}

/// Makes a checksum follow a change of the IPv4 address it covers.
#[inline(always)]
pub fn replace_v4(
    ctx: &TcContext,
    check: usize,
    old: [u8; 4],
    new: [u8; 4],
    udp: bool,
) -> Result<(), i64> {
    let [old, new] = [old, new].map(|address| u32::from_ne_bytes(address).into());
    ctx.l4_csum_replace(check, old, new, PSEUDO_HEADER | kind(udp) | 4)
}

/// Makes a checksum follow a change of the IPv6 address it covers.
#[inline(always)]
pub fn replace_v6(ctx: &TcContext, check: usize, change: Sum, udp: bool) -> Result<(), i64> {
    ctx.l4_csum_replace(check, 0, (!change.checksum()).into(), PSEUDO_HEADER | kind(udp))
}

/// Makes a checksum follow a change of port, given in the host's order.
#[inline(always)]
pub fn replace_port(
    ctx: &TcContext,
    check: usize,
    old: u16,
    new: u16,
    udp: bool,
) -> Result<(), i64> {
    ctx.l4_csum_replace(check, old.to_be().into(), new.to_be().into(), kind(udp) | 2)
}

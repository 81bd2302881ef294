//! Optional MSS clamping in SYN-ACKs (RFC 9293 §3.7.1), so that client segments fit into a tunnel. Replies bypass the
//! tunnel, so the client's own MSS is unchanged.

use aya_ebpf::bindings::__sk_buff;
use aya_ebpf::programs::TcContext;
use kube_vip_common::settings::Settings;
use network_types::eth::EthHdr;
use network_types::tcp::TcpHdr;

use crate::family::{Family, V4, V6, protocol};
use crate::frame::Cursor;
use crate::helpers;
use crate::maps::SETTINGS;

/// Offset of the checksum in the TCP header.
const CHECKSUM_OFFSET: usize = 16;
/// TCP option kinds (RFC 9293 §3.1).
const END: u8 = 0;
const NOP: u8 = 1;
const MSS: u8 = 2;
/// Maximum number of TCP options to scan. Senders put the MSS near the start.
const MAX_OPTIONS: u32 = 8;

/// The MSS limit for this IP version, or 0 if there is none.
#[inline(always)]
fn mss_limit<F: Family>(settings: &Settings) -> u16 {
    // Only IPv4 uses this protocol number for ICMP.
    if F::ICMP == protocol::ICMP { settings.mss4 } else { settings.mss6 }
}

/// Whether clamping is enabled for this IP version.
#[inline(always)]
pub(super) fn is_enabled<F: Family>() -> bool {
    SETTINGS.get(0).is_some_and(|settings| mss_limit::<F>(settings) != 0)
}

/// Lowers the MSS option of a SYN-ACK that has no VLAN tags or extension headers. Returns 1 if it has changed the
/// option, and otherwise 0.
#[inline(always)]
fn try_clamp<F: Family>(ctx: TcContext) -> i64 {
    // Failure is harmless: oversized segments get an ICMP error with the MTU.
    clamp::<F>(&ctx).unwrap_or(0)
}

/// Lowers the MSS option of an outgoing SYN-ACK to the configured limit, so that the client's segments fit into a
/// tunnel. Returns `Some(1)` if it has changed the option, and otherwise `None`.
#[inline(always)]
fn clamp<F: Family>(ctx: &TcContext) -> Option<i64> {
    let max_mss = mss_limit::<F>(SETTINGS.get(0)?);

    let mut cursor = Cursor::read_only(ctx);
    let _ethernet = cursor.take::<EthHdr>()?;
    let ip = cursor.take::<F::Header>()?;
    if F::protocol_after_options(ip, &mut cursor) != Some(protocol::TCP) {
        return None;
    }

    let tcp_start = cursor.offset(ctx);
    let header_length = usize::from(cursor.take::<TcpHdr>()?.doff()) * 4;
    let mut option_start = tcp_start + size_of::<TcpHdr>();
    let header_end = tcp_start + header_length;

    for _ in 0..MAX_OPTIONS {
        // An MSS option takes four bytes.
        if option_start + 4 > header_end {
            return None;
        }

        let [kind, length, mss_high, mss_low] = ctx.load::<[u8; 4]>(option_start).ok()?;
        match kind {
            END => return None,
            NOP => option_start += 1,
            MSS => {
                let mss = u16::from_be_bytes([mss_high, mss_low]);
                if mss <= max_mss {
                    return None;
                }
                return replace_mss(ctx, tcp_start, option_start, mss, max_mss);
            }
            // Any other option is skipped by its length, which must include the two bytes for kind and length.
            _ if length < 2 => return None,
            _ => option_start += usize::from(length),
        }
    }
    None
}

/// Writes `new_mss` into the MSS option at offset `option_start`, and updates the checksum of the TCP header at offset
/// `tcp_start`. Returns `None` if a helper fails, and otherwise `Some(1)`, which the calling eBPF function returns to
/// mean "changed".
#[inline(always)]
fn replace_mss(
    ctx: &TcContext,
    tcp_start: usize,
    option_start: usize,
    old_mss: u16,
    new_mss: u16,
) -> Option<i64> {
    const NOT_UDP: bool = false;
    /// The value follows the option's kind and length.
    const VALUE_OFFSET: usize = 2;

    // At an odd offset the value straddles two checksum words, so its bytes are swapped.
    let [old_word, new_word] = if (option_start - tcp_start) & 1 == 0 {
        [old_mss, new_mss]
    } else {
        [old_mss.swap_bytes(), new_mss.swap_bytes()]
    };

    // The helper for ports serves any 16-bit field.
    helpers::replace_port(ctx, tcp_start + CHECKSUM_OFFSET, old_word, new_word, NOT_UDP).ok()?;
    ctx.store(option_start + VALUE_OFFSET, &new_mss.to_be_bytes(), 0).ok()?;
    Some(1)
}

/// Lowers the MSS of an IPv4 SYN-ACK to the configured limit. Returns 1 if it has changed the option, and otherwise 0.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn clamp4(ctx: *mut __sk_buff) -> i64 {
    try_clamp::<V4>(TcContext::new(ctx))
}

/// Lowers the MSS of an IPv6 SYN-ACK to the configured limit. Returns 1 if it has changed the option, and otherwise 0.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn clamp6(ctx: *mut __sk_buff) -> i64 {
    try_clamp::<V6>(TcContext::new(ctx))
}

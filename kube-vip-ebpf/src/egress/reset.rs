//! Offers a local backend's reset to [`refusal`], once its source is the VIP again.

use aya_ebpf::bindings::__sk_buff;
use aya_ebpf::programs::TcContext;
use network_types::eth::EthHdr;
use network_types::tcp::TcpHdr;

use super::Action;
use crate::family::{Family, Ports, V4, V6, protocol};
use crate::frame::Cursor;
use crate::refusal;

/// Drops the RST with which a backend refuses a connection, if the client's repeated SYN may reach another backend.
#[inline(always)]
fn drop_if_retryable<F: Family>(ctx: TcContext, backend_id: u32) -> Action {
    if withhold::<F>(&ctx, backend_id) == Some(true) { Action::Drop } else { Action::Next }
}

/// Decides whether to drop the RST with which a backend refuses a connection, so that the client repeats its SYN and
/// may reach another backend. Returns `None` if the packet is not the reset of a SYN.
#[inline(always)]
fn withhold<F: Family>(ctx: &TcContext, backend_id: u32) -> Option<bool> {
    let mut cursor = Cursor::read_only(ctx);
    let _ethernet = cursor.take::<EthHdr>()?;
    let ip = cursor.take::<F::Header>()?;
    // Move the cursor past any IPv4 options. This fails for an IPv4 fragment or a malformed header.
    F::protocol_after_options(ip, &mut cursor)?;
    let tcp = cursor.take::<TcpHdr>()?;

    // The reset of a SYN has sequence number 0 (RFC 9293 §3.10.7.1).
    if u32::from_ne_bytes(tcp.seq) != 0 {
        return None;
    }

    // The source has been rewritten already, so it is the frontend's address and port.
    let port = u16::from_be_bytes(tcp.source);
    let ports = Ports { source: 0, destination: port, protocol: protocol::TCP };
    let frontend_key = F::frontend_key(F::source(ip), ports);
    Some(refusal::withhold(frontend_key, backend_id, u32::from_be_bytes(tcp.ack_seq)))
}

/// Handles an outgoing IPv4 RST of a backend, and returns an [`Action`] as a number. It is dropped if it refuses a
/// connection that another backend could take.
#[unsafe(no_mangle)]
#[inline(never)]
pub(super) extern "C" fn reset_leaving4(ctx: *mut __sk_buff, backend_id: u32) -> i32 {
    drop_if_retryable::<V4>(TcContext::new(ctx), backend_id) as i32
}

/// Handles an outgoing IPv6 RST of a backend, and returns an [`Action`] as a number. It is dropped if it refuses a
/// connection that another backend could take.
#[unsafe(no_mangle)]
#[inline(never)]
pub(super) extern "C" fn reset_leaving6(ctx: *mut __sk_buff, backend_id: u32) -> i32 {
    drop_if_retryable::<V6>(TcContext::new(ctx), backend_id) as i32
}

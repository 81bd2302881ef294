//! Logs the balancer's verdicts with aya-log.
//!
//! The switch is a load-time constant, so the verifier removes this code while it is off.

use aya_ebpf::Global;
use aya_log_ebpf::trace;
use network_types::eth::EthHdr;
use network_types::ip::{Ipv4Hdr, Ipv6Hdr};

use super::Action;
use crate::ethertype;
use crate::frame::Cursor;
use crate::hook::Hook;
use crate::packet::Packet;

#[unsafe(no_mangle)]
static TRACES: Global<u8> = Global::new(0);

#[inline(always)]
pub(super) fn is_on() -> bool {
    TRACES.load() != 0
}

/// Logs the action for a packet if tracing is on. Unrelated packets (`Action::Next`) are left out.
#[inline(always)]
pub(super) fn verdict(packet: &mut Packet<'_, impl Hook>, action: Action) {
    if is_on() && action != Action::Next {
        run(packet, action as u64);
    }
}

global!(fn run[trace, tc_trace](packet, action) { write(packet, action).is_some().into() });

/// Logs one verdict. The addresses are those after rewriting, and the action is an `xdp_action`.
#[inline(always)]
fn write(packet: &mut Packet<'_, impl Hook>, action: u64) -> Option<()> {
    // Kernels before 6.8 verify global functions even if they are never called. Whether tracing is on is a load-time
    // constant, so this test lets the verifier skip the rest while it is off.
    if !is_on() {
        return None;
    }

    let interface = packet.context().ifindex();
    let mut cursor = Cursor::new(packet);
    match cursor.take::<EthHdr>()?.ether_type {
        ethertype::IPV4 => {
            let ip = cursor.take::<Ipv4Hdr>()?;
            trace!(
                (),
                "{:i} > {:i} ifindex={} action={}", ip.src_addr, ip.dst_addr, interface, action
            );
        }
        ethertype::IPV6 => {
            let ip = cursor.take::<Ipv6Hdr>()?;
            trace!(
                (),
                "{:i} > {:i} ifindex={} action={}", ip.src_addr, ip.dst_addr, interface, action
            );
        }
        _ => {}
    }
    Some(())
}

//! Counters. Each CPU has its own, so adding needs no lock.

use aya_ebpf::btf_maps::PerCpuArray;
use kube_vip_common::stats::{BackendTraffic, Count, Reason, Traffic};

use crate::hook::Hook;
use crate::maps::{BACKEND_STATS, FRONTEND_STATS, STATS};

/// Counts one packet for a reason.
#[inline(always)]
pub fn reason(reason: Reason) {
    reason_by_index(reason as u32);
}

/// Counts one packet for the [`Reason`] with this index.
#[inline(always)]
pub fn reason_by_index(reason: u32) {
    fetch_increment(&STATS, reason);
}

/// Increments a counter and returns its previous value on this CPU.
#[inline(always)]
pub fn fetch_increment<const N: usize>(counts: &PerCpuArray<Count, N>, index: u32) -> u64 {
    let Some(count) = counts.get_ptr_mut(index) else {
        return 0;
    };
    // SAFETY: the value is per-CPU, and XDP and TC run with migration and bottom halves disabled, so access is
    // exclusive.
    let count = unsafe { &mut *count };
    let before = count.packets;
    count.packets += 1;
    before
}

/// Counts a socket system call for `reason`, in the counter's field `packets`.
///
/// Unlike the packet programs, this code can be preempted, and Rust has no atomic add for this target. So an increment
/// can be lost, and `reason` must not be one that the packet programs count too.
#[inline(always)]
pub fn socket_call(reason: Reason) {
    if let Some(count) = STATS.get_ptr_mut(reason as u32) {
        // SAFETY: the element is valid while the program runs, and any bit pattern is a valid counter.
        unsafe {
            let packets = &raw mut (*count).packets;
            packets.write_volatile(packets.read_volatile().wrapping_add(1));
        }
    }
}

/// Counts a packet received for a frontend.
#[inline(always)]
pub fn frontend(ctx: impl Hook, id: u32, bytes: u64) {
    if let Some(traffic) = FRONTEND_STATS.get_ptr_mut(id) {
        // SAFETY: the value is per-CPU, and XDP and TC run with migration and bottom halves disabled.
        add(unsafe { &mut *traffic }, ctx.segments(), bytes);
    }
}

/// Counts a packet sent to a backend.
#[inline(always)]
pub fn sent(ctx: impl Hook, id: u32, bytes: u64) {
    if let Some(traffic) = backend_counters(id) {
        add(&mut traffic.sent, ctx.segments(), bytes);
    }
}

/// Counts replies from a backend.
#[inline(always)]
pub fn replied(id: u32, packets: u64, bytes: u64) {
    if let Some(traffic) = backend_counters(id) {
        add(&mut traffic.replies, packets, bytes);
    }
}

/// Returns this CPU's traffic counters of a backend.
#[inline(always)]
fn backend_counters(id: u32) -> Option<&'static mut BackendTraffic> {
    // SAFETY: the value is per-CPU, XDP and TC run with migration and bottom halves disabled, and callers do not keep
    // the reference.
    BACKEND_STATS.get_ptr_mut(id).map(|traffic| unsafe { &mut *traffic })
}

#[inline(always)]
fn add(traffic: &mut Traffic, packets: u64, bytes: u64) {
    traffic.packets += packets;
    traffic.bytes += bytes;
}

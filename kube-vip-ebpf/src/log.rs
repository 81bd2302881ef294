//! `logDataPlane`: logs rare drops and conflicts.
//!
//! The lines are sent as events, because this setting changes at run time. Reachable `aya-log` code slows the
//! verifier, so only `ingress/trace.rs` uses it.

use kube_vip_common::address::MacAddress;
use kube_vip_common::event::{Event, LOG_LINE};
use kube_vip_common::settings;
use kube_vip_common::stats::Reason;

use crate::helpers::boot_time;
use crate::hook::Hook;
use crate::maps::{EVENTS, SETTINGS, unread_events};

/// Log lines may fill half of `EVENTS`, so that a flood of them displaces no other event.
const MAX_UNREAD_BYTES: u64 = 32768;

/// Logs a rare event, such as a drop, for a frame from the source address `mac`, if data plane logging is on.
#[inline(always)]
pub fn rare(ctx: impl Hook, reason: Reason, mac: [u8; 6]) {
    if SETTINGS.get(0).is_some_and(|settings| settings.flags & settings::LOG != 0) {
        let [a, b, c, d, e, f] = mac;
        let mac = u64::from_le_bytes([a, b, c, d, e, f, 0, 0]);
        log_line(ctx.ifindex(), reason as u32, mac);
    }
}

/// Sends a log event with this `reason` to the agent, unless too many events are unread. `mac` is a MAC address packed
/// in little-endian order. Always returns 0.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn log_line(ifindex: u32, reason: u32, mac: u64) -> u32 {
    let [a, b, c, d, e, f, ..] = mac.to_le_bytes();
    let mac = MacAddress::new([a, b, c, d, e, f]);
    let time = boot_time();

    // The reason has been counted, so a line may be lost. It is built in the ring buffer, to keep it off the stack.
    if unread_events() < MAX_UNREAD_BYTES
        && let Some(mut entry) = EVENTS.reserve(0)
    {
        entry.write(Event { time, kind: LOG_LINE | reason, ifindex, mac, ..Event::default() });
        entry.submit(0);
    }
    0
}

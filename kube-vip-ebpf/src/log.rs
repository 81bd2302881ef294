//! Log lines for people, on rare paths only, switched by the agent at run time.
//!
//! They travel as events. The records of `aya-log` have a size that is computed, over which the verifier of
//! Linux 7.3 begins the whole program again eight times.

use kube_vip_common::address::MacAddress;
use kube_vip_common::event::{Event, LOG_LINE};
use kube_vip_common::settings;
use kube_vip_common::stats::Reason;

use crate::helpers::boot_time;
use crate::hook::Hook;
use crate::maps::{EVENTS, SETTINGS, unread_events};

/// Bytes of `EVENTS` that log lines may fill: half, so that a flood of them displaces no other event.
const ROOM: u64 = 32768;

/// Logs that a frame from `mac` met this end.
#[inline(always)]
pub fn rare(ctx: impl Hook, reason: Reason, mac: [u8; 6]) {
    if SETTINGS.get(0).is_some_and(|settings| settings.flags & settings::LOG != 0) {
        let [a, b, c, d, e, f] = mac;
        let mac = u64::from_le_bytes([a, b, c, d, e, f, 0, 0]);
        log_line(ctx.ifindex(), reason as u32, mac);
    }
}

/// Writes the line; the address begins with the number's lowest byte.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn log_line(ifindex: u32, reason: u32, mac: u64) -> u32 {
    let [a, b, c, d, e, f, ..] = mac.to_le_bytes();
    if unread_events() < ROOM {
        let mac = MacAddress::new([a, b, c, d, e, f]);
        let event =
            Event { time: boot_time(), kind: LOG_LINE | reason, ifindex, mac, ..Event::default() };
        // The reason has been counted, so a line may be lost.
        let _ = EVENTS.output(event, 0);
    }
    0
}

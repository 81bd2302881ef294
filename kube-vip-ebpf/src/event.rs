//! Sends events to the agent, rate-limited per kind.

use kube_vip_common::address::{Address, MacAddress};
use kube_vip_common::event::{CLIENT_ELSEWHERE, Event, EventTime, INTERVAL, PORTS_EXHAUSTED};
use kube_vip_common::stats::Reason;

use crate::helpers::boot_time;
use crate::hook::Hook;
use crate::maps::{EVENT_TIMES, EVENTS};
use crate::{count, log};

/// Reports to the agent that the host at `mac` claims the VIP `address`. `kind` is `ARP_CONFLICT` or `ND_CONFLICT`.
#[inline(always)]
pub fn conflict(ctx: impl Hook, kind: u32, address: Address, mac: [u8; 6]) {
    count::reason(Reason::AddressConflict);
    // `send` returns false if the event is rate-limited, and the log line is then skipped too.
    if send(ctx, kind, address, mac) {
        log::rare(ctx, Reason::AddressConflict, mac);
    }
}

/// Reports that no NAT source port is free for the backend at `address`.
#[inline(always)]
pub fn ports_exhausted(ctx: impl Hook, address: Address) {
    count::reason(Reason::NatPortsExhausted);
    send(ctx, PORTS_EXHAUSTED, address, [0; 6]);
}

/// Reports that a NAT client's packet arrived from a different next hop than before.
#[inline(always)]
pub fn client_elsewhere(ctx: impl Hook, address: Address) {
    send(ctx, CLIENT_ELSEWHERE, address, [0; 6]);
}

/// Sends an event of this `kind` to the agent through the ring buffer, at most once per `INTERVAL`. Returns false if it
/// was rate-limited.
#[inline(always)]
fn send(ctx: impl Hook, kind: u32, address: Address, mac: [u8; 6]) -> bool {
    let time = boot_time();
    // Two CPUs may both find the interval over: two events instead of one do no harm.
    let due = EVENT_TIMES.get(kind).is_some_and(|last| time.wrapping_sub(last.time) >= INTERVAL);
    if !due || EVENT_TIMES.set(kind, EventTime { time }, 0).is_err() {
        count::reason(Reason::EventSuppressed);
        return false;
    }

    let ifindex = ctx.ifindex();
    let event = Event { time, kind, ifindex, address, mac: MacAddress::new(mac), pad: 0 };
    if EVENTS.output(event, 0).is_err() {
        count::reason(Reason::EventSuppressed);
    }
    true
}

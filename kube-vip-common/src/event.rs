//! `EVENTS`: a ring buffer of rare events from the eBPF programs to the agent.

use crate::address::{Address, MacAddress};
use crate::assert_size;

/// One record of the ring buffer.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Event {
    /// Nanoseconds of `CLOCK_BOOTTIME`.
    pub time: u64,
    /// One of [`CLIENT_ELSEWHERE`], [`ARP_CONFLICT`], [`ND_CONFLICT`], [`PORTS_EXHAUSTED`], [`LOG_LINE`].
    pub kind: u32,
    /// Ingress interface of the packet.
    pub ifindex: u32,
    /// The backend for [`PORTS_EXHAUSTED`], the client for [`CLIENT_ELSEWHERE`], otherwise the VIP.
    pub address: Address,
    /// MAC address of the sender.
    pub mac: MacAddress,
    /// Always 0.
    pub pad: u16,
}

/// Value of `EVENT_TIMES`, by kind.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EventTime {
    /// When the last event was sent, nanoseconds of `CLOCK_BOOTTIME`.
    pub time: u64,
}

/// A packet of a NAT flow arrived from a different next hop than the one recorded for its client.
pub const CLIENT_ELSEWHERE: u32 = 0;
/// Another host claims a VIP by ARP.
pub const ARP_CONFLICT: u32 = 1;
/// Another host claims a VIP by neighbour discovery.
pub const ND_CONFLICT: u32 = 2;
/// No source port was free for a new NAT flow.
pub const PORTS_EXHAUSTED: u32 = 3;
/// A backend's refusal was withheld from its client.
pub const REFUSAL_WITHHELD: u32 = 4;
/// A line for the log; the lower bits are a [`Reason`](crate::stats::Reason). Not limited by [`INTERVAL`].
pub const LOG_LINE: u32 = 1 << 16;

/// Minimum nanoseconds between events of one kind. Excess events are only counted.
pub const INTERVAL: u64 = 100_000_000;

/// The size of `EVENT_TIMES`, which limits the rate of the kinds below this number.
pub const KINDS: usize = 4;

assert_size!(EventTime: 8, Event: 40);

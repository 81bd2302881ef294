//! `CLOCK`: a coarse clock that is cheap enough to read for every packet.

use crate::assert_size;

/// Value of `CLOCK`. The agent's main loop updates it every second, so it is also the agent's heartbeat.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Clock {
    /// Seconds of `CLOCK_BOOTTIME`.
    pub seconds: u32,
}

assert_size!(Clock: 4);

/// Seconds without a clock update after which the eBPF programs consider the agent dead. If it was only stalled, it
/// reverts their changes when it resumes.
pub const AGENT_TIMEOUT_SECONDS: u32 = 5;

/// Seconds without a clock update after which the kernel has removed the agent's VIPs from the interfaces, if [they
/// expire](crate::settings::ADDRESSES_EXPIRE).
pub const EXPIRY: u32 = 20;

/// Seconds after which routers have dropped a dead agent's routes: the longest graceful restart, or the default hold
/// time, plus a margin.
pub const ROUTE_EXPIRY: u32 = 35;

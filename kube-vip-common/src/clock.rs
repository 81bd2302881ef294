//! `CLOCK`: the time as programs may use it for each packet, one element.

use crate::assert_size;

/// Value of `CLOCK`. The agent sets it once a second as long as its main loop comes round, so it
/// also tells whether there is one.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Clock {
    /// Seconds of `CLOCK_BOOTTIME`.
    pub seconds: u32,
}

assert_size!(Clock: 4);

/// Where the clock is so many seconds old there is no agent: the programs stop judging for it. One that is only slow
/// sets it again, and takes back what they did.
pub const SILENCE: u32 = 5;

/// Where the clock is so many seconds old the kernel has taken away the VIPs that the agent had put on interfaces, if
/// [they expire](crate::settings::ADDRESSES_EXPIRE).
pub const EXPIRY: u32 = 20;

/// Seconds after which routers have dropped a dead agent's routes: the longest graceful restart, or the default hold
/// time, plus a margin.
pub const ROUTE_EXPIRY: u32 = 35;

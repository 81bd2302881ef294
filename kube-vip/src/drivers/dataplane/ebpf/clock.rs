//! Updates `CLOCK`, the eBPF programs' coarse clock and the agent's heartbeat.

use aya::maps::{Array, MapData, MapError};
use kube_vip_common::clock::{AGENT_TIMEOUT_SECONDS, Clock};

use crate::linux::boot_time;

/// Seconds since boot, the unit of `CLOCK`.
pub(crate) fn seconds() -> u32 {
    (boot_time() / 1_000_000_000) as u32
}

/// The only writer of `CLOCK`. A no-op without eBPF.
pub struct ClockWriter {
    clock: Option<Array<MapData, Clock>>,
    last: Option<u32>,
}

impl ClockWriter {
    pub fn new(clock: Option<Array<MapData, Clock>>) -> Self {
        Self { clock, last: None }
    }

    /// Updates the clock. Returns whether it had stalled long enough for the programs to consider the agent dead.
    pub fn set(&mut self) -> Result<bool, MapError> {
        let Some(clock) = &mut self.clock else { return Ok(false) };
        let seconds = seconds();
        clock.set(0, &Clock { seconds }, 0)?;

        let last = self.last.replace(seconds);
        Ok(last.is_some_and(|last| seconds.saturating_sub(last) >= AGENT_TIMEOUT_SECONDS))
    }
}

//! The writer of `CLOCK`.

use aya::maps::{Array, MapData, MapError};
use kube_vip_common::clock::{Clock, SILENCE};

use crate::host::boot_time;

/// What the clock is set to now.
pub(crate) fn seconds() -> u32 {
    (boot_time() / 1_000_000_000) as u32
}

/// The only writer of `CLOCK`. Without kernel programs it does nothing.
pub struct ClockWriter {
    clock: Option<Array<MapData, Clock>>,
    last: Option<u32>,
}

impl ClockWriter {
    /// The writer of the clock in that map.
    pub fn new(clock: Option<Array<MapData, Clock>>) -> Self {
        Self { clock, last: None }
    }

    /// Sets the clock. Says whether it had stood for so long that the programs may have acted as without an agent.
    ///
    /// # Errors
    ///
    /// What the kernel said.
    pub fn set(&mut self) -> Result<bool, MapError> {
        let Some(clock_writer) = &mut self.clock else { return Ok(false) };
        let seconds = seconds();
        clock_writer.set(0, Clock { seconds }, 0)?;
        let last = self.last.replace(seconds);
        Ok(last.is_some_and(|last| seconds.saturating_sub(last) >= SILENCE))
    }
}

//! Loads the programs in the background while the agent still waits for its configuration.

use std::fs::rename;

use tokio::runtime::Handle;
use tokio::task::{JoinHandle, spawn_blocking};
use tracing::debug;

use super::attach::chain;
use super::object::{Hook, Object};
use super::pins::Pins;
use crate::config::Limits;

/// A preload in progress.
pub struct PreloadTask {
    hook: Hook,
    pins: Pins,
    limits: Limits,
    task: JoinHandle<Option<Object>>,
}

/// Preloaded programs, whose maps are still in the staging directory.
pub struct PreloadedPrograms {
    pins: Pins,
    limits: Limits,
    object: Object,
}

impl PreloadTask {
    /// Starts loading with the expected limits; `None` if the instance already has pins or bpffs is unusable. The
    /// caller must be the instance's only agent.
    pub fn begin(instance: &str, limits: &Limits) -> Option<Self> {
        Self::begin_for(Hook::Tc, instance, limits)
    }

    /// Starts loading the programs in the background, for the `hook` (XDP or TC) that the host is likely to use. Their
    /// maps are pinned in a staging directory. Returns `None` if the instance already has pins, or bpffs is unusable.
    pub fn begin_for(hook: Hook, instance: &str, limits: &Limits) -> Option<Self> {
        let pins = Pins::of(instance)?;
        pins.restrict_to_root().ok()?;
        if pins.exists() {
            return None;
        }
        let pins = pins.create_staging().ok()?;

        let task_limits = limits.clone();
        let task_pins = pins.clone();
        let task = spawn_blocking(move || load(hook, &task_limits, &task_pins));
        Some(Self { hook, pins, limits: limits.clone(), task })
    }

    /// Restarts the background load of the programs if `limits` differ from those with which it began.
    #[must_use]
    pub fn resize(self, limits: &Limits) -> Self {
        if *limits == self.limits {
            return self;
        }

        let Self { hook, pins, task: previous, .. } = self;
        let task_limits = limits.clone();
        let task_pins = pins.clone();
        let runtime = Handle::current();

        let task = spawn_blocking(move || {
            // The previous load uses the same directory, so it must end first.
            drop(runtime.block_on(previous));
            if let Err(error) = task_pins.clear_map_directory() {
                debug!(%error, "failed to preload the programs");
                return None;
            }
            load(hook, &task_limits, &task_pins)
        });
        Self { hook, pins, limits: limits.clone(), task }
    }

    /// Waits for the programs. After a failure, the regular load reports the error.
    pub async fn finish(self) -> Option<PreloadedPrograms> {
        let Self { pins, limits, task, .. } = self;
        let object = task.await.ok()??;
        Some(PreloadedPrograms { pins, limits, object })
    }

    /// Unloads the programs and removes their pins.
    pub async fn discard(self) {
        let pins = self.pins.clone();
        let _ = self.task.await;
        // Preloading happens only on a first start, so there are no other pins to preserve.
        let _ = pins.remove();
    }
}

fn load(hook: Hook, limits: &Limits, pins: &Pins) -> Option<Object> {
    let loaded = Object::load_for(hook, limits, Some(pins.maps()));
    loaded.inspect_err(|error| debug!(error = %chain(error), "failed to preload the programs")).ok()
}

impl PreloadedPrograms {
    /// Moves the pinned maps from the staging directory to `final_pins`, and returns the programs. Returns `None` if
    /// they were loaded with other `limits`, or if the move fails.
    pub(crate) fn promote(self, final_pins: &Pins, limits: &Limits) -> Option<Object> {
        if self.limits != *limits {
            return None;
        }
        let staging_directory = self.pins.maps();
        rename(staging_directory, final_pins.maps()).ok()?;
        Some(self.object)
    }
}

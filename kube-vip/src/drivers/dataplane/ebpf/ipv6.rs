//! Replaces programs that were loaded without IPv6 when the first IPv6 VIP appears.

use std::future::pending;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::Instant;

use super::attach::chain;
use super::flow_tables::FlowTables;
use super::object::{Hook, LoadError, Object};
use super::pins::Pins;
use crate::config::Limits;
use crate::drivers::dataplane::driver::Driver;
use crate::linux::memory;

/// The delay before a failed load is retried.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// The delay under a tight memory limit that stays the same. Each attempt starves the agent of memory for seconds.
const RETRY_INTERVAL_WITHOUT_MEMORY: Duration = Duration::from_hours(1);

/// What loading the programs with IPv6 briefly takes on Linux 7.3, according to `cargo xtask bench memory`, rounded up.
const VERIFIER_MEMORY: u64 = 48 << 20;

/// The progress of loading the programs with IPv6.
#[derive(Default)]
pub struct Ipv6Upgrade {
    retry_at: Option<Instant>,
    /// The memory limit at the last failure, if it was tight.
    tight_limit: Option<u64>,
    loading: Option<Loading>,
    /// Why the last attempt failed.
    pub refused: Option<String>,
}

impl Ipv6Upgrade {
    /// Starts loading programs with IPv6 if they are missing, unless that is in progress or has failed recently.
    /// Returns whether they are missing: the plan `needs_ipv6`, but the loaded programs lack it.
    pub fn is_pending(&mut self, driver: &Driver, needs_ipv6: bool) -> bool {
        let is_missing = driver.lacks(needs_ipv6);
        self.end_retry_delay_if_due();

        if is_missing && self.loading.is_none() && self.retry_at.is_none() {
            self.start_loading(driver);
        }
        is_missing
    }

    /// Starts the load, unless it cannot fit into the memory limit. Such a load can stall the agent for minutes.
    fn start_loading(&mut self, driver: &Driver) {
        if has_memory_for_verifier() {
            self.loading = driver.reload(true);
            return;
        }

        let reason = format!(
            "the kernel's verifier needs {} MiB of free memory; raise the memory limit",
            VERIFIER_MEMORY >> 20
        );
        // Checking again costs nothing, and the flow tables may shrink.
        self.record_failure(&reason, RETRY_INTERVAL);
    }

    /// Allows another attempt to load the programs once the delay after a failure has passed. A changed memory limit
    /// ends the delay early, because the old limit may have caused the failure.
    fn end_retry_delay_if_due(&mut self) {
        if let Some(retry_at) = self.retry_at
            && (retry_at <= Instant::now() || memory::tight_limit() != self.tight_limit)
        {
            self.retry_at = None;
        }
    }

    /// The time until a failed load is retried.
    pub fn retry_in(&self) -> Option<Duration> {
        Some(self.retry_at?.saturating_duration_since(Instant::now()))
    }

    /// Waits for a running load, which would otherwise create pins after the cleanup.
    pub async fn settle(&mut self) {
        if let Some(Loading { task, .. }) = self.loading.take() {
            let _ = task.await;
        }
    }

    /// Waits for the programs with IPv6 that are being loaded in the background. If loading fails, stores the reason in
    /// `refused`, schedules a retry and returns `None`. Never completes if no load is running.
    pub async fn loaded(&mut self) -> Option<Loaded> {
        let Some(Loading { task, limits }) = &mut self.loading else { return pending().await };
        let result = task.await;
        let limits = limits.clone();
        self.loading = None;

        let reason = match result {
            Ok(Ok(object)) => {
                self.refused = None;
                return Some(Loaded { object: Box::new(object), limits });
            }
            Ok(Err(error)) => chain(&error),
            Err(error) => error.to_string(),
        };
        let is_memory_tight = memory::tight_limit().is_some();
        let delay = if is_memory_tight { RETRY_INTERVAL_WITHOUT_MEMORY } else { RETRY_INTERVAL };
        self.record_failure(&reason, delay);
        None
    }

    /// Stores why IPv6 is not served, and schedules another attempt after `delay`.
    fn record_failure(&mut self, reason: &str, delay: Duration) {
        self.refused =
            Some(format!("failed to load the programs with IPv6; only IPv4 is served: {reason}"));
        self.tight_limit = memory::tight_limit();
        self.retry_at = Some(Instant::now() + delay);
    }
}

/// Whether the memory limit leaves room to verify the programs with IPv6. The verifiers of kernels up to 6.18 need a
/// third as much, and the versions in between were not measured, so those always try.
fn has_memory_for_verifier() -> bool {
    // The only probe is the load itself, during which the kernel may kill the agent.
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let mut numbers = release.split(['.', '-']).map(|number| number.parse::<u32>().ok());
    let needs_much = (numbers.next().flatten(), numbers.next().flatten()) >= (Some(7), Some(3));
    if !needs_much {
        return true;
    }
    memory::cgroup_headroom(Path::new("/")).is_none_or(|headroom| headroom >= VERIFIER_MEMORY)
}

/// A program load that runs in the background.
pub struct Loading {
    task: JoinHandle<Result<Object, LoadError>>,
    limits: Limits,
}

/// Reloaded programs, ready to replace the attached ones.
pub struct Loaded {
    pub(crate) object: Box<Object>,
    /// The limits with which the programs were loaded.
    pub(crate) limits: Limits,
}

impl Loading {
    /// Starts a background task that grows the flow tables to `limits`, and then loads the programs with IPv6. They
    /// reuse the maps in `pins`.
    pub(crate) fn begin(hook: Hook, limits: Limits, pins: &Pins, tables: Arc<FlowTables>) -> Self {
        let maps = pins.maps().clone();
        let task_limits = limits.clone();
        let task = spawn_blocking(move || {
            tables.raise_limits(&task_limits)?;
            Object::load_for(hook, &task_limits, Some(&maps))
        });
        Self { task, limits }
    }
}

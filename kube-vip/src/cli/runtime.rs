//! The agent's Tokio runtime.

use std::time::Duration;

use anyhow::Context as _;

/// Long enough to finish a file write, without waiting for a hung DNS lookup.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs `work` to completion. Two threads suffice, because packets are forwarded in the kernel.
pub(super) fn run<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .context("failed to start the async runtime")?;
    let result = runtime.block_on(work);
    runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
    result
}

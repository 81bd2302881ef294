//! Cleans up after an agent that holds the control plane's VIP, without which no Pod could be started later.
//!
//! `kube-vip uninstall` runs this in a Pod that is deleted with the DaemonSet. The agent's exit alone is no reason to
//! clean up: the uninstall may have been interrupted, and that exit be part of an upgrade.

use std::future::pending;
use std::path::Path;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, bail};
use kube_vip_kubernetes::uninstall::STANDBY_GRACE_PERIOD;
use tokio::net::TcpStream;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::{Cleaned, Running, run as clean_up};

const LIFETIME: Duration = Duration::from_mins(15);

/// Longer than a failover of the VIP.
const MIN_OUTAGE: Duration = Duration::from_secs(30);

const PROBE_INTERVAL: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Runs in a standby Pod of `kube-vip uninstall`: waits until the agents' DaemonSet is deleted, and then cleans up this
/// node. Fails if that does not happen within [`LIFETIME`].
///
/// The kubelet normally signals the deletion by sending SIGTERM to this Pod. It cannot if the API server has gone away
/// with the VIP, so an outage of `api_server` triggers the cleanup too.
pub(crate) async fn run(
    run_dir: &Path,
    instance: &str,
    api_server: Option<&str>,
) -> Result<Cleaned> {
    let mut sigterm = signal(SignalKind::terminate()).context("failed to handle SIGTERM")?;
    let original_start_time = agent_start_time(run_dir, instance);

    let expiry = Instant::now() + LIFETIME;
    loop {
        tokio::select! {
            _ = sigterm.recv() => break,
            () = wait_for_outage(api_server) => {}
            () = sleep_until(expiry) => {
                bail!("the DaemonSet was not deleted within {LIFETIME:?}; repeat `kube-vip uninstall`");
            }
        }

        // The API server is gone. If the agent still runs, the wait begins again.
        let result = clean_up(run_dir, instance).await;
        if !failed_because_agent_runs(&result) {
            return result;
        }
    }

    // SIGTERM has arrived, so the DaemonSet is being deleted and the agent should exit soon.
    clean_after_exit(run_dir, instance, original_start_time).await
}

/// Retries the cleanup until the agent that started at `original_start_time` has exited. Returns the last attempt's
/// error if another agent has started since, or when the Pod's grace period is over.
async fn clean_after_exit(
    run_dir: &Path,
    instance: &str,
    original_start_time: Option<SystemTime>,
) -> Result<Cleaned> {
    let deadline = Instant::now() + STANDBY_GRACE_PERIOD;
    loop {
        let result = clean_up(run_dir, instance).await;

        // A later agent may belong to a reinstallation, so its exit is not awaited.
        let start_time = agent_start_time(run_dir, instance);
        let is_replaced = start_time.is_some() && start_time != original_start_time;
        if !failed_because_agent_runs(&result) || is_replaced || Instant::now() >= deadline {
            return result;
        }
        sleep(RETRY_INTERVAL).await;
    }
}

fn failed_because_agent_runs(result: &Result<Cleaned>) -> bool {
    result.as_ref().is_err_and(anyhow::Error::is::<Running>)
}

/// When the instance's agent started; `None` if it has no lock file. This is the modification time of that file, which
/// an agent writes only at startup.
fn agent_start_time(run_dir: &Path, instance: &str) -> Option<SystemTime> {
    run_dir.join(format!("{instance}.lock")).metadata().ok()?.modified().ok()
}

/// Returns once the API server, having accepted connections before, has accepted none for [`MIN_OUTAGE`]. Never returns
/// without an address.
async fn wait_for_outage(api_server: Option<&str>) {
    let Some(address) = api_server else { return pending().await };

    let mut last_answer = None;
    loop {
        if let Ok(Ok(_)) = timeout(PROBE_INTERVAL, TcpStream::connect(address)).await {
            last_answer = Some(Instant::now());
        }

        // An address that has never answered cannot be the one at which the kubelet reaches the API server.
        if last_answer.is_some_and(|time| time.elapsed() >= MIN_OUTAGE) {
            return;
        }
        sleep(PROBE_INTERVAL).await;
    }
}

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

use super::{Cleaned, Running};

const LIFETIME: Duration = Duration::from_mins(15);

/// Longer than a failover of the VIP.
const MIN_OUTAGE: Duration = Duration::from_secs(30);

const PROBE_INTERVAL: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Cleans up at SIGTERM, or when `api_server` is gone, so that the kubelet cannot learn of the deletion.
pub(crate) async fn run(
    run_dir: &Path,
    instance: &str,
    api_server: Option<&str>,
) -> Result<Cleaned> {
    let mut deletion = signal(SignalKind::terminate()).context("failed to handle SIGTERM")?;
    let first_agent = agent_start(run_dir, instance);

    let expiry = Instant::now() + LIFETIME;
    loop {
        tokio::select! {
            _ = deletion.recv() => break,
            () = outage(api_server) => {}
            () = sleep_until(expiry) => {
                bail!("the DaemonSet was not deleted within {LIFETIME:?}; repeat `kube-vip uninstall`");
            }
        }

        // The API server is gone. If the agent still runs, the wait begins again.
        let result = super::run(run_dir, instance).await;
        if !is_running(&result) {
            return result;
        }
    }

    // This Pod is being deleted, so the agent should exit soon.
    clean_after_exit(run_dir, instance, first_agent).await
}

/// Cleans up once the agent that started at `first_agent` has exited. Gives up after the grace period.
async fn clean_after_exit(
    run_dir: &Path,
    instance: &str,
    first_agent: Option<SystemTime>,
) -> Result<Cleaned> {
    let deadline = Instant::now() + STANDBY_GRACE_PERIOD;
    loop {
        let result = super::run(run_dir, instance).await;

        // A later agent may belong to a reinstallation, so its exit is not awaited.
        let agent = agent_start(run_dir, instance);
        let is_replaced = agent.is_some() && agent != first_agent;
        if !is_running(&result) || is_replaced || Instant::now() >= deadline {
            return result;
        }
        sleep(RETRY_INTERVAL).await;
    }
}

fn is_running(result: &Result<Cleaned>) -> bool {
    result.as_ref().is_err_and(anyhow::Error::is::<Running>)
}

/// An agent writes its lock file once.
fn agent_start(run_dir: &Path, instance: &str) -> Option<SystemTime> {
    run_dir.join(format!("{instance}.lock")).metadata().ok()?.modified().ok()
}

/// Returns when the server has accepted no connection for [`MIN_OUTAGE`].
async fn outage(api_server: Option<&str>) {
    let Some(address) = api_server else { return pending().await };

    let mut last_answer = None;
    loop {
        if let Ok(Ok(_)) = timeout(PROBE_INTERVAL, TcpStream::connect(address)).await {
            last_answer = Some(Instant::now());
        }

        // An address that never answered is not the kubelet's.
        if last_answer.is_some_and(|time| time.elapsed() >= MIN_OUTAGE) {
            return;
        }
        sleep(PROBE_INTERVAL).await;
    }
}

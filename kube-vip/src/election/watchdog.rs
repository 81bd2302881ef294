//! Gives up the VIPs if the main loop stalls while the election tasks keep running.

use std::time::Duration;

use kube_vip_base::cadence::ROUND;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::linux::beat;

/// The main loop counts as stalled after this long. Its longest step, building 10,000 tables, takes less.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Forwards this host's eligibility to the election, and overrides it with false while the main loop is stalled.
pub(super) async fn forward_eligibility(
    set_eligible: impl Fn(bool) + Send,
    mut able: watch::Receiver<bool>,
    heartbeat: watch::Receiver<Instant>,
) {
    let mut told = None;
    loop {
        let eligible = *able.borrow_and_update();
        let hangs = heartbeat.borrow().elapsed() > STALL_TIMEOUT;
        if hangs && told == Some(true) {
            tracing::error!(
                "main loop stalled for {STALL_TIMEOUT:?}; releasing the VIPs to other hosts"
            );
        }
        let now = eligible && !hangs;
        if told.replace(now) != Some(now) {
            set_eligible(now);
        }
        tokio::select! {
            changed = able.changed() => if changed.is_err() { return },
            () = beat::sleep(ROUND) => {}
        }
    }
}

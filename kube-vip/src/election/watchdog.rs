//! Gives up the VIPs if the main loop stalls while the election tasks keep running.

use std::time::Duration;

use kube_vip_base::cadence::ROUND;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::linux::beat;

/// The main loop counts as stalled after this long. Its longest step, building 10,000 tables, takes less.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Tells the election, through `set_eligible`, each time this host gains or loses the right to own VIPs. It has that
/// right while `eligible` is true and the main loop has a recent `heartbeat`. Returns when the sender of `eligible` is
/// dropped.
pub(super) async fn forward_eligibility(
    set_eligible: impl Fn(bool) + Send,
    mut eligible: watch::Receiver<bool>,
    heartbeat: watch::Receiver<Instant>,
) {
    let mut last_forwarded = None;
    loop {
        let is_eligible = *eligible.borrow_and_update();
        let is_stalled = heartbeat.borrow().elapsed() > STALL_TIMEOUT;
        if is_stalled && last_forwarded == Some(true) {
            tracing::error!(
                "main loop stalled for {STALL_TIMEOUT:?}; releasing the VIPs to other hosts"
            );
        }

        let may_own = is_eligible && !is_stalled;
        if last_forwarded != Some(may_own) {
            last_forwarded = Some(may_own);
            set_eligible(may_own);
        }

        tokio::select! {
            changed = eligible.changed() => if changed.is_err() { return },
            () = beat::sleep(ROUND) => {}
        }
    }
}

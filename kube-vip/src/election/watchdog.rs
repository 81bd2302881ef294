//! An agent whose main loop hangs gives up its VIPs, though the election's tasks go on.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep};

/// A main loop that has not come round for this long hangs. Its longest single step, ten thousand tables, takes less.
pub(crate) const PATIENCE: Duration = Duration::from_secs(10);

/// Says whether this host can answer for VIPs: not before its data plane is there, and not with an
/// agent that hangs while this task goes on.
pub(super) async fn watch_over(
    tell: impl Fn(bool) + Send,
    mut able: watch::Receiver<bool>,
    heartbeat: watch::Receiver<Instant>,
) {
    let mut told = None;
    loop {
        let eligible = *able.borrow_and_update();
        let hangs = heartbeat.borrow().elapsed() > PATIENCE;
        if hangs && told == Some(true) {
            tracing::error!("the agent has not come round for {PATIENCE:?}: other hosts take over");
        }
        let now = eligible && !hangs;
        if told.replace(now) != Some(now) {
            tell(now);
        }
        tokio::select! {
            changed = able.changed() => if changed.is_err() { return },
            () = sleep(Duration::from_secs(1)) => {}
        }
    }
}

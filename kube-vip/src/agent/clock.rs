//! Advances the `CLOCK` map while the main loop runs. The eBPF programs and `kube-vip cleanup` use it to detect a
//! live agent.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, Notify, watch};
use tokio::time::Instant;
use tracing::error;

use crate::drivers::dataplane::ClockWriter;
use crate::linux::beat;

const TICK: Duration = Duration::from_secs(1);

/// It outlives its task during an upgrade.
pub(super) type SharedWriter = Arc<Mutex<ClockWriter>>;

/// Keeps writing the time to the eBPF map `CLOCK`, from which the programs tell that the agent is alive. It writes only
/// after a `heartbeat` of the main loop, so the clock stops if that loop hangs.
///
/// Notifies `stalled` if the clock had stopped for so long that the programs considered the agent gone.
pub(super) async fn advance(
    clock_writer: SharedWriter,
    mut heartbeat: watch::Receiver<Instant>,
    stalled: Arc<Notify>,
) {
    while heartbeat.changed().await.is_ok() {
        // Write the current time. The result says whether the previous one had expired.
        let had_stalled = clock_writer.lock().await.set();
        match had_stalled {
            Ok(true) => stalled.notify_one(),
            Ok(false) => {}
            Err(error) => error!(%error, "failed to write the CLOCK map"),
        }
        beat::sleep(TICK).await;
    }
}

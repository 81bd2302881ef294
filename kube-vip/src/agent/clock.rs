//! The clock of the kernel programs goes with the main loop: it is the sign by which they, and whoever wants to take
//! them away, know that there is an agent.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep};
use tracing::error;

use crate::dataplane::ClockWriter;

/// Between two movements.
const TICK: Duration = Duration::from_secs(1);

/// Moves the clock as long as the main loop comes round, or does a part of something long. `late` is told when it had
/// stood for so long that the programs went on without an agent.
pub(super) async fn advance(
    mut clock_writer: ClockWriter,
    mut beaten: watch::Receiver<Instant>,
    late: Arc<Notify>,
) {
    while beaten.changed().await.is_ok() {
        match clock_writer.set() {
            Ok(true) => late.notify_one(),
            Ok(false) => {}
            Err(error) => error!("writing CLOCK: {error}"),
        }
        sleep(TICK).await;
    }
}

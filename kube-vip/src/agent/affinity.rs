//! Periodically scans and replicates session affinity records.

use std::sync::Weak;
use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::Instant;
use tracing::warn;

use crate::drivers::dataplane::Sessions;
use crate::drivers::peers::Peers;
use crate::linux::beat;

const SCAN_INTERVAL: Duration = Duration::from_secs(1);

/// Scanning takes at most about 1/20 of the time.
const IDLE_FACTOR: u32 = 20;

/// Scans the affinity records and sends changes to peers. Never returns.
pub(super) async fn replicate_sessions(sessions: Sessions, peers: Option<Weak<Peers>>) {
    let mut took = Duration::ZERO;
    loop {
        beat::sleep(SCAN_INTERVAL.max(took * IDLE_FACTOR)).await;
        if sessions.are_unused() {
            continue;
        }
        let (began, known) = (Instant::now(), sessions.clone());
        if let Ok(Err(error)) = spawn_blocking(move || known.look()).await {
            warn!("failed to scan session affinity records; clients may change backend: {error:#}");
        }
        took = began.elapsed();
        if let Some(peers) = peers.as_ref().and_then(Weak::upgrade) {
            peers.tell_sessions();
        }
    }
}

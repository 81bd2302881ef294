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

/// Periodically scans the session affinity records, which bind clients to backends, and sends changes to the peers.
/// Never returns.
pub(super) async fn replicate_sessions(sessions: Sessions, peers: Option<Weak<Peers>>) {
    let mut scan_time = Duration::ZERO;
    loop {
        // Slow scans run less often, which limits their share of the CPU. The wakeup is aligned with the agent's other
        // timers.
        beat::sleep(SCAN_INTERVAL.max(scan_time * IDLE_FACTOR)).await;
        if sessions.are_unused() {
            continue;
        }

        // The scan records each client's latest backend from the eBPF flow maps, and expires old sessions.
        let start = Instant::now();
        let sessions_to_scan = sessions.clone();
        if let Ok(Err(error)) = spawn_blocking(move || sessions_to_scan.look()).await {
            warn!("failed to scan session affinity records; clients may change backend: {error:#}");
        }
        scan_time = start.elapsed();

        // Send the new sessions to the peers.
        if let Some(peers) = peers.as_ref().and_then(Weak::upgrade) {
            peers.tell_sessions();
        }
    }
}

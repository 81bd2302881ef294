//! Reads NAT flow and session affinity changes from the eBPF ring buffers.

use std::sync::Arc;
use std::time::Duration;

use aya::maps::{MapData, RingBuf};
use tokio::io::unix::AsyncFd;
use tokio::time::{Instant, sleep};

use super::Shared;
use super::outbox::Outbox;
use crate::drivers::dataplane::{Key, poll};
use crate::linux::beat;

/// Batching window, which coalesces several changes of one connection.
pub(super) const BATCH_WINDOW: Duration = Duration::from_millis(10);

/// Interval between checks for ring buffer overflows.
const OVERFLOW_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Forwards ring buffer events to the peers' outboxes.
pub(super) async fn run(shared: Arc<Shared>, changes: [RingBuf<MapData>; 2]) {
    let [v4, v6] = changes.map(|ring| read_events(Arc::clone(&shared), ring));
    tokio::join!(v4, v6);
}

/// Reads one ring buffer in batches, and queues the changed flows and sessions for all peers.
async fn read_events(shared: Arc<Shared>, ring: RingBuf<MapData>) {
    let mut ring: AsyncFd<_> = match poll(ring) {
        Ok(ring) => ring,
        Err(error) => {
            tracing::error!(
                %error,
                "failed to poll the NAT ring buffer; flow replication may be delayed or stop"
            );
            return;
        }
    };

    while let Ok(mut ready) = ring.readable_mut().await {
        let noticed = Instant::now();
        sleep(BATCH_WINDOW).await;

        let mut keys = Vec::new();
        while let Some(record) = ready.get_inner_mut().next() {
            keys.extend(Key::read(&record));
        }
        ready.clear_ready();

        // `follow_up` records the session affinity events and returns true for them. They are replicated separately.
        keys.retain(|key| !shared.sessions.follow_up(key));
        shared.broadcast_sessions();
        if !keys.is_empty() {
            shared.for_each_outbox(|outbox| outbox.changed(&keys, noticed));
        }
    }
}

/// Polls the count of NAT flow changes that the eBPF programs could not report, because a ring buffer was full.
/// Whenever it changes, all NAT flows are sent to all peers again.
pub(super) async fn watch_overflows(shared: Arc<Shared>) {
    let Some(records) = &shared.records else { return };
    let mut last_dropped = records.untold();
    loop {
        beat::sleep(OVERFLOW_CHECK_INTERVAL).await;
        let dropped = records.untold();
        if dropped != last_dropped {
            last_dropped = dropped;
            shared.for_each_outbox(Outbox::schedule_full_nat_sync);
        }
    }
}

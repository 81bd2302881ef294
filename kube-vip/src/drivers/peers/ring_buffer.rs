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
        // Wait for further changes of the same flows, which can then be sent together.
        sleep(BATCH_WINDOW).await;

        let mut keys = Vec::new();
        while let Some(record) = ready.get_inner_mut().next() {
            keys.extend(Key::read(&record));
        }
        ready.clear_ready();

        queue_changes(&shared, keys, noticed);
    }
}

/// Queues changed flows for every peer. `keys` are the flows that the eBPF programs have reported. `noticed` is when
/// this agent learned of the first change.
///
/// A key names either a connection to a local backend, which updates a session affinity entry, or else a NAT flow.
fn queue_changes(shared: &Shared, mut keys: Vec<Key>, noticed: Instant) {
    // First record the session affinity of each connection to a local backend, and remove those keys. `follow_up` does
    // the recording, and returns false for any other key.
    keys.retain(|key| {
        let has_recorded_affinity = shared.sessions.follow_up(key);
        !has_recorded_affinity
    });
    shared.broadcast_sessions();

    // The remaining keys are those of NAT flows.
    if !keys.is_empty() {
        shared.for_each_outbox(|outbox| outbox.queue_nat_changes(&keys, noticed));
    }
}

/// Polls the count of NAT flow changes that the eBPF programs could not report, because a ring buffer was full.
/// Whenever it changes, all NAT flows are sent to all peers again.
pub(super) async fn watch_overflows(shared: Arc<Shared>) {
    let Some(records) = &shared.records else { return };
    // `untold` reads that count.
    let mut last_lost_changes = records.untold();
    loop {
        // This sleep ends together with the agent's other periodic work, to save wakeups.
        beat::sleep(OVERFLOW_CHECK_INTERVAL).await;
        let lost_changes = records.untold();
        if lost_changes != last_lost_changes {
            last_lost_changes = lost_changes;
            shared.for_each_outbox(Outbox::schedule_full_nat_sync);
        }
    }
}

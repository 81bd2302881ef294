//! Finds out which backends clients come to, where they are to stay with theirs.

use std::sync::Weak;
use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};
use tracing::warn;

use crate::dataplane::Sessions;
use crate::peers::Peers;

/// Between two looks at the records.
const LOOK: Duration = Duration::from_secs(1);

/// Looking takes at most this part of the time.
const SHARE: u32 = 20;

/// Looks for ever, and has other hosts told.
pub(super) async fn follow(sessions: Sessions, peers: Option<Weak<Peers>>) {
    let mut took = Duration::ZERO;
    loop {
        sleep(LOOK.max(took * SHARE)).await;
        if sessions.are_unused() {
            continue;
        }
        let (began, known) = (Instant::now(), sessions.clone());
        if let Ok(Err(error)) = spawn_blocking(move || known.look()).await {
            warn!("clients may lose the backends they stay with: {error:#}");
        }
        took = began.elapsed();
        if let Some(peers) = peers.as_ref().and_then(Weak::upgrade) {
            peers.tell_sessions();
        }
    }
}

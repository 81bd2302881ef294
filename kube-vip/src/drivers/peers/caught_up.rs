//! Tracks which peers have completed their initial NAT flow sync. This host can then take over their VIPs without
//! losing connections.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Time after startup at which this host stops waiting for the initial sync.
const SYNC_TIMEOUT: Duration = Duration::from_secs(10);
/// A peer greets once before it sends its flows, and once after.
const GREETINGS_PER_SYNC: u8 = 2;

/// Counts greetings per peer. A peer greets a new agent, sends all flows and greets again, so the second greeting
/// marks a complete sync.
pub(super) struct CaughtUp {
    began: Instant,
    greetings: Mutex<BTreeMap<String, u8>>,
}

impl CaughtUp {
    pub(super) fn new() -> Self {
        Self { began: Instant::now(), greetings: Mutex::default() }
    }

    /// Counts a `Greeting` message from `peer`. A peer sends one before it replicates all its flows, and one
    /// afterwards.
    pub(super) fn record_greeting(&self, peer: &str) {
        let mut greetings = self.greetings.lock();
        if let Some(count) = greetings.get_mut(peer) {
            *count = count.saturating_add(1);
        } else {
            greetings.insert(peer.to_owned(), 1);
        }
    }

    /// Notes that a peer has to start its sync over, because this host could not accept its records.
    ///
    /// A sync begins and ends with a greeting, so the peer's greetings so far no longer count.
    pub(super) fn restart_sync(&self, peer: &str) {
        self.greetings.lock().remove(peer);
    }

    /// Whether any of `hosts` has yet to send all its flows. Always false once [`SYNC_TIMEOUT`] has passed.
    ///
    /// A peer sends one greeting before its flows and one after them, so its sync is complete with the second greeting.
    pub(super) fn is_sync_pending<'a>(&self, mut hosts: impl Iterator<Item = &'a str>) -> bool {
        let greetings = self.greetings.lock();
        self.began.elapsed() < SYNC_TIMEOUT
            && hosts.any(|host| greetings.get(host).is_none_or(|count| *count < GREETINGS_PER_SYNC))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_second_hello_marks_a_peer_as_caught_up() {
        let caught_up = CaughtUp::new();
        let awaits = |hosts: &[&str]| caught_up.is_sync_pending(hosts.iter().copied());
        assert!(!awaits(&[]), "nobody owns anything");
        assert!(awaits(&["n1"]));
        caught_up.record_greeting("n1");
        assert!(awaits(&["n1"]), "it has only found this host");
        caught_up.restart_sync("n1");
        caught_up.record_greeting("n1");
        assert!(awaits(&["n1"]), "it tells everything again");
        caught_up.record_greeting("n1");
        assert!(!awaits(&["n1"]));
        assert!(awaits(&["n1", "n2"]));
        tokio::time::advance(SYNC_TIMEOUT).await;
        assert!(!awaits(&["n1", "n2"]), "n2 never will");
    }
}

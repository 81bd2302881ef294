//! Decides from a device's counters whether the hub still has its session.
//!
//! A hub does not answer keepalives, and after a restart it does not know this node's endpoint. Only a handshake tells
//! such a hub from an idle one, so a silent tunnel makes one in each keepalive interval.

use std::time::Duration;

use tokio::time::Instant;

use super::PeerStats;

/// WireGuard has then sent two initiations.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(8);
/// Reject-After-Time in the WireGuard paper.
const SESSION_LIFETIME: Duration = Duration::from_secs(180);

/// All times are monotonic. The device dates its handshakes by the wall clock, which may step.
pub(super) struct Liveness {
    interval: Duration,
    last: PeerStats,
    handshake_at: Option<Instant>,
    force_handshake_at: Instant,
    /// The first handshake that has had no reply.
    unanswered_since: Option<Instant>,
}

impl Liveness {
    /// Starts to monitor a tunnel whose first handshake has just been sent. While the tunnel is silent, a handshake is
    /// forced every `keepalive` seconds, but not more often than every 5.
    pub(super) fn new(keepalive: u16, now: Instant) -> Self {
        let interval = Duration::from_secs(keepalive.max(5).into());
        Self {
            interval,
            last: PeerStats::default(),
            handshake_at: None,
            force_handshake_at: now + interval,
            unanswered_since: Some(now),
        }
    }

    /// Takes in the device's latest counters. A new handshake or any received byte shows that the peer is alive, and
    /// postpones the next forced handshake.
    pub(super) fn observe(&mut self, stats: PeerStats, now: Instant) {
        let last = std::mem::replace(&mut self.last, stats);
        // The time of the last handshake is zero if there has been none.
        let has_new_handshake = stats.handshake != last.handshake && stats.handshake != 0;
        if has_new_handshake {
            self.handshake_at = Some(now);
            self.unanswered_since = None;
        }
        if has_new_handshake || stats.received > last.received {
            self.force_handshake_at = now + self.interval;
        }
    }

    /// Whether the tunnel has been silent for so long that a handshake must be forced now. If so, the handshake counts
    /// as sent, and the next one is scheduled.
    pub(super) fn take_due_handshake(&mut self, now: Instant) -> bool {
        let is_due = self.force_handshake_at <= now;
        if is_due {
            self.force_handshake_at = now + self.interval;
            self.unanswered_since.get_or_insert(now);
        }
        is_due
    }

    pub(super) fn handshake_age(&self, now: Instant) -> Option<Duration> {
        self.handshake_at.map(|at| now - at)
    }

    /// Whether the tunnel is down: a handshake has timed out, or the last successful one is too old.
    pub(super) fn is_down(&self, now: Instant) -> bool {
        // A session ends after its lifetime. Allow one more keepalive `interval`, in which a new handshake is forced.
        let max_handshake_age = SESSION_LIFETIME + self.interval;
        self.unanswered_since.is_some_and(|since| now - since >= HANDSHAKE_TIMEOUT)
            || self.handshake_age(now).is_some_and(|age| age > max_handshake_age)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The seconds with a probe, and the first one in which the tunnel is down.
    fn run(seconds: u64, stats: impl Fn(u64) -> (u64, u64)) -> (Vec<u64>, Option<u64>) {
        let start = Instant::now();
        let mut liveness = Liveness::new(5, start);
        let mut result = (Vec::new(), None);
        for second in 0..seconds {
            let now = start + Duration::from_secs(second);
            let (handshake, received) = stats(second);
            liveness.observe(PeerStats { handshake, received, sent: 0 }, now);
            result.0.extend(liveness.take_due_handshake(now).then_some(second));
            result.1 = result.1.or(liveness.is_down(now).then_some(second));
        }
        result
    }

    #[test]
    fn a_busy_tunnel_is_up_whatever_the_wall_clock_shows() {
        for epoch in [1, u64::from(u32::MAX)] {
            assert_eq!(run(600, |second| (epoch + second / 120, second)), (vec![], None));
        }
    }

    #[test]
    fn a_silent_hub_is_probed_and_reported() {
        assert_eq!(run(20, |_| (1, 92)), (vec![5, 10, 15], Some(13)));
        assert_eq!(run(20, |second| (1 + second / 6, 92)), (vec![5, 11, 17], None));
    }
}

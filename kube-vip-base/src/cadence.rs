//! The few times from which the failure detector and the succession rule derive the others.
//!
//! Peers expect a message every [`ROUND`], and give up after [`LAPSE`].

use std::sync::LazyLock;
use std::time::{Duration, Instant};

/// The interval between the heartbeats that a kernel answers.
pub const BEAT: Duration = Duration::from_millis(200);

/// The interval between heartbeats once one is unanswered.
pub const RETRY: Duration = Duration::from_millis(30);

/// The interval between an agent's claims, and between its probes of a peer's data plane.
pub const ROUND: Duration = Duration::from_secs(1);

/// A host is down after this many unanswered heartbeats.
pub const MISSED_BEATS: u32 = 8;

/// A host has been silent for at least this long when it counts as down.
pub const DETECTION_TIME: Duration = RETRY.saturating_mul(MISSED_BEATS);

/// A running agent has started its next round after this long.
pub const LATE_ROUND: Duration = rounds(1.25);

/// Every running agent is heard within this time, also across a slow network.
pub const LISTENING_TIME: Duration = rounds(1.5);

/// Three rounds are lost after this long.
pub const LAPSE: Duration = rounds(3.5);

/// The silence after which a host's connections are reset.
pub const RESET_AFTER: Duration = rounds(15.0);

/// The duration of `count` probe intervals ([`ROUND`]), rounded down to whole milliseconds.
pub const fn rounds(count: f64) -> Duration {
    Duration::from_millis((ROUND.as_secs_f64() * count * 1000.0) as u64)
}

/// Rounds `time` down to a multiple of `step`, counted from an origin that the whole process shares. Periodic tasks
/// that round their deadlines like this wake the process together.
pub fn round_down(time: Instant, step: Duration) -> Instant {
    static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);

    let offset = time.saturating_duration_since(*ORIGIN).as_nanos() % step.as_nanos();
    time - Duration::from_nanos(offset as u64)
}

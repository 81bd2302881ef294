//! A takeover by a host that heard no agent, gateway or API server, and may be the one that is cut off.
//!
//! It claims an older epoch than its predecessor's, and leaves the record alone. If the predecessor lives, agents of
//! every release thus let that one win when the link heals.

use std::time::Duration;

use super::Step;
use crate::lease::claim::{HEARTBEAT, previous_epoch};

#[derive(Clone, Copy, Debug)]
pub(super) struct Unwitnessed {
    pub(super) claimed_epoch: u32,
    since: Duration,
    first_witness: Option<Duration>,
}

impl Unwitnessed {
    /// Records a takeover by a host that hears no agent, gateway or API server, and so may be cut off. It claims an
    /// older epoch than its predecessor's, so that the predecessor wins the conflict if it is still alive.
    pub(super) fn new(predecessors_epoch: u32, now: Duration) -> Self {
        Self { claimed_epoch: previous_epoch(predecessors_epoch), since: now, first_witness: None }
    }

    /// Whether a takeover made in isolation can be trusted now: the network has been back for a
    /// heartbeat, so a surviving predecessor would have been heard. `last_witness` is when an
    /// agent, the gateway or the API server was last heard.
    pub(super) fn poll_end(&mut self, step: &mut Step<'_>, last_witness: Option<Duration>) -> bool {
        if self.first_witness.is_none() && last_witness >= Some(self.since) {
            self.first_witness = Some(step.now.boot);
        }
        self.first_witness.is_some_and(|time| step.reached_or_wake_at(time + HEARTBEAT))
    }
}

//! Asks the peers of a leaving host whether they still forward to it. Thousands of tables take them seconds.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use kube_vip_common::probe::{Kind, Message, STILL_FORWARDS};
use tokio::time::Instant;

use super::Scheduler;
use super::notices::notice;
use crate::sources::probes::payload::Payload;
use crate::sources::probes::random;
use crate::sources::probes::table::DataPlane;

/// An agent that has not replied for this long is taken to be gone.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) struct Farewell {
    /// The challenge that the replies echo.
    nonce: u64,
    /// The peers that may still forward, each with the time of its last reply.
    awaited: BTreeMap<IpAddr, Instant>,
}

impl Farewell {
    /// Records whether a peer that replies to the `Goodbye` still forwards. An earlier release
    /// never sets that flag, so it is not waited for.
    pub(super) fn handle_notice(&mut self, from: IpAddr, message: &Message, now: Instant) {
        // In a notice, `digest` holds the echoed challenge and `age` the flags.
        if message.digest != self.nonce {
            return;
        }

        if message.age & STILL_FORWARDS == 0 {
            self.awaited.remove(&from);
        } else if let Some(last_reply) = self.awaited.get_mut(&from) {
            *last_reply = now;
        }
    }
}

impl Scheduler {
    /// Says `Goodbye`, or repeats it to the peers that may still forward. Returns whether there are any.
    pub(super) fn say_goodbye(&mut self) -> bool {
        let now = Instant::now();
        let mut farewell = self.farewell.take().unwrap_or_else(|| self.begin_farewell(now));
        farewell.awaited.retain(|_, last_reply| now - *last_reply < REPLY_TIMEOUT);

        for &address in farewell.awaited.keys() {
            if let Some(DataPlane { target, state }) = self.table.data_plane_mut(address) {
                let is_leaving = true;
                let notice = notice(is_leaving, farewell.nonce, state.proof(), 0);
                let to = (address, target.port).into();
                self.sockets.send_notice(to, &notice, Payload::default());
            }
        }

        let is_waiting = !farewell.awaited.is_empty();
        self.farewell = Some(farewell);
        is_waiting
    }

    fn begin_farewell(&mut self, now: Instant) -> Farewell {
        self.send_to_all(Kind::Goodbye);

        let mut awaited = BTreeMap::new();
        for (address, DataPlane { state, .. }) in self.table.data_planes() {
            let may_forward = self.pace.is_small() || self.pace.is_owner(&address);
            if may_forward && state.has_agent() {
                awaited.insert(address, now);
            }
        }
        Farewell { nonce: random(), awaited }
    }
}

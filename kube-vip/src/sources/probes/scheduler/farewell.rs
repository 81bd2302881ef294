//! Asks the peers of a leaving host whether they still forward to it. Thousands of tables take them seconds.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use kube_vip_common::probe::{Kind, STILL_FORWARDS};
use tokio::time::Instant;

use super::Scheduler;
use super::notices::Notice;
use crate::sources::probes::payload::Payload;
use crate::sources::probes::random;
use crate::sources::probes::table::ProbedPeer;

/// An agent that has not replied for this long is taken to be gone.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) struct Departure {
    /// The challenge that the replies echo.
    challenge: u64,
    /// The peers that may still forward, each with the time of its last reply.
    forwarding_peers: BTreeMap<IpAddr, Instant>,
}

impl Departure {
    /// Records a peer's reply to our `Goodbye`, and ignores any other notice. This host delays its shutdown for the
    /// `forwarding_peers`. The reply either removes the peer from those, or renews its entry if it has one.
    pub(super) fn record_reply(&mut self, from: IpAddr, notice: Notice, now: Instant) {
        // Our `Goodbye` carries a random challenge, which a reply echoes in `proof`.
        let is_reply_to_goodbye = notice.proof == self.challenge;
        if !is_reply_to_goodbye {
            return;
        }

        if notice.flags & STILL_FORWARDS == 0 {
            self.forwarding_peers.remove(&from);
        } else if let Some(last_reply) = self.forwarding_peers.get_mut(&from) {
            *last_reply = now;
        }
    }
}

impl Scheduler {
    /// Tells the peers that this host's data plane is stopping. Later calls repeat the `Goodbye` to those that have not
    /// yet confirmed that they no longer forward to this host.
    ///
    /// Returns whether any such peer remains. One that has not replied for [`REPLY_TIMEOUT`] is given up.
    pub(super) fn say_goodbye(&mut self) -> bool {
        let now = Instant::now();
        let mut departure = self.departure.take().unwrap_or_else(|| self.begin_departure(now));
        departure.forwarding_peers.retain(|_, last_reply| now - *last_reply < REPLY_TIMEOUT);

        for &address in departure.forwarding_peers.keys() {
            if let Some(ProbedPeer { target, state }) = self.table.probed_peer_mut(address) {
                // To rule out spoofing, each side echoes the other's random number. `challenge` is ours, for the peer's
                // reply, and `proof` echoes the peer's.
                let notice = Notice {
                    kind: Kind::Goodbye,
                    challenge: departure.challenge,
                    proof: state.peer_challenge(),
                    flags: 0,
                };
                let to = (address, target.port).into();
                self.sockets.send_notice(to, &notice.encode(), Payload::default());
            }
        }

        let is_waiting = !departure.forwarding_peers.is_empty();
        self.departure = Some(departure);
        is_waiting
    }

    /// Sends the first `Goodbye` to all peers, and lists those that must confirm that they no longer forward to this
    /// host.
    fn begin_departure(&mut self, now: Instant) -> Departure {
        self.send_to_all(Kind::Goodbye);

        let mut forwarding_peers = BTreeMap::new();
        for (address, ProbedPeer { state, .. }) in self.table.probed_peers() {
            // In a large cluster, only the owners of VIPs are waited for, since clients' packets arrive through them.
            let is_small_cluster = self.pace.is_small();
            let may_forward = is_small_cluster || self.pace.is_owner(&address);
            if may_forward && state.has_agent() {
                // The timeout for the peer's reply starts now.
                forwarding_peers.insert(address, now);
            }
        }
        // The `Goodbye` above has asked for no reply. The caller sends these peers another with this random number,
        // which their replies echo.
        Departure { challenge: random(), forwarding_peers }
    }
}

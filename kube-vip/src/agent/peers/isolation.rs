//! Finds the peers whose agents stopped while this host was cut off. Performs no I/O.
//!
//! Such a peer may have connections to Pods that it gained meanwhile. This host's tables never named it for those, and
//! it has no agent that could report them or send a digest of its endpoints.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use super::probe_answer::last_answer;
use crate::view::{Probes, View};

/// A host may be cut off for this long before it notices.
const DETECTION_TIME: Duration = Duration::from_secs(3);

/// The time in which a host that is back hears from all peers.
const RECOVERY_TIME: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(super) struct Isolation {
    is_ongoing: bool,
    /// The start and end of the last period in which no peer answered.
    last_isolation: Option<(Instant, Instant)>,
    stopped_peers: BTreeSet<String>,
}

impl Isolation {
    /// Updates the set of peers whose agents stopped while this host was cut off from all peers. A peer stays in it
    /// until its agent runs again. Returns whether the set has changed.
    ///
    /// Such a peer may have connections to Pods that this host has never heard of.
    pub(super) fn update(&mut self, view: &View, probes: &Probes, now: Instant) -> bool {
        self.update_period(view, now);
        let Some((cut_off_from, cut_off_until)) = self.last_isolation else { return false };

        let mut stopped_peers = BTreeSet::new();
        for peer in view.config.probed_peers() {
            let was_stopped = self.stopped_peers.contains(&peer.id);
            let is_stopped = match last_answer(peer, probes) {
                None => was_stopped,
                Some(answer) if answer.is_agent_running() => false,
                // The peer's eBPF programs answer without their agent, and say when it last ran.
                Some(answer) => {
                    let may_have_stopped_before_end = answer.agent_may_have_missed(cut_off_until);
                    let stopped_during_isolation =
                        answer.has_agent_run_since(cut_off_from) && may_have_stopped_before_end;
                    was_stopped || stopped_during_isolation
                }
            };
            if is_stopped {
                stopped_peers.insert(peer.id.clone());
            }
        }

        let has_changed = stopped_peers != self.stopped_peers;
        self.stopped_peers = stopped_peers;
        has_changed
    }

    /// Tracks the last period in which this host was cut off, meaning that all its peers were silent. A new period is
    /// dated back by [`DETECTION_TIME`], and an ongoing one is extended to `now`.
    fn update_period(&mut self, view: &View, now: Instant) {
        let silent_hosts = view.silent_hosts();
        let is_cut_off = !silent_hosts.is_empty()
            && view.config.probed_peers().all(|peer| silent_hosts.contains_key(&peer.id));

        if self.is_ongoing {
            self.last_isolation = self.last_isolation.map(|(start, _)| (start, now));
        } else if is_cut_off {
            let start = now.checked_sub(DETECTION_TIME).unwrap_or(now);
            self.last_isolation = Some((start, now));
        }
        self.is_ongoing = is_cut_off;
    }

    /// Whether this host is cut off, or has only just returned.
    pub(super) fn is_recent(&self, now: Instant) -> bool {
        self.is_ongoing || self.last_isolation.is_some_and(|(_, end)| now < end + RECOVERY_TIME)
    }

    /// The peers whose agents stopped while this host was cut off, and have not returned.
    pub(super) fn stopped_peers(&self) -> &BTreeSet<String> {
        &self.stopped_peers
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::net::IpAddr;
    use std::sync::Arc;

    use super::*;
    use crate::config::{Config, ServicePorts};
    use crate::view::{Paths, Probe, ProbeReply, SilentHost, SilentHosts};

    /// Whether the only peer counts as stopped at second 30. It was silent from 10 to 20, and its agent last ran at
    /// `last_second`.
    fn is_stopped(last_second: u32) -> bool {
        let text = "{localPeer: {id: a, address: 10.0.0.1}, remotePeers: [{id: b, address: 10.0.0.2}], \
                    election: file, interface: eth0, vip: 10.0.0.9}";
        let config = Arc::new(Config::parse(text, "test", "a").unwrap());
        let mut view = View::beginning(config, ServicePorts::new(), BTreeMap::new());
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        let mut isolation = Isolation::default();

        view.set_silent_hosts(SilentHosts::from([("b".to_owned(), SilentHost::new(&view, []))]));
        isolation.update(&view, &Probes::new(), at(10));
        view.set_silent_hosts(SilentHosts::new());
        isolation.update(&view, &Probes::new(), at(20));

        let reply = ProbeReply {
            at: at(30).into(),
            version: [0; 3],
            hash: 0,
            digest: 0,
            age: 30 - last_second,
            stale: false,
            narrow: false,
            paths: Paths::default(),
            served: None,
        };
        let probes = Probes::from([(IpAddr::from([10, 0, 0, 2]), Probe::Answered(reply))]);
        isolation.update(&view, &probes, at(30));
        isolation.stopped_peers().contains("b")
    }

    #[test]
    fn only_an_agent_that_stopped_during_the_isolation_counts() {
        assert_eq!([2, 9, 15, 20, 26, 30].map(is_stopped), [false, true, true, true, false, false]);
    }
}

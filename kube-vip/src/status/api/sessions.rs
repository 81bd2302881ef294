//! Generates Node events for BGP session changes.

use std::collections::BTreeMap;
use std::time::Duration;

use kube_vip_bgp::State;
use kube_vip_kubernetes::events::{Event, Subject};

use crate::drivers::announce::bgp::SessionReport;

/// Grace period before a session that was never established is reported as down.
const STARTUP_GRACE_PERIOD: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(super) struct SessionEvents {
    /// Whether each session was last reported as established, by router.
    reported: BTreeMap<String, bool>,
}

impl SessionEvents {
    /// Returns an event for each BGP session that has come up or gone down since it was last reported. A session that
    /// has never been up is reported as down only after [`STARTUP_GRACE_PERIOD`].
    pub(super) fn transition_events(&mut self, reports: &[SessionReport]) -> Vec<Event> {
        self.reported.retain(|router, _| reports.iter().any(|report| report.router == *router));

        let mut events = Vec::new();
        for SessionReport { router, state, since, error, .. } in reports {
            let is_up = *state == State::Established;
            let was_up = self.reported.get(router).copied();
            if was_up == Some(is_up) {
                continue;
            }

            let (reason, note) = if is_up {
                ("BGPSessionUp", format!("the session with {router} is established"))
            } else if let Some(error) = error
                && (was_up.is_some() || since.elapsed() >= STARTUP_GRACE_PERIOD)
            {
                ("BGPSessionDown", format!("no session with {router}: {error}"))
            } else {
                continue;
            };

            self.reported.insert(router.clone(), is_up);
            events.push(Event {
                about: Subject::Node,
                warning: !is_up,
                reason,
                action: "Peer",
                note,
            });
        }
        events
    }
}

//! Generates Node events for BGP session changes.

use std::collections::BTreeMap;
use std::time::Duration;

use kube_vip_bgp::State;
use kube_vip_kubernetes::events::{Event, Subject};

use crate::drivers::announce::bgp::SessionReport;

/// Grace period before a session that was never established is reported as down.
const FIRST_ATTEMPTS: Duration = Duration::from_secs(3);

/// Whether each session was last reported as established.
#[derive(Default)]
pub(super) struct SessionEvents(BTreeMap<String, bool>);

impl SessionEvents {
    /// Returns an event for each session that went up or down.
    pub(super) fn transition_events(&mut self, reports: &[SessionReport]) -> Vec<Event> {
        self.0.retain(|router, _| reports.iter().any(|it| it.router == *router));
        let mut events = Vec::new();
        for SessionReport { router, state, since, error, .. } in reports {
            let (is_up, known) = (*state == State::Established, self.0.get(router).copied());
            let (reason, note) = match error {
                _ if known == Some(is_up) => continue,
                _ if is_up => ("BGPSessionUp", format!("the session with {router} is established")),
                Some(error) if known.is_some() || since.elapsed() >= FIRST_ATTEMPTS => {
                    ("BGPSessionDown", format!("no session with {router}: {error}"))
                }
                _ => continue,
            };
            self.0.insert(router.clone(), is_up);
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

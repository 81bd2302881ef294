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
    /// Returns an event for each BGP session that has come up or gone down since its last event, and remembers the
    /// state that it has reported.
    pub(super) fn transition_events(&mut self, reports: &[SessionReport]) -> Vec<Event> {
        self.reported.retain(|router, _| reports.iter().any(|report| report.router == *router));

        let mut events = Vec::new();
        for report in reports {
            let was_up = self.reported.get(&report.router).copied();
            let is_up = report.state == State::Established;
            if was_up == Some(is_up) {
                continue;
            }

            let has_had_event = was_up.is_some();
            if let Some(event) = session_event(report, has_had_event) {
                self.reported.insert(report.router.clone(), is_up);
                events.push(event);
            }
        }
        events
    }
}

/// Builds the Node's event that says that a BGP session is up or down. Returns `None` for a session that is down but
/// may still be starting: it has no error yet, or it has had no event and is within [`STARTUP_GRACE_PERIOD`].
fn session_event(report: &SessionReport, has_had_event: bool) -> Option<Event> {
    let SessionReport { router, state, since, error, .. } = report;
    let is_up = *state == State::Established;

    let (reason, note) = if is_up {
        ("BGPSessionUp", format!("the session with {router} is established"))
    } else {
        let error = error.as_ref()?;
        if !has_had_event && since.elapsed() < STARTUP_GRACE_PERIOD {
            return None;
        }
        ("BGPSessionDown", format!("no session with {router}: {error}"))
    };
    Some(Event { about: Subject::Node, warning: !is_up, reason, action: "Peer", note })
}

//! Logs each lasting error of a Service once, and makes an event of it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kube_vip_kubernetes::events::{Event, Subject};
use kube_vip_kubernetes::services::Name;
use tokio::time::Instant;
use tracing::warn;

use crate::config::Config;

/// Errors are normal while the nodes adapt to a change.
const GRACE: Duration = Duration::from_secs(3);

pub(super) struct ErrorEvents {
    reason: &'static str,
    action: &'static str,
    /// By Service and error.
    states: BTreeMap<(Name, String), ErrorState>,
}

#[derive(Clone, Copy)]
enum ErrorState {
    ReportAt(Instant),
    Reported,
}

impl ErrorEvents {
    pub(super) fn new(reason: &'static str, action: &'static str) -> Self {
        Self { reason, action, states: BTreeMap::new() }
    }

    /// Takes the Services' current `errors`, and returns the warning events to send. Each error is reported once, when
    /// it has lasted for [`GRACE`]. An error that has disappeared is forgotten.
    pub(super) fn due_events<'a>(
        &mut self,
        config: &Config,
        errors: impl IntoIterator<Item = (&'a Name, &'a String)>,
    ) -> Vec<Event> {
        let Self { reason, action, .. } = *self;
        let old_states = std::mem::take(&mut self.states);
        let now = Instant::now();

        let mut events = Vec::new();
        for (name, error) in errors {
            let Some(service) = config.services.get(name) else { continue };
            let key = (name.clone(), error.clone());

            let mut state =
                old_states.get(&key).copied().unwrap_or(ErrorState::ReportAt(now + GRACE));
            if let ErrorState::ReportAt(time) = state
                && time <= now
            {
                state = ErrorState::Reported;
                warn!(service = %name, reason, "{error}");
                let about = Subject::Service { name: name.clone(), uid: Arc::clone(&service.uid) };
                let note = format!("node {}: {error}", config.local_peer.id);
                events.push(Event { about, warning: true, reason, action, note });
            }
            self.states.insert(key, state);
        }
        events
    }
}

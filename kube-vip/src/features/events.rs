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
    /// When each error is to be reported; `None` once it has been.
    due: BTreeMap<(Name, String), Option<Instant>>,
}

impl ErrorEvents {
    pub(super) fn new(reason: &'static str, action: &'static str) -> Self {
        Self { reason, action, due: BTreeMap::new() }
    }

    /// Takes the Services' current `errors`, and returns the warning events to send. Each error is reported once, when
    /// it has lasted for [`GRACE`]. An error that has disappeared is forgotten.
    pub(super) fn due_events<'a>(
        &mut self,
        config: &Config,
        errors: impl IntoIterator<Item = (&'a Name, &'a String)>,
    ) -> Vec<Event> {
        let Self { reason, action, .. } = *self;
        let old = std::mem::take(&mut self.due);
        let now = Instant::now();

        let mut events = Vec::new();
        for (name, error) in errors {
            let Some(service) = config.services.get(name) else { continue };
            let key = (name.clone(), error.clone());

            // `None` means that the error has been reported already.
            let mut report_at = match old.get(&key) {
                Some(known) => *known,
                None => Some(now + GRACE),
            };
            if report_at.is_some_and(|time| time <= now) {
                report_at = None;
                warn!(service = %name, reason, "{error}");
                let about = Subject::Service { name: name.clone(), uid: Arc::clone(&service.uid) };
                let note = format!("node {}: {error}", config.local_peer.id);
                events.push(Event { about, warning: true, reason, action, note });
            }
            self.due.insert(key, report_at);
        }
        events
    }
}

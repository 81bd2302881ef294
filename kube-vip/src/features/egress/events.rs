//! Logs each lasting egress error once, and makes an event of it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kube_vip_kubernetes::events::{Event, Subject};
use kube_vip_kubernetes::services::Name;
use tokio::time::Instant;
use tracing::warn;

use crate::config::Config;
use crate::plan::egress::EgressPlan;

/// A new Service has errors until the nodes have claimed their ports.
const GRACE: Duration = Duration::from_secs(3);

/// When each error is to be reported; `None` once it has been.
#[derive(Default)]
pub(super) struct EgressEvents(BTreeMap<(Name, String), Option<Instant>>);

impl EgressEvents {
    pub(super) fn follow(
        &mut self,
        config: &Config,
        plan: &EgressPlan,
        driver_error: Option<&String>,
    ) -> Vec<Event> {
        let (old, now, mut events) = (std::mem::take(&mut self.0), Instant::now(), Vec::new());
        for (name, service) in
            config.egress.services.keys().filter_map(|it| Some((it, config.services.get(it)?)))
        {
            let Some(error) = driver_error.or(plan.errors.get(name)) else { continue };
            let key = (name.clone(), error.clone());
            let mut due = old.get(&key).copied().unwrap_or(Some(now + GRACE));
            if due.take_if(|it| *it <= now).is_some() {
                warn!(service = %name, "egress: {error}");
                let about = Subject::Service { name: name.clone(), uid: Arc::clone(&service.uid) };
                let note = format!("node {}: {error}", config.local_peer.id);
                events.push(Event {
                    about,
                    warning: true,
                    reason: "EgressFailed",
                    action: "Translate",
                    note,
                });
            }
            self.0.insert(key, due);
        }
        events
    }
}

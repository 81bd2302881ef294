//! Failing connections, as log lines and events of their Services.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kube_vip_kubernetes::events::{Event, Subject};
use tokio::time::Instant;
use tracing::{info, warn};

use crate::connections::{Inputs, Monitor, Port, Verdicts};
use crate::plan::Desired;
use crate::status::finding::PROXY_FALLBACK;

/// By then all hosts have probed, and a Pod that was being replaced is gone.
const SETTLE: Duration = Duration::from_secs(3);

/// After this long an event is taken to have been sent by an earlier owner.
const EVENT_WINDOW: Duration = Duration::from_secs(15);

/// Failures with shorter gaps are reported once.
const EPISODE_GAP: Duration = Duration::from_secs(60);

struct Episode {
    since: Instant,
    last: Instant,
    has_event: bool,
}

struct Condition {
    /// One of the affected ports.
    port: Port,
    reason: &'static str,
    note: String,
}

#[derive(Default)]
pub(crate) struct ConnectionEvents {
    /// By the Service's UID and the event's reason.
    episodes: BTreeMap<(Arc<str>, &'static str), Episode>,
    /// The last logged message, by frontend name. The node's own fault has an empty name.
    logged: BTreeMap<String, String>,
}

impl ConnectionEvents {
    /// Logs changes, and returns the events that are due.
    pub(crate) fn due_events(&mut self, monitor: &Monitor, desired: &Desired) -> Vec<Event> {
        let inputs = monitor.inputs();
        let now = Instant::now();
        let mut messages =
            BTreeMap::from_iter(monitor.node_fault().map(|it| (String::new(), it.message())));

        let mut events = Vec::new();
        for (name, Condition { port, reason, note }) in conditions(&inputs, &monitor.verdicts()) {
            messages.insert(name.to_owned(), note.clone());
            let Some(service) = inputs.service(port) else { continue };

            let episode = self.episodes.entry((Arc::clone(&service.uid), reason));
            let episode = episode.or_insert(Episode { since: now, last: now, has_event: false });
            episode.last = now;
            let is_due = (SETTLE..EVENT_WINDOW).contains(&(now - episode.since));
            if is_due
                && desired.news.contains_key(&service.name)
                && !std::mem::replace(&mut episode.has_event, true)
            {
                let about =
                    Subject::Service { name: service.name.clone(), uid: Arc::clone(&service.uid) };
                events.push(Event { about, warning: true, reason, action: "Forward", note });
            }
        }
        self.episodes.retain(|_, it| it.last == now || it.has_event && now < it.last + EPISODE_GAP);
        self.log(messages);
        events
    }

    fn log(&mut self, messages: BTreeMap<String, String>) {
        for (_, message) in messages.iter().filter(|(name, it)| self.logged.get(*name) != Some(it))
        {
            warn!("{message}");
        }
        for name in self.logged.keys().filter(|name| !messages.contains_key(*name)) {
            match name.as_str() {
                "" => info!("forwarding to Pods no longer fails"),
                frontend => info!(frontend, "no backend fails its probes any more"),
            }
        }
        self.logged = messages;
    }
}

/// The most important condition of each Service or load balancer, by name.
fn conditions<'a>(inputs: &'a Inputs, verdicts: &Verdicts) -> BTreeMap<&'a str, Condition> {
    let mut all = BTreeMap::new();
    for (port, note) in inputs.left_for_firewall() {
        all.entry(inputs.name(port)).or_insert(Condition { port, reason: PROXY_FALLBACK, note });
    }

    let mut alarms = BTreeMap::<_, Vec<_>>::new();
    for (port, _) in verdicts.alarms() {
        alarms.entry(inputs.name(port)).or_default().push(port);
    }
    for (name, ports) in alarms {
        if let Some((reason, note)) = verdicts.condition(inputs, ports.iter().copied()) {
            all.insert(name, Condition { port: ports[0], reason, note });
        }
    }
    all
}

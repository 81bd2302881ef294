//! Failing connections, as log lines and events of their Services.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use kube_vip_kubernetes::events::{Event, Subject};
use tokio::time::Instant;
use tracing::{info, warn};

use crate::connections::{Inputs, Monitor, Port, Verdicts};
use crate::plan::Desired;
use crate::status::condition::{Code, announce_only_command};

/// The delay before an event. By then all hosts have probed, and a Pod that was being replaced is gone.
const SETTLE: Duration = Duration::from_secs(3);

/// After this long an event is taken to have been sent by an earlier owner.
const EVENT_WINDOW: Duration = Duration::from_secs(15);

/// Failures with shorter gaps are reported once.
const EPISODE_GAP: Duration = Duration::from_secs(60);

/// Stands in for a frontend name where the fault is the node's own.
const THIS_NODE: &str = "";

/// A period in which one Service fails for one reason.
struct Episode {
    since: Instant,
    last: Instant,
    has_event: bool,
}

impl Episode {
    fn is_event_due(&self, now: Instant) -> bool {
        !self.has_event && (SETTLE..EVENT_WINDOW).contains(&(now - self.since))
    }

    /// A reported episode outlives its failure, so that a quick relapse gets no second event.
    fn is_current(&self, now: Instant) -> bool {
        self.last == now || (self.has_event && now < self.last + EPISODE_GAP)
    }
}

struct Failure {
    /// One of the affected ports.
    port: Port,
    reason: &'static str,
    note: String,
    /// The Service's owner, which otherwise reports, does not know of the failure.
    is_local: bool,
}

#[derive(Default)]
pub(crate) struct ConnectionEvents {
    /// By the Service's UID and the event's reason.
    episodes: BTreeMap<(Arc<str>, &'static str), Episode>,
    /// The last logged message, by frontend name or [`THIS_NODE`].
    logged: BTreeMap<String, String>,
}

impl ConnectionEvents {
    /// Logs changes, and returns the events that are due.
    ///
    /// `is_off_link` tells whether this node is outside the network of a VIP.
    pub(crate) fn due_events(
        &mut self,
        monitor: &Monitor,
        desired: &Desired,
        is_off_link: impl Fn(IpAddr) -> bool,
    ) -> Vec<Event> {
        let inputs = monitor.inputs();
        let now = Instant::now();
        let mut messages = BTreeMap::new();
        if let Some(fault) = monitor.node_fault() {
            messages.insert(THIS_NODE.to_owned(), fault.summary());
        }

        let failures = all_failures(monitor, &inputs, is_off_link);
        let mut events = Vec::new();
        for (name, Failure { port, reason, note, is_local }) in failures {
            messages.insert(name.to_owned(), note.clone());
            let Some(service) = inputs.service(port) else { continue };

            let episode = self.extend_episode(&service.uid, reason, now);
            let is_reporter = is_local || desired.news.contains_key(&service.name);
            if episode.is_event_due(now) && is_reporter {
                episode.has_event = true;
                let about =
                    Subject::Service { name: service.name.clone(), uid: Arc::clone(&service.uid) };
                events.push(Event { about, warning: true, reason, action: "Forward", note });
            }
        }

        self.episodes.retain(|_, episode| episode.is_current(now));
        self.log_changes(messages);
        events
    }

    /// Records that the Service with `uid` fails for `reason` at `now`, and returns that failure's episode.
    fn extend_episode(
        &mut self,
        uid: &Arc<str>,
        reason: &'static str,
        now: Instant,
    ) -> &mut Episode {
        let entry = self.episodes.entry((Arc::clone(uid), reason));
        let episode = entry.or_insert(Episode { since: now, last: now, has_event: false });
        episode.last = now;
        episode
    }

    /// Logs the failures that are new or have changed, and those that have ended.
    fn log_changes(&mut self, messages: BTreeMap<String, String>) {
        for (name, message) in &messages {
            if self.logged.get(name) != Some(message) {
                warn!("{message}");
            }
        }

        for name in self.logged.keys().filter(|name| !messages.contains_key(*name)) {
            match name.as_str() {
                THIS_NODE => info!("forwarding to Pods no longer fails"),
                frontend => info!(frontend, "no backend fails its probes any more"),
            }
        }

        self.logged = messages;
    }
}

/// The [`failures`], and lost replies for the Services that have no other failure.
fn all_failures<'a>(
    monitor: &Monitor,
    inputs: &'a Inputs,
    is_off_link: impl Fn(IpAddr) -> bool,
) -> BTreeMap<&'a str, Failure> {
    let mut failures = failures(inputs, &monitor.verdicts());
    for (port, has_retries) in monitor.incomplete_ports() {
        let is_off_link = is_off_link(port.address().ip());
        // On the address's own network, a scan is the likelier cause unless clients retry.
        let is_likely_scan = !is_off_link && !has_retries;
        if !is_likely_scan && let Some(failure) = lost_replies(inputs, port, is_off_link) {
            failures.entry(inputs.name(port)).or_insert(failure);
        }
    }

    failures
}

/// The most important failure of each Service or load balancer, by name.
fn failures<'a>(inputs: &'a Inputs, verdicts: &Verdicts) -> BTreeMap<&'a str, Failure> {
    let mut all = BTreeMap::new();
    for (port, note) in inputs.left_for_firewall() {
        all.entry(inputs.name(port)).or_insert(Failure {
            port,
            reason: Code::ProxyFallback.name(),
            note,
            is_local: false,
        });
    }

    // A backend's failure replaces the fallback to the service proxy.
    let mut failing_ports = BTreeMap::<_, Vec<_>>::new();
    for (port, _) in verdicts.alarms() {
        failing_ports.entry(inputs.name(port)).or_default().push(port);
    }
    for (name, ports) in failing_ports {
        if let Some((reason, note)) = verdicts.condition(inputs, ports.iter().copied()) {
            all.insert(name, Failure { port: ports[0], reason, note, is_local: false });
        }
    }
    all
}

/// The failure of a Service whose Pods on this node answer clients that never complete the handshake.
fn lost_replies(inputs: &Inputs, port: Port, is_off_link: bool) -> Option<Failure> {
    let name = &inputs.service(port)?.name;
    let cause = if is_off_link {
        format!("which is not on the network of {}", port.address().ip())
    } else {
        "whose replies are lost".to_owned()
    };

    let note = format!(
        "no client completes a connection to a Pod on {}, {cause}; \
         give that node a route to the clients, or let kube-proxy reply through the owner: {}",
        inputs.host(),
        announce_only_command(&name.namespace, &name.name)
    );
    Some(Failure { port, reason: Code::ConnectionsFail.name(), note, is_local: true })
}

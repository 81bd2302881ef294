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
const EVENT_DELAY: Duration = Duration::from_secs(3);

/// After this long an event is taken to have been sent by an earlier owner.
const EVENT_WINDOW: Duration = Duration::from_secs(15);

/// Failures with shorter gaps are reported once.
const MAX_FAILURE_GAP: Duration = Duration::from_secs(60);

/// Stands in for a frontend name where the fault is the node's own.
const THIS_NODE: &str = "";

/// A period in which one Service fails for one reason.
struct FailurePeriod {
    since: Instant,
    last_seen: Instant,
    is_event_sent: bool,
}

impl FailurePeriod {
    /// Whether to send the failure's event now. It is due after [`EVENT_DELAY`]. After [`EVENT_WINDOW`], an earlier
    /// owner is taken to have sent it.
    fn is_event_due(&self, now: Instant) -> bool {
        let failing_for = now - self.since;
        !self.is_event_sent && (EVENT_DELAY..EVENT_WINDOW).contains(&failing_for)
    }

    /// Whether to keep this record. It is kept while the failure lasts, and for a while afterwards if an event was
    /// sent, so that a failure that soon returns causes no second event.
    fn should_keep(&self, now: Instant) -> bool {
        // The caller has set `last_seen` to this same `now` for every failure that it has just seen.
        let is_still_failing = self.last_seen == now;
        is_still_failing || (self.is_event_sent && now < self.last_seen + MAX_FAILURE_GAP)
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
    periods: BTreeMap<(Arc<str>, &'static str), FailurePeriod>,
    /// The last logged message, by frontend name or [`THIS_NODE`].
    logged: BTreeMap<String, String>,
}

impl ConnectionEvents {
    /// Looks for Services whose connections fail, and logs the failures that have begun, changed or ended. Returns the
    /// Kubernetes events that this node must send now.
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

        // A log message for each current failure: the node's own, and one for each Service or load balancer.
        let mut messages = BTreeMap::new();
        if let Some(fault) = monitor.node_fault() {
            messages.insert(THIS_NODE.to_owned(), fault.summary());
        }

        let mut events = Vec::new();
        for (name, failure) in all_failures(monitor, &inputs, is_off_link) {
            messages.insert(name.to_owned(), failure.note.clone());
            events.extend(self.track_failure(failure, &inputs, desired, now));
        }

        self.periods.retain(|_, period| period.should_keep(now));
        self.log_changes(messages);
        events
    }

    /// Records that a Service fails at `now`. If the failure has lasted long enough for a Kubernetes event, and this
    /// node is the one to send it, marks the event as sent and returns it.
    ///
    /// Does nothing if the failing port is not a Service's.
    fn track_failure(
        &mut self,
        failure: Failure,
        inputs: &Inputs,
        desired: &Desired,
        now: Instant,
    ) -> Option<Event> {
        let Failure { port, reason, note, is_local } = failure;
        let service = inputs.service(port)?;
        let ongoing_failure = self.record_failure(&service.uid, reason, now);

        // The plan's `news` lists the Services whose events this node sends. Another node sends one only for a failure
        // that is known to it alone (`is_local`).
        let services_to_report = &desired.news;
        let is_reporter = is_local || services_to_report.contains_key(&service.name);
        if !is_reporter || !ongoing_failure.is_event_due(now) {
            return None;
        }

        ongoing_failure.is_event_sent = true;
        let about = Subject::Service { name: service.name.clone(), uid: Arc::clone(&service.uid) };
        Some(Event { about, warning: true, reason, action: "Forward", note })
    }

    /// Records that the Service with `uid` fails for `reason` at `now`, and returns that failure's period.
    fn record_failure(
        &mut self,
        uid: &Arc<str>,
        reason: &'static str,
        now: Instant,
    ) -> &mut FailurePeriod {
        let entry = self.periods.entry((Arc::clone(uid), reason));
        let period =
            entry.or_insert(FailurePeriod { since: now, last_seen: now, is_event_sent: false });
        period.last_seen = now;
        period
    }

    /// Compares the current failure `messages`, keyed by frontend name, with those of the last call. Logs the failures
    /// that are new, have changed or have ended, and stores `messages` for the next call.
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

/// Returns one failure for each Service or load balancer that has any, by name. A failure that [`balancing_failures`]
/// finds takes precedence over lost replies, which are inferred from TCP handshakes that clients never complete.
fn all_failures<'a>(
    monitor: &Monitor,
    inputs: &'a Inputs,
    is_off_link: impl Fn(IpAddr) -> bool,
) -> BTreeMap<&'a str, Failure> {
    let mut failures = balancing_failures(inputs, &monitor.verdicts());
    for (port, clients_retry) in monitor.incomplete_ports() {
        // A port scan leaves handshakes incomplete too. Blame the replies only if the clients retry, which a scanner
        // does not, or if this node is outside the VIP's network, and so may have no route to the clients.
        let is_outside_network = is_off_link(port.address().ip());
        let suspects_replies = clients_retry || is_outside_network;
        if suspects_replies
            && let Some(failure) = lost_replies_failure(inputs, port, is_outside_network)
        {
            failures.entry(inputs.name(port)).or_insert(failure);
        }
    }

    failures
}

/// Finds the Services and load balancers whose connections fail, or whose ports kube-vip cannot balance because of the
/// host's firewall. Returns the most important failure of each, by name. These failures are not specific to this node,
/// so only one node sends each Service's event.
fn balancing_failures<'a>(inputs: &'a Inputs, verdicts: &Verdicts) -> BTreeMap<&'a str, Failure> {
    let mut failures = BTreeMap::new();

    // These ports are left to kube-proxy, because a firewall rule would not work with kube-vip's balancing.
    let ports_left_to_proxy = inputs.left_for_firewall();
    for (port, note) in ports_left_to_proxy {
        failures.entry(inputs.name(port)).or_insert(Failure {
            port,
            reason: Code::ProxyFallback.name(),
            note,
            is_local: false,
        });
    }

    // `alarms` has the ports whose clients' connections fail. These matter more, so they overwrite the entries above.
    let mut failing_ports = BTreeMap::<_, Vec<_>>::new();
    for (port, _needs_trace) in verdicts.alarms() {
        failing_ports.entry(inputs.name(port)).or_default().push(port);
    }
    for (name, ports) in failing_ports {
        // One event reason and one message sum up all failing ports of a Service.
        if let Some((reason, note)) = verdicts.condition(inputs, ports.iter().copied()) {
            failures.insert(name, Failure { port: ports[0], reason, note, is_local: false });
        }
    }
    failures
}

/// Describes the failure of a Service whose Pods on this node answer clients that never complete the TCP handshake.
/// `is_off_link` says that this node is outside the VIP's network, which is then named as the cause.
///
/// Returns `None` if the port is not a Service's.
fn lost_replies_failure(inputs: &Inputs, port: Port, is_off_link: bool) -> Option<Failure> {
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

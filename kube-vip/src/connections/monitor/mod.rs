//! The agent's handle to the task that counts and probes.

mod task;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, oneshot, watch};

use self::task::Task;
use super::counts::Counts;
use super::judgement::traffic_finding;
use super::report::Traffic;
use super::{Inputs, Port, Verdicts};
use crate::config::TransportAddr;
use crate::drivers::dataplane::HandshakeCounters;
use crate::drivers::peers::Bulletin;
use crate::plan::DataPlane;
use crate::sources::links::Links;
use crate::status::{Condition, HandshakeStatus, Severity};
use crate::view::View;

/// Concurrent runs of `doctor` on one host.
const MAX_REQUESTS: usize = 4;

#[derive(Clone)]
pub(crate) struct Monitor {
    shared: Arc<Shared>,
    requests: mpsc::Sender<Request>,
    /// The verdicts that the plan follows. The task's may be ahead of them.
    verdicts: Arc<Verdicts>,
}

struct Shared {
    inputs: watch::Sender<Arc<Inputs>>,
    verdicts: watch::Sender<Arc<Verdicts>>,
    /// Notified when the verdicts call for another plan.
    changed: Notify,
    refusal_signal: Arc<Notify>,
    counts: Mutex<Counts>,
}

struct Request {
    ports: Vec<Port>,
    /// The peers to wait for.
    peers: BTreeSet<String>,
    reply: oneshot::Sender<Arc<Verdicts>>,
}

impl Monitor {
    /// Creates the monitor of failing connections. Returns its handle, and its background task for the caller to spawn.
    ///
    /// `counters` are the handshake counters of the eBPF programs, and `peer_channel` is the channel on which the hosts
    /// exchange their probe results.
    pub(crate) fn new(
        view: &View,
        links: watch::Receiver<Links>,
        counters: Option<Arc<HandshakeCounters>>,
        peer_channel: Option<Bulletin>,
    ) -> (Self, impl Future<Output = ()> + use<>) {
        let has_peers = peer_channel.is_some();
        let inputs = Inputs::new(view, &DataPlane::default(), has_peers);
        let shared = Arc::new(Shared {
            inputs: watch::Sender::new(Arc::new(inputs)),
            verdicts: watch::Sender::default(),
            changed: Notify::new(),
            refusal_signal: Arc::default(),
            counts: Mutex::default(),
        });

        let (requests, received) = mpsc::channel(MAX_REQUESTS);
        let task = Task::new(Arc::clone(&shared), links, counters, peer_channel);
        // Plans use the handle's own copy of the verdicts. That starts empty, and `adopt_verdicts` updates it.
        (Self { shared, requests, verdicts: Arc::default() }, task.run(received))
    }

    pub(crate) fn set_inputs(&self, inputs: Arc<Inputs>) {
        self.shared.inputs.send_replace(inputs);
    }

    /// Lets all backends that probes have excluded get new connections again. Call it once the task has ended.
    ///
    /// The peers are about to forget this host's probe results. The balancing tables stay in the kernel after the agent
    /// exits, and must agree with the peers' tables.
    pub(crate) fn end_exclusions(&self) {
        let verdicts = Verdicts::clone(&self.latest_verdicts()).without_exclusions();
        self.shared.verdicts.send_replace(Arc::new(verdicts));
    }

    /// The signal that makes the task probe refusing backends at once.
    ///
    /// Notify it when a backend has refused a connection, and the eBPF programs have dropped the reset so that the
    /// client retries.
    pub(crate) fn refusal_signal(&self) -> Arc<Notify> {
        Arc::clone(&self.shared.refusal_signal)
    }

    pub(crate) fn inputs(&self) -> Arc<Inputs> {
        Arc::clone(&self.shared.inputs.borrow())
    }

    pub(crate) fn verdicts(&self) -> Arc<Verdicts> {
        Arc::clone(&self.verdicts)
    }

    fn latest_verdicts(&self) -> Arc<Verdicts> {
        Arc::clone(&self.shared.verdicts.borrow())
    }

    /// Takes the task's latest verdicts for the next plan.
    pub(crate) fn adopt_verdicts(&mut self) {
        self.verdicts = self.latest_verdicts();
    }

    /// Returns a copy of this handle for status reports, with the newest probe verdicts that are safe to show.
    ///
    /// The background task's verdicts may be ahead of those that the data plane follows (`self.verdicts`). They are
    /// used only if both have the same effects, so that a report never shows a backend as excluded before it really is.
    pub(crate) fn for_report(&self) -> Self {
        let latest = self.latest_verdicts();
        if latest.effects_on_plan() == self.verdicts.effects_on_plan() {
            Self { verdicts: latest, ..self.clone() }
        } else {
            self.clone()
        }
    }

    /// Waits until the verdicts call for another plan. Cancel safe.
    pub(crate) async fn changed(&self) {
        self.shared.changed.notified().await;
    }

    /// `None` unless this host has delivered a connection to the backend.
    pub(crate) fn handshakes(&self, backend: &TransportAddr) -> Option<HandshakeStatus> {
        self.shared.counts.lock().totals(backend)
    }

    /// If this node cannot forward connections to any Pod, returns the status condition that says why.
    pub(crate) fn node_fault(&self) -> Option<Condition> {
        let inputs = self.inputs();
        let verdicts = self.verdicts();
        let fault = verdicts.faulty_nodes.get(inputs.host())?;
        Some(fault.of_node(inputs.host()))
    }

    /// Returns the warning or error to show for a backend, if any. It describes the result (verdict) of the backend's
    /// probes. Without one, it describes the failed handshakes of real clients.
    pub(crate) fn problem(&self, port: Port, backend: SocketAddr) -> Option<Condition> {
        let inputs = self.inputs();
        let verdicts = self.verdicts();
        if verdicts.verdict(port, backend).is_some() {
            return verdicts
                .finding(&inputs, port, backend)
                .filter(|finding| finding.severity != Severity::Note);
        }

        let traffic = self.shared.counts.lock().traffic(&port.backend_address(backend))?;
        // Only probed backends are compared with each other, so no other backend is known to work better. That limits
        // the severity to a warning.
        let another_does_better = false;
        traffic_finding(inputs.name(port), backend, traffic, another_does_better)
    }

    /// Returns the frontends with a local backend that sends SYN-ACKs, but has had no handshake completed lately.
    ///
    /// The flag is true if the clients retransmit their SYNs. That suggests lost replies and rules out a port scan.
    pub(crate) fn incomplete_ports(&self) -> Vec<(Port, bool)> {
        let inputs = self.inputs();
        let counts = self.shared.counts.lock();
        if !counts.has_failure_streaks() {
            return Vec::new();
        }

        let targets = inputs
            .targets(|backend| matches!(counts.traffic(backend), Some(Traffic::Incomplete(_))));

        let mut ports = Vec::new();
        for (port, backend) in targets {
            let clients_retransmit = counts.loses_replies(&port.backend_address(backend));
            ports.push((port, clients_retransmit));
        }
        ports
    }

    /// Returns the problems of all nodes that cannot forward, and of all backends that fail a probe or their clients.
    pub(crate) fn problems(&self) -> Vec<Condition> {
        let inputs = self.inputs();
        let verdicts = self.verdicts();

        // A backend can have a problem if its handshakes fail, or if it has been probed.
        let mut candidates = self.failing_targets(&inputs);
        for port in verdicts.ports() {
            for (backend, _) in verdicts.of(port) {
                candidates.push((port, backend));
            }
        }

        let mut problems = Vec::new();
        for (host, fault) in &verdicts.faulty_nodes {
            problems.push(fault.of_node(host));
        }
        for (port, backend) in candidates {
            problems.extend(self.problem(port, backend));
        }
        problems
    }

    /// The local backends whose handshakes fail.
    fn failing_targets(&self, inputs: &Inputs) -> Vec<(Port, SocketAddr)> {
        let counts = self.shared.counts.lock();
        if !counts.has_failure_streaks() {
            return Vec::new();
        }
        inputs.targets(|backend| {
            counts.traffic(backend).is_some_and(|traffic| traffic != Traffic::Accepted)
        })
    }

    /// Asks this host and its `peers` to probe their backends of `ports` now, and waits for the merged verdicts.
    ///
    /// This is for diagnosis: the request alone does not get a failing backend excluded.
    pub(crate) async fn examine(&self, ports: Vec<Port>, peers: BTreeSet<String>) -> Arc<Verdicts> {
        let (reply, verdicts) = oneshot::channel();
        // Without the task, the agent is shutting down.
        let _ = self.requests.send(Request { ports, peers, reply }).await;
        verdicts.await.unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connections::report::Report;
    use crate::connections::tests::{REFUSED, address, inputs, port, view};

    #[test]
    fn a_verdict_that_changes_the_plan_is_reported_only_with_that_plan() {
        let links = watch::Sender::new(Links::new());
        let (mut monitor, _task) = Monitor::new(&view(), links.subscribe(), None, None);
        monitor.set_inputs(Arc::new(inputs()));

        let report = Report {
            verdicts: vec![((port(), address(0)), REFUSED.into())],
            alarms: vec![port()],
            ..Report::default()
        };
        let verdicts = Verdicts::merge(&inputs(), [("n0", &report)].into_iter());
        monitor.shared.verdicts.send_replace(Arc::new(verdicts));

        let earlier = monitor.for_report();
        monitor.adopt_verdicts();
        assert!(earlier.problem(port(), address(0)).is_none());
        assert!(monitor.for_report().problem(port(), address(0)).is_some());
    }
}

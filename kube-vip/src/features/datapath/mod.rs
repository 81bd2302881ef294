//! Reports how this node [delivers](crate::plan::delivery) each Service's packets. The data plane applies that.

mod report;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use kube_vip_base::CowMap;
use kube_vip_kubernetes::events::{Event, Events, Subject};
use kube_vip_kubernetes::services::Name;
use tracing::info;

use self::report::{Choice, Choices, Path};
use super::interface::{Applied, Feature, Gauge, Registration, Startup, register};
use crate::config::TransportAddr;
use crate::drivers::{Driver, Outcome, Transition};
use crate::plan::Frontend;
use crate::plan::delivery::{DeliveryPolicy, service_name};
use crate::status::{Report as _, Status, Style};

pub(super) const REGISTRATION: Registration = register::<Datapaths>("datapaths");

/// One firewall rule can change all Services, whose events must not displace more urgent ones.
const MAX_EVENTS: usize = 50;

/// A new Service has a path before it has an owner.
const EVENT_WINDOW: Duration = Duration::from_secs(15);

type Frontends = CowMap<TransportAddr, Arc<Frontend>>;

pub(super) struct Datapaths {
    events: Events,
    pending_events: BTreeMap<Name, (String, Instant)>,
    policy: DeliveryPolicy,
    frontends: Frontends,
    /// The frontends that have a reason for their path.
    choices: BTreeMap<TransportAddr, Choice>,
}

impl Driver for Datapaths {
    /// Works out again how each changed frontend's packets are delivered: by the eBPF fast path, by netfilter or by the
    /// service proxy. Logs the Services that move to or from netfilter, and sends an event for each.
    fn switch(&mut self, transition: &Transition<'_>, _: &mut Outcome) {
        let frontends = &transition.to.dataplane.frontends;
        let mut old_frontends = std::mem::replace(&mut self.frontends, frontends.clone());

        let policy = DeliveryPolicy::of(transition.view);
        if policy != self.policy {
            self.policy = policy;
            self.choices.retain(|port, _| frontends.contains_key(port));
            // A new policy concerns every frontend, so all of them count as changed.
            old_frontends = CowMap::new();
        }

        let path_changes = self.update_choices(&old_frontends, frontends);
        self.log_and_queue_events(path_changes);
        self.send_events(transition);
    }
}

impl Datapaths {
    /// Chooses the delivery path again for each frontend that has changed, and forgets the choices of removed ones.
    /// Returns a description of each move to or from netfilter, by the name of the Service or load balancer.
    fn update_choices<'a>(
        &mut self,
        old_frontends: &'a Frontends,
        new_frontends: &'a Frontends,
    ) -> BTreeMap<&'a str, String> {
        let mut path_changes = BTreeMap::new();
        for change in old_frontends.changes(new_frontends) {
            let old_choice = self.choices.remove(change.key);
            let Some(frontend) = change.new else { continue };

            let new_choice = self.choose(change.key, frontend);
            if let Some(description) = describe_change(old_choice.as_ref(), new_choice.as_ref()) {
                path_changes.insert(display_name(frontend), description);
            }
            if let Some(choice) = new_choice {
                self.choices.insert(*change.key, choice);
            }
        }
        path_changes
    }

    /// The path by which a frontend's packets are delivered, with the reason for it. Returns `None` for the default,
    /// which is the fast path without a particular reason.
    fn choose(&self, port: &TransportAddr, frontend: &Frontend) -> Option<Choice> {
        if let Some(reason) = &frontend.delegated {
            return Some(Choice::new(Path::Proxy, reason.to_string()));
        }

        let delivery = self.policy.choose(port, frontend);
        let path = if delivery.uses_netfilter { Path::Netfilter } else { Path::Fast };
        let reason = delivery.reason?;
        Some(Choice::new(path, reason))
    }

    /// Logs the first [`MAX_EVENTS`] descriptions of changed delivery paths. Those of Services, whose names have the
    /// form `namespace/name`, are also queued as Kubernetes events.
    fn log_and_queue_events(&mut self, path_changes: BTreeMap<&str, String>) {
        for (name, note) in path_changes.into_iter().take(MAX_EVENTS) {
            info!(frontend = name, "this node {note}");
            if let Some((namespace, name)) = name.split_once('/') {
                self.pending_events.insert(Name::new(namespace, name), (note, Instant::now()));
            }
        }
    }

    /// Sends the pending Kubernetes events of the Services for which this node is responsible. Every node notices a
    /// change of path, but only one, usually the VIP's owner, emits a Service's events. The other events stay pending
    /// for [`EVENT_WINDOW`], in case this node becomes responsible.
    fn send_events(&mut self, transition: &Transition<'_>) {
        self.pending_events.retain(|_, (_, queued_at)| queued_at.elapsed() < EVENT_WINDOW);

        let services_reported_by_this_node = &transition.to.news;
        let due = self
            .pending_events
            .extract_if(.., |name, _| services_reported_by_this_node.contains_key(name));
        for (name, (note, _)) in due {
            let Some(service) = transition.config.services.get(&name) else { continue };
            self.events.tell(Event {
                about: Subject::Service { name, uid: Arc::clone(&service.uid) },
                warning: false,
                reason: "DatapathChanged",
                action: "Forward",
                note: format!("{} {note}", transition.config.local_peer.id),
            });
        }
    }
}

/// The `namespace/name` of the frontend's Service, or else the name of its load balancer.
fn display_name(frontend: &Frontend) -> &str {
    service_name(frontend).unwrap_or(&frontend.name)
}

/// Describes a frontend's move to netfilter, or from there back to the fast path. A missing choice stands for the fast
/// path.
///
/// Returns `None` for any other change: a port that is left to the service proxy gets an event elsewhere.
fn describe_change(old: Option<&Choice>, new: Option<&Choice>) -> Option<String> {
    let old_path = old.map_or(Path::Fast, |choice| choice.path);
    let new_path = new.map_or(Path::Fast, |choice| choice.path);
    match (old_path, new_path) {
        (Path::Netfilter, Path::Fast) => Some("uses the fast path again".to_owned()),
        (Path::Fast | Path::Proxy, Path::Netfilter) => {
            Some(format!("delivers through netfilter, because {}", new?.reason))
        }
        _ => None,
    }
}

/// The ports that use the service proxy for only some of their clients, because a backend's node has no route to those
/// clients.
fn ports_partly_served_by_proxy(applied: &Applied<'_>) -> BTreeMap<TransportAddr, Choice> {
    let mut choices = BTreeMap::new();
    for (port, node) in applied.verdicts.returned_to_proxy() {
        let reason = format!("for the clients to which {node} has no route");
        choices.insert(port.key(), Choice { path: Path::Proxy, reason, is_partial: true });
    }
    choices
}

impl Feature for Datapaths {
    /// Starts the reporting of each Service's datapath. Returns `None` outside Kubernetes.
    fn start(startup: &mut Startup<'_>) -> Result<Option<Self>> {
        let Some(cluster) = startup.cluster else { return Ok(None) };
        Ok(Some(Self {
            events: cluster.start_event_sender(),
            pending_events: BTreeMap::new(),
            policy: DeliveryPolicy::default(),
            frontends: CowMap::new(),
            choices: BTreeMap::new(),
        }))
    }

    /// Adds to the status the path by which each Service's packets are delivered. A Service has the path of its slowest
    /// port; from fastest to slowest, the paths are eBPF, netfilter and the service proxy.
    ///
    /// `applied` is the agent's state after the last reconciliation. A `Choice` is a path with the reason for it.
    fn report(&self, applied: &Applied<'_>, status: &mut Status) {
        let partial_choices = ports_partly_served_by_proxy(applied);

        let mut slowest_by_service: BTreeMap<String, Choice> = BTreeMap::new();
        for (port, choice) in self.choices.iter().chain(&partial_choices) {
            let Some(frontend) = self.frontends.get(port) else { continue };
            let name = display_name(frontend).to_owned();

            let is_slower =
                slowest_by_service.get(&name).is_none_or(|slowest| slowest.path < choice.path);

            // A status request may ask about only some Services.
            if is_slower && applied.selects([&name]) {
                slowest_by_service.insert(name, choice.clone());
            }
        }

        if !slowest_by_service.is_empty() {
            Choices(slowest_by_service).add_to(status);
        }
    }

    fn render(out: &mut String, status: &Status, style: Style) {
        report::render(out, status, style);
    }

    fn gauges() -> &'static [Gauge] {
        &[Gauge {
            name: "kube_vip_service_datapath",
            labels: &["namespace", "name", "path"],
            help: "1 for the path by which this node delivers a Service: fast, netfilter or proxy.",
            series: report::samples,
        }]
    }
}

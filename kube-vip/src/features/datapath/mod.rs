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

pub(super) struct Datapaths {
    events: Events,
    unsent: BTreeMap<Name, (String, Instant)>,
    policy: DeliveryPolicy,
    frontends: CowMap<TransportAddr, Arc<Frontend>>,
    /// The frontends that have a reason for their path.
    choices: BTreeMap<TransportAddr, Choice>,
}

impl Driver for Datapaths {
    /// Updates the path of each changed frontend, and reports the Services that move to or from netfilter.
    fn switch(&mut self, transition: &Transition<'_>, _: &mut Outcome) {
        let frontends = &transition.to.dataplane.frontends;
        let mut before = std::mem::replace(&mut self.frontends, frontends.clone());

        let policy = DeliveryPolicy::of(transition.view);
        if policy != self.policy {
            self.policy = policy;
            self.choices.retain(|port, _| frontends.contains_key(port));
            // A new policy concerns every frontend, so all of them count as changed.
            before = CowMap::new();
        }

        let mut notes = BTreeMap::new();
        for change in before.changes(frontends) {
            let old = self.choices.remove(change.key);
            let Some(frontend) = change.new else { continue };

            let new = self.choose(change.key, frontend);
            if let Some(note) = describe_change(old.as_ref(), new.as_ref()) {
                notes.insert(name(frontend), note);
            }
            if let Some(choice) = new {
                self.choices.insert(*change.key, choice);
            }
        }

        self.record_notes(notes);
        self.send_events(transition);
    }
}

impl Datapaths {
    fn choose(&self, port: &TransportAddr, frontend: &Frontend) -> Option<Choice> {
        if let Some(reason) = &frontend.delegated {
            return Some(Choice::new(Path::Proxy, reason.to_string()));
        }

        let delivery = self.policy.choose(port, frontend);
        let path = if delivery.uses_netfilter { Path::Netfilter } else { Path::Fast };
        Some(Choice::new(path, delivery.reason?))
    }

    fn record_notes(&mut self, notes: BTreeMap<&str, String>) {
        for (name, note) in notes.into_iter().take(MAX_EVENTS) {
            info!(frontend = name, "this node {note}");
            if let Some((namespace, name)) = name.split_once('/') {
                self.unsent.insert(Name::new(namespace, name), (note, Instant::now()));
            }
        }
    }

    /// Sends the pending events of the Services that this node reports on. As with other events, one node speaks for a
    /// Service.
    fn send_events(&mut self, transition: &Transition<'_>) {
        self.unsent.retain(|_, (_, since)| since.elapsed() < EVENT_WINDOW);

        let due = self.unsent.extract_if(.., |name, _| transition.to.news.contains_key(name));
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

fn name(frontend: &Frontend) -> &str {
    service_name(frontend).unwrap_or(&frontend.name)
}

/// The text for a move to or from netfilter; no choice means the fast path. A port that is left to the proxy has an
/// event of its own.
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

impl Feature for Datapaths {
    fn start(startup: &mut Startup<'_>) -> Result<Option<Self>> {
        Ok(startup.cluster.map(|cluster| Self {
            events: cluster.events(),
            unsent: BTreeMap::new(),
            policy: DeliveryPolicy::default(),
            frontends: CowMap::new(),
            choices: BTreeMap::new(),
        }))
    }

    /// Adds the path of each Service to the status. A Service has the path of its slowest port.
    fn report(&self, applied: &Applied<'_>, status: &mut Status) {
        let mut returned_to_proxy = BTreeMap::new();
        for (port, node) in applied.verdicts.returned_to_proxy() {
            let reason = format!("for the clients to which {node} has no route");
            returned_to_proxy.insert(
                port.key(),
                Choice { is_partial: true, ..Choice::new(Path::Proxy, reason) },
            );
        }

        let mut choices: BTreeMap<String, Choice> = BTreeMap::new();
        for (port, choice) in self.choices.iter().chain(&returned_to_proxy) {
            let Some(frontend) = self.frontends.get(port) else { continue };
            let name = name(frontend).to_owned();

            let is_slowest = choices.get(&name).is_none_or(|known| known.path < choice.path);
            if is_slowest && applied.selects([&name]) {
                choices.insert(name, choice.clone());
            }
        }

        if !choices.is_empty() {
            Choices(choices).add_to(status);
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

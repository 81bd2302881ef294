//! The result of `kube-vip preflight`, as JSON and as text.

use std::fmt::Write as _;
use std::net::IpAddr;

use serde::Serialize;

use crate::settings::Manager;
use crate::sources::kubernetes::balancers::{BalancerPrediction, State};
use crate::status::columns::{Cell, Table};
use crate::status::{Code, Condition, Style};
use crate::text::words::printable;

#[derive(Debug, Default, Serialize)]
pub(crate) struct Report {
    #[serde(rename = "harmful")]
    pub(crate) is_harmful: bool,
    pub(super) cluster: Cluster,
    balancers: Vec<Balancer>,
    pub(super) services: Vec<Service>,
    /// The `loadBalancerClass` that a new Service needs, if any.
    required_class: Option<String>,
    pub(super) objects: Vec<Object>,
    pub(super) findings: Vec<Condition>,
    /// What only an agent can find out.
    not_checked: Vec<String>,
}

#[derive(Debug, Default, Serialize)]
pub(super) struct Cluster {
    pub(super) version: String,
    pub(super) nodes: usize,
    pub(super) network_plugins: Vec<&'static str>,
    pub(super) service_proxy: Option<String>,
}

#[derive(Debug, Serialize)]
struct Balancer {
    name: String,
    state: State,
    evidence: String,
}

#[derive(Debug, Serialize)]
pub(super) struct Service {
    pub(super) name: String,
    /// The addresses that it has now, or names.
    pub(super) addresses: Vec<IpAddr>,
    pub(super) action: ServiceAction,
    pub(super) reason: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum ServiceAction {
    Serve,
    Leave,
    /// It would be kube-vip's, but cannot be served.
    Refuse,
}

#[derive(Debug, Serialize)]
pub(super) struct Object {
    pub(super) kind: String,
    pub(super) name: String,
    pub(super) action: ObjectAction,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum ObjectAction {
    Create,
    Change,
    Keep,
}

impl Report {
    /// Begins a report with the other load balancers, the class that Services need, and what cannot be checked.
    pub(super) fn new(prediction: &BalancerPrediction, manager: &Manager) -> Self {
        let mut report = Self::default();
        for balancer in &prediction.balancers {
            report.balancers.push(Balancer {
                name: balancer.name.clone(),
                state: balancer.state,
                evidence: balancer.evidence.clone(),
            });
        }

        report.required_class = required_class(prediction, manager);
        // If another load balancer also takes that class, report the conflict instead of recommending the class.
        if prediction.is_class_taken
            && let Some(class) = report.required_class.take()
        {
            report.findings.push(Code::OtherLoadBalancer.condition(
                &class,
                format!("another load balancer takes the class {class}, so no Service can ask for these agents"),
                "give them a class of their own with --installation",
            ));
        }

        report.not_checked = open_questions(&report.balancers, manager.peer_port);
        report
    }

    pub(super) fn has_other_balancer(&self) -> bool {
        !self.balancers.is_empty()
    }

    /// Formats the preflight report for a terminal: the cluster, tables of balancers, Services and objects, what could
    /// not be checked, and the findings.
    pub(crate) fn render(&self, style: Style) -> String {
        let mut out = self.cluster.render();
        let style = Style { wide: true, ..style };

        self.render_balancers(&mut out, style);
        self.render_services(&mut out, style);
        self.render_objects(&mut out, style);

        out.push_str(
            "Only an agent can find out (run `kube-vip doctor` on a node after installing):\n",
        );
        for question in &self.not_checked {
            let _ = writeln!(out, "  {}", printable(question));
        }

        out.push('\n');
        for finding in &self.findings {
            out.push_str(&finding.render(style));
        }
        if !self.is_harmful {
            out.push_str("The API server shows nothing that installing would harm.\n");
        }
        out
    }

    /// Appends the table of other load balancers, or says that there are none.
    fn render_balancers(&self, out: &mut String, style: Style) {
        let mut table = Table::new(&["OTHER BALANCER", "STATE", "EVIDENCE"]);
        for Balancer { name, state, evidence } in &self.balancers {
            table.row([Cell::plain(name), enum_cell(state), Cell::plain(evidence)]);
        }
        table.print(out, style);
        if self.balancers.is_empty() {
            out.push_str("No other load balancer was found.\n\n");
        }
    }

    /// Appends the table of Services, and the class that a new one needs.
    fn render_services(&self, out: &mut String, style: Style) {
        let mut table = Table::new(&["SERVICE", "ADDRESSES", "ACTION", "REASON"]);
        for Service { name, addresses, action, reason } in &self.services {
            let addresses = if addresses.is_empty() { "-".to_owned() } else { join(addresses) };
            table.row([
                Cell::plain(name),
                Cell::plain(addresses),
                enum_cell(action),
                Cell::plain(reason),
            ]);
        }
        table.print(out, style);
        if let Some(class) = &self.required_class {
            let _ = writeln!(out, "A new Service needs loadBalancerClass: {}\n", printable(class));
        }
    }

    /// Appends the table of the objects that installing would create, change or keep.
    fn render_objects(&self, out: &mut String, style: Style) {
        let mut table = Table::new(&["OBJECT", "NAME", "ACTION"]);
        for Object { kind, name, action } in &self.objects {
            table.row([Cell::plain(kind), Cell::plain(name), enum_cell(action)]);
        }
        table.print(out, style);
    }
}

/// The `loadBalancerClass` that a new Service needs for these agents to serve it; `None` if it needs no class.
fn required_class(prediction: &BalancerPrediction, manager: &Manager) -> Option<String> {
    let class = &manager.services.as_ref()?.class;
    let other_balancer_takes_classless = prediction.needs_class;
    let serves_classless = class.serves(None);

    if serves_classless && !other_balancer_takes_classless {
        return None;
    }
    Some(class.name.clone())
}

/// What only an agent can find out, given the other load `balancers` and the agents' peer `port`.
fn open_questions(balancers: &[Balancer], port: u16) -> Vec<String> {
    let mut questions = vec![
        "whether the pool is on the nodes' network, and no other device uses it".to_owned(),
        format!("whether the nodes reach each other on TCP and UDP port {port}"),
        "whether the nodes have the image, and can load its eBPF programs".to_owned(),
        "whether firewalls, switches and hypervisors pass the traffic".to_owned(),
    ];
    for balancer in balancers {
        if balancer.state == State::Suspected {
            let name = &balancer.name;
            questions.push(format!(
                "whether {name} answers for its addresses; if not, agents serve its Services"
            ));
        }
    }
    questions
}

impl Cluster {
    fn render(&self) -> String {
        const UNKNOWN: &str = "not recognised";
        let plugins = self.network_plugins.join(", ");

        format!(
            "Kubernetes:     {}\nNodes:          {}\nNetwork plugin: {}\nService proxy:  {}\n\n",
            printable(&self.version),
            self.nodes,
            if plugins.is_empty() { UNKNOWN } else { &plugins },
            printable(self.service_proxy.as_deref().unwrap_or(UNKNOWN)),
        )
    }
}

pub(super) fn join(addresses: &[IpAddr]) -> String {
    let words: Vec<_> = addresses.iter().map(ToString::to_string).collect();
    words.join(",")
}

/// An enum's name in the JSON.
fn enum_cell(value: &impl Serialize) -> Cell {
    Cell::plain(serde_json::json!(value).as_str().unwrap_or_default())
}

//! `kube-vip preflight`: what an installation would do to a cluster. It only reads the API.

mod environment;
mod objects;
mod pools;
mod report;
mod services;

use anyhow::{Context as _, Result};
use kube_vip_kubernetes::client::Access;
use kube_vip_kubernetes::inspect::{Query, list, text};
use kube_vip_kubernetes::nodes::Nodes;
use kube_vip_kubernetes::{Client, survey};
use serde_json::Value;

pub(crate) use self::report::Report;
use super::doctor;
use crate::settings::{self, Manager, ManagerOptions, Takeover};
use crate::sources::kubernetes::balancers::{
    BalancerPrediction, Identity, predict_other_balancers,
};
use crate::status::{Code, Condition, Severity};

/// The installation to examine.
pub(crate) struct Proposal {
    pub(crate) manager: Manager,
    pub(crate) options: ManagerOptions,
    /// The output of `kube-vip manifest install`.
    pub(crate) documents: Vec<Value>,
}

impl Proposal {
    fn document(&self, kind: &str) -> &Value {
        self.documents.iter().find(|document| document["kind"] == kind).unwrap_or(&Value::Null)
    }

    fn namespace(&self) -> &str {
        text(&self.document("DaemonSet")["metadata"]["namespace"])
    }
}

/// What several checks need.
struct Subject<'a> {
    proposal: &'a Proposal,
    service_settings: &'a settings::Services,
    server: &'a Access,
    client: Client,
    nodes: Nodes,
    node_objects: Vec<Value>,
    services: Vec<Value>,
    namespaces: Vec<Value>,
    daemon_sets: Vec<Value>,
}

impl Subject<'_> {
    /// Whether the agents are meant to replace the other load balancers.
    fn takes_over(&self) -> bool {
        self.proposal.options.takeover == Takeover::Requested
            || self.service_settings.metallb.is_some()
    }
}

/// Reads the cluster, and reports what installing `proposal` would do to it. `proposal.manager` has the agents'
/// settings.
pub(crate) async fn examine(mut proposal: Proposal, server: &Access) -> Result<Report> {
    // An agent would keep its Lease in the namespace of its Pod, which it learns from its service account.
    let namespace = proposal.namespace().to_owned();
    if let Some(services) = &mut proposal.manager.services {
        services.lease.fallback_namespace = namespace;
    }

    let cluster = read_cluster(&proposal, server).await?;
    let prediction = predict_balancers(&cluster).await?;

    let mut report = Report::new(&prediction, &proposal.manager);
    let address_pools = pools::policy(&cluster);
    services::check(&cluster, &prediction, &address_pools, &mut report).await?;
    pools::check(&cluster, &address_pools, &mut report).await?;
    objects::check(&cluster, &mut report).await?;
    environment::check(&cluster, &mut report).await?;
    if let Some(namespace) = &cluster.service_settings.metallb {
        let is_kube_vip_running = false;
        report
            .findings
            .extend(doctor::metallb::check(namespace, server, is_kube_vip_running).await?);
    }

    report.findings.sort();
    report.is_harmful = report.findings.iter().any(|finding| finding.severity == Severity::Error);
    Ok(report)
}

/// Predicts which other load balancers the new agents would find, and which Services they would leave to those.
async fn predict_balancers(subject: &Subject<'_>) -> Result<BalancerPrediction> {
    let Proposal { manager, options, .. } = subject.proposal;
    let identity = Identity::new(manager, options)?.context(NO_SERVICES)?;

    let mut watched_services = subject.services.clone();
    if let Some(namespace) = &subject.service_settings.namespace {
        watched_services.retain(|service| service["metadata"]["namespace"] == **namespace);
    }

    let services = survey::services(&watched_services);
    predict_other_balancers(subject.server, &identity, services, subject.nodes.clone()).await
}

const NO_SERVICES: &str = "these settings disable Services; unset the variable svc_enable";

/// Connects to the API server, and fetches the objects that most preflight checks need: every Node, Service, Namespace
/// and DaemonSet.
async fn read_cluster<'a>(proposal: &'a Proposal, server: &'a Access) -> Result<Subject<'a>> {
    let client = doctor::cluster::client(server)
        .await
        .context("failed to reach the API server; set KUBECONFIG, or pass --kubeconfig")?;
    let node_objects = read(&client, "/api/v1/nodes", Query::All).await?;

    Ok(Subject {
        proposal,
        service_settings: proposal.manager.services.as_ref().context(NO_SERVICES)?,
        server,
        nodes: survey::nodes(&node_objects),
        node_objects,
        services: read(&client, "/api/v1/services", Query::All).await?,
        namespaces: read(&client, "/api/v1/namespaces", Query::All).await?,
        daemon_sets: read(&client, "/apis/apps/v1/daemonsets", Query::All).await?,
        client,
    })
}

async fn read(client: &Client, path: &str, query: Query<'_>) -> Result<Vec<Value>> {
    list(client, path, query).await.map_err(|error| {
        let cause = survey::describe(&error);
        anyhow::anyhow!("failed to list {path}: {cause}; use the credentials that will install")
    })
}

/// `NAMESPACE/NAME`, or only the name of a cluster-wide object.
fn name_of(object: &Value) -> String {
    let name = text(&object["metadata"]["name"]);
    match object["metadata"]["namespace"].as_str() {
        Some(namespace) => format!("{namespace}/{name}"),
        None => name.to_owned(),
    }
}

fn conflict(object: &str, message: String, remedy: &str) -> Condition {
    Code::ObjectConflict.condition(object, message, remedy)
}

//! Runs `doctor` for the running agent, or for a configuration that is not installed yet.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail, ensure};

use super::kubernetes::api;
use super::status::{Reader, Snapshot};
use super::{check_file, status};
use crate::config::Config;
use crate::connections::Port;
use crate::settings::Manager;
use crate::sources::preflight::use_primary_names;
use crate::sources::{kubernetes, links};
use crate::status::condition::{ConditionsResponse, Scope};
use crate::status::steps::{Outcome, Step, StepsResponse};
use crate::status::{Code, Condition, HOST, Status};
use crate::text::quote;
use crate::tools::doctor::{Examination, Running, Subject, examine};

/// Describes the running agent as the subject that the checks of `kube-vip doctor` examine. Only the VIPs that pass
/// `is_relevant` are included. They are split into those that this host owns, and those that another host announces on
/// the link.
fn describe_agent(snapshot: &Snapshot, is_relevant: impl Fn(&IpAddr) -> bool) -> Subject {
    let mut owned = BTreeSet::new();
    let mut owned_elsewhere = BTreeSet::new();
    for (address, vip) in snapshot.desired.dataplane.vips.iter() {
        if !is_relevant(address) {
            continue;
        }

        // Without failover, each VIP has a fixed owner, even if this host does not know which.
        let has_owner = vip.owner.is_some() || !snapshot.config.election.fails_over();
        let is_owned_here = vip.grant.is_some();

        // The checks probe other hosts' VIPs by ARP or NDP. That does not work for a routed VIP, and a host's own
        // address is not a real VIP.
        let is_announced_on_link = !vip.routed && !vip.host_address;
        if is_owned_here {
            owned.insert(*address);
        } else if has_owner && is_announced_on_link {
            owned_elsewhere.insert(*address);
        }
    }

    let connected_peers = snapshot.reached.clone();
    let kubernetes_settings = snapshot.manager.as_ref();
    let kubernetes = kubernetes_settings.map(|manager| {
        let access = api::access(manager).with_installation(snapshot.installation.clone());
        (manager.clone(), access)
    });

    Subject {
        config: Arc::clone(&snapshot.config),
        links: snapshot.view.links.clone(),
        kubernetes,
        running: Some(Running {
            owned,
            owned_elsewhere,
            uplinks: snapshot.summary.uplinks.clone(),
            connections: snapshot.connections.clone(),
            peers: connected_peers,
            blocked_replies: status::blocked_replies(snapshot).collect(),
        }),
    }
}

/// Answers `kube-vip doctor NAME`: tests each step of the path that connections to that Service or load balancer take.
pub(super) async fn steps(reader: Reader, name: String) -> StepsResponse {
    match diagnose_service(&reader, &name).await {
        Ok(steps) => StepsResponse::Steps(steps),
        Err(error) => StepsResponse::Refused(format!("{error:#}")),
    }
}

/// The status of only the load balancer or Kubernetes Service `name`. If there is none, the error gives the likely
/// reason.
fn status_by_name(snapshot: &Snapshot, name: &str) -> Result<Status> {
    if let Some(status) = status::of_balancer(snapshot, name) {
        return Ok(status);
    }

    let quoted = quote(name);
    // HTTP proxies are tested only by a plain `kube-vip doctor`, without an argument.
    if snapshot.config.http_balancers.iter().any(|proxy| proxy.name == name) {
        bail!("{quoted} is an HTTP proxy, whose backends `kube-vip doctor` tests without a name");
    }
    let kubernetes_settings = &snapshot.manager;
    if kubernetes_settings.is_none() {
        bail!("unknown load balancer {quoted}; `kube-vip status` lists them");
    }

    // An agent that is not ready may simply not have heard of the Service yet.
    let result = status::of_service(snapshot, name);
    if result.is_err()
        && let Some(cause) = snapshot.conditions.blocking().next()
    {
        bail!("{quoted} is not known, and the agent is not ready: {}", cause.message);
    }
    result
}

/// The balanced ports of the Services and frontends in `status`, as the connection monitor identifies them.
fn balanced_ports(snapshot: &Snapshot, status: &Status) -> Vec<Port> {
    let mut names = BTreeSet::new();
    for service in &status.services {
        names.insert(format!("{}/{}", service.namespace, service.name));
    }
    for frontend in &status.frontends {
        names.insert(frontend.name.clone());
    }

    let inputs = snapshot.connections.inputs();
    inputs.all_ports().filter(|port| names.contains(inputs.name(*port))).collect()
}

/// Probes the path that connections to the named Service or load balancer take. Returns a result for each step of that
/// path, such as the firewall or the reply.
async fn diagnose_service(reader: &Reader, name: &str) -> Result<Vec<Step>> {
    let snapshot = reader.read(Some(name)).await;
    let status = status_by_name(&snapshot, name)?;
    let ports = balanced_ports(&snapshot, &status);

    // Describe the agent with only the VIPs of this Service or load balancer.
    let agent =
        describe_agent(&snapshot, |address| status.vips.iter().any(|vip| vip.address == *address));
    drop(snapshot);

    let running = agent.running.as_ref().context("the agent is not running")?;
    // Send the probes, and wait for their results.
    let (examination, duplicate_addresses) = Examination::of(&agent, running, ports).await?;

    // The probes have taken time, so the steps use a fresh status.
    let snapshot = reader.read(Some(name)).await;
    let status = status_by_name(&snapshot, name)?;
    let mut steps = examination.steps(&agent, running, &status, &duplicate_addresses);
    ensure!(!steps.is_empty(), "{} is not balanced now; `kube-vip status` says why", quote(name));

    // An unready agent may have tested an outdated version of the Service.
    add_unready_reasons(&mut steps, &snapshot, &status.host);
    Ok(steps)
}

/// Adds a step for each condition that keeps the agent on `host` from being ready, unless a step reports it already.
fn add_unready_reasons(steps: &mut Vec<Step>, snapshot: &Snapshot, host: &str) {
    for condition in snapshot.conditions.blocking() {
        let is_reported = steps.iter().any(|step| step.finding() == Some(condition));
        if !is_reported {
            let outcome = Outcome::Finding(condition.clone());
            steps.push(Step { subject: host.to_owned(), step: "agent".to_owned(), outcome });
        }
    }
}

/// Runs the checks of `kube-vip doctor` on this host. Returns their findings with the problems that the agent already
/// knows, ranked by importance.
pub(super) async fn diagnose_agent(reader: &Reader) -> Vec<Condition> {
    let no_service_filter = None;
    let every_vip = |_: &IpAddr| true;
    let subject = describe_agent(&*reader.read(no_service_filter).await, every_vip);
    let mut found = examine(subject).await;
    // The checks probe for duplicate addresses. The data plane intercepts the answers and records them as conflicts, so
    // the agent's state is read again.
    status::add_conditions(&mut found, &*reader.read(no_service_filter).await);
    Condition::rank(found)
}

/// Answers a control socket request for the agent's conditions, which are its problems and notices. `scope` selects
/// which ones. `reader` takes snapshots of the agent's state, for one Service or, with `None`, for all.
pub(super) async fn conditions(reader: Reader, scope: Scope) -> ConditionsResponse {
    let conditions = match scope {
        Scope::Warnings { service } => reader.read(service.as_deref()).await.warnings(),
        // Only those of the host as a whole.
        Scope::Host => reader.read(None).await.conditions.all().to_vec(),
        // All known ones, plus the findings of new probes.
        Scope::Probed => diagnose_agent(&reader).await,
        // All known ones, including those of VIPs, Services and peers, without probing.
        Scope::Known => {
            let mut known = Vec::new();
            status::add_conditions(&mut known, &*reader.read(None).await);
            Condition::rank(known)
        }
    };
    ConditionsResponse::Conditions(conditions)
}

/// Runs the checks of `kube-vip doctor` before any agent is started. Returns the problems that `config`, read from a
/// file, would have on this host.
pub(crate) async fn file(mut config: Config) -> Result<Vec<Condition>> {
    let mut found = Vec::new();
    if let Err(error) = check_file(config.clone()).await {
        let remedy = "correct the file or the host";
        found.push(Code::InvalidConfiguration.condition(HOST, format!("{error:#}"), remedy));
    }

    // A witness only votes in the quorum, so it has no network setup to examine.
    if config.election.witness().is_some() {
        return Ok(found);
    }

    let links = links::snapshot().await.context("failed to list network interfaces")?;
    use_primary_names(&mut config, &links);

    let subject = Subject { config: Arc::new(config), links, kubernetes: None, running: None };
    found.extend(examine(subject).await);
    Ok(found)
}

/// Examines this host for the settings of `kube-vip manager`, without a running agent.
pub(crate) async fn manager(manager: Manager) -> Result<Vec<Condition>> {
    let links = links::snapshot().await.context("failed to list network interfaces")?;
    let config = Arc::new(kubernetes::preview(&manager, &links).await?);
    let access = api::access(&manager);

    let subject = Subject { config, links, kubernetes: Some((manager, access)), running: None };
    Ok(examine(subject).await)
}

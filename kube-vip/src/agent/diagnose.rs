//! Runs `doctor` for the running agent, or for a configuration that is not installed yet.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use anyhow::{Context as _, Result, anyhow, bail, ensure};

use super::kubernetes::api;
use super::status::{Reader, Snapshot};
use super::{check_file, status};
use crate::config::Config;
use crate::plan::Vip;
use crate::settings::Manager;
use crate::sources::preflight::use_primary_names;
use crate::sources::{kubernetes, links};
use crate::status::condition::{ConditionsResponse, Scope};
use crate::status::steps::{Outcome, Step, StepsResponse};
use crate::status::{Code, Condition, HOST};
use crate::text::quote;
use crate::tools::doctor::{Examination, Running, Subject, examine};

/// The running agent, with those of its addresses that are relevant.
fn subject(snapshot: &Snapshot, is_relevant: impl Fn(&IpAddr) -> bool) -> Subject {
    let addresses = |is_wanted: &dyn Fn(&Vip) -> bool| {
        let vips = snapshot.desired.dataplane.vips.iter();
        vips.filter(|(address, vip)| is_wanted(vip) && is_relevant(address))
            .map(|it| *it.0)
            .collect()
    };
    Subject {
        config: Arc::clone(&snapshot.config),
        links: snapshot.view.links.clone(),
        kubernetes: snapshot.manager.as_ref().map(|it| (it.clone(), api::access(it))),
        running: Some(Running {
            owned: addresses(&|vip| vip.grant.is_some()),
            owned_elsewhere: addresses(&|vip| {
                vip.grant.is_none()
                    && (vip.owner.is_some() || !snapshot.config.election.fails_over())
                    && !vip.routed
                    && !vip.host_address
            }),
            uplinks: snapshot.summary.uplinks.clone(),
            connections: snapshot.connections.clone(),
            peers: snapshot.reached.clone(),
            blocked_replies: status::blocked_replies(snapshot).collect(),
        }),
    }
}

/// Follows the connections of a Service or load balancer.
pub(super) async fn steps(reader: Reader, name: String) -> StepsResponse {
    let result = diagnose_service(&reader, &name).await;
    result.map_or_else(|error| StepsResponse::Refused(format!("{error:#}")), StepsResponse::Steps)
}

async fn diagnose_service(reader: &Reader, name: &str) -> Result<Vec<Step>> {
    let select = |snapshot: &Snapshot| match status::of_balancer(snapshot, name) {
        Some(status) => Ok(status),
        None if snapshot.config.http_balancers.iter().any(|it| it.name == name) => {
            bail!(
                "{} is an HTTP proxy, whose backends `kube-vip doctor` tests without a name",
                quote(name)
            )
        }
        None if snapshot.manager.is_none() => {
            bail!("unknown load balancer {}; `kube-vip status` lists them", quote(name))
        }
        None => status::of_service(snapshot, name).map_err(|error| {
            match snapshot.conditions.blocking().next() {
                Some(cause) => {
                    anyhow!(
                        "{} is not known, and the agent is not ready: {}",
                        quote(name),
                        cause.message
                    )
                }
                None => anyhow!(error),
            }
        }),
    };
    let (subject, ports) = {
        let snapshot = reader.read(Some(name)).await;
        let (status, inputs) = (select(&snapshot)?, snapshot.connections.inputs());
        let services = status.services.iter().map(|it| format!("{}/{}", it.namespace, it.name));
        let names: BTreeSet<_> =
            services.chain(status.frontends.iter().map(|it| it.name.clone())).collect();
        let ports = inputs.all_ports().filter(|port| names.contains(inputs.name(*port))).collect();
        (subject(&snapshot, |address| status.vips.iter().any(|vip| vip.address == *address)), ports)
    };
    let running = subject.running.as_ref().context("the agent is not running")?;
    let (examination, duplicates) = Examination::of(&subject, running, ports).await?;

    let snapshot = reader.read(Some(name)).await;
    let status = select(&snapshot)?;
    let mut steps = examination.steps(&subject, running, &status, &duplicates);
    ensure!(!steps.is_empty(), "{} is not balanced now; `kube-vip status` says why", quote(name));

    // The steps of an unready agent may pass for a Service that has changed since.
    for condition in snapshot.conditions.blocking() {
        if !steps.iter().any(|step| step.finding() == Some(condition)) {
            let outcome = Outcome::Finding(condition.clone());
            steps.push(Step { subject: status.host.clone(), step: "agent".to_owned(), outcome });
        }
    }
    Ok(steps)
}

pub(super) async fn diagnose_agent(reader: &Reader) -> Vec<Condition> {
    let subject = subject(&*reader.read(None).await, |_| true);
    let mut found = examine(subject).await;
    // The data plane intercepts answers to the address probes, so the status is read after them.
    status::add_conditions(&mut found, &*reader.read(None).await);
    Condition::rank(found)
}

pub(super) async fn conditions(reader: Reader, scope: Scope) -> ConditionsResponse {
    if scope == Scope::Probed {
        return ConditionsResponse::Conditions(diagnose_agent(&reader).await);
    }

    let mut known = Vec::new();
    status::add_conditions(&mut known, &*reader.read(None).await);
    ConditionsResponse::Conditions(Condition::rank(known))
}

pub(crate) async fn file(mut config: Config) -> Result<Vec<Condition>> {
    let refusal = check_file(config.clone()).await.err();
    let mut found = Vec::from_iter(refusal.map(|error| {
        Code::InvalidConfiguration.condition(
            HOST,
            format!("{error:#}"),
            "correct the file or the host",
        )
    }));
    if config.election.witness().is_none() {
        let links = links::snapshot().await.context("failed to list network interfaces")?;
        use_primary_names(&mut config, &links);
        found.extend(
            examine(Subject { config: Arc::new(config), links, kubernetes: None, running: None })
                .await,
        );
    }
    Ok(found)
}

pub(crate) async fn manager(manager: Manager) -> Result<Vec<Condition>> {
    let links = links::snapshot().await.context("failed to list network interfaces")?;
    let (config, access) = (kubernetes::preview(&manager, &links).await?, api::access(&manager));
    Ok(examine(Subject {
        config: Arc::new(config),
        links,
        kubernetes: Some((manager, access)),
        running: None,
    })
    .await)
}

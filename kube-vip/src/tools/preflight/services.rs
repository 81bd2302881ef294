//! Says what the agents would do with each Service, by running their filter, admission and allocator.

use std::collections::BTreeSet;
use std::net::IpAddr;

use anyhow::{Context as _, Result};
use kube_vip_kubernetes::inspect::text;
use kube_vip_kubernetes::pools::policy::Policy;
use kube_vip_kubernetes::pools::{Preview, preview};
use kube_vip_kubernetes::services::{Ingress, Name, Service, boolean};
use kube_vip_kubernetes::survey;
use serde_json::Value;

use super::report::{self, Report, ServiceAction, join};
use super::{Subject, name_of};
use crate::settings::Takeover;
use crate::sources::kubernetes::balancers::{self, BalancerPrediction};
use crate::sources::kubernetes::{Admitted, preview_admission};
use crate::status::{Code, Condition};
use crate::tools::doctor::metallb;
use crate::tools::doctor::migration::blocking_policy;
use crate::tools::doctor::network_policies::NetworkPolicies;

/// Adds each Service to the report, with whether the agents would serve, refuse or leave it. Also reports Services
/// whose address would change, pools that contain reserved addresses, and NetworkPolicies that would block clients.
///
/// `subject` has the cluster's raw objects, and the proposed installation. `prediction` says how a new agent would
/// treat the Services beside other load balancers.
pub(super) async fn check(
    subject: &Subject<'_>,
    prediction: &BalancerPrediction,
    policy: &Policy,
    report: &mut Report,
) -> Result<()> {
    let Subject { server, proposal, nodes, .. } = subject;
    let served_names = services_to_serve(subject, prediction);

    let metallb_policy = match &subject.service_settings.metallb {
        Some(namespace) => Some(metallb::policy(namespace, server).await?),
        None => None,
    };
    let rules = metallb_policy.as_ref().unwrap_or(policy);

    // Find out which Services the agents would refuse, and which addresses belong to nodes or the control plane.
    let mut validated =
        preview_admission(server, &proposal.manager, nodes, &prediction.services, rules).await;
    let mut allocation = preview(&subject.services, &served_names, rules, &validated.reserved);
    // With MetalLB's pools, all Services keep their addresses, and only the allocator gives one to the others.
    if metallb_policy.is_some() {
        let mut problems = std::mem::take(&mut allocation).problems;
        problems.retain(|name, _| {
            prediction.services.get(name).is_some_and(|service| service.ingress.is_empty())
        });
        validated.refusals.extend(problems);
    }

    // Parse the raw Service objects, so that those which the agents would leave are listed too.
    for (name, service) in survey::services(&subject.services).iter() {
        let (action, reason) = match reason_to_leave(subject, prediction, name) {
            Some(reason) => (ServiceAction::Leave, reason),
            None => serve_or_refuse(name, service, &validated, &allocation),
        };

        if let Some(new_addresses) = allocation.addresses.get(name)
            && served_names.contains(name)
        {
            report.findings.extend(address_change(name, service, new_addresses));
        }

        let addresses = balancers::claimed_addresses(service).into_iter().collect();
        report.services.push(report::Service { name: name.to_string(), addresses, action, reason });
    }

    for (name, warning) in validated.warnings.iter().filter(|(name, _)| served_names.contains(name))
    {
        report
            .findings
            .push(Code::from_name(warning.reason).about(name, format!("{name}: {}", warning.text)));
    }
    for address in validated.reserved {
        super::pools::check_reserved(policy, address, report);
    }
    check_network_policies(subject, prediction, &served_names, report).await
}

/// The names of the Services that the agents would not leave to others.
fn services_to_serve(subject: &Subject<'_>, prediction: &BalancerPrediction) -> BTreeSet<Name> {
    let mut served_names = BTreeSet::new();
    for name in prediction.services.keys() {
        if reason_to_leave(subject, prediction, name).is_none() {
            served_names.insert(name.clone());
        }
    }
    served_names
}

/// Why the agents would not serve a Service; `None` if it would be theirs.
fn reason_to_leave(
    subject: &Subject<'_>,
    prediction: &BalancerPrediction,
    name: &Name,
) -> Option<String> {
    let Some(service) = prediction.services.get(name) else {
        return Some("it is outside svc_namespace".to_owned());
    };

    if let Some(condition) = balancers::condition(service) {
        // Another load balancer serves this Service. The condition's text has the form "cause; remedy".
        let cause = condition.text.split(';').next()?;
        // With a requested takeover, kube-vip serves it once the other load balancer is removed.
        if subject.proposal.options.takeover == Takeover::Requested {
            return Some(format!("{cause}, and is taken over once that is removed"));
        }
        return Some(cause.to_owned());
    }

    if service.annotations.is_on("ignore") {
        return Some("it has the annotation kube-vip.io/ignore".to_owned());
    }
    if !subject.service_settings.class.serves(service.class.as_deref()) {
        return Some(match &service.class {
            Some(class) => format!("it has the class {class}"),
            None => "it has no class".to_owned(),
        });
    }

    let runs_beside_metallb = subject.service_settings.metallb.is_some() && prediction.has_metallb;
    let has_kube_vip_address_annotation = service.has_own_addresses();
    if runs_beside_metallb && !has_kube_vip_address_annotation {
        return Some("it is left to MetalLB until its speakers are removed".to_owned());
    }
    None
}

/// Decides whether the agents would serve or refuse a Service that is theirs, and says at which address or why not.
/// `validated` has the reasons why Services are invalid, and `allocation` the simulated allocation from the pools.
fn serve_or_refuse(
    name: &Name,
    service: &Service,
    validated: &Admitted,
    allocation: &Preview,
) -> (ServiceAction, String) {
    let requests_address = service.has_own_addresses() || service.address.is_some();
    if !requests_address && let Some(addresses) = allocation.addresses.get(name) {
        return (ServiceAction::Serve, format!("at {}", join(addresses)));
    }

    if let Some(refusal) = validated.refusals.get(name) {
        return (ServiceAction::Refuse, refusal.clone());
    }
    if requests_address {
        return (ServiceAction::Serve, "at the address that it names".to_owned());
    }
    if !service.ingress.is_empty() {
        return (ServiceAction::Serve, "at its present address".to_owned());
    }

    match allocation.problems.get(name) {
        Some(problem) => (ServiceAction::Refuse, problem.clone()),
        None => (ServiceAction::Serve, "at an address from a pool".to_owned()),
    }
}

/// The finding for a Service that would lose one of its addresses if it got the `new` ones. `None` if those are not
/// known yet.
fn address_change(name: &Name, service: &Service, new: &[IpAddr]) -> Option<Condition> {
    let old: Vec<_> = service.ingress.iter().filter_map(Ingress::address).collect();
    let is_new_unknown = new.is_empty() || new.iter().any(IpAddr::is_unspecified);
    let keeps_all = old.iter().all(|address| new.contains(address));
    if is_new_unknown || keeps_all {
        return None;
    }

    Some(Code::WouldDiffer.condition(
        name,
        format!("{name} would move from {} to {}", join(&old), join(new)),
        "update its DNS records, or set its annotation kube-vip.io/loadbalancerIPs",
    ))
}

/// Reports the NetworkPolicies that would block clients once the Pods see the clients' own addresses.
///
/// That is an error if it would break a Service that works now: another load balancer serves it, and kube-vip would
/// take it over. Otherwise it is a warning. `served_names` are the Services that kube-vip would serve from the start.
async fn check_network_policies(
    subject: &Subject<'_>,
    prediction: &BalancerPrediction,
    served_names: &BTreeSet<Name>,
    report: &mut Report,
) -> Result<()> {
    let all_namespaces = "";
    let policies = NetworkPolicies::read(&subject.client, all_namespaces)
        .await
        .context("failed to list NetworkPolicies")?;

    for object in &subject.services {
        let metadata = &object["metadata"];
        let name = Name::new(text(&metadata["namespace"]), text(&metadata["name"]));
        let Some(service) = prediction.services.get(&name) else { continue };
        if !would_expose_client_addresses(subject, object, service) {
            continue;
        }

        let finding = blocking_policy(&policies, &subject.client, object)
            .await
            .with_context(|| format!("failed to list the Pods of {}", name_of(object)))?;
        let Some(mut finding) = finding else { continue };

        // If the installation is meant to replace the other load balancers, it takes their Services too.
        let would_be_served = served_names.contains(&name) || subject.takes_over();
        if !would_be_served {
            // This installation leaves the Service alone, so the problem would arise only in a later takeover.
            finding.message.push_str(" after a takeover");
        }

        let has_address = !service.ingress.is_empty();
        let is_already_served_by_kube_vip = prediction.held.contains(&name);
        let is_served_by_another = has_address && !is_already_served_by_kube_vip;
        report.findings.push(finding.error_if(would_be_served && is_served_by_another));
    }
    Ok(())
}

/// Whether kube-vip would balance a Service, now or after a takeover. It preserves source addresses, so the Pods would
/// then see their clients' own addresses. `object` is the Service as JSON, and `service` its parsed form.
fn would_expose_client_addresses(subject: &Subject<'_>, object: &Value, service: &Service) -> bool {
    let is_ignored = boolean(text(&object["metadata"]["annotations"]["kube-vip.io/ignore"]));
    let announces_only = service.annotations.get("announce-only").and_then(boolean);

    subject.service_settings.class.serves(service.class.as_deref())
        && is_ignored != Some(true)
        && !announces_only.unwrap_or(subject.service_settings.announce_only)
}

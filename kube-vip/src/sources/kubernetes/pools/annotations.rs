//! Reads a Service's rules for the nodes that hold its addresses.

use std::time::Duration;

use kube_vip_kubernetes::services::Service;

use crate::config::{NodeRule, ServiceCondition};
use crate::text::quote;

/// Whether the Service has an annotation that influences which node holds its addresses. `failback-seconds` does so by
/// moving them back to a preferred node.
pub(in super::super) fn selects_nodes(service: &Service) -> bool {
    ["nodes", "preferred-nodes", "failback-seconds"]
        .iter()
        .any(|name| text(service, name).is_some())
}

/// Reads the annotations with which a Service restricts or prefers the nodes that announce its addresses. An invalid
/// preference or failback time only adds to `warnings`.
///
/// # Errors
/// `nodes` is invalid. Ignoring it would announce the address from nodes that it was meant to exclude.
pub(in super::super) fn node_rule(
    service: &Service,
    warnings: &mut Vec<ServiceCondition>,
) -> Result<NodeRule, ServiceCondition> {
    let mut rule = NodeRule::default();

    match read(service, "failback-seconds", parse_seconds) {
        Ok(failback) => rule.failback = failback,
        Err(warning) => warnings.push(warning),
    }

    match read(service, "preferred-nodes", str::parse) {
        Ok(Some(selector)) => {
            let weight = 1;
            rule.preferred.push((weight, selector));
        }
        Ok(None) => {}
        Err(warning) => warnings.push(warning),
    }

    rule.eligible = read(service, "nodes", str::parse)?.unwrap_or_default();
    Ok(rule)
}

fn parse_seconds(text: &str) -> Result<Duration, String> {
    let seconds: u32 = text.parse().map_err(|_| format!("{} is not a number", quote(text)))?;
    Ok(Duration::from_secs(seconds.into()))
}

/// Parses the Service's annotation `kube-vip.io/NAME` with `parse`. Returns `None` if it is absent or blank.
fn read<T>(
    service: &Service,
    name: &str,
    parse: impl Fn(&str) -> Result<T, String>,
) -> Result<Option<T>, ServiceCondition> {
    let Some(text) = text(service, name) else { return Ok(None) };

    match parse(text) {
        Ok(value) => Ok(Some(value)),
        Err(error) => {
            let why = format!("kube-vip.io/{name}: {error}; correct or remove it");
            Err(ServiceCondition::new("InvalidAnnotation", why))
        }
    }
}

fn text<'a>(service: &'a Service, name: &str) -> Option<&'a str> {
    service.annotations.get(name).map(str::trim).filter(|text| !text.is_empty())
}

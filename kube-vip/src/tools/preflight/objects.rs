//! Compares the manifest with the objects that exist, and with the other agents on the nodes.

use anyhow::Result;
use kube_vip_kubernetes::inspect::{Query, items, text};
use kube_vip_kubernetes::survey::scope;
use kube_vip_kubernetes::uninstall::leftover_cleanup_warning;
use serde_json::Value;

use super::report::{Object, ObjectAction, Report};
use super::{Subject, conflict, name_of, read};
use crate::settings::{self, Manager, Words};
use crate::sources::kubernetes::balancers::is_own_manifest;
use crate::status::{Condition, Severity};

const RENAME: &str = "give this installation a name of its own with --installation";

/// Reports conflicts with other agents, and what applying would do to each object of the manifest.
pub(super) async fn check(subject: &Subject<'_>, report: &mut Report) -> Result<()> {
    let own_name = name_of(subject.proposal.document("DaemonSet"));
    let own = agent_container(subject.proposal.document("DaemonSet")).and_then(agent_settings);

    let mut is_upgrade = false;
    for daemon_set in &subject.daemon_sets {
        let Some(container) = agent_container(daemon_set) else { continue };
        if name_of(daemon_set) == own_name {
            is_upgrade = is_own_manifest(container);
        } else if let Some(own) = &own {
            report.findings.extend(shared_resource(own, &name_of(daemon_set), container));
        }
    }

    for document in &subject.proposal.documents {
        let name = text(&document["metadata"]["name"]);
        let existing = read(&subject.client, &collection(document), Query::Name(name)).await?.pop();
        let action = match &existing {
            None => ObjectAction::Create,
            Some(existing) if is_applied(document, existing) => ObjectAction::Keep,
            Some(_) => ObjectAction::Change,
        };

        if let Some(existing) = &existing {
            report.findings.extend(foreign_object(document, existing, is_upgrade));
        }
        let kind = text(&document["kind"]).to_owned();
        report.objects.push(Object { kind, name: name_of(document), action });
    }
    Ok(())
}

/// The API path that lists a document's kind.
fn collection(document: &Value) -> String {
    let version = text(&document["apiVersion"]);
    let root = if version == "v1" { "api" } else { "apis" };
    let scope = scope(document["metadata"]["namespace"].as_str());

    let kind = text(&document["kind"]).to_lowercase();
    match kind.strip_suffix('y') {
        Some(stem) => format!("/{root}/{version}/{scope}{stem}ies"),
        None => format!("/{root}/{version}/{scope}{kind}s"),
    }
}

/// Whether applying the document would leave the existing object as it is.
fn is_applied(document: &Value, existing: &Value) -> bool {
    // A ConfigMap's `data` gets no defaults from the API server, so additional keys there are a difference too.
    if document["data"] != existing["data"] {
        return false;
    }

    let mut fields = document.as_object().into_iter().flatten();
    fields.all(|(key, value)| {
        // `existing` comes from a list response, whose items lack these two fields.
        let is_type_field = key == "apiVersion" || key == "kind";
        is_type_field || is_subset(value, &existing[key])
    })
}

/// Whether `actual` has all values of `wanted`.
///
/// The API server adds defaults, so an unchanged object has more fields than its manifest.
fn is_subset(wanted: &Value, actual: &Value) -> bool {
    match wanted {
        Value::Object(fields) => fields.iter().all(|(key, value)| is_subset(value, &actual[key])),
        Value::Array(values) => {
            values.len() == items(actual).count()
                && values
                    .iter()
                    .zip(items(actual))
                    .all(|(wanted, actual)| is_subset(wanted, actual))
        }
        _ => wanted == actual,
    }
}

/// The finding for an `existing` object that has the name of the manifest's `document`, but that something else needs.
/// Applying the manifest would change it, and uninstalling would delete it.
///
/// `is_upgrade` says that kube-vip is already installed under these names.
fn foreign_object(document: &Value, existing: &Value, is_upgrade: bool) -> Option<Condition> {
    let object = format!("{} {}", text(&document["kind"]), name_of(document));

    let helm_release = existing["metadata"]["annotations"]["meta.helm.sh/release-name"].as_str();
    if let Some(release) = helm_release {
        let message = format!("{object} belongs to the Helm release {release}");
        let remedy = format!("use `helm upgrade`, or {RENAME}");
        return Some(conflict(&object, message, &remedy).error_if(!is_upgrade));
    }
    if document["kind"] == "DaemonSet" && !is_upgrade {
        let message = format!("{object} runs another program, and would be replaced");
        return Some(conflict(&object, message, RENAME));
    }

    if let Some(message) = leftover_cleanup_warning(existing) {
        return Some(conflict(&object, message, "run that command first"));
    }

    lost_keys(&object, document, existing, is_upgrade)
}

/// The finding for the data keys that the `existing` object has and its `document` lacks.
fn lost_keys(
    object: &str,
    document: &Value,
    existing: &Value,
    is_upgrade: bool,
) -> Option<Condition> {
    let keys = existing["data"].as_object()?.keys().map(String::as_str);
    let lost: Vec<_> = keys.filter(|key| document["data"][key].is_null()).collect();
    if lost.is_empty() {
        return None;
    }

    let keys = lost.join(", ");
    // `--pool` writes such keys, so these are pools of an earlier installation.
    if lost.iter().all(|key| key.starts_with("pool-")) {
        let message = format!("{object} may lose its keys {keys}");
        let finding = conflict(object, message, "pass all pools with --pool");
        return Some(finding.with_severity(Severity::Warning));
    }
    let message = format!(
        "{object} has keys of kube-vip-cloud-provider ({keys}); installing can erase them, and \
         uninstalling deletes it"
    );
    Some(conflict(object, message, RENAME).error_if(!is_upgrade))
}

fn agent_container(daemon_set: &Value) -> Option<&Value> {
    let mut containers = items(&daemon_set["spec"]["template"]["spec"]["containers"]);
    containers.find(|container| container["name"] == "kube-vip")
}

/// Parses a kube-vip container's environment variables as an agent's settings; `None` if they are invalid.
fn agent_settings(container: &Value) -> Option<Manager> {
    let variables: Words = items(&container["env"])
        .map(|entry| (text(&entry["name"]).to_owned(), text(&entry["value"]).to_owned()))
        .collect();
    settings::resolve(&Words::new(), &variables, None).manager().ok()
}

/// The finding for another kube-vip DaemonSet whose `container` already uses the instance name, peer port or metrics
/// port that the new agents, with the settings `own`, would need on the same nodes.
fn shared_resource(own: &Manager, daemon_set: &str, container: &Value) -> Option<Condition> {
    let other = agent_settings(container)?;

    // Go kube-vip has only the port for metrics.
    let is_rust = is_own_manifest(container);
    let own_metrics_port = own.prometheus_server.map(|address| address.port());
    let other_metrics_port = other.prometheus_server.map(|address| address.port());
    let resource = if is_rust && other.instance == own.instance {
        format!("the instance {}", own.instance)
    } else if is_rust && other.peer_port == own.peer_port {
        format!("port {}", own.peer_port)
    } else if let Some(port) = own_metrics_port
        && other_metrics_port == Some(port)
    {
        format!("port {port}")
    } else {
        return None;
    };

    let message = format!("the DaemonSet {daemon_set} already uses {resource} on its nodes");
    Some(conflict(daemon_set, message, RENAME))
}

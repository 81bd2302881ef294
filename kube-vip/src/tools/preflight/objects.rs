//! Compares the manifest with the objects that exist, and with the other agents on the nodes.

use anyhow::Result;
use kube_vip_kubernetes::inspect::{Query, items, text};
use kube_vip_kubernetes::survey::scope;
use serde_json::Value;

use super::report::{Object, ObjectAction, Report};
use super::{Subject, conflict, name_of, read};
use crate::settings::{self, Manager, Words};
use crate::sources::kubernetes::balancers::is_own_manifest;
use crate::status::{Condition, Severity};

const RENAME_REMEDY: &str = "give this installation a name of its own with --installation";

/// Reports conflicts with other agents, and what applying would do to each object of the manifest.
pub(super) async fn check(subject: &Subject<'_>, report: &mut Report) -> Result<()> {
    report.findings.extend(conflicts_with_other_agents(subject));

    let is_upgrade = is_already_installed(subject);
    for document in &subject.proposal.documents {
        let name = text(&document["metadata"]["name"]);
        let existing =
            read(&subject.client, &collection_path(document), Query::Name(name)).await?.pop();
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

/// A finding for each other kube-vip DaemonSet that uses an instance name or a port which the new agents would need.
fn conflicts_with_other_agents(subject: &Subject<'_>) -> Vec<Condition> {
    let new_daemon_set = subject.proposal.document("DaemonSet");
    let new_name = name_of(new_daemon_set);
    let Some(new_settings) = agent_container(new_daemon_set).and_then(agent_settings) else {
        return Vec::new();
    };

    let mut findings = Vec::new();
    for daemon_set in &subject.daemon_sets {
        let Some(container) = agent_container(daemon_set) else { continue };
        let name = name_of(daemon_set);
        if name != new_name {
            findings.extend(shared_resource(&new_settings, &name, container));
        }
    }
    findings
}

/// Whether the manifest's DaemonSet already exists, and runs this implementation rather than Go kube-vip.
fn is_already_installed(subject: &Subject<'_>) -> bool {
    let name = name_of(subject.proposal.document("DaemonSet"));
    let existing = subject.daemon_sets.iter().find(|daemon_set| name_of(daemon_set) == name);
    existing.and_then(agent_container).is_some_and(is_own_manifest)
}

/// The API path that lists a document's kind.
fn collection_path(document: &Value) -> String {
    let version = text(&document["apiVersion"]);
    let root = if version == "v1" { "api" } else { "apis" };
    let scope = scope(document["metadata"]["namespace"].as_str());

    // The path ends with the plural of the kind, such as `daemonsets` or `networkpolicies`.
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
        Value::Array(elements) => {
            let has_same_length = elements.len() == items(actual).count();
            let mut pairs = elements.iter().zip(items(actual));
            has_same_length && pairs.all(|(wanted, actual)| is_subset(wanted, actual))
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
        let remedy = format!("use `helm upgrade`, or {RENAME_REMEDY}");
        return Some(conflict(&object, message, &remedy).error_if(!is_upgrade));
    }
    if document["kind"] == "DaemonSet" && !is_upgrade {
        let message = format!("{object} runs another program, and would be replaced");
        return Some(conflict(&object, message, RENAME_REMEDY));
    }

    lost_keys(&object, document, existing, is_upgrade)
}

/// The finding for the keys that an `existing` ConfigMap has and that the manifest's `document` for it lacks. `object`
/// is its name in the message, and `is_upgrade` says that kube-vip is already installed under that name.
fn lost_keys(
    object: &str,
    document: &Value,
    existing: &Value,
    is_upgrade: bool,
) -> Option<Condition> {
    if document["kind"] != "ConfigMap" {
        return None;
    }
    let existing_keys = existing["data"].as_object()?.keys().map(String::as_str);
    let lost: Vec<_> = existing_keys.filter(|key| document["data"][key].is_null()).collect();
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

    // Any other key is taken for kube-vip-cloud-provider's, which uses such a ConfigMap too. Installing may erase the
    // keys, and uninstalling deletes the ConfigMap. In an upgrade, kube-vip shares it already, so this is no error.
    let message = format!(
        "{object} has keys of kube-vip-cloud-provider ({keys}); installing can erase them, and \
         uninstalling deletes it"
    );
    Some(conflict(object, message, RENAME_REMEDY).error_if(!is_upgrade))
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

    // Go kube-vip, the older implementation, has no instance name or peer port. Only its metrics port can conflict.
    let is_rust_kube_vip = is_own_manifest(container);
    let own_metrics_port = own.prometheus_server.map(|address| address.port());
    let other_metrics_port = other.prometheus_server.map(|address| address.port());

    let resource = if is_rust_kube_vip && other.instance == own.instance {
        format!("the instance {}", own.instance)
    } else if is_rust_kube_vip && other.peer_port == own.peer_port {
        format!("port {}", own.peer_port)
    } else if let Some(port) = own_metrics_port
        && other_metrics_port == Some(port)
    {
        format!("port {port}")
    } else {
        return None;
    };

    let message = format!("the DaemonSet {daemon_set} already uses {resource} on its nodes");
    Some(conflict(daemon_set, message, RENAME_REMEDY))
}

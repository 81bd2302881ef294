//! Recognises load balancers by their Pods, which exist even before their first Service.

use kube_vip_kubernetes::inspect::{items, text};
use kube_vip_kubernetes::services::boolean;
use serde_json::Value;

use super::balancer::{Balancer, KUBE_VIP_CLASS, NO_CLASS};
use crate::settings::Class;

const SERVICELB_LABEL: &str = "svccontroller.k3s.cattle.io/svcname";

/// The namespaces and label selectors to search.
pub(super) const QUERIES: [(Option<&str>, &str); 5] = [
    (None, "app=metallb"),
    (None, "app.kubernetes.io/name=metallb"),
    (None, "app.kubernetes.io/name in (kube-vip,kube-vip-ds)"),
    (None, SERVICELB_LABEL),
    // Go kube-vip's static Pod has no labels. These belong to DaemonSets, Deployments and the control plane.
    (Some("kube-system"), "!controller-revision-hash,!pod-template-hash,!tier"),
];

/// Settings that Go kube-vip lacks, by variable and flag.
const OWN_SETTINGS: [(&str, &str); 4] = [
    ("svc_installation", "installation"),
    ("svc_takeover", "takeOver"),
    ("vip_keeponexit", "keepOnExit"),
    ("pools_enable", "pools"),
];

#[derive(Clone, Debug)]
pub(super) struct BalancerPod {
    pub(super) balancer: Balancer,
    /// `NAMESPACE/NAME`.
    pub(super) name: String,
    pub(super) classes: Vec<String>,
    pub(super) only_allocates: bool,
}

/// Identifies the load balancer that a Pod belongs to (k3s's `ServiceLB`, MetalLB or Go kube-vip), and the
/// `loadBalancerClass` values that it serves. Returns `None` for other, terminating or untrusted Pods.
pub(super) fn recognise(pod: &Value) -> Option<BalancerPod> {
    let metadata = &pod["metadata"];
    if !metadata["deletionTimestamp"].is_null() {
        return None;
    }

    let labels = &metadata["labels"];
    let mut containers = items(&pod["spec"]["containers"]);
    let mut only_allocates = false;

    let (balancer, classes) = if labels[SERVICELB_LABEL].is_string() {
        (Balancer::Servicelb, vec![NO_CLASS.to_owned()])
    } else if labels["app"] == "metallb" || labels["app.kubernetes.io/name"] == "metallb" {
        // MetalLB's controller allocates addresses, and its speakers announce them.
        let component = labels.get("component").unwrap_or(&labels["app.kubernetes.io/component"]);
        only_allocates = component == "controller";
        if !only_allocates && component != "speaker" {
            return None;
        }

        let class = containers.find_map(|container| flag(container, "lb-class"));
        (Balancer::Metallb, vec![class.unwrap_or(NO_CLASS).to_owned()])
    } else {
        (Balancer::KubeVip, containers.find_map(go_kube_vip_classes)?)
    };

    if !is_trusted(pod) {
        return None;
    }

    let name = format!("{}/{}", text(&metadata["namespace"]), text(&metadata["name"]));
    Some(BalancerPod { balancer, name, classes, only_allocates })
}

/// Whether a Pod's claim to be a load balancer is believed. Any tenant can label a Pod, and must not thereby keep the
/// Services of others from being served.
fn is_trusted(pod: &Value) -> bool {
    let namespace = text(&pod["metadata"]["namespace"]);
    pod["spec"]["hostNetwork"] == true
        || matches!(namespace, "kube-system" | "metallb-system" | "metallb")
}

/// Returns the `loadBalancerClass` values that a container serves, if it runs Go kube-vip (the older implementation)
/// with Services enabled. Each setting is looked up by its environment variable and then by its flag.
fn go_kube_vip_classes(container: &Value) -> Option<Vec<String>> {
    let serves_services = boolean_setting(container, "svc_enable", "services") == Some(true);
    if !serves_services || is_own_manifest(container) {
        return None;
    }

    let name = setting(container, "lb_class_name", "lbClassName").unwrap_or(KUBE_VIP_CLASS);
    let class = Class {
        name: name.to_owned(),
        required: boolean_setting(container, "lb_class_only", "lbClassOnly").unwrap_or(false),
        legacy: boolean_setting(container, "lb_class_legacy_handling", "lbClassNameLegacyHandling")
            .unwrap_or(true),
    };

    let mut classes = vec![class.name.clone()];
    if class.serves(None) {
        classes.push(NO_CLASS.to_owned());
    }
    Some(classes)
}

/// Whether a container's manifest was written for this program. The sign is a setting that Go kube-vip lacks.
pub(crate) fn is_own_manifest(container: &Value) -> bool {
    OWN_SETTINGS.iter().any(|(variable, flag)| setting(container, variable, flag).is_some())
}

fn boolean_setting(container: &Value, variable: &str, flag: &str) -> Option<bool> {
    boolean(setting(container, variable, flag)?)
}

/// Returns a container's setting from the environment `variable`, or else from the command-line flag `flag_name`.
pub(crate) fn setting<'a>(
    container: &'a Value,
    variable: &str,
    flag_name: &str,
) -> Option<&'a str> {
    match items(&container["env"]).find(|entry| entry["name"] == variable) {
        Some(entry) => Some(text(&entry["value"])),
        None => flag(container, flag_name),
    }
}

/// The value of `--name=value` or `--name value` in a container's arguments; `true` for a bare
/// flag.
fn flag<'a>(container: &'a Value, name: &str) -> Option<&'a str> {
    let mut words = items(&container["args"]).map(text);
    while let Some(word) = words.next() {
        let Some(rest) = word.trim_start_matches('-').strip_prefix(name) else { continue };
        if let Some(value) = rest.strip_prefix('=') {
            return Some(value);
        }
        if rest.is_empty() {
            // The next word is the value, unless it is another flag.
            let value = words.next().filter(|next| !next.starts_with('-'));
            return Some(value.unwrap_or("true"));
        }
    }
    None
}

//! Recognises the network plugin and the service proxy, and finds what would keep agents from running.

use anyhow::Result;
use kube_vip_kubernetes::inspect::{Query, text};
use serde_json::Value;

use super::report::{Cluster, Report};
use super::{Subject, name_of, read};
use crate::settings::Mode;
use crate::status::{Code, Condition};
use crate::text::words::abridge;

const MIN_KERNEL: (u32, u32) = (5, 10);

/// How many nodes a finding names.
const MAX_NAMES: usize = 5;

/// Network plugins, by a part of their DaemonSet's name.
const PLUGINS: [(&str, &str); 10] = [
    ("antrea-agent", "Antrea"),
    ("calico-node", "Calico"),
    ("canal", "Canal"),
    ("cilium", "Cilium"),
    ("flannel", "flannel"),
    ("kindnet", "kindnet"),
    ("kube-ovn-cni", "Kube-OVN"),
    ("kube-router", "kube-router"),
    ("ovnkube-node", "OVN-Kubernetes"),
    ("weave-net", "Weave Net"),
];

/// Adds the cluster's version, network plugins and service proxy to the report. Also reports kube-proxy settings,
/// kernels and Pod Security levels that would hinder the agents.
pub(super) async fn check(subject: &Subject<'_>, report: &mut Report) -> Result<()> {
    let version = subject.client.apiserver_version().await?.git_version;
    let proxy_config = kube_proxy_config(subject).await?;
    report.cluster = Cluster {
        nodes: subject.nodes.len(),
        network_plugins: network_plugins(subject),
        service_proxy: service_proxy(subject, &proxy_config, &version).await?,
        version,
    };

    let all_nodes_answer_arp =
        proxy_config["mode"] == "ipvs" && proxy_config["ipvs"]["strictARP"] != true;
    if all_nodes_answer_arp && subject.proposal.manager.mode == Mode::Arp {
        report.findings.push(Code::WouldDiffer.condition(
            "kube-proxy",
            "kube-proxy uses IPVS without strictARP, so nodes without an agent answer for every VIP",
            "set ipvs.strictARP: true in the ConfigMap kube-system/kube-proxy",
        ));
    }

    report.findings.extend(old_kernels(&subject.node_objects));
    report.findings.extend(pod_security(subject));
    Ok(())
}

fn has_daemon_set(subject: &Subject<'_>, name_part: &str) -> bool {
    subject
        .daemon_sets
        .iter()
        .any(|daemon_set| text(&daemon_set["metadata"]["name"]).contains(name_part))
}

/// Guesses the cluster's network plugins from the name of each DaemonSet, or else from flannel's node annotation.
fn network_plugins(subject: &Subject<'_>) -> Vec<&'static str> {
    let mut plugins = Vec::new();
    for (name_part, plugin) in PLUGINS {
        if has_daemon_set(subject, name_part) {
            plugins.push(plugin);
        }
    }

    // k3s has flannel built in.
    let has_flannel = subject.node_objects.iter().any(|node| {
        node["metadata"]["annotations"]["flannel.alpha.coreos.com/backend-type"].is_string()
    });
    if plugins.is_empty() && has_flannel {
        plugins.push("flannel");
    }
    plugins
}

/// The configuration that kubeadm has written; null if there is none.
async fn kube_proxy_config(subject: &Subject<'_>) -> Result<Value> {
    let path = "/api/v1/namespaces/kube-system/configmaps";
    let map =
        read(&subject.client, path, Query::Name("kube-proxy")).await?.pop().unwrap_or_default();
    Ok(serde_saphyr::from_str(text(&map["data"]["config.conf"])).unwrap_or_default())
}

/// Recognises the cluster's service proxy: Cilium, Calico or kube-proxy, the last with its mode if that is known.
/// `proxy_config` is kube-proxy's configuration, and `version` that of the API server.
async fn service_proxy(
    subject: &Subject<'_>,
    proxy_config: &Value,
    version: &str,
) -> Result<Option<String>> {
    let client = &subject.client;
    for map in read(client, "/api/v1/configmaps", Query::Name("cilium-config")).await? {
        if matches!(text(&map["data"]["kube-proxy-replacement"]), "true" | "strict") {
            return Ok(Some("Cilium".to_owned()));
        }
    }

    // Felix is the agent of Calico.
    let felix_configs =
        read(client, "/apis/crd.projectcalico.org/v1/felixconfigurations", Query::All).await?;
    if felix_configs.iter().any(|config| config["spec"]["bpfEnabled"] == true) {
        return Ok(Some("Calico (eBPF)".to_owned()));
    }

    // K3s and RKE2 run kube-proxy without a DaemonSet.
    let is_built_in = version.contains("+k3s") || version.contains("+rke2");
    if !has_daemon_set(subject, "kube-proxy") && !is_built_in {
        return Ok(None);
    }

    Ok(Some(match proxy_config["mode"].as_str() {
        Some("") => "kube-proxy (iptables)".to_owned(),
        Some(mode) => format!("kube-proxy ({mode})"),
        None => "kube-proxy".to_owned(),
    }))
}

/// One finding for all nodes whose kernel is too old for the eBPF programs; `None` if there are none.
fn old_kernels(nodes: &[Value]) -> Option<Condition> {
    let mut old_nodes = Vec::new();
    for node in nodes {
        let release = text(&node["status"]["nodeInfo"]["kernelVersion"]);
        if kernel_version(release).is_some_and(|version| version < MIN_KERNEL) {
            old_nodes.push(format!("{} ({release})", name_of(node)));
        }
    }
    if old_nodes.is_empty() {
        return None;
    }

    let names = abridge(&old_nodes, MAX_NAMES);
    let (major, minor) = MIN_KERNEL;
    let message = format!("the eBPF programs need Linux {major}.{minor}, which {names} lack");
    Some(Code::OldKernel.about("nodes", message))
}

fn kernel_version(release: &str) -> Option<(u32, u32)> {
    let mut numbers = release.split(|letter: char| !letter.is_ascii_digit());
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

/// The finding for a namespace whose Pod Security level would refuse the agents.
fn pod_security(subject: &Subject<'_>) -> Option<Condition> {
    const LABEL: &str = "pod-security.kubernetes.io/enforce";

    let name = subject.proposal.namespace();
    let namespace = subject.namespaces.iter().find(|namespace| name_of(namespace) == name)?;
    let level = namespace["metadata"]["labels"][LABEL].as_str()?;
    if level == "privileged" {
        return None;
    }

    Some(Code::PodSecurity.condition(
        name,
        format!(
            "Pod Security would refuse the agents: namespace {name} enforces the level {level}"
        ),
        format!("kubectl label --overwrite namespace {name} {LABEL}=privileged"),
    ))
}

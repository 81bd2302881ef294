//! Generates everything that a cluster needs for LoadBalancer Services.

use std::collections::BTreeMap;

use anyhow::{anyhow, ensure};
use ipnet::IpNet;
use kube_vip_types::pools::check_pools;
use serde_json::{Value, json};

use super::daemonset::all_taints;
use super::permissions::{PER_SERVICE_LEASES, PermissionSet};
use super::rbac::for_account;
use super::{Feature, Options, Rbac, daemonset};
use crate::settings::Settings;

/// Builds the RBAC objects for the `permitted` settings, the ConfigMap with `pools`, and a DaemonSet for all nodes.
///
/// # Errors
/// A pool or the image name is invalid.
pub fn install(
    (settings, permitted): (&Settings, &Settings),
    options: &Options,
    pools: &BTreeMap<String, String>,
) -> anyhow::Result<Vec<Value>> {
    let rbac = Rbac { features: vec![Feature::Events, Feature::Egress], ..Rbac::default() };
    let account = settings.installation().object_name();

    let mut documents = for_account(&account, permitted, &rbac, PermissionSet::Usual);
    documents.extend(config_map(settings, pools)?);
    documents.push(agents(settings, options)?);
    Ok(documents)
}

/// Like [`install`], with roles that read no Pods and update only this installation's Leases.
///
/// # Errors
/// As for [`install`], or a setting needs wider roles.
pub fn install_narrow(
    settings: &Settings,
    options: &Options,
    pools: &BTreeMap<String, String>,
) -> anyhow::Result<Vec<Value>> {
    for name in PER_SERVICE_LEASES {
        ensure!(
            !settings.is_on(name),
            "--narrowRoles conflicts with {}, which needs Leases in all namespaces; omit one of them",
            settings.value(name).place()
        );
    }

    let rbac = Rbac { features: vec![Feature::Events], ..Rbac::default() };
    let account = settings.installation().object_name();
    let names: Vec<&str> = pools.keys().map(String::as_str).collect();

    let mut documents =
        for_account(&account, settings, &rbac, PermissionSet::Narrow { pools: &names });
    documents.extend(config_map(settings, pools)?);
    documents.push(agents(settings, options)?);
    Ok(documents)
}

/// Validates the address pools, and builds their ConfigMap; `None` if there are none, and none are needed.
fn config_map(
    settings: &Settings,
    pools: &BTreeMap<String, String>,
) -> anyhow::Result<Option<Value>> {
    let needs_pool = settings.allocates() && !settings.is_on("metallb_enable");
    ensure!(
        !needs_pool || !pools.is_empty(),
        "no address pool; pass unused addresses of the nodes' network, like --pool \
         192.168.0.200-192.168.0.220, or --metallb to use MetalLB's objects"
    );

    check_pools(pools).map_err(|error| anyhow!("--pool {error}"))?;
    for pool in pools.values() {
        check_host_bits(pool)?;
    }
    if pools.is_empty() {
        return Ok(None);
    }

    let data = BTreeMap::from_iter(pools.iter().map(|(name, text)| (format!("pool-{name}"), text)));
    Ok(Some(json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {
            "name": settings.text("KUBEVIP_CONFIG_MAP"),
            "namespace": settings.text("KUBEVIP_NAMESPACE"),
        },
        "data": data,
    })))
}

/// The DaemonSet that runs an agent on every node, named after the installation.
fn agents(settings: &Settings, options: &Options) -> anyhow::Result<Value> {
    let is_control_plane_only = false;
    let mut agents = daemonset(settings, options, is_control_plane_only)?;

    // Under its usual name, this DaemonSet would replace the control plane's.
    let name = json!(settings.installation().object_name());
    agents["metadata"]["name"] = name.clone();
    for labels in
        ["/metadata/labels", "/spec/selector/matchLabels", "/spec/template/metadata/labels"]
    {
        if let Some(labels) = agents.pointer_mut(labels) {
            labels["app.kubernetes.io/name"] = name.clone();
        }
    }

    agents["spec"]["template"]["spec"]["tolerations"] = all_taints();
    agents["spec"]["template"]["spec"]["serviceAccountName"] = name;
    // A rollout stops at the first agent that exits after its start.
    agents["spec"]["minReadySeconds"] = json!(10);
    Ok(agents)
}

/// Rejects a pool with a CIDR that has host bits set. Someone who copies an interface's address, like 192.168.0.200/24,
/// would otherwise hand out the addresses of the whole LAN.
fn check_host_bits(pool: &str) -> anyhow::Result<()> {
    let words = pool.split(|c: char| !c.is_ascii_alphanumeric() && !".:/".contains(c));
    for net in words.filter_map(|word| word.parse::<IpNet>().ok()) {
        ensure!(
            net == net.trunc(),
            "--pool {net} covers all of {}; write that if it is unused, or a range FIRST-LAST",
            net.trunc()
        );
    }
    Ok(())
}

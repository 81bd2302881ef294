//! Generates everything that a cluster needs for LoadBalancer Services.

use std::collections::BTreeMap;

use anyhow::{anyhow, ensure};
use ipnet::IpNet;
use kube_vip_types::pools::check_pools;
use serde_json::{Value, json};

use super::daemonset::tolerations_for_all_taints;
use super::permissions::{PER_SERVICE_LEASE_SETTINGS, PermissionSet};
use super::rbac::account_with_roles;
use super::{Feature, Options, Rbac, daemonset, with_secret};
use crate::settings::Settings;

/// Builds all objects of an installation: the RBAC objects, the ConfigMap with the address `pools`, and a DaemonSet for
/// all nodes. The roles are made for `settings_for_rbac`, which may enable more than the agents' `settings`.
///
/// # Errors
/// A pool or the image name is invalid.
pub fn install(
    (settings, settings_for_rbac): (&Settings, &Settings),
    options: &Options,
    pools: &BTreeMap<String, String>,
) -> anyhow::Result<Vec<Value>> {
    let rbac = Rbac { features: vec![Feature::Events, Feature::Egress], ..Rbac::default() };
    let account = settings.installation().object_name();

    let mut documents =
        account_with_roles(&account, settings_for_rbac, &rbac, PermissionSet::Usual);
    documents.extend(pools_config_map(settings, pools)?);
    documents.extend(with_secret(agents_daemonset(settings, options)?, settings));
    Ok(documents)
}

/// Builds all objects of an installation, like [`install`], but with roles that read no Pods and update only this
/// installation's Leases.
///
/// # Errors
/// A pool or the image name is invalid, or a setting needs wider roles.
pub fn install_narrow(
    settings: &Settings,
    options: &Options,
    pools: &BTreeMap<String, String>,
) -> anyhow::Result<Vec<Value>> {
    for name in PER_SERVICE_LEASE_SETTINGS {
        ensure!(
            !settings.is_on(name),
            "--narrowRoles conflicts with {}, which needs Leases in all namespaces; omit one of them",
            settings.value(name).place()
        );
    }

    let rbac = Rbac { features: vec![Feature::Events], ..Rbac::default() };
    let account = settings.installation().object_name();
    let pool_names: Vec<&str> = pools.keys().map(String::as_str).collect();

    let mut documents =
        account_with_roles(&account, settings, &rbac, PermissionSet::Narrow { pools: &pool_names });
    documents.extend(pools_config_map(settings, pools)?);
    documents.extend(with_secret(agents_daemonset(settings, options)?, settings));
    Ok(documents)
}

/// Validates the address pools, and builds their ConfigMap; `None` if there are none, and none are needed.
fn pools_config_map(
    settings: &Settings,
    pools: &BTreeMap<String, String>,
) -> anyhow::Result<Option<Value>> {
    // With `metallb_enable`, the pools can come from MetalLB's objects instead.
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

    let data: BTreeMap<String, &String> =
        pools.iter().map(|(name, pool)| (format!("pool-{name}"), pool)).collect();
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

/// The DaemonSet that runs an agent on every node. It and its service account are named after the installation.
fn agents_daemonset(settings: &Settings, options: &Options) -> anyhow::Result<Value> {
    let is_control_plane_only = false;
    let mut agents = daemonset(settings, options, is_control_plane_only)?;

    // Under its usual name, this DaemonSet would replace the one that serves the control plane's VIP.
    let name = settings.installation().object_name();
    rename_daemonset(&mut agents, &name);

    let pod_spec = &mut agents["spec"]["template"]["spec"];
    pod_spec["tolerations"] = tolerations_for_all_taints();
    pod_spec["serviceAccountName"] = json!(name);

    // With this delay, a rollout stops at the first agent that exits soon after its start.
    agents["spec"]["minReadySeconds"] = json!(10);
    Ok(agents)
}

/// Sets a DaemonSet's name, and the name label in its metadata, its selector and its Pod template.
fn rename_daemonset(object: &mut Value, name: &str) {
    object["metadata"]["name"] = json!(name);

    let label_pointers =
        ["/metadata/labels", "/spec/selector/matchLabels", "/spec/template/metadata/labels"];
    for pointer in label_pointers {
        if let Some(labels) = object.pointer_mut(pointer) {
            labels["app.kubernetes.io/name"] = json!(name);
        }
    }
}

/// Rejects a pool with a CIDR that has host bits set. Someone who copies an interface's address, like 192.168.0.200/24,
/// would otherwise hand out the addresses of the whole LAN.
fn check_host_bits(pool: &str) -> anyhow::Result<()> {
    let is_separator = |c: char| !c.is_ascii_alphanumeric() && !".:/".contains(c);
    for word in pool.split(is_separator) {
        let Ok(net) = word.parse::<IpNet>() else { continue };
        ensure!(
            net == net.trunc(),
            "--pool {net} covers all of {}; write that if it is unused, or a range FIRST-LAST",
            net.trunc()
        );
    }
    Ok(())
}

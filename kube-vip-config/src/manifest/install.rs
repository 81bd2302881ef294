//! Generates everything that a cluster needs for LoadBalancer Services.

use std::collections::BTreeMap;

use anyhow::{anyhow, ensure};
use ipnet::IpNet;
use kube_vip_types::pools::check_pools;
use serde_json::{Value, json};

use super::daemonset::all_taints;
use super::{Feature, Options, Rbac, daemonset, rbac};
use crate::settings::Settings;

/// Under their usual names, these objects would replace those of the control plane's DaemonSet.
const NAME: &str = "kube-vip-services";

/// Builds the RBAC objects for the `permitted` settings, the ConfigMap with `pools`, and a DaemonSet for all nodes.
///
/// # Errors
/// A pool or the image name is invalid.
pub fn install(
    (settings, permitted): (&Settings, &Settings),
    options: &Options,
    pools: &BTreeMap<String, String>,
) -> anyhow::Result<Vec<Value>> {
    ensure!(
        !pools.is_empty() || settings.is_on("metallb_enable"),
        "no address pool; pass unused addresses of the nodes' network, like --pool \
         192.168.0.200-192.168.0.220, or --metallb to use MetalLB's objects"
    );
    check_pools(pools).map_err(|error| anyhow!("--pool {error}"))?;
    pools.values().try_for_each(|text| check_host_bits(text))?;
    let features = vec![Feature::Events, Feature::Egress];
    let mut documents = rbac(permitted, &Rbac { features, ..Rbac::default() });
    documents.iter_mut().for_each(rename);
    let data = BTreeMap::from_iter(pools.iter().map(|(name, text)| (format!("pool-{name}"), text)));
    documents.extend((!data.is_empty()).then(|| {
        let [name, namespace] =
            ["KUBEVIP_CONFIG_MAP", "KUBEVIP_NAMESPACE"].map(|it| settings.text(it));
        let metadata = json!({ "name": name, "namespace": namespace });
        json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data })
    }));
    let mut agents = daemonset(settings, options, false)?;
    let name = json!(NAME);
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
    documents.push(agents);
    Ok(documents)
}

fn rename(object: &mut Value) {
    for path in ["/metadata/name", "/roleRef/name", "/subjects/0/name"] {
        if let Some(Value::String(name)) = object.pointer_mut(path) {
            *name = name.replacen("kube-vip", NAME, 1);
        }
    }
}

/// An interface's notation, like 192.168.0.200/24, would hand out the addresses of the whole LAN.
fn check_host_bits(pool: &str) -> anyhow::Result<()> {
    let words = pool.split(|it: char| !it.is_ascii_alphanumeric() && !".:/".contains(it));
    for net in words.filter_map(|word| word.parse::<IpNet>().ok()) {
        ensure!(
            net == net.trunc(),
            "--pool {net} covers all of {}; write that if it is unused, or a range FIRST-LAST",
            net.trunc()
        );
    }
    Ok(())
}

//! k3s's network: flannel with VXLAN, and kube-router for NetworkPolicies.

use std::fs;

use anyhow::{Result, ensure};
use lab::{Process, Services, eventually};
use serde_json::json;

use super::cluster::TIMEOUT;
use super::network::{Network, POD_RANGES, add_bridge, path_from};

pub(super) struct Flannel(Vec<Process>);

impl Flannel {
    pub(super) fn start(services: &Services) -> Result<Self> {
        let program = path_from("KUBE_VIP_KUBE_ROUTER", "kube-router")?;
        let mut daemons = start_flanneld(services)?;
        for node in services.lab.nodes() {
            add_bridge(node)?;
            let mut command = node.command(&program);
            command.arg("--kubeconfig").arg(services.server.kubeconfig());
            command.args(["--hostname-override", node.name(), "--run-firewall"]);
            command.args(["--run-router=false", "--run-service-proxy=false", "--enable-cni=false"]);
            daemons.push(node.spawn("kube-router", command)?);
        }
        Ok(Self(daemons))
    }
}

impl Network for Flannel {
    fn check(&mut self) -> Result<()> {
        self.0.iter_mut().try_for_each(Process::expect_running)
    }
}

/// Starts flanneld on all nodes and waits for its routes.
pub(super) fn start_flanneld(services: &Services) -> Result<Vec<Process>> {
    let program = path_from("KUBE_VIP_FLANNEL", "flanneld")?;
    let config = services.lab.directory().join("flannel.json");
    let network = json!({ "Network": POD_RANGES[0], "Backend": { "Type": "vxlan" } });
    fs::write(&config, network.to_string())?;
    let mut daemons = Vec::new();
    for node in services.lab.nodes() {
        // flanneld needs a Node with annotations, which a kubelet always provides.
        let annotations =
            json!({ "volumes.kubernetes.io/controller-managed-attach-detach": "true" });
        let change = json!({ "metadata": { "annotations": annotations } });
        services.admin.merge(&format!("/api/v1/nodes/{}", node.name()), &change)?;
        let mut command = node.command(&program);
        command.env("NODE_NAME", node.name()).args(["--kube-subnet-mgr", "--ip-masq"]);
        command.arg("--kubeconfig-file").arg(services.server.kubeconfig());
        command.arg("--net-config-path").arg(&config);
        daemons.push(node.spawn("flanneld", command)?);
    }
    for (node, daemon) in services.lab.nodes().zip(&daemons) {
        eventually(TIMEOUT, "flannel's routes", || {
            let routes = node.run(&["ip", "route"])?.matches("dev flannel.1").count();
            ensure!(routes == daemons.len() - 1, "{routes} routes:\n{}", daemon.log());
            Ok(())
        })?;
    }
    Ok(daemons)
}

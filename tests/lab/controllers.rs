//! Runs kube-controller-manager and kube-proxy for Service tests.

use std::time::Duration;

use anyhow::{Result, ensure};

use crate::apiserver::{ApiServer, kubernetes_command};
use crate::host::Host;
use crate::process::Process;
use crate::wait::eventually;

/// How long kube-proxy may take on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

const CONTROLLERS: &str = "serviceaccount-controller,endpointslice-controller";

/// Starts the service account and EndpointSlice controllers on the API server's host.
pub fn controllers(server: &ApiServer) -> Result<Process> {
    controller_manager(server, "kube-controller-manager", CONTROLLERS)
}

/// Starts the controller that deletes objects whose owner is gone.
pub fn garbage_collector(server: &ApiServer) -> Result<Process> {
    controller_manager(server, "garbage-collector", "garbage-collector-controller")
}

/// Starts the controller that writes Endpoints objects.
pub fn endpoints_controller(server: &ApiServer) -> Result<Process> {
    controller_manager(server, "endpoints-controller", "endpoints-controller")
}

fn controller_manager(server: &ApiServer, name: &str, controllers: &str) -> Result<Process> {
    let host = server.host();
    let mut command = kubernetes_command(host, "kube-controller-manager")?;
    command.arg("--kubeconfig").arg(server.kubeconfig());
    command.arg(format!("--controllers={controllers}"));
    // Avoids generating an RSA key for an unused port.
    command.arg("--secure-port=0");
    command.args(["--leader-elect=false", "--use-service-account-credentials=false"]);
    host.spawn(name, command)
}

/// Starts kube-proxy on a node, and waits for its rules.
pub fn kube_proxy(server: &ApiServer, node: &Host) -> Result<Process> {
    kube_proxy_with(server, node, &[])
}

pub fn kube_proxy_with(server: &ApiServer, node: &Host, flags: &[&str]) -> Result<Process> {
    let mut command = kubernetes_command(node, "kube-proxy")?;
    command.arg("--kubeconfig").arg(server.kubeconfig());
    command.arg(format!("--hostname-override={}", node.name()));
    command.args(["--proxy-mode=nftables", "--cluster-cidr=10.244.0.0/16"]);
    command.arg("--conntrack-max-per-core=0").args(flags);
    let proxy = node.spawn("kube-proxy", command)?;
    eventually(TIMEOUT, "the rules of kube-proxy", || {
        let tables = node.run(&["nft", "list", "tables"])?;
        let log = proxy.log();

        // The two IP families are synchronised independently.
        let expected: &[&str] = if flags.contains(&"--proxy-mode=ipvs") {
            &["ip6 nat"]
        } else if log.contains("running in dual-stack mode") {
            &["ip kube-proxy", "ip6 kube-proxy"]
        } else {
            &["kube-proxy"]
        };
        ensure!(expected.iter().all(|table| tables.contains(table)), "{tables}\n{log}");
        Ok(())
    })?;
    Ok(proxy)
}

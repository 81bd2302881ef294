//! The interface of a Pod network, and the parts that several of them share.

use std::path::PathBuf;

use anyhow::{Context as _, Result};
use lab::{Host, Services};
use serde_json::json;

pub(super) const POD_RANGES: [&str; 2] = ["10.244.0.0/16", "fd00:10:244::/48"];

/// Leaves room for the VXLAN header.
pub(super) const MTU: u16 = 1450;

/// A network plugin that runs on all nodes.
pub(super) trait Network {
    /// Whether it carries IPv6 between nodes.
    fn is_dual_stack(&self) -> bool {
        false
    }

    /// Connects a Pod, by default as the CNI plugin `bridge` does.
    fn attach(&self, node: &Host, pod: &Host) -> Result<()> {
        let link = format!("veth{}", pod.v4().octets()[3]);
        add_veth(node, &link, pod)?;
        node.shell(&format!(
            "ip link set {link} master cni0; ip link set {link} type bridge_slave hairpin on"
        ))?;
        let ([gateway4, gateway6], v4, v6) = (pod_addresses(node, 1), pod.v4(), pod.v6());
        pod.shell(&format!(
            "ip addr add {v4}/24 dev eth0; ip addr add {v6}/64 dev eth0 nodad
             ip route add default via {gateway4}; ip route add default via {gateway6}"
        ))
        .map(drop)
    }

    /// Admits only these IPv4 networks to the running Pods of an app.
    fn restrict(&self, services: &Services, app: &str, sources: &[String]) -> Result<()> {
        let from: Vec<_> = sources.iter().map(|it| json!({ "ipBlock": { "cidr": it } })).collect();
        let policy = json!({
            "apiVersion": "networking.k8s.io/v1",
            "kind": "NetworkPolicy",
            "metadata": { "name": app, "namespace": "default" },
            "spec": { "podSelector": { "matchLabels": { "app": app } }, "ingress": [{ "from": from }] },
        });
        services.admin.apply(&policy.to_string())
    }

    /// Lets the running Pods, all of one app, connect to one port only.
    fn restrict_egress(&self, services: &Services, app: &str, port: u16) -> Result<()> {
        services.admin.apply(&format!(
            "{{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, \
             metadata: {{name: {app}, namespace: default}}, \
             spec: {{podSelector: {{matchLabels: {{app: {app}}}}}, policyTypes: [Egress], \
             egress: [{{ports: [{{port: {port}}}, {{port: {port}, protocol: UDP}}]}}]}}}}"
        ))
    }

    /// Makes the plugin inspect the nodes again, after the agents have attached their programs.
    fn resync(&mut self, _: &Services) -> Result<()> {
        Ok(())
    }

    /// Fails if the plugin's daemons have exited or are disturbed.
    fn check(&mut self) -> Result<()> {
        Ok(())
    }
}

/// The address of each family with this number in a node's Pod range.
pub(super) fn pod_addresses(node: &Host, number: u8) -> [String; 2] {
    let [v4, v6] = node.pod_ranges();
    [v4.replace(".0/24", &format!(".{number}")), v6.replace("/64", &format!("{number:x}"))]
}

pub(super) fn add_bridge(node: &Host) -> Result<()> {
    let [v4, v6] = pod_addresses(node, 1);
    node.shell(&format!(
        "ip link add cni0 address 02:44:00:00:00:01 mtu {MTU} up type bridge mcast_snooping 0
         ip addr add {v4}/24 dev cni0; ip addr add {v6}/64 dev cni0 nodad"
    ))
    .map(drop)
}

/// Links a Pod to its node, with default offloads.
pub(super) fn add_veth(node: &Host, link: &str, pod: &Host) -> Result<()> {
    let pid = pod.holder();
    node.shell(&format!(
        "ip link add {link} mtu {MTU} up type veth peer name eth0 mtu {MTU} netns {pid}"
    ))?;
    pod.shell("ip link set lo up; ip link set eth0 up").map(drop)
}

/// The file or directory that an environment variable names.
pub(super) fn path_from(variable: &str, what: &str) -> Result<PathBuf> {
    let remedy = || format!("set {variable} to the absolute path of {what}");
    let path = PathBuf::from(std::env::var_os(variable).with_context(remedy)?);
    path.canonicalize().with_context(|| format!("failed to open {}; {}", path.display(), remedy()))
}

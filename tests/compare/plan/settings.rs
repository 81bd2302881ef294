//! The fields and annotations of a Service that operations change, with their non-default values.

use anyhow::{Context, Result};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Setting {
    pub key: &'static str,
    pub value: &'static str,
}

const fn setting(key: &'static str, value: &'static str) -> Setting {
    Setting { key, value }
}

pub(crate) const DUAL_STACK: Setting = setting("ipFamilyPolicy", "RequireDualStack");
pub(crate) const LOCAL: Setting = setting("externalTrafficPolicy", "Local");
pub(crate) const AFFINITY: Setting = setting("sessionAffinity", "10800");
pub(crate) const SELECT_GREEN: Setting = setting("selector", "green");
pub(crate) const PUBLISH_UNREADY: Setting = setting("publishNotReadyAddresses", "true");
pub(crate) const SECOND_ADDRESS: Setting = setting("address", "second");
pub(crate) const SECOND_PORT: Setting = setting("ports", "second");
pub(crate) const BOTH_PORTS: Setting = setting("ports", "both");
pub(crate) const SECOND_TARGET_PORT: Setting = setting("targetPort", "second");
pub(crate) const CLOSED_TARGET_PORT: Setting = setting("targetPort", "closed");
pub(crate) const ONLY_TCP: Setting = setting("protocol", "TCP");
pub(crate) const ONLY_UDP: Setting = setting("protocol", "UDP");
pub(crate) const DENY_ROUTED: Setting = setting("loadBalancerSourceRanges", "unrouted");
pub(crate) const DELETED: Setting = setting("deleted", "true");
pub(crate) const IGNORE: Setting = setting("ignore", "true");
pub(crate) const ANNOUNCE_ONLY: Setting = setting("announce-only", "true");

/// A second Service exists, and selects the Pods with this label.
pub(crate) const BLUE_NEIGHBOUR: Setting = setting("neighbour", "blue");
pub(crate) const GREEN_NEIGHBOUR: Setting = setting("neighbour", "green");
pub(crate) const SHARED_ADDRESS: Setting = setting("neighbourAddress", "shared");

pub(crate) const FIELDS: &[Setting] = &[
    DUAL_STACK,
    LOCAL,
    AFFINITY,
    SELECT_GREEN,
    PUBLISH_UNREADY,
    SECOND_ADDRESS,
    SECOND_PORT,
    BOTH_PORTS,
    SECOND_TARGET_PORT,
    CLOSED_TARGET_PORT,
    ONLY_TCP,
    ONLY_UDP,
    DENY_ROUTED,
    DELETED,
    BLUE_NEIGHBOUR,
    GREEN_NEIGHBOUR,
    SHARED_ADDRESS,
    setting("allocateLoadBalancerNodePorts", "false"),
    setting("appProtocol", "http"),
    setting("externalIPs", "unused"),
    setting("internalTrafficPolicy", "Local"),
    setting("label", "changed"),
    setting("loadBalancerIP", "same"),
    setting("loadBalancerSourceRanges", "all"),
    setting("nodePort", "fixed"),
    setting("portName", "renamed"),
    setting("sessionAffinity", "2"),
    setting("trafficDistribution", "PreferClose"),
    setting("type", "ClusterIP"),
    setting("type", "NodePort"),
];

/// Without the prefix `kube-vip.io/`.
pub(crate) const ANNOTATIONS: &[Setting] = &[
    IGNORE,
    ANNOUNCE_ONLY,
    setting("allow-reconcile-without-endpoints", "true"),
    setting("bgp-communities", "65000:1"),
    setting("bgp-local-pref", "200"),
    setting("bgp-med", "10"),
    setting("egress", "true"),
    setting("failback-seconds", "3"),
    setting("flush-conntrack", "true"),
    setting("forcePerServiceElection", "true"),
    setting("forwardUPNP", "true"),
    setting("ignore-service-security", "true"),
    setting("leaseName", "renamed"),
    setting("loadbalancerHostname", "web"),
    setting("nodes", "kubernetes.io/hostname!=n1"),
    setting("preferred-nodes", "kubernetes.io/hostname=n2"),
    setting("serviceInterface", "eth0"),
    setting("table-size", "4093"),
];

/// Settings that can ask for another owner, or return an address to the shared Lease.
pub(crate) const OWNERSHIP_KEYS: &[&str] = &[
    "externalTrafficPolicy",
    "forcePerServiceElection",
    "neighbourAddress",
    "nodes",
    "preferred-nodes",
];

pub(crate) fn parse(text: &str) -> Result<Setting> {
    let (key, value) = text.split_once('=').context("expected KEY=VALUE")?;
    let found = FIELDS.iter().chain(ANNOTATIONS).find(|it| it.key == key && it.value == value);
    found.copied().with_context(|| format!("unknown setting {text:?}"))
}

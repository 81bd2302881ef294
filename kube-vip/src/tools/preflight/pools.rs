//! Finds the pool addresses that are in use, or that another allocator may hand out.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use anyhow::Result;
use kube_vip_kubernetes::inspect::{Query, items, text};
use kube_vip_kubernetes::pools::policy::{Kind, Policy};
use serde::Deserialize as _;
use serde_json::Value;

use super::report::{Report, ServiceAction};
use super::{Subject, name_of, read};
use crate::sources::kubernetes::balancers::setting;
use crate::status::{Code, Severity};

const REMEDY: &str = "pass a range that nothing else uses with --pool";

/// The address pools that the agents would read from the new ConfigMap, together with the namespace labels that their
/// selectors need.
pub(super) fn policy(subject: &Subject<'_>) -> Policy {
    let mut policy = Policy::from_config_map(&subject.proposal.document("ConfigMap")["data"]);

    let mut labels = BTreeMap::new();
    for namespace in &subject.namespaces {
        let namespace_labels =
            BTreeMap::deserialize(&namespace["metadata"]["labels"]).unwrap_or_default();
        labels.insert(name_of(namespace), namespace_labels);
    }
    policy.labels.insert(Kind::Namespace, labels);
    policy
}

/// Warns if `address`, which belongs to a node or the control plane, lies in a pool. The allocator would skip it.
pub(super) fn check_reserved(policy: &Policy, address: IpAddr, report: &mut Report) {
    let Some((pool, _)) = policy.pool_of(address) else { return };
    // A pool with `nodeAddressPorts` is meant to consist of node addresses.
    let pool_allows_node_addresses = policy.node_ports(address).is_some();
    if pool_allows_node_addresses {
        return;
    }

    let message = format!(
        "{address} of pool {pool} belongs to a node or the control plane, and would be skipped"
    );
    let finding = Code::PoolInUse.condition(address, message, REMEDY);
    report.findings.push(finding.with_severity(Severity::Warning));
}

/// Reports pool addresses that another load balancer's Services use, and pools that overlap another allocator's.
/// `policy` has the new agents' address pools.
pub(super) async fn check(
    subject: &Subject<'_>,
    policy: &Policy,
    report: &mut Report,
) -> Result<()> {
    // If these agents are to replace the other load balancers, only one allocator will be left.
    let severity = if subject.takes_over() { Severity::Note } else { Severity::Error };
    check_addresses_in_use(policy, severity, report);

    // Without another load balancer, the other pools are leftovers from which nothing is allocated.
    let overlap_severity = if report.has_other_balancer() { severity } else { Severity::Note };
    for (source, other_policy) in other_pools(subject).await? {
        for pool in policy.pools_overlapping(&other_policy) {
            let message = format!(
                "pool {pool} overlaps {source}, so two Services could get the same address"
            );
            let finding = Code::PoolInUse.condition(pool, message, REMEDY);
            report.findings.push(finding.with_severity(overlap_severity));
        }
    }
    Ok(())
}

/// Adds a finding for each address in the pools of `policy` that belongs to a Service which, according to the `report`,
/// the agents would leave to others.
fn check_addresses_in_use(policy: &Policy, severity: Severity, report: &mut Report) {
    for service in report.services.iter().filter(|service| service.action == ServiceAction::Leave) {
        for address in &service.addresses {
            let Some((pool, _)) = policy.pool_of(*address) else { continue };
            let message = format!(
                "{address} of pool {pool} is in use by {}, which kube-vip would not serve",
                service.name
            );
            let finding = Code::PoolInUse.condition(address, message, REMEDY);
            report.findings.push(finding.with_severity(severity));
        }
    }
}

/// Reads the address pools of MetalLB, Cilium, kube-vip-cloud-provider and other kube-vip installations. Each comes
/// with a description of the object that defines it.
async fn other_pools(subject: &Subject<'_>) -> Result<Vec<(String, Policy)>> {
    let client = &subject.client;
    let mut pools = Vec::new();

    for pool in read(client, "/apis/metallb.io/v1beta1/ipaddresspools", Query::All).await? {
        let ranges = items(&pool["spec"]["addresses"]).map(|range| text(range).to_owned());
        pools.push((format!("the IPAddressPool {}", name_of(&pool)), pool_from_ranges(ranges)));
    }

    for pool in cilium_pools(subject).await? {
        let ranges = items(&pool["spec"]["blocks"]).map(cilium_range);
        let source = format!("the CiliumLoadBalancerIPPool {}", name_of(&pool));
        pools.push((source, pool_from_ranges(ranges)));
    }

    let own_config_map = subject.service_settings.pools.as_ref().map(ToString::to_string);
    for name in config_map_names(subject) {
        for map in read(client, "/api/v1/configmaps", Query::Name(name)).await? {
            if Some(name_of(&map)) != own_config_map {
                let policy = Policy::from_config_map(&map["data"]);
                pools.push((format!("the ConfigMap {}", name_of(&map)), policy));
            }
        }
    }
    Ok(pools)
}

/// Cilium's pool objects, from the first API version that lists any. Both versions serve the same objects.
async fn cilium_pools(subject: &Subject<'_>) -> Result<Vec<Value>> {
    for version in ["v2", "v2alpha1"] {
        let path = format!("/apis/cilium.io/{version}/ciliumloadbalancerippools");
        let pools = read(&subject.client, &path, Query::All).await?;
        if !pools.is_empty() {
            return Ok(pools);
        }
    }
    Ok(Vec::new())
}

/// The names that a ConfigMap with kube-vip address pools may have: the default one, and any that a DaemonSet in the
/// cluster is configured with.
fn config_map_names<'a>(subject: &'a Subject<'_>) -> BTreeSet<&'a str> {
    let mut names = BTreeSet::from(["kubevip"]);
    for daemon_set in &subject.daemon_sets {
        for container in items(&daemon_set["spec"]["template"]["spec"]["containers"]) {
            // Look for an environment variable of this name, and then for a flag.
            names.extend(setting(container, "KUBEVIP_CONFIG_MAP", "KUBEVIP_CONFIG_MAP"));
        }
    }
    names
}

/// Converts an address block of a Cilium pool to kube-vip's syntax: a CIDR, or `START-STOP`.
fn cilium_range(block: &Value) -> String {
    if let Some(cidr) = block["cidr"].as_str() {
        return cidr.to_owned();
    }
    let start = text(&block["start"]);
    format!("{start}-{}", block["stop"].as_str().unwrap_or(start))
}

fn pool_from_ranges(ranges: impl Iterator<Item = String>) -> Policy {
    let ranges: Vec<_> = ranges.collect();
    Policy::from_config_map(&serde_json::json!({ "range-global": ranges.join(",") }))
}

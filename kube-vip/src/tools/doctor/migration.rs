//! Lists the Services that would behave differently once kube-vip balances them instead of kube-proxy.

use anyhow::Result;
use kube_vip_kubernetes::Client;
use kube_vip_kubernetes::client::Access;
use kube_vip_kubernetes::inspect::{Query, items, list, text};
use kube_vip_kubernetes::services::boolean;
use kube_vip_kubernetes::survey;
use serde_json::Value;
use tokio::task::spawn_blocking;

use super::cluster::client;
use super::network_policies::NetworkPolicies;
use crate::config::{Protocol, TransportAddr};
use crate::settings::Services;
use crate::sources::firewall::{self, conntrack_helper_reason};
use crate::status::condition::announce_only_command;
use crate::status::{Code, Condition, HOST, Topic};
use crate::view::firewall::Rule;

/// Before kube-vip takes over the LoadBalancer Services, finds what would then work differently: NetworkPolicies,
/// traffic distributions and this node's firewall rules.
pub(super) async fn check(settings: &Services, access: &Access) -> Result<Vec<Condition>> {
    // Another check reports an API server that does not answer.
    let Ok(client) = client(access).await else { return Ok(Vec::new()) };

    let scope = survey::scope(settings.namespace.as_deref());
    let mut services = list(&client, &format!("/api/v1/{scope}services"), Query::All).await?;
    services.retain(|service| would_balance(settings, service));
    if services.is_empty() {
        return Ok(Vec::new());
    }

    let policies = NetworkPolicies::read(&client, &scope).await?;
    let mut findings = Vec::new();
    for service in &services {
        findings.extend(blocking_policy(&policies, &client, service).await?);
        if service["spec"]["trafficDistribution"].is_string() {
            let cause = "its trafficDistribution would not apply to clients outside the cluster";
            findings.push(would_differ(service, cause, "accept that"));
        }
    }

    match spawn_blocking(move || firewall_rules(&services)).await? {
        Ok(firewall_findings) => findings.extend(firewall_findings),
        Err(error) => findings.push(
            Code::NotChecked
                .condition(HOST, format!("not checked: {error:#}"), "run this as root on a node")
                .under(Topic::Firewall),
        ),
    }
    Ok(findings)
}

/// The finding for a Service whose NetworkPolicy admits the nodes but not all clients. That works while the nodes
/// masquerade connections, but kube-vip preserves the clients' addresses.
pub(in crate::tools) async fn blocking_policy(
    policies: &NetworkPolicies,
    client: &Client,
    service: &Value,
) -> Result<Option<Condition>> {
    let Some(policy) = policies.admitting_nodes(client, service).await? else { return Ok(None) };
    let cause = format!(
        "NetworkPolicy {policy} admits the nodes but not all clients, whose addresses the Pods would see"
    );
    Ok(Some(would_differ(service, &cause, "admit the clients")))
}

/// Whether kube-vip would balance this Service: it is of type LoadBalancer, has a class that kube-vip serves, and no
/// annotation exempts it.
fn would_balance(settings: &Services, service: &Value) -> bool {
    let annotations = &service["metadata"]["annotations"];
    let is_exempt = ["kube-vip.io/ignore", "kube-vip.io/announce-only"]
        .iter()
        .any(|key| boolean(text(&annotations[key])) == Some(true));

    service["spec"]["type"] == "LoadBalancer"
        && settings.class.serves(service["spec"]["loadBalancerClass"].as_str())
        && !is_exempt
}

/// Finds this node's firewall rules that would affect the Services once kube-vip balances them. Reading the rules
/// blocks the thread.
fn firewall_rules(services: &[Value]) -> Result<Vec<Condition>> {
    let ports_by_service: Vec<_> = services.iter().map(frontend_ports).collect();

    let mut findings = Vec::new();
    for rule in &firewall::read()?.rules {
        for (service, ports) in services.iter().zip(&ports_by_service) {
            findings.extend(effect_of_rule(rule, service, ports));
        }
    }
    Ok(findings)
}

/// The finding for a firewall rule that would affect a Service with these `ports` once kube-vip balances it.
fn effect_of_rule(rule: &Rule, service: &Value, ports: &[TransportAddr]) -> Option<Condition> {
    // kube-vip cannot balance a port to which the rule gives a conntrack helper, as for FTP.
    if let Some(cause) = ports.iter().find_map(|port| conntrack_helper_reason(rule, port)) {
        let name = name(service);
        let evidence = format!("{name}: this node would leave it to kube-proxy, because {cause}");
        return Some(Code::LeftToKubeProxy.condition(name, evidence, "keep kube-proxy running"));
    }

    // kube-vip forwards connections to other nodes before this node's firewall sees them, so a rule for the Service's
    // address would miss those.
    if rule.selector.names_address() && ports.iter().any(|port| rule.matches(port)) {
        let cause = format!(
            "a rule in chain `{}` names its address, but would see only the connections to this node's Pods",
            rule.chain
        );
        return Some(would_differ(service, &cause, "give all nodes that rule"));
    }
    None
}

/// Each port of a Service at each of its load balancer addresses.
fn frontend_ports(service: &Value) -> Vec<TransportAddr> {
    let mut all = Vec::new();
    for entry in items(&service["status"]["loadBalancer"]["ingress"]) {
        let Ok(address) = text(&entry["ip"]).parse() else { continue };
        for port in items(&service["spec"]["ports"]) {
            let protocol = match text(&port["protocol"]) {
                "UDP" => Protocol::Udp,
                "SCTP" => Protocol::Sctp,
                _ => Protocol::Tcp,
            };
            if let Some(number) = port["port"].as_u64() {
                all.push((address, number as u16, protocol));
            }
        }
    }
    all
}

fn name(service: &Value) -> String {
    format!("{}/{}", text(&service["metadata"]["namespace"]), text(&service["metadata"]["name"]))
}

/// The finding that a Service would behave differently under kube-vip. Besides `remedy`, it offers the command that
/// leaves its balancing to kube-proxy.
fn would_differ(service: &Value, cause: &str, remedy: &str) -> Condition {
    let metadata = &service["metadata"];
    let command = announce_only_command(text(&metadata["namespace"]), text(&metadata["name"]));
    Code::WouldDiffer.condition(
        name(service),
        format!("{}: {cause}", name(service)),
        format!("{remedy}, or leave it to kube-proxy: {command}"),
    )
}

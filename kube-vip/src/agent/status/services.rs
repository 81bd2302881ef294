//! The status of Services: owner, Pods, packet counts and problems.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use kube_vip_kubernetes::lease::LeaseName;
use kube_vip_kubernetes::services::IngressPort;

use super::{Snapshot, routing};
use crate::config::{
    self, Forwarding, LoadBalancer, ServiceCondition, ServicePorts, TransportAddr,
};
use crate::connections::{Frontends, Port};
use crate::plan::shared_address;
use crate::status::{Code, ServiceProblem, ServiceStatus};
use crate::text::words::abridge;
use crate::view::Silence;

const MAX_NAMES: usize = 3;

pub(super) fn services<'a>(
    snapshot: &Snapshot,
    services: impl Iterator<Item = &'a Arc<config::Service>>,
) -> Vec<ServiceStatus> {
    services.map(|service| service_status(snapshot, service)).collect()
}

/// Builds a Service's status as this node sees it: owner, Pods, traffic, routes and problems.
fn service_status(snapshot: &Snapshot, service: &config::Service) -> ServiceStatus {
    let mut status = summarise(
        service,
        &snapshot.view.ports,
        |vip| owner_name(snapshot, vip),
        |port| packet_count(snapshot, port),
    );

    let routes = service.vips.iter().filter_map(|vip| routing::route(snapshot, vip));
    // The maximum is true if any route is announced, and `None` without routes.
    status.announced = routes.map(|route| route.announced).max();

    add_problems(&mut status, snapshot, service);
    status
}

fn owner_name(snapshot: &Snapshot, address: &IpAddr) -> Option<String> {
    let vip = snapshot.desired.dataplane.vips.get(address)?;
    Some(vip.owner?.to_string())
}

/// The packets that the data plane has counted for a port; 0 if it has no frontend for it.
fn packet_count(snapshot: &Snapshot, port: &TransportAddr) -> u64 {
    match snapshot.desired.dataplane.frontends.get(port) {
        Some(frontend) => {
            let hash_table_size = frontend.size;
            snapshot.traffic.frontend(*port, hash_table_size).packets
        }
        None => 0,
    }
}

/// Adds the problems that only this node can see to a Service's `status`. Its list of problems, `troubles`, already has
/// those that were found in the Service's definition.
fn add_problems(status: &mut ServiceStatus, snapshot: &Snapshot, service: &config::Service) {
    let inputs = snapshot.connections.inputs();
    status.troubles.extend(ports_left_to_proxy_problems(snapshot, &inputs.frontends, service));
    status.troubles.extend(no_proxy_endpoints(snapshot, service, status));
    status.troubles.extend(no_live_node(snapshot, status));
    status.troubles.extend(no_local_pod(snapshot, service, status));

    // Add the worst failure that the connection monitor has found among the Service's backends.
    let probed_ports = service.sockets().filter_map(|port| Port::of(&port));
    if let Some((reason, text)) = snapshot.connections.verdicts().condition(&inputs, probed_ports) {
        status.troubles.push(ServiceProblem { reason: reason.to_owned(), text });
    }

    // If the Service has no address yet, the pool allocator may know why.
    let no_address =
        status.troubles.iter_mut().find(|problem| problem.reason == Code::NoAddress.name());
    if let Some(problem) = no_address
        && let Some(allocation_obstacles) = &snapshot.pools
        && let Some(cause) = allocation_obstacles.of(&service.name)
    {
        problem.text = format!("it has no address yet: {cause}");
    }
}

fn has_problem(status: &ServiceStatus, reason: &str) -> bool {
    status.troubles.iter().any(|problem| problem.reason == reason)
}

/// Whether the Service's definition already has the condition that a port is left to the service proxy, such as
/// kube-proxy. That does not cover the ports that only this node leaves to it.
pub(super) fn is_delegated(service: &config::Service) -> bool {
    service.troubles.iter().any(|condition| condition.reason == ServiceCondition::DELEGATED)
}

/// Reports a Service that has no ready Pod, and whose ports are left to the service proxy, such as kube-proxy. Those
/// ports have no frontend here that would report their lack of backends.
fn no_proxy_endpoints(
    snapshot: &Snapshot,
    service: &config::Service,
    status: &ServiceStatus,
) -> Option<ServiceProblem> {
    // If the Service's own conditions already mention the service proxy, nothing is added.
    if !status.pods.is_empty() || is_delegated(service) {
        return None;
    }
    let is_reported_already = has_problem(status, Code::NoEndpoints.name());
    if is_reported_already {
        return None;
    }

    // A port is left to the service proxy if this node has no eBPF programs, or if it is set to bypass them.
    let mut balancers = service.sockets().filter_map(|port| snapshot.view.ports.get(&port));
    let is_proxied = balancers
        .any(|balancer| !snapshot.has_programs || balancer.forwarding == Forwarding::Bypass);
    if !is_proxied {
        return None;
    }

    Some(ServiceProblem {
        reason: Code::AnnouncedWithoutEndpoints.name().to_owned(),
        text: "the address is announced, but no endpoint is ready; check the selector and the readiness probes".to_owned(),
    })
}

/// Reports a Service whose Pods are all on silent nodes. Endpoints stay ready for most of a minute after their node
/// has died.
fn no_live_node(snapshot: &Snapshot, status: &ServiceStatus) -> Option<ServiceProblem> {
    let nodes: Vec<&String> = status.pods.keys().collect();
    if nodes.is_empty() {
        return None;
    }

    for node in &nodes {
        let silence = snapshot.view.silent_hosts().get(*node).map(|host| host.silence);
        if !matches!(silence, Some(Silence::Prolonged | Silence::Dead)) {
            return None;
        }
    }

    let names = abridge(&nodes, MAX_NAMES);
    Some(ServiceProblem {
        reason: Code::NodesUnreachable.name().to_owned(),
        text: format!(
            "all its Pods are on nodes that do not answer: {names}; check them with `kubectl get nodes`"
        ),
    })
}

/// Reports that traffic is dropped because the Service has `externalTrafficPolicy: Local`, and this node owns its
/// address but runs none of its Pods.
fn no_local_pod(
    snapshot: &Snapshot,
    service: &config::Service,
    status: &ServiceStatus,
) -> Option<ServiceProblem> {
    let config = &snapshot.config;
    let node = &config.local_peer.id;
    let is_owner_without_pod =
        status.owner.as_ref() == Some(node) && !status.pods.contains_key(node);
    if status.policy != "Local" || !is_owner_without_pod {
        return None;
    }

    let is_reported_already = has_problem(status, Code::NoEndpoints.name());
    if is_reported_already || !is_proxied_or_tunnelled(snapshot, service, status) {
        return None;
    }

    // If another Service shares the address, that is the better explanation.
    let shared_address_message = shared_address(config, &service.name);
    let text = shared_address_message.unwrap_or_else(|| {
        let remedy = local_pod_remedy(config, service);
        format!("owner {node} has no Pod, so policy Local drops the traffic; {remedy}")
    });
    Some(ServiceProblem { reason: Code::NoLocalEndpoints.name().to_owned(), text })
}

/// Whether a Service's traffic goes through the service proxy or a WireGuard tunnel. Under the traffic policy `Local`,
/// both drop it on a node without a Pod. A tunnel counts only if the Service has a Pod somewhere.
fn is_proxied_or_tunnelled(
    snapshot: &Snapshot,
    service: &config::Service,
    status: &ServiceStatus,
) -> bool {
    let is_proxied = !snapshot.has_programs
        || has_problem(status, ServiceCondition::DELEGATED)
        || service.sockets().any(|port| snapshot.view.proxy_ports().contains_key(&port));
    let is_tunnelled = !status.pods.is_empty()
        && service.vips.iter().any(|vip| snapshot.config.tunnel(vip).is_some());
    is_proxied || is_tunnelled
}

/// What to do about a Service with `externalTrafficPolicy: Local` whose owner has none of its Pods.
///
/// The usual remedy is `svc_election`, which gives each Service its own Lease. That is no help if the Service already
/// has one, or if it uses WireGuard, which implies that setting.
fn local_pod_remedy(config: &config::Config, service: &config::Service) -> &'static str {
    let address = service.vips.first();
    let has_tunnel = address.is_some_and(|vip| config.tunnel(vip).is_some());
    let own_lease = LeaseName::of_service(&service.name);
    let has_own_lease = address.is_some_and(|vip| config.vips.lease(vip) == Some(&own_lease));

    if has_tunnel || has_own_lease {
        "run a Pod on a node with an agent"
    } else {
        "set svc_election=true"
    }
}

/// Reports the Service's ports that this node leaves to the service proxy, such as kube-proxy. There is one problem for
/// each cause.
fn ports_left_to_proxy_problems(
    snapshot: &Snapshot,
    frontends: &Frontends,
    service: &config::Service,
) -> Vec<ServiceProblem> {
    let mut ports_by_cause: BTreeMap<&str, BTreeSet<_>> = BTreeMap::new();
    for port @ (_, number, protocol) in service.sockets() {
        if let Some(cause) = delegation_cause(snapshot, frontends, service, &port) {
            ports_by_cause.entry(cause).or_default().insert((number, protocol.name()));
        }
    }

    let mut problems = Vec::new();
    for (cause, ports) in ports_by_cause {
        let ports: Vec<_> =
            ports.iter().map(|(number, protocol)| format!("{number}/{protocol}")).collect();
        let text = format!("{} left to the service proxy: {cause}", ports.join(", "));
        problems.push(ServiceProblem { reason: ServiceCondition::DELEGATED.to_owned(), text });
    }
    problems
}

/// Why this node leaves a Service's `port` to the service proxy. `None` if it does not, or if the configuration source
/// reports the cause itself.
fn delegation_cause<'a>(
    snapshot: &Snapshot,
    frontends: &'a Frontends,
    service: &config::Service,
    port: &TransportAddr,
) -> Option<&'a str> {
    let balancer = snapshot.view.ports.get(port)?;
    if balancer.forwarding == Forwarding::Bypass {
        return announce_only_cause(service, balancer);
    }
    frontends.get(port)?.delegated.as_deref()
}

/// For a port that bypasses load balancing, returns the announce-only setting as the cause. Returns `None` if there is
/// another cause, which the configuration source reports itself.
fn announce_only_cause(service: &config::Service, balancer: &LoadBalancer) -> Option<&'static str> {
    // The setting is not stored with the port. It is the cause that remains once these two others are ruled out: the
    // port has no entry in the data plane at all, or the Service has a condition that names a cause.
    if balancer.lacks_frontend() || is_delegated(service) {
        return None;
    }
    Some("svc_announce_only or kube-vip.io/announce-only is set")
}

fn port_name(port: &IngressPort) -> String {
    format!("{}/{}", port.port, port.protocol.to_lowercase())
}

/// Builds the part of a Service's status that follows from its configuration. `owner` looks up the host that owns a
/// VIP, and `packets` the packet count of a port.
fn summarise(
    service: &config::Service,
    balancers: &ServicePorts,
    owner: impl Fn(&IpAddr) -> Option<String>,
    packets: impl Fn(&TransportAddr) -> u64,
) -> ServiceStatus {
    let own_balancers = service.sockets().filter_map(|port| balancers.get(&port));
    ServiceStatus {
        namespace: service.name.namespace.to_string(),
        name: service.name.name.to_string(),
        addresses: service.vips.clone(),
        owner: service.vips.iter().find_map(owner),
        announced: None,
        policy: service.policy.to_string(),
        pods: pods(own_balancers.map(Arc::as_ref)),
        packets: service.sockets().map(|port| packets(&port)).sum(),
        troubles: service.troubles.iter().map(problem).collect(),
        ports: service.ports.iter().map(port_name).collect(),
    }
}

fn problem(condition: &ServiceCondition) -> ServiceProblem {
    ServiceProblem { reason: condition.reason.to_owned(), text: condition.text.clone() }
}

/// Counts Pods per node. A Pod counts once, even with several ports or both IP families.
fn pods<'a>(balancers: impl Iterator<Item = &'a LoadBalancer>) -> BTreeMap<String, usize> {
    let mut by_node: BTreeMap<&str, BTreeSet<IpAddr>> = BTreeMap::new();
    for endpoint in balancers.flat_map(LoadBalancer::serving_endpoints) {
        let node = endpoint.node.as_deref().unwrap_or("-");
        by_node.entry(node).or_default().insert(endpoint.address);
    }

    let mut pods = BTreeMap::new();
    for (node, addresses) in by_node {
        // A dual-stack Pod has an address of each family, so count only the family with more addresses.
        let ipv4 = addresses.iter().filter(|address| address.is_ipv4()).count();
        let ipv6 = addresses.len() - ipv4;
        pods.insert(node.to_owned(), ipv4.max(ipv6));
    }
    pods
}

#[cfg(test)]
mod tests {
    use kube_vip_kubernetes::services::Name;

    use super::*;
    use crate::config::{Backend, Config};

    #[test]
    fn service_status_aggregates_its_ports() {
        let text = "localPeer: {id: a, address: 10.0.0.1}\ninterface: eth0\nvip: 10.0.0.9\n\
                    loadBalancers: [{port: 80, bindToVip: true, backends: [{address: 10.0.0.2}]}]\n";
        let config = Config::parse(text, "test", "a").unwrap();
        let vips: Vec<IpAddr> = ["10.0.0.21", "fd00::21"].map(|it| it.parse().unwrap()).into();
        let pods = [("10.1.1.1", "n1"), ("fd01::1", "n1"), ("10.1.1.2", "n1"), ("10.1.2.1", "n2")];
        let backend = |(address, node): (&str, &str)| Backend {
            address: address.parse().unwrap(),
            port: 8080,
            weight: 1,
            node: Some(node.into()),
        };
        let mut ports = ServicePorts::default();
        for port in [80, 443] {
            let mut balancer = config.load_balancers[0].clone();
            balancer.port = port;
            balancer.backends = pods.map(backend).into();
            let protocol = balancer.protocol;
            let balancer = Arc::new(balancer);
            let transport_addr = |vip: &IpAddr| -> TransportAddr { (*vip, port, protocol) };
            ports.extend(vips.iter().map(|vip| (transport_addr(vip), Arc::clone(&balancer))));
        }
        let port = |port| IngressPort { port, protocol: "TCP".into() };
        let service = Arc::new(config::Service {
            name: Name { namespace: "shop".into(), name: "web".into() },
            uid: "".into(),
            policy: "Local".into(),
            vips: vips.clone(),
            ports: vec![port(80), port(443)],
            last_owner: None,
            true_status: None,
            troubles: vec![ServiceCondition::new("PortTaken", "port 81 is another's".to_owned())],
        });
        let counted = [(vips[0], 80), (vips[1], 443), ("10.0.0.9".parse().unwrap(), 80)];
        let packets = |it: &TransportAddr| if counted.contains(&(it.0, it.1)) { 10 } else { 0 };
        let shown = summarise(&service, &ports, |_| Some("n2".to_owned()), packets);
        let expected = ServiceStatus {
            announced: None,
            namespace: "shop".to_owned(),
            name: "web".to_owned(),
            addresses: vips,
            owner: Some("n2".to_owned()),
            ports: vec!["80/tcp".to_owned(), "443/tcp".to_owned()],
            policy: "Local".to_owned(),
            pods: [("n1".to_owned(), 2), ("n2".to_owned(), 1)].into(),
            packets: 20,
            troubles: vec![ServiceProblem {
                reason: "PortTaken".to_owned(),
                text: "port 81 is another's".to_owned(),
            }],
        };
        assert_eq!(shown, expected);
    }
}

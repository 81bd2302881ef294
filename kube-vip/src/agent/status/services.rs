//! The status of Services: owner, Pods, packet counts and problems.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use kube_vip_kubernetes::services::{IngressPort, Name};

use super::{Snapshot, routing};
use crate::config::{
    self, Forwarding, LoadBalancer, Protocol, ServiceCondition, ServicePorts, TransportAddr,
};
use crate::connections::{Frontends, Port};
use crate::plan::shared_address;
use crate::status::{ServiceProblem, ServiceStatus};
use crate::text::words::abridge;
use crate::view::Silence;

const MAX_NAMES: usize = 3;

pub(super) fn services<'a>(
    snapshot: &Snapshot,
    services: impl Iterator<Item = &'a Arc<config::Service>>,
) -> Vec<ServiceStatus> {
    let planned = &snapshot.desired.dataplane;
    let owner = |vip: &IpAddr| planned.vips.get(vip)?.owner.map(|owner| owner.to_string());
    let packets = |port: &TransportAddr| {
        planned
            .frontends
            .get(port)
            .map_or(0, |it| snapshot.traffic.frontend(*port, it.size).packets)
    };
    let (inputs, verdicts) = (snapshot.connections.inputs(), snapshot.connections.verdicts());
    let with_routes = |service: &Arc<config::Service>| {
        let route = |vip| routing::route(snapshot, vip);
        let announced = service.vips.iter().filter_map(route).map(|it| it.announced).max();
        let mut status = of(service, &snapshot.view.ports, owner, packets);
        status.troubles.extend(delegations(snapshot, &inputs.frontends, service));
        status.troubles.extend(no_proxy_endpoints(snapshot, service, &status));
        status.troubles.extend(no_live_node(snapshot, &status));
        status.troubles.extend(no_local_pod(snapshot, &service.name, &status));
        let condition = verdicts.condition(&inputs, ports(service).filter_map(|it| Port::of(&it)));
        status.troubles.extend(
            condition.map(|(reason, text)| ServiceProblem { reason: reason.to_owned(), text }),
        );
        if let Some(pending) = status.troubles.iter_mut().find(|it| it.reason == "NoAddress")
            && let Some(cause) = snapshot.pools.as_ref().and_then(|pools| pools.of(&service.name))
        {
            pending.text = format!("it has no address yet: {cause}");
        }
        ServiceStatus { announced, ..status }
    };
    services.map(with_routes).collect()
}

/// A port of the service proxy has no frontend here that would report its lack of backends.
fn no_proxy_endpoints(
    snapshot: &Snapshot,
    service: &config::Service,
    status: &ServiceStatus,
) -> Option<ServiceProblem> {
    if !status.pods.is_empty()
        || service.troubles.iter().any(|condition| condition.reason == ServiceCondition::DELEGATED)
        || status.troubles.iter().any(|problem| problem.reason == "NoEndpoints")
    {
        return None;
    }

    let mut balancers = ports(service).filter_map(|port| snapshot.view.ports.get(&port));
    let is_proxied =
        balancers.any(|port| !snapshot.has_programs || port.forwarding == Forwarding::Bypass);
    is_proxied.then(|| ServiceProblem {
        reason: "AnnouncedWithoutEndpoints".to_owned(),
        text: "the address is announced, but no endpoint is ready; check the selector and the readiness probes".to_owned(),
    })
}

/// Endpoints stay ready for most of a minute after their node has died.
fn no_live_node(snapshot: &Snapshot, status: &ServiceStatus) -> Option<ServiceProblem> {
    let nodes: Vec<&String> = status.pods.keys().collect();
    let is_silent = |node: &&String| {
        let host = snapshot.view.silent_hosts().get(*node);
        host.is_some_and(|host| matches!(host.silence, Silence::Prolonged | Silence::Dead))
    };
    if nodes.is_empty() || !nodes.iter().all(is_silent) {
        return None;
    }

    let names = abridge(&nodes, MAX_NAMES);
    Some(ServiceProblem {
        reason: "NodesUnreachable".to_owned(),
        text: format!(
            "all its Pods are on nodes that do not answer: {names}; check them with `kubectl get nodes`"
        ),
    })
}

/// With policy Local, the service proxy and tunnels drop traffic on a node without a Pod.
fn no_local_pod(
    snapshot: &Snapshot,
    name: &Name,
    service: &ServiceStatus,
) -> Option<ServiceProblem> {
    if service.troubles.iter().any(|problem| problem.reason == "NoEndpoints") {
        return None;
    }

    let node = &snapshot.config.local_peer.id;
    let is_proxied = !snapshot.has_programs
        || service.addresses.iter().any(|vip| snapshot.config.tunnel(vip).is_some())
            && !service.pods.is_empty()
        || service.troubles.iter().any(|it| it.reason == ServiceCondition::DELEGATED);
    let is_dropped = is_proxied && service.policy == "Local" && !service.pods.contains_key(node);
    (is_dropped && service.owner.as_ref() == Some(node)).then(|| ServiceProblem {
        reason: "NoLocalEndpoints".to_owned(),
        text: shared_address(&snapshot.config, name).unwrap_or_else(|| {
            let tunnel = service.addresses.first().and_then(|vip| snapshot.config.tunnel(vip));
            let remedy = if tunnel.is_some() {
                "run a Pod on a node with an agent"
            } else {
                "set svc_election=true"
            };
            format!("owner {node} has no Pod, so policy Local drops the traffic; {remedy}")
        }),
    })
}

/// The ports that this node leaves to the service proxy, grouped by cause.
fn delegations(
    snapshot: &Snapshot,
    frontends: &Frontends,
    service: &config::Service,
) -> Vec<ServiceProblem> {
    let is_reported = service.troubles.iter().any(|it| it.reason == ServiceCondition::DELEGATED);
    let cause = |port: &TransportAddr| {
        let balancer = snapshot.view.ports.get(port)?;
        if balancer.forwarding != Forwarding::Bypass {
            return frontends.get(port)?.delegated.as_deref();
        }

        let has_other_cause = balancer.lacks_frontend()
            || is_reported && (port.2 == Protocol::Sctp || balancer.backends.is_empty());
        (!has_other_cause).then_some("svc_announce_only or kube-vip.io/announce-only is set")
    };
    let mut by_cause: BTreeMap<&str, BTreeSet<_>> = BTreeMap::new();
    for port in ports(service) {
        if let Some(cause) = cause(&port) {
            by_cause.entry(cause).or_default().insert((port.1, port.2.name()));
        }
    }
    let describe = |(cause, ports): (&str, BTreeSet<(u16, &str)>)| {
        let ports: Vec<_> = ports.iter().map(|(port, name)| format!("{port}/{name}")).collect();
        let text = format!("{} left to the service proxy: {cause}", ports.join(", "));
        ServiceProblem { reason: ServiceCondition::DELEGATED.to_owned(), text }
    };
    by_cause.into_iter().map(describe).collect()
}

fn of(
    service: &config::Service,
    balancers: &ServicePorts,
    owner: impl Fn(&IpAddr) -> Option<String>,
    packets: impl Fn(&TransportAddr) -> u64,
) -> ServiceStatus {
    let name = |it: &IngressPort| format!("{}/{}", it.port, it.protocol.to_lowercase());
    ServiceStatus {
        namespace: service.name.namespace.to_string(),
        name: service.name.name.to_string(),
        addresses: service.vips.clone(),
        owner: service.vips.iter().find_map(owner),
        announced: None,
        policy: service.policy.to_string(),
        pods: pods(ports(service).filter_map(|port| balancers.get(&port)).map(Arc::as_ref)),
        packets: ports(service).map(|port| packets(&port)).sum(),
        troubles: service.troubles.iter().map(problem).collect(),
        ports: service.ports.iter().map(name).collect(),
    }
}

/// Each port of a Service on each of its addresses.
pub(super) fn ports(service: &config::Service) -> impl Iterator<Item = TransportAddr> {
    service.vips.iter().flat_map(|vip| {
        service.ports.iter().filter_map(|port| {
            let mut known = [Protocol::Tcp, Protocol::Udp, Protocol::Sctp].into_iter();
            Some((*vip, port.port, known.find(|it| port.protocol.eq_ignore_ascii_case(it.name()))?))
        })
    })
}

fn problem(condition: &ServiceCondition) -> ServiceProblem {
    ServiceProblem { reason: condition.reason.to_owned(), text: condition.text.clone() }
}

/// Counts Pods per node. A Pod counts once, even with several ports or both IP families.
fn pods<'a>(balancers: impl Iterator<Item = &'a LoadBalancer>) -> BTreeMap<String, usize> {
    let backends = balancers.flat_map(LoadBalancer::serving_endpoints);
    let all: BTreeSet<(IpAddr, &str)> =
        backends.map(|it| (it.address, it.node.as_deref().unwrap_or("-"))).collect();
    let mut pods = BTreeMap::new();
    for v4 in [true, false] {
        let mut of_family: BTreeMap<String, usize> = BTreeMap::new();
        for (_, node) in all.iter().filter(|(address, _)| address.is_ipv4() == v4) {
            *of_family.entry((*node).to_owned()).or_default() += 1;
        }
        for (node, count) in of_family {
            let known = pods.entry(node).or_insert(count);
            *known = count.max(*known);
        }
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
            let (protocol, balancer) = (balancer.protocol, Arc::new(balancer));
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
        let shown = of(&service, &ports, |_| Some("n2".to_owned()), packets);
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

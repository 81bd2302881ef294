//! Reads the egress annotations of Services. An invalid one blocks that Service's egress, and nothing else.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use kube_vip_common::egress::MAX_SERVICES;
use kube_vip_config::settings;
use kube_vip_config::text::{quote, words};
use kube_vip_types::services::{Name, Service, boolean};

use crate::config::{
    self, Config, DISCARD_PORT, Egress, EgressService, Protocol, ServiceCondition, is_network,
};
use crate::plan::features::{Inputs, annotation};

const MAX_PER_NAMESPACE: usize = 256;

/// Each entry of a list becomes a rule.
const MAX_ENTRIES: usize = 256;

/// Adds the egress settings of the `requested` Services to `config`. Problems are added to a Service's conditions,
/// which are stored in `troubles`.
///
/// Only a limited number of Services get egress, in all and per namespace. The oldest ones take precedence.
///
/// A Service without an address counts too, because the connections that it selects must be dropped.
pub(super) fn add(requested: &[(&Name, &Service)], inputs: Inputs<'_>, config: &mut Config) {
    if requested.is_empty() {
        return;
    }

    let mut egress_services = BTreeMap::new();
    let mut namespace_counts = BTreeMap::<_, usize>::new();
    for (name, service) in oldest_first(requested) {
        // `service` is the Kubernetes object, and `entry` is its entry in the configuration.
        let Some(entry) = config.services.get(name) else { continue };
        // Another load balancer may be translating its Pods.
        if !inputs.settings.class.serves(service.class.as_deref())
            || service.annotations.is_on("ignore")
        {
            continue;
        }
        let mut entry = config::Service::clone(entry);
        // A Service that exists only for egress lists the discard port (9) as a dummy. It is no error if another
        // Service on its VIP lists that port too.
        ignore_placeholder_port_conflict(service, &mut entry);

        let count_in_namespace = namespace_counts.entry(&name.namespace).or_default();
        if *count_in_namespace >= MAX_PER_NAMESPACE || egress_services.len() >= MAX_SERVICES {
            entry.troubles.push(limit_exceeded());
        } else {
            let egress = enable_egress(config, inputs, name, service, &mut entry);
            egress_services.insert(name.clone(), Arc::new(egress));
            *count_in_namespace += 1;
        }
        config.services.insert(name.clone(), Arc::new(entry));
    }

    Arc::make_mut(&mut config.features).is_namespaced = inputs.settings.namespace.is_some();
    config.egress = Arc::new(Egress {
        services: egress_services,
        settings: inputs.settings.egress.clone(),
        control_planes: inputs.control_planes.to_vec(),
    });
}

/// Reads a Service's egress settings from its annotations, and marks its VIPs in `config` as egress addresses. Problems
/// are added to `entry`, the Service's entry in the configuration.
///
/// After an error, the result has no VIP and selects everything, so that no connection leaves untranslated.
fn enable_egress(
    config: &mut Config,
    inputs: Inputs<'_>,
    name: &Name,
    service: &Service,
    entry: &mut config::Service,
) -> EgressService {
    let parsed = parse(service, &entry.vips, inputs.api_server);
    let mut egress = match parsed.and_then(|egress| limit_to_tunnels(config, egress)) {
        Ok(egress) => egress,
        Err(mut error) => {
            error.text += "; the Pods' outside connections are dropped meanwhile";
            entry.troubles.push(error);
            EgressService { selector: service.selector.clone(), ..EgressService::default() }
        }
    };
    // The administrator can forbid source NAT towards destinations inside the cluster.
    if inputs.settings.egress.forbids_internal {
        egress.internal = false;
    }

    for vip in &egress.vips {
        config.vips.update(vip, |record| record.egress = true);
    }
    if service.annotations.is_on("egress-strict")
        && let Some(warning) = make_strict(config, name, inputs.settings)
    {
        entry.troubles.push(warning);
    }
    egress
}

/// Fails if an egress annotation is invalid.
pub fn check_annotations(service: &Service) -> Result<(), ServiceCondition> {
    for key in ["egress", "egress-ipv6", "egress-strict"] {
        annotation::parse(service, key, "true or false", boolean)?;
    }
    if service.annotations.is_on("egress") {
        parse(service, &[], None)?;
    }
    Ok(())
}

/// Sorts Services by creation time, so that the limits refuse new ones.
fn oldest_first<'a>(requested: &[(&'a Name, &'a Service)]) -> Vec<(&'a Name, &'a Service)> {
    let mut requests = requested.to_vec();
    requests.sort_by_key(|(_, service)| &service.created);
    requests
}

/// Withdraws the port conflict of a Service that exists only for egress, in which the discard port is a placeholder.
fn ignore_placeholder_port_conflict(service: &Service, entry: &mut config::Service) {
    if service.ports.iter().all(|port| port.port == DISCARD_PORT) {
        entry.troubles.retain(|condition| condition.reason != "PortTaken");
    }
}

fn limit_exceeded() -> ServiceCondition {
    let text = format!(
        "egress is off: the limit is {MAX_PER_NAMESPACE} Services per namespace and {MAX_SERVICES} in all"
    );
    ServiceCondition::new("TooMany", text)
}

/// Records that a Service has `kube-vip.io/egress-strict`, which drops its Pods' outside connections unless they come
/// from the VIP.
///
/// Returns a warning if the agent watches only one namespace. It then cannot block the Pods that it does not know,
/// which may belong to other namespaces. So a new Pod's first connections escape.
fn make_strict(
    config: &mut Config,
    name: &Name,
    settings: &settings::Services,
) -> Option<ServiceCondition> {
    Arc::make_mut(&mut config.features).strict_egress.insert(name.clone());
    settings.namespace.as_ref()?;

    let text = "kube-vip.io/egress-strict does not cover a Pod's first connections, because agents see only one \
                namespace; unset svc_namespace";
    Some(ServiceCondition::new("AnnotationUnclear", text.to_owned()))
}

/// Limits the destinations of a Service's egress to the `allowedIPs` of its VIPs' WireGuard tunnels, which carry
/// nothing else. Fails if no destination remains. A Service without tunnels is returned unchanged.
fn limit_to_tunnels(
    config: &Config,
    mut egress: EgressService,
) -> Result<EgressService, ServiceCondition> {
    let tunnels: Vec<_> = egress.vips.iter().filter_map(|vip| config.tunnel(vip)).collect();
    if tunnels.is_empty() {
        return Ok(egress);
    }

    let tunnel_networks: Vec<IpNet> =
        tunnels.iter().flat_map(|tunnel| &tunnel.allowed_ips).copied().collect();
    if egress.allowed.is_empty() {
        // The Service names no destinations, so it gets the tunnels' networks. A default route is left out: it is often
        // listed just to let all clients in, not to send all traffic out.
        egress.allowed.extend(tunnel_networks.iter().filter(|network| !is_default_route(network)));

        // It also gets each VIP's subnet. `is_network` excludes a /32 or /128, which has no other hosts.
        let vip_subnets = tunnels.iter().map(|tunnel| tunnel.vip.trunc());
        egress.allowed.extend(vip_subnets.filter(is_network));
    }

    egress.allowed = intersection(&egress.allowed, &tunnel_networks);
    if egress.allowed.is_empty() {
        let text = "no destination is left: set kube-vip.io/egress-allowed-networks to networks in the tunnel's allowedIPs";
        return Err(ServiceCondition::new("InvalidAnnotation", text.to_owned()));
    }
    Ok(egress)
}

/// Whether a network is a /0, or one of the two /1s that together stand for it.
fn is_default_route(network: &IpNet) -> bool {
    network.prefix_len() <= 1
}

/// The address ranges that both lists cover.
fn intersection(left: &[IpNet], right: &[IpNet]) -> Vec<IpNet> {
    // Two networks overlap only if one contains the other. The smaller one is then their common part.
    let mut common = Vec::<IpNet>::new();
    common.extend(left.iter().filter(|network| is_within_any(network, right)));
    common.extend(right.iter().filter(|network| is_within_any(network, left)));
    IpNet::aggregate(&common)
}

fn is_within_any(subnet: &IpNet, networks: &[IpNet]) -> bool {
    networks.iter().any(|network| network.contains(subnet))
}

/// Reads a Service's egress annotations. `addresses` are its VIPs, and `api_server` is the address at which Pods reach
/// the API server. Fails if a list of ports or networks is invalid.
fn parse(
    service: &Service,
    addresses: &[IpAddr],
    api_server: Option<IpAddr>,
) -> Result<EgressService, ServiceCondition> {
    const NETWORKS: &str = "networks like 192.0.2.0/24";
    const PORTS: &str = "ports like tcp:443,udp:53,sctp:3868";

    let exempts_api_server = is_flag_set(service, "egress-detect-api-server");
    Ok(EgressService {
        created: service.created.clone(),
        selector: service.selector.clone(),
        vips: choose_source_vips(service, addresses),
        ports: parse_list(service, "egress-destination-ports", PORTS, parse_port)?,
        // Despite its name, this annotation only selects the VIP's ports that `flush-conntrack` applies to.
        flushed_ports: parse_list(service, "egress-source-ports", PORTS, parse_port)?,
        allowed: parse_list(service, "egress-allowed-networks", NETWORKS, words::network)?,
        denied: parse_list(service, "egress-denied-networks", NETWORKS, words::network)?,
        api_server: if exempts_api_server { api_server } else { None },
        // Despite its name, this annotation asks for source NAT towards Pods and nodes too.
        internal: is_flag_set(service, "egress-no-internal-traffic"),
    })
}

/// Chooses the VIPs from which a Service's Pods connect: the first IPv4 address, and the first IPv6 address if there is
/// no IPv4 address or the Service asks for both.
fn choose_source_vips(service: &Service, addresses: &[IpAddr]) -> Vec<IpAddr> {
    let mut vips = Vec::<IpAddr>::new();
    vips.extend(addresses.iter().copied().find(IpAddr::is_ipv4));
    if vips.is_empty() || service.annotations.is_on("egress-ipv6") {
        vips.extend(addresses.iter().copied().find(IpAddr::is_ipv6));
    }
    vips
}

/// Reads a boolean annotation. A value that is not a boolean counts as true unless it is empty.
///
/// Go kube-vip treats any non-empty value as true. Unlike there, `false` means false here.
fn is_flag_set(service: &Service, key: &str) -> bool {
    let Some(text) = service.annotations.get(key) else { return false };
    boolean(text).unwrap_or(!text.trim().is_empty())
}

/// Parses each entry of a list annotation with `read`. `expected` describes a valid entry in the error.
fn parse_list<T, C: FromIterator<T>>(
    service: &Service,
    key: &str,
    expected: &str,
    read: fn(&str) -> Option<T>,
) -> Result<C, ServiceCondition> {
    let text = service.annotations.get(key).unwrap_or_default();
    let entries: Vec<_> = text.lines().flat_map(words::list).take(MAX_ENTRIES + 1).collect();
    if entries.len() > MAX_ENTRIES {
        return Err(invalid_list(key, &format!("more than {MAX_ENTRIES} entries")));
    }

    let mut values = Vec::new();
    for entry in entries {
        let Some(value) = read(entry) else {
            return Err(invalid_list(key, &format!("expected {expected}, found {}", quote(entry))));
        };
        values.push(value);
    }
    Ok(C::from_iter(values))
}

fn invalid_list(key: &str, cause: &str) -> ServiceCondition {
    ServiceCondition::new("InvalidAnnotation", format!("invalid kube-vip.io/{key}: {cause}"))
}

/// Parses a port like `udp:53`. The protocol defaults to TCP, and port 0 is invalid.
fn parse_port(text: &str) -> Option<(Protocol, u16)> {
    let (name, number) = text.split_once(':').unwrap_or(("tcp", text));
    let protocol = [Protocol::Tcp, Protocol::Udp, Protocol::Sctp]
        .into_iter()
        .find(|protocol| protocol.name().eq_ignore_ascii_case(name.trim()))?;

    let port = number.trim().parse().ok()?;
    if port == 0 {
        return None;
    }
    Some((protocol, port))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(key: &str, text: &str, addresses: &[&str]) -> Result<EgressService, ServiceCondition> {
        let addresses: Vec<_> = addresses.iter().map(|it| it.parse().unwrap()).collect();
        parse(
            &Service { annotations: [(key, text)].into(), ..Service::default() },
            &addresses,
            None,
        )
    }

    #[test]
    fn port_lists_tolerate_case_and_whitespace() {
        let ports = |text| read("egress-destination-ports", text, &[]).map(|it| it.ports);
        for text in ["tcp:80,udp:53", " UDP : 53 , 80,", "Tcp:80\r\nudp:53\r\n"] {
            assert_eq!(ports(text), Ok([(Protocol::Tcp, 80), (Protocol::Udp, 53)].into()));
        }
        for text in ["tcp", "tcp:", "tcp:0", "65536", "icmp:1", "80-90", "tcp:1:2"] {
            assert!(ports(text).unwrap_err().text.contains(text));
        }
        let long = "80,".repeat(257);
        assert!(ports(&long).unwrap_err().text.contains("more than 256"));
    }

    #[test]
    fn dual_stack_needs_egress_ipv6() {
        let both = ["fd00::1", "192.0.2.1", "192.0.2.2"];
        let vips =
            |text, addresses| format!("{:?}", read("egress-ipv6", text, addresses).unwrap().vips);
        assert_eq!(vips("", &both), "[192.0.2.1]");
        assert_eq!(vips("true", &both), "[192.0.2.1, fd00::1]");
        assert_eq!(vips("", &both[..1]), "[fd00::1]");
    }

    #[test]
    fn source_ports_limit_the_conntrack_flush() {
        let service = read("egress-source-ports", "udp:5060", &["192.0.2.1"]).unwrap();
        let flushes = |to: &str| service.flushes(17, [10, 0, 0, 1].into(), to.parse().unwrap());
        assert_eq!(
            ["192.0.2.1:5060", "192.0.2.1:53", "192.0.2.9:5060"].map(flushes),
            [true, false, false]
        );
    }
}

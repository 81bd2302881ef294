//! Reads the egress annotations of Services. An invalid one turns off that Service's egress, and nothing else.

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
use crate::plan::features::Inputs;

const MAX_PER_NAMESPACE: usize = 256;

/// Each entry of a list becomes a rule.
const MAX_ENTRIES: usize = 256;

/// Adds the egress settings of the `requested` Services to `config`, and records any problem with each Service.
///
/// A Service without an address is skipped, unless it has `kube-vip.io/egress-strict`: its Pods' outside connections
/// must then be dropped.
pub(super) fn add(requested: &[(&Name, &Service)], inputs: Inputs<'_>, config: &mut Config) {
    if requested.is_empty() {
        return;
    }

    let settings = inputs.settings;
    let mut egress_services = BTreeMap::new();
    let mut namespace_counts = BTreeMap::<_, usize>::new();
    for (name, service) in oldest_first(requested) {
        let is_strict = service.annotations.is_on("egress-strict");
        let Some(current) = config.services.get(name) else { continue };
        if current.vips.is_empty() && !is_strict {
            continue;
        }

        // `service` is the Kubernetes object. `updated` will replace its entry in the configuration.
        let mut updated = config::Service::clone(current);
        ignore_placeholder_port_conflict(service, &mut updated);

        let count = namespace_counts.entry(&name.namespace).or_default();
        let egress = if *count >= MAX_PER_NAMESPACE || egress_services.len() >= MAX_SERVICES {
            updated.troubles.push(limit_exceeded());
            None
        } else {
            parse_or_report(config, service, &mut updated, is_strict, inputs.api_server)
        };

        if let Some(mut egress) = egress {
            // The administrator can forbid source NAT towards destinations inside the cluster.
            if settings.egress.forbids_internal {
                egress.internal = false;
            }
            for vip in &egress.vips {
                config.vips.update(vip, |record| record.egress = true);
            }
            egress_services.insert(name.clone(), Arc::new(egress));
            *count += 1;

            if is_strict {
                updated.troubles.extend(make_strict(config, name, settings));
            }
        }
        config.services.insert(name.clone(), Arc::new(updated));
    }

    let control_planes = inputs.control_planes.to_vec();
    config.egress = Arc::new(Egress {
        services: egress_services,
        settings: settings.egress.clone(),
        control_planes,
    });
}

/// Sorts Services by creation time, so that the limits refuse new ones.
fn oldest_first<'a>(requested: &[(&'a Name, &'a Service)]) -> Vec<(&'a Name, &'a Service)> {
    let mut requests = requested.to_vec();
    requests.sort_by_key(|(_, service)| &service.created);
    requests
}

/// Withdraws the port conflict of a Service that exists only for egress, in which the discard port is a placeholder.
fn ignore_placeholder_port_conflict(service: &Service, served: &mut config::Service) {
    if service.ports.iter().all(|port| port.port == DISCARD_PORT) {
        served.troubles.retain(|condition| condition.reason != "PortTaken");
    }
}

fn limit_exceeded() -> ServiceCondition {
    let text = format!(
        "egress is off: the limit is {MAX_PER_NAMESPACE} Services per namespace and {MAX_SERVICES} in all"
    );
    ServiceCondition::new("TooMany", text)
}

/// Parses the egress annotations of the Kubernetes object `service`. An error is added to the conditions of `served`,
/// its entry in the configuration.
///
/// After an error, egress is off (`None`), unless the Service has `kube-vip.io/egress-strict`. It then gets settings
/// without a VIP, so that its Pods' outside connections are dropped.
fn parse_or_report(
    config: &Config,
    service: &Service,
    served: &mut config::Service,
    is_strict: bool,
    api_server: Option<IpAddr>,
) -> Option<EgressService> {
    let result = parse(service, &served.vips, api_server)
        .and_then(|egress| limit_to_tunnels(config, egress));

    match result {
        Ok(egress) => Some(egress),
        Err(mut error) if is_strict => {
            error.text += "; egress-strict drops the Pods' outside connections meanwhile";
            served.troubles.push(error);
            Some(EgressService { selector: service.selector.clone(), ..EgressService::default() })
        }
        Err(error) => {
            served.troubles.push(error);
            None
        }
    }
}

/// Records that a Service has `kube-vip.io/egress-strict`, which drops its Pods' outside connections unless they come
/// from the VIP.
///
/// Returns a warning if the agent watches only one namespace, because a new Pod's first connections then escape.
fn make_strict(
    config: &mut Config,
    name: &Name,
    settings: &settings::Services,
) -> Option<ServiceCondition> {
    let features = Arc::make_mut(&mut config.features);
    features.strict_egress.insert(name.clone());
    features.is_namespaced = settings.namespace.is_some();
    if !features.is_namespaced {
        return None;
    }

    let text = "kube-vip.io/egress-strict does not cover a Pod's first connections, because agents see only one \
                namespace; unset svc_namespace";
    Some(ServiceCondition::new("AnnotationUnclear", text.to_owned()))
}

/// Limits the destinations of a Service's egress to the `allowedIPs` of its VIPs' WireGuard tunnels, which carry
/// nothing else. Fails if no destination remains.
fn limit_to_tunnels(
    config: &Config,
    mut egress: EgressService,
) -> Result<EgressService, ServiceCondition> {
    let tunnels: Vec<_> = egress.vips.iter().filter_map(|vip| config.tunnel(vip)).collect();
    if tunnels.is_empty() {
        return Ok(egress);
    }

    let carried: Vec<IpNet> =
        tunnels.iter().flat_map(|tunnel| &tunnel.allowed_ips).copied().collect();
    if egress.allowed.is_empty() {
        // The Service names no destinations, so it gets the tunnels' networks. A default route (a /0, or a pair of /1s)
        // is left out, because it often only serves to admit any client.
        egress.allowed.extend(carried.iter().filter(|network| network.prefix_len() > 1));

        // It also gets each VIP's subnet, unless the VIP has a host prefix.
        let vip_subnets = tunnels.iter().map(|tunnel| tunnel.vip.trunc());
        egress.allowed.extend(vip_subnets.filter(is_network));
    }

    egress.allowed = intersection(&egress.allowed, &carried);
    if egress.allowed.is_empty() {
        let text = "egress is off: set kube-vip.io/egress-allowed-networks to networks in the tunnel's allowedIPs";
        return Err(ServiceCondition::new("InvalidAnnotation", text.to_owned()));
    }
    Ok(egress)
}

/// The address ranges that both lists cover.
fn intersection(left: &[IpNet], right: &[IpNet]) -> Vec<IpNet> {
    let mut common = Vec::new();
    for (inner, outer) in [(left, right), (right, left)] {
        for subnet in inner {
            if outer.iter().any(|network| network.contains(subnet)) {
                common.push(*subnet);
            }
        }
    }
    IpNet::aggregate(&common)
}

/// Reads the egress annotations, and chooses at most one of `addresses` per IP family as the source.
fn parse(
    service: &Service,
    addresses: &[IpAddr],
    api_server: Option<IpAddr>,
) -> Result<EgressService, ServiceCondition> {
    const NETWORKS: &str = "networks like 192.0.2.0/24";
    const PORTS: &str = "ports like tcp:443,udp:53,sctp:3868";

    let v4 = addresses.iter().find(|address| address.is_ipv4());
    let uses_ipv6 = v4.is_none() || service.annotations.is_on("egress-ipv6");
    let v6 = if uses_ipv6 { addresses.iter().find(|address| address.is_ipv6()) } else { None };

    Ok(EgressService {
        created: service.created.clone(),
        selector: service.selector.clone(),
        vips: v4.into_iter().chain(v6).copied().collect(),
        ports: parse_list(service, "egress-destination-ports", PORTS, parse_port)?,
        flushed_ports: parse_list(service, "egress-source-ports", PORTS, parse_port)?,
        allowed: parse_list(service, "egress-allowed-networks", NETWORKS, words::network)?,
        denied: parse_list(service, "egress-denied-networks", NETWORKS, words::network)?,
        api_server: if is_set(service, "egress-detect-api-server") { api_server } else { None },
        internal: is_set(service, "egress-no-internal-traffic"),
    })
}

/// Reads a flag for which Go kube-vip treats any non-empty value as true.
fn is_set(service: &Service, key: &str) -> bool {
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
    ServiceCondition::new(
        "InvalidAnnotation",
        format!("egress is off: invalid kube-vip.io/{key}: {cause}"),
    )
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

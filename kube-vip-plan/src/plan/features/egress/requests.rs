//! Reads the egress annotations of Services. An invalid one turns off that Service's egress, and nothing else.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use kube_vip_common::egress::MAX_SERVICES;
use kube_vip_config::settings;
use kube_vip_config::text::{quote, words};
use kube_vip_kubernetes::services::{Name, Service, boolean};

use crate::config::{
    self, Config, DISCARD_PORT, Egress, EgressService, Protocol, ServiceCondition, is_network,
};
use crate::plan::features::Inputs;

const MAX_PER_NAMESPACE: usize = 256;

/// Each entry of a list becomes a rule.
const MAX_ENTRIES: usize = 256;

/// Adds egress for the Services that have their addresses in `config`, and for strict ones.
pub(super) fn add(requested: &[(&Name, &Service)], inputs: Inputs<'_>, config: &mut Config) {
    let (mut requests, rules) = (requested.to_vec(), inputs.settings);
    if requests.is_empty() {
        return;
    }
    requests.sort_by_key(|(_, service)| &service.created);
    let (mut services, mut counts) = (BTreeMap::new(), BTreeMap::<_, usize>::new());
    for (name, service) in requests {
        let is_strict = service.annotations.is_on("egress-strict");
        let Some(served) = config.services.get(name).filter(|it| is_strict || !it.vips.is_empty())
        else {
            continue;
        };
        let mut served = config::Service::clone(served);
        if service.ports.iter().all(|port| port.port == DISCARD_PORT) {
            served.troubles.retain(|condition| condition.reason != "PortTaken");
        }
        let count = counts.entry(&name.namespace).or_default();
        if *count >= MAX_PER_NAMESPACE || services.len() >= MAX_SERVICES {
            let text = format!(
                "egress is off: the limit is {MAX_PER_NAMESPACE} Services per namespace and {MAX_SERVICES} in all"
            );
            served.troubles.push(ServiceCondition::new("TooMany", text));
        } else if let Some(mut egress) =
            read(config, service, &mut served, is_strict, inputs.api_server)
        {
            egress.internal &= !rules.egress.forbids_internal;
            egress.vips.iter().for_each(|vip| config.vips.update(vip, |it| it.egress = true));
            services.insert(name.clone(), Arc::new(egress));
            *count += 1;
            if is_strict {
                served.troubles.extend(make_strict(config, name, rules));
            }
        }
        config.services.insert(name.clone(), Arc::new(served));
    }
    let control_planes = inputs.control_planes.to_vec();
    config.egress = Arc::new(Egress { services, settings: rules.egress.clone(), control_planes });
}

/// A strict Service with an invalid annotation selects everything, and translates nothing.
fn read(
    config: &Config,
    service: &Service,
    served: &mut config::Service,
    is_strict: bool,
    api_server: Option<IpAddr>,
) -> Option<EgressService> {
    let result = parse(service, &served.vips, api_server)
        .and_then(|egress| limit_to_tunnels(config, egress));
    let blocked =
        || EgressService { selector: service.selector.clone(), ..EgressService::default() };
    let report = |mut error: ServiceCondition| {
        if is_strict {
            error.text += "; egress-strict drops the Pods' outside connections meanwhile";
        }
        served.troubles.push(error);
    };
    result.map_err(report).ok().or_else(|| is_strict.then(blocked))
}

fn make_strict(
    config: &mut Config,
    name: &Name,
    rules: &settings::Services,
) -> Option<ServiceCondition> {
    let features = Arc::make_mut(&mut config.features);
    features.strict_egress.insert(name.clone());
    features.is_namespaced = rules.namespace.is_some();
    let text = "kube-vip.io/egress-strict does not cover a Pod's first connections, because agents see only one \
                namespace; unset svc_namespace";
    features.is_namespaced.then(|| ServiceCondition::new("AnnotationUnclear", text.to_owned()))
}

/// A tunnel carries only its `allowedIPs`. A default route there often just admits clients, so it must be asked for.
fn limit_to_tunnels(
    config: &Config,
    mut egress: EgressService,
) -> Result<EgressService, ServiceCondition> {
    let tunnels: Vec<_> = egress.vips.iter().filter_map(|vip| config.tunnel(vip)).collect();
    if tunnels.is_empty() {
        return Ok(egress);
    }
    let carried = tunnels.iter().flat_map(|tunnel| &tunnel.allowed_ips);
    if egress.allowed.is_empty() {
        egress.allowed.extend(carried.clone().filter(|network| network.prefix_len() > 1));
        egress.allowed.extend(tunnels.iter().map(|tunnel| tunnel.vip.trunc()).filter(is_network));
    }
    let narrower = egress
        .allowed
        .iter()
        .filter(|wanted| carried.clone().any(|network| network.contains(*wanted)));
    let wider = carried
        .clone()
        .filter(|network| egress.allowed.iter().any(|wanted| wanted.contains(*network)));
    egress.allowed = IpNet::aggregate(&narrower.chain(wider).copied().collect());
    if egress.allowed.is_empty() {
        let text = "egress is off: set kube-vip.io/egress-allowed-networks to networks in the tunnel's allowedIPs";
        return Err(ServiceCondition::new("InvalidAnnotation", text.to_owned()));
    }
    Ok(egress)
}

fn parse(
    service: &Service,
    addresses: &[IpAddr],
    api_server: Option<IpAddr>,
) -> Result<EgressService, ServiceCondition> {
    let networks = |key| list(service, key, "networks like 192.0.2.0/24", words::network);
    let ports = |key| list(service, key, "ports like tcp:443,udp:53,sctp:3868", port);
    // Go kube-vip treats any non-empty value as true here.
    let is_set = |key| {
        service.annotations.get(key).is_some_and(|it| boolean(it).unwrap_or(!it.trim().is_empty()))
    };
    let v4 = addresses.iter().find(|it| it.is_ipv4());
    let v6 = addresses
        .iter()
        .find(|it| it.is_ipv6())
        .filter(|_| v4.is_none() || service.annotations.is_on("egress-ipv6"));
    Ok(EgressService {
        created: service.created.clone(),
        selector: service.selector.clone(),
        vips: v4.into_iter().chain(v6).copied().collect(),
        ports: ports("egress-destination-ports")?,
        flushed_ports: ports("egress-source-ports")?,
        allowed: networks("egress-allowed-networks")?,
        denied: networks("egress-denied-networks")?,
        api_server: api_server.filter(|_| is_set("egress-detect-api-server")),
        internal: is_set("egress-no-internal-traffic"),
    })
}

fn list<T, C: FromIterator<T>>(
    service: &Service,
    key: &str,
    expected: &str,
    read: fn(&str) -> Option<T>,
) -> Result<C, ServiceCondition> {
    let invalid = |cause| {
        ServiceCondition::new(
            "InvalidAnnotation",
            format!("egress is off: invalid kube-vip.io/{key}: {cause}"),
        )
    };
    let entries = || service.annotations.get(key).unwrap_or_default().lines().flat_map(words::list);
    if entries().nth(MAX_ENTRIES).is_some() {
        return Err(invalid(format!("more than {MAX_ENTRIES} entries")));
    }
    entries()
        .map(|it| {
            read(it).ok_or_else(|| invalid(format!("expected {expected}, found {}", quote(it))))
        })
        .collect()
}

fn port(text: &str) -> Option<(Protocol, u16)> {
    let (name, number) = text.split_once(':').unwrap_or(("tcp", text));
    let protocol = [Protocol::Tcp, Protocol::Udp, Protocol::Sctp]
        .into_iter()
        .find(|it| it.name().eq_ignore_ascii_case(name.trim()))?;
    Some((protocol, number.trim().parse().ok().filter(|it| *it != 0)?))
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

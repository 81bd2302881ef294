//! Converts a Service port and its endpoints into a load balancer.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use kube_vip_kubernetes::services::{Annotations, Name, Omission, Port, Service, Slice, boolean};

use crate::config::{
    Affinity, AllDown, Backend, Forwarding, LoadBalancer, NatSource, NoBackend, Protocol,
    ServiceCondition, TableSize,
};
use crate::settings::Services;
use crate::text::quote;

/// The default Maglev table size for Services. It is small because there may be thousands of tables, and their kernel
/// memory counts against the Pod's limit.
pub(super) const TABLE_SIZE: TableSize = TableSize::S953;

/// Returns the size of the Service's Maglev hash table, from its `table-size` annotation. If that is invalid, returns
/// the default size and an error message.
pub(super) fn table_size(service: &Service) -> (TableSize, Option<String>) {
    let Some(text) = service.annotations.get("table-size") else { return (TABLE_SIZE, None) };
    if let Ok(slots) = text.trim().parse()
        && let Some(size) = TableSize::from_slots(slots)
    {
        return (size, None);
    }

    let sizes = TableSize::ALL.map(|size| size.slots().to_string()).join(", ");
    let why = format!(
        "the annotation kube-vip.io/table-size is {}, which is not one of the sizes: {sizes}",
        quote(text)
    );
    (TABLE_SIZE, Some(why))
}

/// Whether a Service's balancing is left to the service proxy. Its annotation overrides the setting.
pub(super) fn is_announce_only(rules: &Services, service: &Service) -> bool {
    service.annotations.get("announce-only").and_then(boolean).unwrap_or(rules.announce_only)
}

/// Whether the Service is withdrawn because no endpoint serves.
pub(super) fn awaits_endpoints(rules: &Services, service: &Service, slices: &[Arc<Slice>]) -> bool {
    let annotated = service.annotations.get("allow-reconcile-without-endpoints").and_then(boolean);
    let is_allowed = annotated.unwrap_or(rules.allow_without_endpoints);
    !is_allowed && !service.is_served_without_endpoints() && !has_endpoints(service, slices)
}

/// Whether kube-vip or the service proxy has somewhere to send the Service's connections.
pub(super) fn has_endpoints(service: &Service, slices: &[Arc<Slice>]) -> bool {
    // Endpoints that kube-vip cannot use still count, because the service proxy can use them.
    slices.iter().any(|slice| slice.serves()) || endpoints_left_to_proxy(service, slices).is_some()
}

/// Returns the condition for a Service with an annotation that only the service proxy implements.
pub(super) fn proxy_feature(service: &Service) -> Option<ServiceCondition> {
    // The Service watch stores the key of such an annotation as the value of the internal entry `PROXY_FEATURE`.
    let key = service.annotations.get(Annotations::PROXY_FEATURE)?;
    let text = format!("it is left to the service proxy, because it has the annotation {key}");
    // `waits` keeps this from being logged as a warning.
    Some(ServiceCondition { reason: ServiceCondition::DELEGATED, text, waits: true })
}

/// Whether Cilium reads the Service's source ranges as a deny list.
pub(super) fn inverts_source_ranges(service: &Service) -> bool {
    // The Service watch stores this key in the internal entry `PROXY_FEATURE` if Cilium's annotation is set to "deny".
    service.annotations.get(Annotations::PROXY_FEATURE)
        == Some("service.cilium.io/src-ranges-policy")
}

/// Returns the condition that leaves a Service to the service proxy (such as kube-proxy), if it has endpoints that
/// kube-vip cannot balance to. Otherwise returns `None`.
pub(super) fn endpoints_left_to_proxy(
    service: &Service,
    slices: &[Arc<Slice>],
) -> Option<ServiceCondition> {
    // A "converted" slice was made from the legacy Endpoints API, which has only one IP family.
    let is_dual_stack = service.families.ipv4 && service.families.ipv6;
    if is_dual_stack && slices.iter().any(|slice| slice.is_converted() && slice.serves()) {
        let text = "it is left to the service proxy, because Endpoints have only one IP family; \
                    allow the agents to list and watch EndpointSlices";
        return Some(ServiceCondition::new(ServiceCondition::DELEGATED, text.to_owned()));
    }

    // Otherwise one ready or draining endpoint is enough for kube-vip to balance the Service.
    if slices.iter().any(|slice| slice.serves()) {
        return None;
    }

    // Cilium's Ingress and Gateway intercept a Service's packets on each node. Such a Service has no selector, and a
    // dummy endpoint with none of the Service's port names.
    let has_placeholder =
        service.selector.is_empty() && slices.iter().any(|slice| slice.lacks_service_ports());
    // `Room` marks a slice whose content was dropped for lack of room in the cache.
    let is_over_quota = |slice: &Arc<Slice>| slice.lacks == Some(Omission::Room);
    let cause = if has_placeholder {
        "its endpoints have none of its port names"
    } else if slices.iter().any(is_over_quota) {
        "its endpoints exceed a limit"
    } else {
        return None;
    };

    let text = format!("it is left to the service proxy, because {cause}");
    // `waits` keeps this from being logged as a warning.
    Some(ServiceCondition { reason: ServiceCondition::DELEGATED, text, waits: true })
}

pub(super) fn protocol(port: &Port) -> Result<Protocol, ServiceCondition> {
    match port.protocol.as_str() {
        "TCP" => Ok(Protocol::Tcp),
        "UDP" => Ok(Protocol::Udp),
        "SCTP" => Ok(Protocol::Sctp),
        other => {
            let why = format!("invalid protocol {}: expected TCP, UDP or SCTP", quote(other));
            Err(ServiceCondition::new("ProtocolUnknown", why))
        }
    }
}

/// Builds the load balancer for one port of a Service on the addresses `vips`, with backends from the Service's
/// EndpointSlices. `source_ranges` restricts the clients, if it is set.
pub(super) fn balancer(
    (name, service): (&Name, &Service),
    (port, protocol): (&Port, Protocol),
    vips: Vec<IpAddr>,
    slices: &[Arc<Slice>],
    source_ranges: Option<Vec<IpNet>>,
) -> LoadBalancer {
    let backends = backends(port, slices);
    // SCTP with a different target port is left to kube-proxy on the VIP's owner.
    let is_bypassed = remaps_sctp(protocol, port.port, &backends);
    let (table_size, _parse_error) = table_size(service);

    LoadBalancer {
        name: match &*port.name {
            "" => name.to_string().into(),
            port_name => format!("{name}:{port_name}").into(),
        },
        protocol,
        port: port.port,
        bind_to_vip: true,
        vips: Some(vips),
        table_size,
        affinity: match service.client_affinity {
            Some(_) => Affinity::ClientIp,
            None => Affinity::None,
        },
        affinity_timeout: service.client_affinity.unwrap_or_default(),
        forwarding: if is_bypassed { Forwarding::Bypass } else { Forwarding::Auto },
        // `externalTrafficPolicy: Local` guarantees that the client address is preserved. `Nobody` turns source NAT
        // off.
        nat_source: if &*service.policy == "Local" { NatSource::Nobody } else { NatSource::Vip },
        health_check: None,
        all_down: AllDown::default(),
        no_backend: NoBackend::default(),
        rate_limit: None,
        source_ranges,
        backends,
    }
}

fn remaps_sctp(protocol: Protocol, port: u16, backends: &[Backend]) -> bool {
    protocol == Protocol::Sctp && backends.iter().any(|backend| backend.port != port)
}

/// Returns a warning if kube-vip must leave this load balancer's port to kube-proxy. That is so for SCTP with a target
/// port that differs from the port.
pub(super) fn unsupported(balancer: &LoadBalancer) -> Option<ServiceCondition> {
    let LoadBalancer { protocol, port, backends, .. } = balancer;
    if !remaps_sctp(*protocol, *port, backends) {
        return None;
    }

    let why = "SCTP is balanced only if port and targetPort are equal";
    let text = format!("port {port} is left to kube-proxy: {why}");
    Some(ServiceCondition::new(ServiceCondition::DELEGATED, text))
}

/// Returns the backends of a Service port, from its EndpointSlices.
///
/// For UDP, unready endpoints are included while their address family has no serving one, so that existing flows stay
/// on them, as in kube-proxy. TCP connections continue even if their backend is no longer listed.
pub(super) fn backends(port: &Port, slices: &[Arc<Slice>]) -> Arc<[Backend]> {
    let serving = serving_backends(port, slices);
    if port.protocol != "UDP" {
        return serving;
    }

    let mut backend_lists = Vec::new();
    for unready in slices.iter().filter_map(|slice| slice.unready(port)) {
        if !has_family_of_slice(&serving, &unready) {
            backend_lists.push(unready);
        }
    }
    if backend_lists.is_empty() {
        return serving;
    }

    backend_lists.push(serving);
    merged(&backend_lists)
}

/// Whether one of `backends` has the address family of `slice_backends`, which all come from one EndpointSlice. A slice
/// has only one family, so its first backend stands for all.
fn has_family_of_slice(backends: &[Backend], slice_backends: &[Backend]) -> bool {
    backends.iter().any(|backend| backend.address.is_ipv4() == slice_backends[0].address.is_ipv4())
}

/// Returns the ready and terminating endpoints of a port as backends. As in kube-proxy, terminating ones keep their
/// connections, but have weight 0 unless their address family has no ready endpoint.
fn serving_backends(port: &Port, slices: &[Arc<Slice>]) -> Arc<[Backend]> {
    let by_slice: Vec<Arc<[Backend]>> = slices.iter().filter_map(|slice| slice.of(port)).collect();
    let backends = match &by_slice[..] {
        [only] => Arc::clone(only),
        _ => merged(&by_slice),
    };

    // Ready backends already have weight 1, and terminating ones 0. Usually that is right, and the list needs no copy.
    let families = ReadyFamilies::new(&backends);
    if backends.iter().all(|backend| families.takes_connections(backend) == is_ready(backend)) {
        return backends;
    }

    backends
        .iter()
        .map(|backend| {
            let weight = if families.takes_connections(backend) { 1 } else { 0 };
            Backend { weight, ..*backend }
        })
        .collect()
}

fn is_ready(backend: &Backend) -> bool {
    backend.weight > 0
}

/// The address families that have a ready endpoint.
struct ReadyFamilies {
    has_ready_ipv4: bool,
    has_ready_ipv6: bool,
}

impl ReadyFamilies {
    fn new(backends: &[Backend]) -> Self {
        Self {
            has_ready_ipv4: backends
                .iter()
                .any(|backend| is_ready(backend) && backend.address.is_ipv4()),
            has_ready_ipv6: backends
                .iter()
                .any(|backend| is_ready(backend) && backend.address.is_ipv6()),
        }
    }

    /// Whether `backend` gets new connections. As in kube-proxy, a terminating one does so only as a last resort, if
    /// its address family has no ready backend.
    fn takes_connections(&self, backend: &Backend) -> bool {
        let family_has_ready =
            if backend.address.is_ipv4() { self.has_ready_ipv4 } else { self.has_ready_ipv6 };
        is_ready(backend) || !family_has_ready
    }
}

/// Merges the backends of several slices. An endpoint may briefly be in two; the ready entry wins.
fn merged(by_slice: &[Arc<[Backend]>]) -> Arc<[Backend]> {
    let mut by_address = BTreeMap::new();
    for backend in by_slice.iter().flat_map(|backends| backends.iter()) {
        let known = by_address.entry((backend.address, backend.port)).or_insert(*backend);
        if is_ready(backend) {
            *known = *backend;
        }
    }
    by_address.into_values().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::resolve;

    #[test]
    fn a_valid_announce_only_annotation_overrides_the_setting() {
        for (setting, annotation, expected) in [
            ("false", None, false),
            ("true", None, true),
            ("false", Some("true"), true),
            ("true", Some("false"), false),
            ("false", Some("yes"), false),
            ("true", Some("yes"), true),
        ] {
            let variables = [("vip_arp", "1"), ("svc_enable", "1"), ("svc_announce_only", setting)];
            let variables = variables.iter().map(|(name, it)| ((*name).into(), (*it).into()));
            let manager = resolve(&Vec::new(), &variables.collect(), None).manager().unwrap();
            let annotations = annotation.map(|it| ("announce-only", it)).into_iter().collect();
            let service = Service { annotations, ..Service::default() };
            let found = is_announce_only(&manager.services.unwrap(), &service);
            assert_eq!(found, expected, "{setting} {annotation:?}");
        }
    }
}

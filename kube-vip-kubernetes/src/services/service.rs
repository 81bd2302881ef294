//! Converts a Service of type LoadBalancer into its cached form.

use std::net::IpAddr;
use std::time::Duration;

use kube::ResourceExt as _;

use super::{
    Annotations, Families, Ingress, IngressPort, Name, Port, Service, collect_exact, name_of,
};
use crate::Symbol;
use crate::cache::Cached;
use crate::client::MANAGER;
use crate::objects::{self, LoadBalancerIngress, Service as Object};

/// The prefix of all kube-vip annotations.
const PREFIX: &str = "kube-vip.io/";

/// The prefixes of MetalLB's annotations, in order of precedence.
pub(crate) const METALLB: [&str; 2] = ["metallb.io/", "metallb.universe.tf/"];

const SHARING_KEY: &str = "allow-shared-ip";

/// Annotations that Rust or Go kube-vip write, and that are therefore not reported as unknown.
const WRITTEN_BY_KUBE_VIP: [&str; 4] =
    ["active-endpoint", "active-endpoint-ipv6", "egress-nftables-table", "from-pool"];

/// The maximum number of unknown annotations reported per Service.
const MAX_UNKNOWN: usize = 4;

/// Converts an entry of `status.loadBalancer.ingress`; `None` if it has neither an IP address nor a
/// host name.
fn read_ingress(entry: &LoadBalancerIngress) -> Option<Ingress> {
    let host = entry.ip.as_ref().or(entry.hostname.as_ref())?;
    // Normalize IPv6 addresses, so that they compare as strings.
    let host = match host.parse::<IpAddr>() {
        Ok(address) => address.to_string(),
        Err(_) => host.clone(),
    };

    let ports = entry.ports.iter().filter_map(read_port);
    let ports = ports.map(|port| IngressPort { port: port.port, protocol: port.protocol });
    // `place` holds the IP address or host name.
    Some(Ingress { place: host.into(), ports: collect_exact(ports) })
}

/// Converts a port; `None` if its number is missing or out of range. The protocol defaults to TCP.
pub(super) fn read_port(port: &objects::Port) -> Option<Port> {
    let number = u16::try_from(port.port?).ok().filter(|number| *number > 0)?;
    // `Symbol::heard` interns the protocol, and interned strings are never freed. A status may have any text as its
    // protocol, so a quota applies. Once that is used up, a new protocol becomes empty.
    let protocol = port.protocol.as_deref().unwrap_or("TCP");
    Some(Port {
        name: port.name.as_deref().unwrap_or_default().into(),
        protocol: Symbol::heard(protocol, /* namespace */ "").unwrap_or_default(),
        port: number,
    })
}

impl Cached for Service {
    type Object = Object;
    type Name = Name;

    fn name(object: &Object) -> Name {
        name_of(object)
    }

    /// Extracts the fields that kube-vip uses from a Service; `None` unless it is of type
    /// LoadBalancer.
    fn read(object: &Object) -> Option<Self> {
        let Object { spec, status, .. } = object;
        if spec.kind != "LoadBalancer" {
            return None;
        }

        let has_family = |name| spec.ip_families.iter().any(|family| family == name);
        let policy = spec.external_traffic_policy.as_deref();

        // Two facts are stored as extra annotations: which other controller has written the status, and which
        // feature of Cilium's Service proxy the Service uses.
        let manager = status_manager(object).map(|name| (Annotations::STATUS_MANAGER, name));
        let feature = cilium_feature(object).map(|key| (Annotations::PROXY_FEATURE, key));
        let sharing = sharing_key(object).map(|key| (SHARING_KEY, key));

        Some(Self {
            selector: spec.selector.clone().into_iter().collect(),
            uid: object.uid().unwrap_or_default().into(),
            created: object.metadata.creation_timestamp.clone(),
            annotations: annotations(object).chain(manager).chain(feature).chain(sharing).collect(),
            // The names of kube-vip annotations that are not recognised.
            unknown: unknown_annotations(object).take(MAX_UNKNOWN).map(Into::into).collect(),
            class: spec.load_balancer_class.clone(),
            address: spec.load_balancer_ip.clone().filter(|text| !text.is_empty()),
            ingress: collect_exact(status.load_balancer.ingress.iter().filter_map(read_ingress)),
            // `Symbol::heard` interns the text. Interned strings are never freed, so it fails beyond a quota.
            policy: policy
                .and_then(|policy| Symbol::heard(policy, /* namespace */ ""))
                .unwrap_or_default(),
            client_affinity: client_affinity(spec),
            source_ranges: spec.load_balancer_source_ranges.clone(),
            ports: collect_exact(spec.ports.iter().filter_map(read_port)),
            families: Families { ipv4: has_family("IPv4"), ipv6: has_family("IPv6") },
        })
    }
}

/// The annotation `allow-shared-ip`, under kube-vip's prefix or else MetalLB's.
pub(crate) fn sharing_key(object: &Object) -> Option<&str> {
    let keys = [PREFIX].into_iter().chain(METALLB).map(|prefix| format!("{prefix}{SHARING_KEY}"));
    let texts = keys.filter_map(|key| object.annotations().get(&key));
    texts.map(|text| text.trim()).find(|text| !text.is_empty())
}

/// The names, without [`PREFIX`], and the values of kube-vip's annotations.
fn annotations(object: &Object) -> impl Iterator<Item = (&str, &str)> {
    let all = object.annotations().iter();
    all.filter_map(|(key, text)| Some((key.strip_prefix(PREFIX)?, text.as_str())))
}

/// The names, without [`PREFIX`], of the annotations that have that prefix but mean nothing to kube-vip.
fn unknown_annotations(object: &Object) -> impl Iterator<Item = &str> {
    let names = annotations(object).map(|(name, _)| name);
    // `NAMES` are the annotations that kube-vip reads.
    names.filter(|name| !Annotations::NAMES.contains(name) && !WRITTEN_BY_KUBE_VIP.contains(name))
}

/// Returns the key of the first annotation that turns on a feature of Cilium's service proxy. kube-vip lacks these
/// features, so it must leave such a Service to Cilium.
fn cilium_feature(object: &Object) -> Option<&'static str> {
    const FEATURES: [(&str, &str); 3] = [
        ("service.cilium.io/src-ranges-policy", "deny"),
        ("service.cilium.io/global", "true"),
        ("service.cilium.io/lb-l7", "enabled"),
    ];

    for (key, value) in FEATURES {
        if object.annotations().get(key).is_some_and(|text| text.eq_ignore_ascii_case(value)) {
            return Some(key);
        }
    }
    None
}

/// The field manager that has written the Service's load balancer status, or `metallb` if that was MetalLB. `None` if
/// the status is empty, or the manager is unknown or kube-vip's own [`MANAGER`].
fn status_manager(object: &Object) -> Option<&str> {
    // Deserialization keeps only the entry of `managedFields` that owns the status.
    let manager = object.managed_fields().first().and_then(|entry| entry.manager.as_deref());
    if object.status.load_balancer.ingress.is_empty() || manager == Some(MANAGER) {
        return None;
    }

    // MetalLB's field manager is just `controller`, after its executable, so it is recognised by its annotation.
    let is_from_metallb = object
        .annotations()
        .keys()
        .any(|key| key.starts_with("metallb.") && key.ends_with("/ip-allocated-from-pool"));
    if is_from_metallb && manager.is_none_or(|name| name == "controller") {
        return Some("metallb");
    }
    manager
}

/// The session affinity timeout, with the API server's default of three hours.
fn client_affinity(spec: &objects::ServiceSpec) -> Option<Duration> {
    const DEFAULT_SECONDS: u64 = 10800;

    if spec.session_affinity.as_deref() != Some("ClientIP") {
        return None;
    }
    let seconds = spec.session_affinity_config.client_ip.timeout_seconds;
    let seconds = seconds.and_then(|seconds| seconds.try_into().ok()).unwrap_or(DEFAULT_SECONDS);
    Some(Duration::from_secs(seconds))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn other_service_types_are_ignored() {
        let read = |object| Service::read(&serde_json::from_value(object).unwrap());
        let mut object = json!({
            "metadata": { "name": "web", "namespace": "shop", "uid": "1-2", "annotations": {
                "kube-vip.io/loadbalancerIPs": "10.0.0.9", "other": "x",
                "kube-vip.io/loadBalancerIPs": "10.0.0.8", "kube-vip.io/from-pool": "x",
            } },
            "spec": {
                "type": "LoadBalancer",
                "loadBalancerIP": "",
                "externalTrafficPolicy": "Local",
                "ports": [{ "port": 80, "protocol": "TCP" }, { "name": "dns", "port": 53, "protocol": "UDP" }],
            },
            "status": { "loadBalancer": { "ingress": [
                { "ip": "fd00:0::9", "ports": [{ "port": 80, "protocol": "TCP" }] },
                { "hostname": "web.example" },
                {},
            ] } },
        });
        let port = |name: &str, protocol: &str, port| Port {
            name: name.into(),
            protocol: protocol.into(),
            port,
        };
        let web = IngressPort { port: 80, protocol: "TCP".into() };
        let expected = Service {
            uid: "1-2".into(),
            annotations: [("loadbalancerIPs", "10.0.0.9")].into(),
            unknown: ["loadBalancerIPs".into()].into(),
            ingress: vec![
                Ingress { place: "fd00::9".into(), ports: vec![web] },
                Ingress { place: "web.example".into(), ports: Vec::new() },
            ],
            policy: "Local".into(),
            ports: vec![port("", "TCP", 80), port("dns", "UDP", 53)],
            ..Service::default()
        };
        assert_eq!(read(object.clone()), Some(expected));
        object["spec"]["type"] = "ClusterIP".into();
        assert_eq!(read(object), None);
    }
}

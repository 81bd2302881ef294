//! Converts an EndpointSlice into backends.

use std::cmp::Reverse;
use std::collections::HashSet;
use std::net::IpAddr;
use std::sync::Arc;

use anyhow::{Context, Result, anyhow};
use kube::ResourceExt as _;
use serde::{Deserialize, Serialize};

use super::service::read_port;
use super::{Backend, Port, collect_exact};
use crate::Symbol;
use crate::objects::{self, EndpointConditions, EndpointSlice};
use crate::saved::format;

/// Marks the names of slices that were converted from Endpoints. No API object has capitals in its name.
pub(super) const CONVERTED_INFIX: &str = "-Endpoints";

/// The cached form of an EndpointSlice.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct Slice {
    pub name: Box<str>,
    /// The target ports, sorted by name and protocol.
    pub ports: Vec<Port>,
    /// The backends of the first port, sorted by address. Shared with readers, since there may be thousands.
    /// If no endpoint serves, it holds the [unready](Self::unready) ones, with port and weight 0.
    #[serde(with = "format::backends")]
    pub backends: Arc<[Backend]>,
    /// Why part of the object was dropped, if any was.
    pub lacks: Option<Omission>,
}

/// Why a slice is not fully cached.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub enum Omission {
    /// The Service does not use the dropped ports. Holds a digest of its ports, or `None` if there is no Service of
    /// type LoadBalancer.
    Unasked(Option<u64>),
    /// The limit per namespace or per Service was reached.
    Room,
    /// The slice is invalid, for this reason.
    Sense(Box<str>),
}

impl Slice {
    /// Converts an EndpointSlice into its cached form. An invalid one becomes an empty slice. Its `lacks` is then
    /// `Omission::Sense`, which means "invalid" and carries the error message.
    pub(super) fn read(object: &EndpointSlice) -> Self {
        let name = object.name_any().into();
        match ports_and_backends(object) {
            Ok((ports, backends)) => Self { name, ports, backends, lacks: None },
            Err(error) => {
                let omission = Omission::Sense(error.to_string().into());
                Self { name, lacks: Some(omission), ..Self::default() }
            }
        }
    }

    /// Whether the slice has a port, and a backend that is ready or still serves while it terminates.
    pub fn serves(&self) -> bool {
        !self.ports.is_empty() && !self.backends.is_empty() && !self.is_unready()
    }

    /// Whether the slice has a serving endpoint, but none of its Service's ports.
    pub fn lacks_service_ports(&self) -> bool {
        self.ports.is_empty() && !self.backends.is_empty() && !self.is_unready()
    }

    /// Whether this stems from an Endpoints object, which has only the first IP family of a Service.
    pub fn is_converted(&self) -> bool {
        self.name.contains(CONVERTED_INFIX)
    }

    /// Whether the slice has endpoints, but none that serves. Unready backends are stored only in that case, so testing
    /// one is enough.
    fn is_unready(&self) -> bool {
        self.backends.first().is_some_and(Backend::is_unready)
    }

    /// The endpoints of a Service port, with weight 0, if none of them serves.
    pub fn unready(&self, port: &Port) -> Option<Arc<[Backend]>> {
        let port = self.find(port)?.port;
        self.is_unready().then(|| with_port(port, &self.backends))
    }

    /// Whether the slice covers this Service port.
    pub fn has(&self, port: &Port) -> bool {
        self.find(port).is_some()
    }

    fn find(&self, port: &Port) -> Option<&Port> {
        let place = self.ports.binary_search_by(|known| key(known).cmp(&key(port))).ok()?;
        self.ports.get(place)
    }

    /// Returns the slice's serving backends for one port of the Service. Each backend has the matching target port. The
    /// list is empty if no endpoint serves. Returns `None` if the slice does not have the port.
    pub fn of(&self, port: &Port) -> Option<Arc<[Backend]>> {
        let target_port = self.find(port)?.port;
        if self.is_unready() {
            return Some(Arc::default());
        }

        // The stored backends have the slice's first target port. If that is the right one, the list needs no copy.
        if self.backends.first().is_none_or(|backend| backend.port == target_port) {
            return Some(Arc::clone(&self.backends));
        }
        Some(with_port(target_port, &self.backends))
    }

    /// The slice's size, as counted against the namespace limit.
    pub(super) fn size(&self) -> usize {
        self.ports.len() + self.backends.len()
    }

    /// Returns an empty slice of the same name, which records the `reason` why the content was dropped.
    pub(super) fn placeholder(&self, reason: Omission) -> Self {
        Self { name: self.name.clone(), lacks: Some(reason), ..Self::default() }
    }

    /// Drops the slice's ports that match none of `service_ports` by name and protocol. Returns true if there was
    /// nothing to drop.
    pub(super) fn retain_ports(&mut self, service_ports: &[Port]) -> bool {
        let used_keys: HashSet<_> = service_ports.iter().map(key).collect();
        if self.ports.iter().all(|port| used_keys.contains(&key(port))) {
            return true;
        }

        self.ports.retain(|port| used_keys.contains(&key(port)));
        self.ports.shrink_to_fit();

        // The backends are stored with the slice's first target port, which may just have been dropped. Give them the
        // new first one.
        self.backends = match self.ports.first() {
            // Unready backends have port 0 as their marker, so leave them unchanged.
            Some(_) if self.is_unready() => Arc::clone(&self.backends),
            Some(first) => with_port(first.port, &self.backends),
            // Keep one backend, so that `lacks_service_ports` can tell that the slice has endpoints.
            None => self.backends.iter().take(1).copied().collect(),
        };
        false
    }
}

/// Identifies a port within a Service.
fn key(port: &Port) -> (&str, &'static str) {
    (&port.name, port.protocol.as_str())
}

fn with_port(port: u16, backends: &[Backend]) -> Arc<[Backend]> {
    backends.iter().map(|backend| Backend { port, ..*backend }).collect()
}

/// Parses the slice's ports and backends. An invalid port or address is an error.
///
/// The backends are stored only once, with the first port. [`Slice::of`] makes a copy for any other port.
fn ports_and_backends(object: &EndpointSlice) -> Result<(Vec<Port>, Arc<[Backend]>)> {
    let ports = read_ports(object)?;
    let first_port = ports.first().map_or(0, |port| port.port);
    let backends = read_backends(object, first_port)?;
    Ok((ports, backends))
}

/// Parses the slice's ports, sorted by name and protocol. An invalid port number is an error.
fn read_ports(object: &EndpointSlice) -> Result<Vec<Port>> {
    let mut ports = Vec::new();
    for port in object.ports.iter().flatten() {
        // A port without a number means "all ports", which matches no Service port.
        let Some(number) = port.port else { continue };
        ports.push(read_port(port).with_context(|| format!("invalid port {number}"))?);
    }

    ports.sort_unstable_by(|one, other| key(one).cmp(&key(other)));
    Ok(collect_exact(ports.into_iter()))
}

/// Parses the slice's endpoints into backends on `port`, sorted by address and without duplicates. Unready ones are
/// kept only if no endpoint serves. An invalid address is an error.
fn read_backends(object: &EndpointSlice, port: u16) -> Result<Arc<[Backend]>> {
    let namespace = object.metadata.namespace.as_deref().unwrap_or_default();
    let mut backends = Vec::new();
    for endpoint in object.endpoints.iter().flatten() {
        if let Some(backend) = read_backend(endpoint, port, namespace)? {
            backends.push(backend);
        }
    }

    let has_serving_backend = !backends.iter().all(Backend::is_unready);
    if has_serving_backend {
        backends.retain(|backend| !backend.is_unready());
    }

    // For a duplicate address, prefer the ready entry, which has the higher weight.
    backends.sort_by_key(|backend| (backend.address, Reverse(backend.weight)));
    backends.dedup_by_key(|backend| backend.address);
    Ok(backends.into())
}

/// Converts an endpoint into a backend; `None` if it has no address.
///
/// A ready endpoint gets weight 1, and all others get weight 0. One that is neither ready nor draining also gets port
/// 0, which marks it as not serving. Only the first address is used (k8s.io/api/discovery/v1, `Endpoint.Addresses`).
fn read_backend(
    endpoint: &objects::Endpoint,
    port: u16,
    namespace: &str,
) -> Result<Option<Backend>> {
    let Some(text) = endpoint.addresses.first() else { return Ok(None) };
    let address: IpAddr = text.parse().map_err(|_| anyhow!("invalid IP address {text:?}"))?;
    // Unwrap IPv4-mapped IPv6 addresses.
    let address = address.to_canonical();

    let EndpointConditions { ready, serving, terminating } = endpoint.conditions;
    let is_ready = ready.unwrap_or(true);
    let is_draining = !is_ready && serving == Some(true) && terminating == Some(true);
    let port = if is_ready || is_draining { port } else { 0 };

    // Intern the Node's name. That fails if the name is new and the namespace has used up its quota of interned
    // strings. The endpoint then counts as being on no Node.
    let node = endpoint.node_name.as_deref().and_then(|name| Symbol::heard(name, namespace));
    Ok(Some(Backend { address, port, weight: u16::from(is_ready), node }))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn read(ports: &serde_json::Value, endpoints: &[(&str, serde_json::Value)]) -> Slice {
        let endpoints = endpoints.iter().map(|(address, conditions)| {
            json!({ "addresses": [address], "nodeName": "n1", "conditions": conditions })
        });
        let slice = json!({
            "metadata": { "name": "web-x", "labels": {} },
            "addressType": "IPv4",
            "ports": ports,
            "endpoints": endpoints.collect::<Vec<_>>(),
        });
        Slice::read(&serde_json::from_value(slice).unwrap())
    }

    fn conditions(ready: bool, serving: bool, terminating: bool) -> serde_json::Value {
        json!({ "ready": ready, "serving": serving, "terminating": terminating })
    }

    fn port(name: &str) -> Port {
        Port { name: name.into(), protocol: "TCP".into(), port: 1 }
    }

    fn shown(slice: &Slice, name: &str) -> Option<Vec<String>> {
        let backends = slice.of(&port(name))?;
        let shown = |it: &Backend| format!("{}:{}*{}", it.address, it.port, it.weight);
        Some(backends.iter().map(shown).collect())
    }

    #[test]
    fn a_terminating_endpoint_keeps_its_connections() {
        for (conditions, expected) in [
            (json!({}), Some(1)),
            (conditions(true, true, false), Some(1)),
            (conditions(false, true, true), Some(0)),
            (conditions(false, false, true), None),
            (conditions(false, false, false), None),
            // With `publishNotReadyAddresses`, terminating endpoints are marked ready.
            (conditions(true, true, true), Some(1)),
        ] {
            let ports = json!([{ "name": "", "port": 8080, "protocol": "TCP" }, { "name": "any" }]);
            let slice = read(&ports, &[("10.244.1.2", conditions.clone())]);
            assert_eq!((&*slice.name, slice.ports.len()), ("web-x", 1));
            let backends = slice.of(&port("")).unwrap();
            assert_eq!(backends.first().map(|it| it.weight), expected, "{conditions}");
            assert_eq!(slice.serves(), expected.is_some());
            assert_eq!(slice.unready(&port("")).is_some(), expected.is_none());
        }
    }

    #[test]
    fn endpoints_are_sorted_and_deduplicated_per_port() {
        let ports = json!([{ "name": "b", "port": 443 }, { "name": "a", "port": 80 }]);
        let ends = conditions(false, true, true);
        let pods = [("10.1.1.9", json!({})), ("10.1.1.2", ends), ("10.1.1.2", json!({}))];
        let mut slice = read(&ports, &pods);
        let all = |port| ["10.1.1.2", "10.1.1.9"].map(|it| format!("{it}:{port}*1")).to_vec();
        assert_eq!(
            ["a", "b", "c"].map(|it| shown(&slice, it)),
            [Some(all(80)), Some(all(443)), None]
        );
        assert!(slice.retain_ports(&["a", "b", "c"].map(port)));
        assert!(!slice.retain_ports(&["b", "c"].map(port)));
        assert_eq!(["a", "b"].map(|it| shown(&slice, it)), [None, Some(all(443))]);
        assert!(!slice.retain_ports(&[]));
        assert_eq!((slice.serves(), slice.size()), (false, 1));
        assert!(slice.lacks_service_ports());
    }

    #[test]
    fn invalid_slices_name_the_cause() {
        let pod = [("10.1.1.2", json!({}))];
        let ports =
            |number: i64| json!([{ "name": "a", "port": 80 }, { "name": "b", "port": number }]);
        for number in [i64::from(i32::MIN), -1, 0, 65_536, 70_000, i64::from(i32::MAX)] {
            let slice = read(&ports(number), &pod);
            let why = Omission::Sense(format!("invalid port {number}").into());
            assert_eq!((slice.lacks, slice.ports.len()), (Some(why), 0));
        }
        assert_eq!(read(&ports(65_535), &pod).lacks, None);
        for address in ["", "010.1.1.2", "web.example", "10.1.1.2/32"] {
            let slice = read(&ports(81), &[pod[0].clone(), (address, json!({}))]);
            let why = Omission::Sense(format!("invalid IP address {address:?}").into());
            assert_eq!((slice.serves(), slice.lacks), (false, Some(why)));
        }
        assert!(!read(&json!(null), &pod).serves());
    }
}

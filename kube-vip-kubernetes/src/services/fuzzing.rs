//! Builds the cluster caches from JSON objects, for fuzzing.

use std::collections::BTreeSet;
use std::sync::Arc;

use kube::ResourceExt as _;
use serde::de::DeserializeOwned;
use serde_json::from_slice;

use super::slices::{self, SliceWithService};
use super::{Name, Service, Services, Slices, name_of};
use crate::cache::{Cache, Cached};
use crate::nodes::{Node, Nodes};
use crate::objects::EndpointSlice;

/// The caches that the objects are applied to.
#[derive(Default)]
pub struct Cluster {
    pub nodes: Nodes,
    /// Services of type LoadBalancer.
    pub services: Services,
    pub slices: Slices,
}

#[derive(serde::Deserialize)]
struct Kind {
    kind: String,
}

impl Cluster {
    /// Applies a Node, Service or EndpointSlice in JSON to its cache, as a watch would, and returns whether the cache
    /// has changed. Objects that the API server would reject are ignored.
    pub fn hear(&mut self, json: &[u8]) -> bool {
        match from_slice(json).map(|Kind { kind }| kind).as_deref() {
            Ok("Node") => set::<Node, _>(&mut self.nodes, read(json)),
            Ok("Service") => {
                // `Service::read` returns `None` for other types than LoadBalancer, which need no validation here.
                let service = read(json).filter(|object| {
                    Service::read(object).is_none_or(|service| is_valid(&service))
                });
                set::<Arc<Service>, _>(&mut self.services, service)
            }
            Ok("EndpointSlice") => {
                let mut slice: Option<EndpointSlice> = read(json);
                // Attach the slice's Service, as the real watch does. The cache keeps only the ports that the Service
                // uses.
                if let Some(slice) = &mut slice
                    && let Some(name) = slices::service(slice)
                {
                    let name = Name { name: name.into(), ..name_of(slice) };
                    slice.service = self.services.get(&name).cloned();
                }
                set::<SliceWithService, _>(&mut self.slices, slice)
            }
            _ => false,
        }
    }
}

/// Mirrors API validation: a Service needs at least one port, and no duplicates.
fn is_valid(service: &Service) -> bool {
    let names: BTreeSet<_> = service.ports.iter().map(|port| &port.name).collect();
    let ports: BTreeSet<_> = service.ports.iter().map(|port| (port.protocol, port.port)).collect();
    let count = service.ports.len();
    count > 0 && names.len() == count && ports.len() == count
}

/// Decodes an object; `None` if its names would fail API validation.
fn read<O: kube::Resource + DeserializeOwned>(object: &[u8]) -> Option<O> {
    let object: O = from_slice(object).ok()?;
    if !object.annotations().keys().all(|key| key.bytes().all(|byte| byte.is_ascii_graphic())) {
        return None;
    }

    let has_names = is_valid_name(&object.name_any())
        && object.namespace().is_none_or(|namespace| is_valid_name(&namespace));
    has_names.then_some(object)
}

/// Whether `name` is a valid object name: at most 63 characters, in groups of lowercase letters and
/// digits that are separated by `-` or `.`.
fn is_valid_name(name: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    let mut parts = name.split(['-', '.']);
    name.len() < 64 && parts.all(|part| !part.is_empty() && part.chars().all(is_allowed))
}

fn set<K: Cached, S: Cache<K>>(cache: &mut S, object: Option<K::Object>) -> bool {
    object.is_some_and(|object| cache.set(K::name(&object), K::read(&object)))
}

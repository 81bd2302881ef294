//! The cluster as the API tells of it, object by object.

use std::collections::BTreeSet;
use std::sync::Arc;

use kube::ResourceExt as _;
use serde::de::DeserializeOwned;
use serde_json::from_slice;

use super::slices::{self, Labelled};
use super::{Name, Service, Services, Slices};
use crate::cache::{Kept, Shelf};
use crate::nodes::{Node, Nodes};
use crate::objects::EndpointSlice;

/// What has been heard.
#[derive(Default)]
pub struct Cluster {
    /// All nodes.
    pub nodes: Nodes,
    /// Services of type LoadBalancer.
    pub services: Services,
    /// Who serves them.
    pub slices: Slices,
}

#[derive(serde::Deserialize)]
struct Kind {
    kind: String,
}

impl Cluster {
    /// Takes up an object as it is now. Says whether anything has changed.
    pub fn hear(&mut self, object: &[u8]) -> bool {
        match from_slice(object).map(|Kind { kind }| kind).as_deref() {
            Ok("Node") => set::<Node, _>(&mut self.nodes, read(object)),
            Ok("Service") => {
                let service =
                    read(object).filter(|it| Service::read(it).is_none_or(|it| is_whole(&it)));
                set::<Arc<Service>, _>(&mut self.services, service)
            }
            Ok("EndpointSlice") => {
                let mut slice: Option<EndpointSlice> = read(object);
                if let Some(slice) = &mut slice
                    && let Some(name) = slices::service(slice)
                {
                    let name = Name { name: name.into(), ..Name::of(slice) };
                    slice.service = self.services.get(&name).cloned();
                }
                set::<Labelled, _>(&mut self.slices, slice)
            }
            _ => false,
        }
    }
}

/// The API server lets no Service through without ports, or with one that is there twice.
fn is_whole(service: &Service) -> bool {
    let names: BTreeSet<_> = service.ports.iter().map(|it| &it.name).collect();
    let ports: BTreeSet<_> = service.ports.iter().map(|it| (it.protocol, it.port)).collect();
    let count = service.ports.len();
    count > 0 && names.len() == count && ports.len() == count
}

/// An object whose names the API server would let through.
fn read<O: kube::Resource + DeserializeOwned>(object: &[u8]) -> Option<O> {
    let object: O = from_slice(object).ok()?;
    if !object.annotations().keys().all(|key| key.bytes().all(|byte| byte.is_ascii_graphic())) {
        return None;
    }
    let is_known = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    let is_name = |name: &str| {
        let mut parts = name.split(['-', '.']);
        name.len() < 64 && parts.all(|part| !part.is_empty() && part.chars().all(is_known))
    };
    let has_names = is_name(&object.name_any()) && object.namespace().is_none_or(|it| is_name(&it));
    has_names.then_some(object)
}

fn set<K: Kept, S: Shelf<K>>(shelf: &mut S, object: Option<K::Object>) -> bool {
    object.is_some_and(|object| shelf.set(K::name(&object), K::read(&object)))
}

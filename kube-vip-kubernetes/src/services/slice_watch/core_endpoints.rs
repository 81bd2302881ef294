//! Converts Endpoints objects into EndpointSlices.

use std::collections::HashMap;

use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::runtime::watcher::Event;
use serde::Deserialize;

use crate::metadata::{self, or_default};
use crate::objects::{Endpoint, EndpointAddress, EndpointConditions, EndpointSlice, Port};
use crate::services::endpoints::CONVERTED_INFIX;
use crate::services::slices::SERVICE;
use crate::services::{Name, name_of};

/// Unlike [`crate::objects::Endpoints`], this includes the unready addresses.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Endpoints {
    #[serde(deserialize_with = "metadata::read")]
    metadata: ObjectMeta,
    #[serde(deserialize_with = "or_default")]
    subsets: Vec<Subset>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Subset {
    #[serde(deserialize_with = "or_default")]
    addresses: Vec<EndpointAddress>,
    #[serde(deserialize_with = "or_default")]
    not_ready_addresses: Vec<EndpointAddress>,
    #[serde(deserialize_with = "or_default")]
    ports: Vec<Port>,
}

impl k8s_openapi::Resource for Endpoints {
    const API_VERSION: &'static str = "v1";
    const GROUP: &'static str = "";
    const KIND: &'static str = "Endpoints";
    const VERSION: &'static str = "v1";
    const URL_PATH_SEGMENT: &'static str = "endpoints";
    type Scope = NamespaceResourceScope;
}

impl k8s_openapi::Metadata for Endpoints {
    type Ty = ObjectMeta;

    fn metadata(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn metadata_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

impl Endpoints {
    /// Converts this object into one EndpointSlice for each subset and IP family that has addresses.
    pub(super) fn into_slices(self) -> Vec<EndpointSlice> {
        let service = name_of(&self);

        let mut slices = Vec::new();
        for Subset { addresses, not_ready_addresses, ports } in self.subsets {
            let ready =
                addresses.into_iter().map(|address| endpoint(address, /* is_ready */ true));
            let unready = not_ready_addresses
                .into_iter()
                .map(|address| endpoint(address, /* is_ready */ false));
            let (ipv6, ipv4): (Vec<_>, Vec<_>) = ready.chain(unready).partition(is_ipv6);

            for endpoints in [ipv4, ipv6] {
                if endpoints.is_empty() {
                    continue;
                }
                let mut slice = empty_slice(&service, slices.len());
                slice.endpoints = Some(endpoints);
                slice.ports = Some(ports.clone());
                slices.push(slice);
            }
        }
        slices
    }
}

fn endpoint(address: EndpointAddress, is_ready: bool) -> Endpoint {
    Endpoint {
        addresses: vec![address.ip],
        conditions: EndpointConditions { ready: Some(is_ready), ..EndpointConditions::default() },
        node_name: address.node_name,
    }
}

fn is_ipv6(endpoint: &Endpoint) -> bool {
    endpoint.addresses.iter().any(|address| address.contains(':'))
}

/// An EndpointSlice without endpoints or ports, named as the `index`-th slice converted from the
/// Service's Endpoints.
fn empty_slice(service: &Name, index: usize) -> EndpointSlice {
    let metadata = ObjectMeta {
        name: Some(format!("{}{CONVERTED_INFIX}{index}", service.name)),
        namespace: Some(service.namespace.to_string()),
        labels: Some([(SERVICE.to_owned(), service.name.to_string())].into()),
        ..ObjectMeta::default()
    };
    EndpointSlice { metadata, ..EndpointSlice::default() }
}

/// Converts the events of one watch.
#[derive(Default)]
pub(super) struct Converter {
    /// The number of slices of each Service, so that those of a vanished subset can be deleted.
    counts: HashMap<Name, usize>,
}

impl Converter {
    /// Translates a watch event for an Endpoints object into the equivalent events for
    /// EndpointSlices.
    pub(super) fn convert(&mut self, event: Event<Endpoints>) -> Vec<Event<EndpointSlice>> {
        match event {
            Event::Init => {
                self.counts.clear();
                vec![Event::Init]
            }
            Event::InitApply(object) => self.replace(object, Event::InitApply),
            Event::InitDone => vec![Event::InitDone],
            Event::Apply(object) => self.replace(object, Event::Apply),
            Event::Delete(object) => {
                // Without subsets, all of its previous slices are deleted.
                self.replace(Endpoints { subsets: Vec::new(), ..object }, Event::Apply)
            }
        }
    }

    /// Converts an Endpoints object into slices, and those into events with `to_event`.
    ///
    /// Each slice is named after its index. If the object's previous version had more slices, deletion events for the
    /// surplus ones follow. `self.counts` remembers how many each object has.
    fn replace(
        &mut self,
        object: Endpoints,
        to_event: fn(EndpointSlice) -> Event<EndpointSlice>,
    ) -> Vec<Event<EndpointSlice>> {
        let service = name_of(&object);
        let mut events: Vec<_> = object.into_slices().into_iter().map(to_event).collect();
        let count = events.len();

        let previous_count = self.counts.remove(&service).unwrap_or_default();
        events.extend(
            (count..previous_count).map(|index| Event::Delete(empty_slice(&service, index))),
        );

        if count > 0 {
            self.counts.insert(service, count);
        }
        events
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::cache::Reflector;
    use crate::services::Slices;
    use crate::services::slices::SliceWithService;

    fn object(subsets: &Value) -> Endpoints {
        let metadata = json!({ "name": "web", "namespace": "shop" });
        serde_json::from_value(json!({ "metadata": metadata, "subsets": subsets })).unwrap()
    }

    #[test]
    fn slices_follow_the_subsets_and_families_of_endpoints() {
        let mixed = json!({ "addresses": [{ "ip": "10.1.0.1" }, { "ip": "fd00::1" }] });
        let unready = json!({ "notReadyAddresses": [{ "ip": "10.1.0.2" }], "ports": null });
        let mut converter = Converter::default();
        let (mut reflector, slices) = Reflector::<Slices>::new("Endpoints");

        for (event, expected) in [
            (Event::Apply(object(&json!([mixed, unready]))), 3),
            (Event::Apply(object(&json!([unready]))), 1),
            (Event::Apply(object(&Value::Null)), 0),
            (Event::Apply(object(&json!([mixed]))), 2),
            (Event::Delete(object(&json!([unready]))), 0),
        ] {
            for event in converter.convert(event) {
                reflector.handle::<SliceWithService>(Ok(event));
            }
            assert_eq!(slices.borrow().as_ref().unwrap().iter().count(), expected);
        }
    }
}

//! The watches that kube-keepalived-vip's RBAC rules allow, which exclude EndpointSlices.

use std::collections::BTreeMap;
use std::net::IpAddr;

use kube::runtime::watcher::Config;
use kube::{Api, ResourceExt as _};
use tokio::sync::watch;

use super::service::read_port;
use super::{Name, Port, Slice, api, collect_exact, name_of};
use crate::cache::{self, Cached};
use crate::client::{Access, LazyClient};
use crate::{error, objects};

/// `None` until the first list.
pub type Watch<T> = watch::Receiver<Option<T>>;

/// A ConfigMap's data.
#[derive(Debug, PartialEq, Eq)]
pub struct Entries(pub BTreeMap<String, String>);

/// The ports of a Service of any type.
#[derive(Debug, PartialEq, Eq)]
pub struct Ports(pub Vec<Port>);

/// The ready addresses of an Endpoints object, with a slice for each subset.
#[derive(Debug, PartialEq, Eq)]
pub struct Subsets(pub Vec<Slice>);

/// A Node's first external IP, or else its first internal one.
#[derive(Debug, PartialEq, Eq)]
pub struct NodeAddress(pub IpAddr);

/// Where a Pod runs, and may run.
pub struct Placement {
    pub node: String,
    /// The Pod's `nodeSelector`, as a label selector.
    pub selector: String,
}

/// Watches the data of one ConfigMap. The inner option is `None` if it does not exist.
pub fn entries(server: Access, name: &Name) -> Watch<Option<Entries>> {
    cache::follow::<Entries, _>(
        server,
        "the ConfigMap",
        api(Some(&name.namespace)),
        cache::select_by_name(&name.name),
    )
}

pub fn ports(server: Access, namespace: Option<&str>) -> Watch<BTreeMap<Name, Ports>> {
    cache::follow::<Ports, _>(server, "Services", api(namespace), Config::default())
}

pub fn endpoints(server: Access, namespace: Option<&str>) -> Watch<BTreeMap<Name, Subsets>> {
    cache::follow::<Subsets, _>(server, "Endpoints", api(namespace), Config::default())
}

pub fn node_addresses(server: Access, selector: &str) -> Watch<BTreeMap<String, NodeAddress>> {
    cache::follow::<NodeAddress, _>(server, "nodes", Api::all, Config::default().labels(selector))
}

/// Reads which node a Pod runs on, and its `nodeSelector` as a label selector.
///
/// # Errors
///
/// The Pod could not be read, or is not scheduled.
pub async fn placement(server: Access, pod: &Name) -> Result<Placement, String> {
    let get = async {
        let client = LazyClient::new(server).client().await?;
        let pods: Api<objects::Pod> = Api::namespaced(client, &pod.namespace);
        pods.get(&pod.name).await
    };
    let spec = get.await.map_err(|error| error::of_request(&error))?.spec;

    let terms: Vec<String> =
        spec.node_selector.iter().map(|(key, value)| format!("{key}={value}")).collect();
    Ok(Placement { node: spec.node_name.ok_or("it has no nodeName")?, selector: terms.join(",") })
}

impl Cached for Entries {
    type Object = objects::ConfigMap;
    type Name = ();

    fn name(_: &Self::Object) {}

    fn read(object: &Self::Object) -> Option<Self> {
        Some(Self(object.data.clone()))
    }
}

impl Cached for Ports {
    type Object = objects::Service;
    type Name = Name;

    fn name(object: &Self::Object) -> Name {
        name_of(object)
    }

    fn read(object: &Self::Object) -> Option<Self> {
        Some(Self(collect_exact(object.spec.ports.iter().filter_map(read_port))))
    }
}

impl Cached for Subsets {
    type Object = objects::Endpoints;
    type Name = Name;

    fn name(object: &Self::Object) -> Name {
        name_of(object)
    }

    /// Converts each subset of an Endpoints object into a slice with its ready addresses.
    fn read(object: &Self::Object) -> Option<Self> {
        let subsets = object.subsets.iter().enumerate();
        let slices = subsets.map(|(index, subset)| subset_to_slice(object, index, subset));
        Some(Self(collect_exact(slices)))
    }
}

/// Converts the ports and ready addresses of a `subset` of the Endpoints `object` into a slice named `NAME-INDEX`.
fn subset_to_slice(
    object: &objects::Endpoints,
    index: usize,
    subset: &objects::EndpointSubset,
) -> Slice {
    let mut slice = objects::EndpointSlice {
        endpoints: Some(subset.addresses.iter().map(ready_endpoint).collect()),
        ports: Some(subset.ports.clone()),
        ..objects::EndpointSlice::default()
    };
    slice.metadata.name = Some(format!("{}-{index}", object.name_any()));
    slice.metadata.namespace = object.namespace();
    Slice::read(&slice)
}

fn ready_endpoint(address: &objects::EndpointAddress) -> objects::Endpoint {
    objects::Endpoint {
        addresses: vec![address.ip.clone()],
        node_name: address.node_name.clone(),
        ..objects::Endpoint::default()
    }
}

impl Cached for NodeAddress {
    type Object = objects::Node;
    type Name = String;

    fn name(object: &Self::Object) -> String {
        object.name_any()
    }

    fn read(object: &Self::Object) -> Option<Self> {
        let address =
            first_address(object, "ExternalIP").or_else(|| first_address(object, "InternalIP"));
        address.map(Self)
    }
}

fn first_address(node: &objects::Node, kind: &str) -> Option<IpAddr> {
    let mut entries = node.status.addresses.iter().filter(|entry| entry.kind == kind);
    entries.find_map(|entry| entry.address.parse().ok())
}

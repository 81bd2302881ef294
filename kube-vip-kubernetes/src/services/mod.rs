//! Watches Services of type LoadBalancer and their EndpointSlices, and writes their statuses.

mod cluster_ip;
mod endpoints;
mod estimate;
pub mod follow_pods;
#[cfg(feature = "testing")]
pub(crate) mod fuzzing;
pub mod keepalived_vip;
mod service;
mod slice_watch;
mod slices;
mod statuses;

use std::sync::Arc;

use futures_util::TryStreamExt as _;
/// A Kubernetes timestamp, with one-second resolution.
pub use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::runtime::watcher::{Config, Event};
use kube::{Api, Client, Resource, ResourceExt};
pub use kube_vip_types::services::{
    Annotations, Backend, Families, Ingress, IngressPort, Name, Port, Service, Services, Wanted,
    boolean,
};
use serde::de::DeserializeOwned;
use tokio::sync::watch;

pub use self::cluster_ip::api_cluster_ip;
pub use self::endpoints::{Omission, Slice};
pub use self::estimate::estimate_ports;
pub(crate) use self::service::{METALLB, sharing_key};
pub use self::slice_watch::follow_slices;
pub use self::slices::Slices;
pub use self::statuses::Statuses;
use crate::client::Access;
use crate::saved::{Spec, format};
use crate::{cache, objects};

pub(crate) fn name_of(object: &impl ResourceExt) -> Name {
    Name::new(object.meta().namespace.as_deref().unwrap_or_default(), &object.name_any())
}

/// Collects without spare capacity; `collect` alone may reserve at least four elements.
fn collect_exact<T>(all: impl Iterator<Item = T>) -> Vec<T> {
    let mut all: Vec<T> = all.collect();
    all.shrink_to_fit();
    all
}

/// Watches the Services of one or all namespaces. The value is `None` before the first list.
pub fn follow(server: Access, namespace: Option<&str>) -> watch::Receiver<Option<Services>> {
    follow_with(server, namespace, /* reads_load_balancer_ip */ true)
}

/// Watches the LoadBalancer Services of one or all namespaces, like [`follow`]. If `reads_load_balancer_ip` is
/// false, `spec.loadBalancerIP` is left out, because it is then only a request to the allocator.
pub fn follow_with(
    server: Access,
    namespace: Option<&str>,
    reads_load_balancer_ip: bool,
) -> watch::Receiver<Option<Services>> {
    // A start without the API server needs the saved copy of this cache. While that copy is in use, the API resource is
    // reported as stale.
    let saved_as =
        Spec::required(/* name on disk */ "services").of(/* API resource */ "services");
    let (reflector, receiver) =
        cache::Reflector::saved("Services", &server, saved_as, format::SERVICES);

    let events = cache::events(server, api(namespace), Config::default());
    let events = events.map_ok(move |event: Event<objects::Service>| {
        event.modify(|service| {
            if !reads_load_balancer_ip {
                service.spec.load_balancer_ip = None;
            }
        })
    });
    cache::reflect::<Arc<Service>, _>(reflector, events);
    receiver
}

/// Returns a function that makes an [`Api`] for one namespace, or for all if `namespace` is `None`.
pub(crate) fn api<K>(namespace: Option<&str>) -> impl Fn(Client) -> Api<K> + Send + Sync + use<K>
where
    K: Resource<DynamicType = (), Scope = k8s_openapi::NamespaceResourceScope> + DeserializeOwned,
{
    let namespace = namespace.map(str::to_owned);
    move |client| match &namespace {
        Some(namespace) => Api::namespaced(client, namespace),
        None => Api::all(client),
    }
}

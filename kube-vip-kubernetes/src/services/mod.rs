//! Watches Services of type LoadBalancer and their EndpointSlices, and writes their statuses.

mod cluster_ip;
mod endpoints;
#[cfg(feature = "testing")]
pub(crate) mod fuzzing;
pub mod keepalived_vip;
mod service;
mod slice_watch;
mod slices;
mod statuses;

use std::cell::RefCell;
use std::fmt;
use std::sync::Arc;

/// A Kubernetes timestamp, with one-second resolution.
pub use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::runtime::watcher::Config;
use kube::{Api, Client, Resource, ResourceExt};
use serde::de::DeserializeOwned;
use tokio::sync::watch;

pub use self::cluster_ip::api_cluster_ip;
pub use self::endpoints::{Backend, Omission, Slice};
pub use self::service::{Annotations, Families, Ingress, IngressPort, Port, Service, boolean};
pub use self::slice_watch::follow_slices;
pub use self::slices::Slices;
pub use self::statuses::{Statuses, Wanted};
use crate::client::Access;
use crate::saved::{Spec, format};
use crate::{CowMap, cache};

/// An object's namespace and name. Clones share the strings.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Name {
    pub namespace: Arc<str>,
    pub name: Arc<str>,
}

impl Name {
    pub(crate) fn of(object: &impl ResourceExt) -> Self {
        Self::new(object.meta().namespace.as_deref().unwrap_or_default(), &object.name_any())
    }

    pub(crate) fn new(namespace: &str, name: &str) -> Self {
        Self { namespace: shared(namespace), name: name.into() }
    }
}

/// Shares one namespace string among consecutively decoded objects.
fn shared(namespace: &str) -> Arc<str> {
    thread_local!(static LAST: RefCell<Arc<str>> = RefCell::new("".into()));
    LAST.with_borrow_mut(|last| {
        if **last != *namespace {
            *last = namespace.into();
        }
        Arc::clone(last)
    })
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

/// Collects without spare capacity; `collect` alone may reserve at least four elements.
fn exactly<T>(all: impl Iterator<Item = T>) -> Vec<T> {
    let mut all: Vec<T> = all.collect();
    all.shrink_to_fit();
    all
}

/// Services of type LoadBalancer by name.
pub type Services = CowMap<Name, Arc<Service>>;

/// Watches the Services of one or all namespaces. The value is `None` before the first list.
pub fn follow(server: Access, namespace: Option<&str>) -> watch::Receiver<Option<Services>> {
    let part = (Spec::required("services").of("services"), format::SERVICES);
    cache::follow_saved::<Arc<Service>, _>(
        server,
        "Services",
        part,
        api(namespace),
        Config::default(),
    )
}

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

#[deprecated = "renamed to `Omission`"]
pub type Lack = Omission;

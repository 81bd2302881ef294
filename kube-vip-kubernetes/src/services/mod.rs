//! Services of type LoadBalancer and who serves them, as far as an agent has to know, and what it tells
//! of them.
//!
//! ```text
//!  service     a Service               endpoints   an EndpointSlice
//!  slices      all of them, by the Service that they are of
//!  asked       follows those that Services ask for
//!  cluster_ip  the address of the API server's own
//!  statuses    writes the addresses into the status of Services that this host owns
//! ```

mod cluster_ip;
mod endpoints;
#[cfg(feature = "testing")]
pub(crate) mod fuzzing;
mod service;
mod slice_watch;
mod slices;
mod statuses;

use std::cell::RefCell;
use std::fmt;
use std::sync::Arc;

/// When an object was made, to the second.
pub use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::runtime::watcher::Config;
use kube::{Api, Client, Resource, ResourceExt};
use serde::de::DeserializeOwned;
use tokio::sync::watch;

pub use self::cluster_ip::api_cluster_ip;
pub use self::endpoints::{Backend, Lack, Slice};
pub use self::service::{Annotations, Families, Ingress, IngressPort, Port, Service, boolean};
pub use self::slice_watch::follow_slices;
pub use self::slices::Slices;
pub use self::statuses::{Statuses, Wanted};
use crate::client::Access;
use crate::{CowMap, cache};

/// An object's namespace and name. Many parts of an agent know it by that, and share the text.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Name {
    /// Its namespace.
    pub namespace: Arc<str>,
    /// Its name in there.
    pub name: Arc<str>,
}

impl Name {
    pub(crate) fn of(object: &impl ResourceExt) -> Self {
        let namespace = shared(object.meta().namespace.as_deref().unwrap_or_default());
        Self { namespace, name: object.name_any().into() }
    }
}

/// The text of a namespace, which objects share that are read one after the other.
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

/// All of them, in no more memory than they need: a collected list has room for four at least.
fn exactly<T>(all: impl Iterator<Item = T>) -> Vec<T> {
    let mut all: Vec<T> = all.collect();
    all.shrink_to_fit();
    all
}

/// Services of type LoadBalancer by name.
pub type Services = CowMap<Name, Arc<Service>>;

/// Follows the Services of a namespace, or of all. Nothing is known until the API server has listed them.
pub fn follow(server: Access, namespace: Option<&str>) -> watch::Receiver<Option<Services>> {
    cache::follow::<Arc<Service>, _>(server, "Services", api(namespace), Config::default())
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

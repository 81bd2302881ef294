//! Watches the networks that restrict Service addresses: the cluster IP ranges, and each namespace's allowed
//! networks.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use kube::api::ListParams;
use kube::runtime::watcher::Config;
use kube::{Api, Client, ResourceExt as _};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::info;

use crate::cache::{self, Cached};
use crate::client::{Access, LazyClient};
use crate::error;
use crate::objects::Service;
use crate::saved::{Part, format};
use crate::services::{Name, name_of};

/// The Namespace annotation that lists the allowed networks, comma-separated.
pub const ALLOWED: &str = "kube-vip.io/allowed-networks";

/// First retry delay. It doubles after each denied request.
const MIN_BACKOFF: Duration = Duration::from_secs(1);

const MAX_BACKOFF: Duration = Duration::from_secs(300);

/// The cluster IP ranges, or the individual cluster IPs if the API has no `ServiceCIDR` objects.
pub type ServiceNetworks = BTreeMap<Name, Networks>;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Deserialize, Serialize)]
pub struct Networks(#[serde(with = "format::networks")] pub Vec<IpNet>);

/// The [`ALLOWED`] annotations, by Namespace name.
pub type Namespaces = BTreeMap<String, Allowed>;

/// The value of an [`ALLOWED`] annotation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Deserialize, Serialize)]
pub struct Allowed(pub Box<str>);

impl Cached for Networks {
    type Object = ServiceCIDR;
    type Name = Name;

    fn name(object: &ServiceCIDR) -> Name {
        name_of(object)
    }

    fn read(object: &ServiceCIDR) -> Option<Self> {
        let texts = object.spec.iter().flat_map(|spec| spec.cidrs.iter().flatten());
        Some(Self(texts.filter_map(|text| text.parse().ok()).collect()))
    }
}

/// The cluster IPs of one Service.
#[derive(PartialEq)]
struct ClusterIps(Networks);

impl Cached for ClusterIps {
    type Object = Service;
    type Name = Name;

    fn name(object: &Service) -> Name {
        name_of(object)
    }

    /// The Service's cluster IPs as host prefixes; `None` if it has none.
    fn read(object: &Service) -> Option<Self> {
        let texts = object.spec.cluster_ips.iter();
        // Skips the `None` of a headless Service.
        let all: Vec<IpNet> =
            texts.filter_map(|text| Some(text.parse::<IpAddr>().ok()?.into())).collect();
        (!all.is_empty()).then_some(Self(Networks(all)))
    }
}

impl Cached for Allowed {
    type Object = Namespace;
    type Name = String;

    fn name(object: &Namespace) -> String {
        object.name_any()
    }

    fn read(object: &Namespace) -> Option<Self> {
        object.annotations().get(ALLOWED).map(|text| Self(text.as_str().into()))
    }
}

/// Watches the networks that cluster IPs come from: the `ServiceCIDR` objects (Kubernetes 1.33 and
/// later), or if those cannot be listed, the cluster IPs of all Services.
pub fn follow_service_networks(server: Access) -> watch::Receiver<Option<ServiceNetworks>> {
    // A `Part` is a watch channel whose value is also saved on disk.
    let sender = Part::required(server.saved(), "service-networks");
    let receiver = sender.subscribe();

    tokio::spawn(async move {
        let probe = wait_until_listable::<Networks>(&server, Api::all, OnRefusal::GiveUp);
        let has_service_cidrs = tokio::select! {
            () = sender.closed() => return,
            is_listable = probe => is_listable,
        };

        if has_service_cidrs {
            let followed = follow_all::<Networks>(server, "ServiceCIDRs");
            forward_updates(followed, &sender, Clone::clone).await;
        } else {
            forward_cluster_ips(server, &sender).await;
        }
    });
    receiver
}

/// Publishes the cluster IPs of all Services in `sender`, from when Services can be listed until all receivers are
/// dropped.
async fn forward_cluster_ips(server: Access, sender: &Part<ServiceNetworks>) {
    // Make sure that there is a value while the Services cannot be listed: the one from saved state, or else an empty
    // one. The saved one must stay, because a starting API server denies all requests for a while.
    sender.set(sender.get().unwrap_or_default());

    let probe = wait_until_listable::<ClusterIps>(&server, Api::all, OnRefusal::Retry);
    tokio::select! {
        () = sender.closed() => return,
        _ = probe => {}
    }

    let followed = follow_all::<ClusterIps>(server, "Service cluster IPs");
    forward_updates(followed, sender, cluster_ip_networks).await;
}

fn cluster_ip_networks(services: &BTreeMap<Name, ClusterIps>) -> ServiceNetworks {
    services.iter().map(|(name, ClusterIps(networks))| (name.clone(), networks.clone())).collect()
}

/// Watches the Namespaces that have the [`ALLOWED`] annotation. While RBAC denies listing them, it retries with
/// backoff, and publishes an empty value unless one was restored from saved state.
pub fn follow_namespaces(server: Access) -> watch::Receiver<Option<Namespaces>> {
    // A `Part` is a watch channel whose value is also saved on disk.
    let sender = Part::required(server.saved(), "namespaces");
    let receiver = sender.subscribe();
    tokio::spawn(async move {
        let mut backoff = MIN_BACKOFF;
        loop {
            // With `GiveUp`, the probe returns false at a denial, and leaves the retry to this loop.
            let probe = wait_until_listable::<Allowed>(&server, Api::all, OnRefusal::GiveUp);
            let is_listable = tokio::select! {
                () = sender.closed() => return,
                is_listable = probe => is_listable,
            };
            if is_listable {
                break;
            }

            if sender.get().is_none() {
                info!("ignoring {ALLOWED}: no RBAC permission to list Namespaces");
                sender.set(Namespaces::new());
            }
            sleep(backoff).await;
            backoff = (backoff * 2).min(MAX_BACKOFF);
        }

        forward_updates(follow_all::<Allowed>(server, "Namespaces"), &sender, Clone::clone).await;
    });
    receiver
}

type Followed<K> = watch::Receiver<Option<BTreeMap<<K as Cached>::Name, K>>>;

/// Watches all objects of a kind in the cluster. `what` names them in the log.
fn follow_all<K: Cached>(server: Access, what: &'static str) -> Followed<K>
where
    K::Object: kube::Resource<DynamicType = ()>,
{
    cache::follow::<K, BTreeMap<K::Name, K>>(server, what, Api::all, Config::default())
}

/// Publishes each new value of `followed` in `sender`, after applying `convert`. Returns when `followed` closes, or all
/// receivers of `sender` are dropped.
async fn forward_updates<T, U>(
    mut followed: watch::Receiver<Option<T>>,
    sender: &Part<U>,
    convert: impl Fn(&T) -> U,
) where
    U: Clone + PartialEq + Serialize + DeserializeOwned + Send + Sync + 'static,
{
    loop {
        tokio::select! {
            () = sender.closed() => return,
            changed = followed.changed() => if changed.is_err() { return },
        }

        let new = followed.borrow_and_update().as_ref().map(&convert);
        if let Some(new) = new {
            sender.set(new);
        }
    }
}

/// What to do if the API server forbids a resource, or does not know it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OnRefusal {
    GiveUp,
    Retry,
}

/// Repeats a small list request until it succeeds, and then returns true. If the resource is forbidden or unknown,
/// `on_refusal` decides between returning false and retrying with a growing delay.
async fn wait_until_listable<K: Cached>(
    server: &Access,
    api: fn(Client) -> Api<K::Object>,
    on_refusal: OnRefusal,
) -> bool {
    let mut server = LazyClient::new(server.clone());
    let mut backoff = MIN_BACKOFF;
    loop {
        let result = match server.client().await {
            Ok(client) => api(client).list(&ListParams::default().limit(1)).await.map(drop),
            Err(error) => Err(error),
        };
        // Each attempt uses a new client, with reloaded credentials.
        server.renew();

        match result {
            Ok(()) => return true,
            Err(kube::Error::Api(status)) if [403, 404].contains(&status.code) => {
                if on_refusal == OnRefusal::GiveUp {
                    return false;
                }
                backoff = (backoff * 2).min(MAX_BACKOFF);
            }
            Err(error) => {
                tracing::debug!(error = %error::of_request(&error), "list request failed; retrying");
            }
        }
        sleep(backoff).await;
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn only_namespaces_with_the_annotation_matter() {
        let read = |object: Value| Allowed::read(&serde_json::from_value(object).unwrap());
        assert_eq!(read(json!({ "metadata": { "name": "a" } })), None);
        let annotated = json!({ "metadata": { "annotations": { ALLOWED: "10.0.0.0/24" } } });
        assert_eq!(read(annotated), Some(Allowed("10.0.0.0/24".into())));
    }

    #[test]
    fn service_cidrs_and_cluster_ips_are_parsed() {
        let shown = |Networks(all): Networks| {
            all.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ")
        };
        let object = json!({ "spec": { "cidrs": ["10.96.0.0/16", "fd00:10:96::/112", "x"] } });
        let networks = Networks::read(&serde_json::from_value(object).unwrap()).unwrap();
        assert_eq!(shown(networks), "10.96.0.0/16 fd00:10:96::/112");
        let own = |all: Value| {
            let object = json!({ "spec": { "clusterIPs": all } });
            ClusterIps::read(&serde_json::from_value(object).unwrap())
                .map(|ClusterIps(networks)| shown(networks))
        };
        assert_eq!(own(json!(["10.96.0.10", "fd96::a"])).unwrap(), "10.96.0.10/32 fd96::a/128");
        assert_eq!((own(json!(["None"])), own(json!(null))), (None, None));
    }
}

//! Networks that an administrator sets apart: those of Services' own addresses within the cluster, and those that the
//! Services of a namespace may have addresses of.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use kube::api::ListParams;
use kube::runtime::watcher::Config;
use kube::{Api, Client, ResourceExt as _};
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::info;

use crate::cache::{self, Kept};
use crate::client::{Access, Occasional};
use crate::error;
use crate::objects::Service;
use crate::services::Name;

/// The annotation of a Namespace that names networks, with commas between them.
pub const ALLOWED: &str = "kube-vip.io/allowed-networks";

/// After a first look that came to nothing; it doubles with each that is refused.
const FIRST: Duration = Duration::from_secs(1);

/// The longest time between two looks.
const LAST: Duration = Duration::from_secs(300);

/// Networks of Services' own addresses. Where the API has no such objects, each of these addresses.
pub type ServiceNetworks = BTreeMap<Name, Networks>;

/// Some networks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Networks(pub Vec<IpNet>);

/// The annotation's text, by the name of the Namespace, where there is one.
pub type Namespaces = BTreeMap<String, Allowed>;

/// The annotation's text.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Allowed(pub Box<str>);

impl Kept for Networks {
    type Object = ServiceCIDR;
    type Name = Name;

    fn name(object: &ServiceCIDR) -> Name {
        Name::of(object)
    }

    fn read(object: &ServiceCIDR) -> Option<Self> {
        let texts = object.spec.iter().flat_map(|spec| spec.cidrs.iter().flatten());
        Some(Self(texts.filter_map(|it| it.parse().ok()).collect()))
    }
}

/// The addresses of one Service within the cluster.
#[derive(PartialEq)]
struct Own(Networks);

impl Kept for Own {
    type Object = Service;
    type Name = Name;

    fn name(object: &Service) -> Name {
        Name::of(object)
    }

    fn read(object: &Service) -> Option<Self> {
        let texts = object.spec.cluster_ips.iter();
        // `None` stands for none.
        let all: Vec<IpNet> =
            texts.filter_map(|it| Some(it.parse::<IpAddr>().ok()?.into())).collect();
        (!all.is_empty()).then_some(Self(Networks(all)))
    }
}

impl Kept for Allowed {
    type Object = Namespace;
    type Name = String;

    fn name(object: &Namespace) -> String {
        object.name_any()
    }

    fn read(object: &Namespace) -> Option<Self> {
        object.annotations().get(ALLOWED).map(|text| Self(text.as_str().into()))
    }
}

/// Follows the networks of Services' own addresses. They are objects since Kubernetes 1.33; before that each address
/// that a Service has is one.
pub fn follow_service_networks(server: Access) -> watch::Receiver<Option<ServiceNetworks>> {
    let (sender, receiver) = watch::channel(None);
    tokio::spawn(async move {
        let look = readable::<Networks>(&server, Api::all, true);
        let are_there = tokio::select! {
            () = sender.closed() => return,
            found = look => found,
        };
        if are_there {
            let followed = follow_all::<Networks>(server, "ServiceCIDRs");
            return pass_on(followed, &sender, Clone::clone).await;
        }
        sender.send_replace(Some(ServiceNetworks::new()));
        tokio::select! {
            () = sender.closed() => return,
            _ = readable::<Own>(&server, Api::all, false) => {}
        }
        let followed = follow_all::<Own>(server, "Services' own addresses");
        let networks = |own: &BTreeMap<Name, Own>| {
            own.iter().map(|(name, Own(networks))| (name.clone(), networks.clone())).collect()
        };
        pass_on(followed, &sender, networks).await;
    });
    receiver
}

/// Follows the Namespaces that have the annotation. There are none where this agent may not read them.
pub fn follow_namespaces(server: Access) -> watch::Receiver<Option<Namespaces>> {
    let (sender, receiver) = watch::channel(None);
    tokio::spawn(async move {
        let mut pause = FIRST;
        loop {
            let found = tokio::select! {
                () = sender.closed() => return,
                found = readable::<Allowed>(&server, Api::all, true) => found,
            };
            if found {
                break;
            }
            if sender.borrow().is_none() {
                info!("{ALLOWED} on Namespaces does not count: this agent may not read them");
                sender.send_replace(Some(Namespaces::new()));
            }
            sleep(pause).await;
            pause = (pause * 2).min(LAST);
        }
        pass_on(follow_all::<Allowed>(server, "Namespaces"), &sender, Clone::clone).await;
    });
    receiver
}

type Followed<K> = watch::Receiver<Option<BTreeMap<<K as Kept>::Name, K>>>;

fn follow_all<K: Kept>(server: Access, what: &'static str) -> Followed<K>
where
    K::Object: kube::Resource<DynamicType = ()>,
{
    cache::follow::<K, BTreeMap<K::Name, K>>(server, what, Api::all, Config::default())
}

/// Tells what is followed until nobody listens.
async fn pass_on<T, U>(
    mut followed: watch::Receiver<Option<T>>,
    sender: &watch::Sender<Option<U>>,
    of: impl Fn(&T) -> U,
) {
    loop {
        tokio::select! {
            () = sender.closed() => return,
            changed = followed.changed() => if changed.is_err() { return },
        }
        let new = followed.borrow_and_update().as_ref().map(&of);
        sender.send_replace(new);
    }
}

/// Waits until such objects can be listed. Says no where the API has none or this agent no right to them, if
/// somebody `gives_up` then; otherwise they may come, or the right to them.
async fn readable<K: Kept>(
    server: &Access,
    api: fn(Client) -> Api<K::Object>,
    gives_up: bool,
) -> bool {
    let (mut server, mut pause) = (Occasional::new(server.clone()), FIRST);
    loop {
        let list = match server.client().await {
            Ok(client) => api(client).list(&ListParams::default().limit(1)).await.map(drop),
            Err(error) => Err(error),
        };
        server.renew();
        match list {
            Ok(()) => return true,
            Err(kube::Error::Api(status)) if [403, 404].contains(&status.code) => {
                if gives_up {
                    return false;
                }
                pause = (pause * 2).min(LAST);
            }
            Err(error) => tracing::debug!("no list yet: {}", error::of_request(&error)),
        }
        sleep(pause).await;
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
    fn services_own_addresses_are_in_a_service_cidr_or_their_own() {
        let shown = |Networks(all): Networks| {
            all.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ")
        };
        let object = json!({ "spec": { "cidrs": ["10.96.0.0/16", "fd00:10:96::/112", "x"] } });
        let networks = Networks::read(&serde_json::from_value(object).unwrap()).unwrap();
        assert_eq!(shown(networks), "10.96.0.0/16 fd00:10:96::/112");
        let own = |all: Value| {
            let object = json!({ "spec": { "clusterIPs": all } });
            Own::read(&serde_json::from_value(object).unwrap()).map(|Own(networks)| shown(networks))
        };
        assert_eq!(own(json!(["10.96.0.10", "fd96::a"])).unwrap(), "10.96.0.10/32 fd96::a/128");
        assert_eq!((own(json!(["None"])), own(json!(null))), (None, None));
    }
}

//! Watches the objects that a policy is made of, or tells why they cannot be listed.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use futures_util::StreamExt as _;
use kube::api::{ApiResource, GroupVersionKind, ListParams, ObjectMeta};
use kube::core::DynamicResourceScope;
use kube::runtime::watcher::{Config, Event};
use kube::{Api, Client, ResourceExt as _};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::Labels;
use crate::client::{Access, LazyClient};
use crate::services::name_of;
use crate::{cache, error, metadata};

/// How long a refusal must last to be believed: an API server that has just started denies everything.
const GRACE_PERIOD: Duration = Duration::from_secs(3);

/// An annotation of an `IPAddressPool`, which is read like a field of its `spec`.
pub(super) const NODE_PORTS: &str = "kube-vip.io/node-address-ports";

const MIN_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
pub enum Kind {
    ConfigMap,
    AddressPool,
    L2Advertisement,
    BgpAdvertisement,
    BgpPeer,
    BfdProfile,
    Community,
    Secret,
    Pod,
    Node,
    Namespace,
    Service,
}

impl Kind {
    pub const METALLB: [Self; 6] = [
        Self::AddressPool,
        Self::L2Advertisement,
        Self::BgpAdvertisement,
        Self::BgpPeer,
        Self::BfdProfile,
        Self::Community,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Self::ConfigMap => "ConfigMap",
            Self::AddressPool => "IPAddressPool",
            Self::L2Advertisement => "L2Advertisement",
            Self::BgpAdvertisement => "BGPAdvertisement",
            Self::BgpPeer => "BGPPeer",
            Self::BfdProfile => "BFDProfile",
            Self::Community => "Community",
            Self::Secret => "Secret",
            Self::Pod => "Pod",
            Self::Node => "Node",
            Self::Namespace => "Namespace",
            Self::Service => "Service",
        }
    }

    /// The API resource of this kind. MetalLB's kinds are read in their storage version, which
    /// needs no conversion webhook.
    pub fn resource(self) -> ApiResource {
        let (group, version) = match self {
            Self::BgpPeer => ("metallb.io", "v1beta2"),
            _ if Self::METALLB.contains(&self) => ("metallb.io", "v1beta1"),
            _ => ("", "v1"),
        };
        ApiResource::from_gvk(&GroupVersionKind::gvk(group, version, self.name()))
    }
}

#[derive(Clone, PartialEq)]
pub(super) struct Object {
    pub(super) uid: String,
    pub(super) labels: Labels,
    pub(super) content: Value,
}

#[derive(Clone, PartialEq)]
pub(super) enum Listing {
    Objects(BTreeMap<String, Object>),
    NotInstalled,
    Forbidden,
    Failed(String),
}

/// A kind has no entry until the API server has answered for it.
#[derive(Clone, Default)]
pub(super) struct Listings(pub(super) BTreeMap<Kind, Listing>);

impl Listings {
    /// The objects of a kind by name; `None` unless it has been listed successfully.
    fn objects(&self, kind: Kind) -> Option<&BTreeMap<String, Object>> {
        match self.0.get(&kind)? {
            Listing::Objects(all) => Some(all),
            _ => None,
        }
    }

    pub(super) fn of(&self, kind: Kind) -> impl Iterator<Item = (&str, &Object)> {
        self.objects(kind).into_iter().flatten().map(|(name, object)| (name.as_str(), object))
    }

    pub(super) fn get(&self, kind: Kind, name: &str) -> Option<&Object> {
        self.objects(kind)?.get(name)
    }

    pub(super) fn is_listed(&self, kind: Kind) -> bool {
        self.objects(kind).is_some()
    }

    pub(super) fn has_any(&self, kind: Kind) -> bool {
        self.of(kind).next().is_some()
    }

    /// The kinds whose list request had this result.
    pub(super) fn kinds_with(&self, listing: &Listing) -> Vec<Kind> {
        self.0.iter().filter(|(_, other)| *other == listing).map(|(kind, _)| *kind).collect()
    }

    /// Whether an object is known not to exist.
    pub(super) fn is_absent(&self, kind: Kind, name: &str) -> bool {
        self.objects(kind).is_some_and(|all| !all.contains_key(name))
    }

    /// Returns whether the listing has changed.
    fn replace(&mut self, kind: Kind, new: Listing) -> bool {
        let old = self.0.insert(kind, new);
        old.as_ref() != self.0.get(&kind)
    }

    /// Inserts or removes an object. Returns whether it has changed.
    fn set(&mut self, kind: Kind, name: String, new: Option<Object>) -> bool {
        let Some(Listing::Objects(all)) = self.0.get_mut(&kind) else { return false };
        let is_changed = all.remove(&name) != new;
        if let Some(object) = new {
            all.insert(name, object);
        }
        is_changed
    }
}

/// The objects of one kind that are watched.
#[derive(Clone)]
pub(super) struct Scope {
    pub(super) kind: Kind,
    pub(super) namespace: Option<String>,
    /// A field selector.
    pub(super) fields: String,
}

impl Scope {
    fn api(&self, client: Client) -> Api<AnyObject> {
        match &self.namespace {
            Some(namespace) => Api::namespaced_with(client, namespace, &self.kind.resource()),
            None => Api::all_with(client, &self.kind.resource()),
        }
    }

    /// Watches one kind of object for ever, and keeps its entry in `listings` up to date. If the
    /// API server refuses to list it, the entry becomes the reason. It stays unchanged while the
    /// server does not answer.
    pub(super) async fn follow(self, server: Access, listings: watch::Sender<Listings>) {
        loop {
            self.watch_until_refused(&server, &listings).await;

            let refused_since = Instant::now();
            while let Some(refusal) = self.probe_refusal(&server).await {
                // An API server that has just started denies everything, so wait before believing it.
                if refusal == Listing::NotInstalled || refused_since.elapsed() >= GRACE_PERIOD {
                    listings.send_if_modified(|all| all.replace(self.kind, refusal));
                }

                // The longer the refusal lasts, the less often it is checked.
                sleep((refused_since.elapsed() / 4).clamp(MIN_BACKOFF, MAX_BACKOFF)).await;
            }
        }
    }

    /// Applies this kind's watch events to `listings`. Returns once the watch has failed and the
    /// API server refuses a list too.
    async fn watch_until_refused(&self, server: &Access, listings: &watch::Sender<Listings>) {
        let scope = self.clone();
        let config = Config::default().fields(&self.fields);
        let mut events =
            pin!(cache::events(server.clone(), move |client| scope.api(client), config));

        let mut partial_list = BTreeMap::new();
        while let Some(event) = events.next().await {
            match event {
                Ok(event) => apply_event(self.kind, event, &mut partial_list, listings),
                Err(_) if self.probe_refusal(server).await.is_some() => return,
                // After any other error, the watch restarts by itself.
                Err(_) => {}
            }
        }
    }

    /// Sends one list request, to find out whether the API server refuses it. Returns the kind of refusal for the
    /// statuses 403, 404 and 500. Returns `None` after a success or any other error.
    async fn probe_refusal(&self, server: &Access) -> Option<Listing> {
        let client = LazyClient::new(server.clone()).client().await.ok()?;
        let api = self.api(client);
        let params = ListParams::default().fields(&self.fields).limit(1);
        let error = api.list(&params).await.err()?;

        let kube::Error::Api(status) = &error else { return None };
        match status.code {
            404 => Some(Listing::NotInstalled),
            403 => Some(Listing::Forbidden),
            500 => Some(Listing::Failed(error::of_request(&error))),
            _ => None,
        }
    }
}

/// Applies a watch event to the entry for `kind` in `listings`, and notifies the readers if that has changed. The
/// objects of a list are collected in `partial_list`, which replaces the entry only once the list is complete.
fn apply_event(
    kind: Kind,
    event: Event<AnyObject>,
    partial_list: &mut BTreeMap<String, Object>,
    listings: &watch::Sender<Listings>,
) {
    match event {
        Event::Init => partial_list.clear(),
        Event::InitApply(object) => {
            let key = object.key(kind);
            if let Some(object) = object.reduce(kind) {
                partial_list.insert(key, object);
            }
        }
        Event::InitDone => {
            let objects = Listing::Objects(std::mem::take(partial_list));
            listings.send_if_modified(|all| all.replace(kind, objects));
        }
        Event::Apply(object) => {
            listings.send_if_modified(|all| all.set(kind, object.key(kind), object.reduce(kind)));
        }
        Event::Delete(object) => {
            listings.send_if_modified(|all| all.set(kind, object.key(kind), None));
        }
    }
}

/// An object of any kind, with [lenient](metadata) metadata.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct AnyObject {
    #[serde(deserialize_with = "metadata::read")]
    pub(super) metadata: ObjectMeta,
    spec: Value,
    data: Value,
    #[serde(deserialize_with = "metadata::or_default")]
    status: Status,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct Status {
    phase: Value,
    conditions: Value,
}

impl Status {
    fn is_ready(&self) -> bool {
        let mut conditions = self.conditions.as_array().into_iter().flatten();
        conditions.any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
    }
}

impl AnyObject {
    /// Returns the key under which this object is stored: `NAMESPACE/NAME` for a Service, and just the name for other
    /// kinds.
    pub(super) fn key(&self, kind: Kind) -> String {
        if kind == Kind::Service { name_of(self).to_string() } else { self.name_any() }
    }

    /// Keeps only the fields that the pool configuration depends on, so that other changes trigger
    /// no update. `None` for an irrelevant object: a Service of another type, or a Pod that is not
    /// running.
    pub(super) fn reduce(self, kind: Kind) -> Option<Object> {
        let Self { metadata, mut spec, data, status } = self;
        let content = match kind {
            Kind::Service if spec["type"] != "LoadBalancer" => return None,
            // Only the labels of these kinds matter.
            Kind::Node | Kind::Namespace | Kind::Service => Value::Null,
            Kind::ConfigMap | Kind::Secret => data,
            Kind::Pod if status.phase != "Running" || metadata.deletion_timestamp.is_some() => {
                return None;
            }
            Kind::Pod => json!({ "node": spec["nodeName"], "ready": status.is_ready() }),
            Kind::AddressPool if spec.is_object() => {
                // Copy kube-vip's annotation into the `spec`, so that it is parsed with the other fields.
                spec[NODE_PORTS] = json!(metadata.annotations.unwrap_or_default().get(NODE_PORTS));
                spec
            }
            _ => spec,
        };

        Some(Object {
            uid: metadata.uid.unwrap_or_default(),
            labels: metadata.labels.unwrap_or_default(),
            content,
        })
    }
}

impl kube::Resource for AnyObject {
    type DynamicType = ApiResource;
    type Scope = DynamicResourceScope;

    fn kind(resource: &ApiResource) -> Cow<'_, str> {
        resource.kind.as_str().into()
    }

    fn group(resource: &ApiResource) -> Cow<'_, str> {
        resource.group.as_str().into()
    }

    fn version(resource: &ApiResource) -> Cow<'_, str> {
        resource.version.as_str().into()
    }

    fn plural(resource: &ApiResource) -> Cow<'_, str> {
        resource.plural.as_str().into()
    }

    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

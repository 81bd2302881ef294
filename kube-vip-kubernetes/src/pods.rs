//! The Pods of one node, and the EndpointSlice entries that name that node.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use futures_util::TryStreamExt as _;
use kube::api::{ListParams, WatchParams};
use kube::runtime::watcher::Config;
use kube::{Api, ResourceExt as _};
pub use kube_vip_types::pods::ClusterNetworks;
use tokio::sync::watch;

use crate::cache::{self, Cached};
use crate::client::{Access, LazyClient};
use crate::error::{is_forbidden, of_request};
use crate::objects;
use crate::saved::SavedState;
use crate::services::{Name, api, name_of};

const SERVICE_LABEL: &str = "kubernetes.io/service-name";

/// A Pod that has its own network namespace and has not finished.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pod {
    /// Distinguishes it from an earlier Pod of the same name.
    pub uid: String,
    pub labels: BTreeMap<String, String>,
    /// Empty until the kubelet has reported them.
    pub addresses: Vec<IpAddr>,
    /// Its deletion has begun.
    pub is_terminating: bool,
    /// The restarts of all its containers. A new sandbox increases it.
    pub restarts: i64,
}

/// Pods by name.
pub type Pods = BTreeMap<Name, Pod>;

/// The addresses on this node in one EndpointSlice, ready or not.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoints {
    /// The slice's Service.
    pub service: Name,
    /// Tenants can write these, so they prove nothing about a Pod.
    pub addresses: BTreeSet<IpAddr>,
}

/// API access for one node.
pub struct NodePods {
    access: Access,
    server: LazyClient,
    namespace: Option<String>,
    node: String,
}

impl NodePods {
    /// Sends no request. Without a `namespace`, it reads all of them.
    pub fn new(access: Access, namespace: Option<String>, node: String) -> Self {
        Self { server: LazyClient::new(access.clone()), access, namespace, node }
    }

    /// The last known cluster state.
    pub fn saved(&self) -> &SavedState {
        self.access.saved()
    }

    /// Lists the Pods once.
    pub async fn list(&mut self) -> Result<Pods, String> {
        let (mut pods, mut params) = (
            Pods::new(),
            ListParams::default().fields(&self.fields()).limit(cache::SMALL_PAGE_SIZE),
        );
        loop {
            let page = self.api().await?.list(&params).await.map_err(|it| self.describe(&it))?;
            pods.extend(page.iter().filter_map(|it| Some((name_of(it), Pod::read(it)?))));
            params.continue_token = page.metadata.continue_.filter(|it| !it.is_empty());
            if params.continue_token.is_none() {
                return Ok(pods);
            }
        }
    }

    /// Starts a watch, unless RBAC forbids it, as Go kube-vip's rules do.
    ///
    /// # Errors
    /// The request failed for another reason.
    pub async fn watch(&mut self) -> Result<Option<watch::Receiver<Option<Pods>>>, String> {
        let (pods, fields) = (self.api().await?, self.fields());
        // A refusal arrives as the first event.
        let params = WatchParams::default().fields(&fields).timeout(1);
        let probe = async { Box::pin(pods.watch(&params, "0").await?).try_next().await };
        match probe.await {
            Ok(_) => {
                let (api, config) =
                    (api(self.namespace.as_deref()), Config::default().fields(&fields));
                Ok(Some(cache::follow::<Pod, _>(self.access.clone(), "Pods", api, config)))
            }
            Err(error) if is_forbidden(&error) => Ok(None),
            Err(error) => Err(self.describe(&error)),
        }
    }

    /// Watches the EndpointSlices of these Services, by slice name.
    pub fn endpoints(
        &self,
        services: BTreeSet<Name>,
    ) -> watch::Receiver<Option<BTreeMap<Name, Endpoints>>> {
        let names: Vec<&str> = services.iter().map(|it| &*it.name).collect();
        let config = Config::default().labels(&format!("{SERVICE_LABEL} in ({})", names.join(",")));
        let node = Some(self.node.clone());
        let trim = move |slice: &mut objects::EndpointSlice| {
            let is_wanted = service_of(slice).is_some_and(|it| services.contains(&it));
            slice.endpoints.get_or_insert_default().retain(|it| is_wanted && it.node_name == node);
        };
        let events = cache::events(self.access.clone(), api(self.namespace.as_deref()), config);
        cache::from_events::<Endpoints, _>(
            "egress EndpointSlices",
            events.map_ok(move |it| it.modify(&trim)),
        )
    }

    /// Empty where kube-controller-manager is not a Pod that this agent may list.
    ///
    /// # Errors
    /// The request failed for another reason.
    pub async fn cluster_networks(&mut self) -> Result<ClusterNetworks, String> {
        let api = Api::<objects::Pod>::namespaced(self.api().await?.into_client(), "kube-system");
        let pods = match api
            .list(&ListParams::default().labels("component=kube-controller-manager"))
            .await
        {
            Err(error) if is_forbidden(&error) => Vec::new(),
            result => result.map_err(|it| self.describe(&it))?.items,
        };
        let [pods, services] = ["--cluster-cidr=", "--service-cluster-ip-range="].map(|flag| {
            let containers = pods.iter().flat_map(|it| &it.spec.containers);
            let values = containers
                .flat_map(|it| it.command.iter().chain(&it.args))
                .filter_map(|it| it.strip_prefix(flag));
            values.flat_map(|it| it.split(',')).filter_map(|it| it.trim().parse().ok()).collect()
        });
        Ok(ClusterNetworks { pods, services })
    }

    fn fields(&self) -> String {
        format!("spec.nodeName={}", self.node)
    }

    async fn api(&mut self) -> Result<Api<objects::Pod>, String> {
        self.server
            .client()
            .await
            .map(api(self.namespace.as_deref()))
            .map_err(|it| self.describe(&it))
    }

    fn describe(&mut self, error: &kube::Error) -> String {
        self.server.renew();
        let remedy = if is_forbidden(error) {
            "; apply `kube-vip manifest rbac --features egress`"
        } else {
            ""
        };
        format!("failed to list Pods: {}{remedy}", of_request(error))
    }
}

impl Cached for Pod {
    type Object = objects::Pod;
    type Name = Name;

    fn name(object: &objects::Pod) -> Name {
        name_of(object)
    }

    fn read(object: &objects::Pod) -> Option<Self> {
        let objects::Pod { metadata, spec, status } = object;
        // A finished Pod keeps its address in the status after the network plugin has released it.
        if spec.host_network || ["Succeeded", "Failed"].contains(&&*status.phase) {
            return None;
        }
        let containers = status.container_statuses.iter().chain(&status.init_container_statuses);
        Some(Self {
            uid: object.uid()?,
            labels: object.labels().clone(),
            addresses: status.pod_ips.iter().filter_map(|it| it.ip.parse().ok()).collect(),
            is_terminating: metadata.deletion_timestamp.is_some(),
            restarts: containers.map(|it| i64::from(it.restart_count)).sum(),
        })
    }
}

impl Cached for Endpoints {
    type Object = objects::EndpointSlice;
    type Name = Name;

    fn name(slice: &Self::Object) -> Name {
        name_of(slice)
    }

    fn read(slice: &Self::Object) -> Option<Self> {
        let endpoints = slice.endpoints.as_ref().filter(|it| !it.is_empty())?;
        let addresses = endpoints.iter().filter_map(|it| it.addresses.first()?.parse().ok());
        Some(Self { service: service_of(slice)?, addresses: addresses.collect() })
    }
}

fn service_of(slice: &objects::EndpointSlice) -> Option<Name> {
    Some(Name { name: slice.labels().get(SERVICE_LABEL)?.as_str().into(), ..name_of(slice) })
}

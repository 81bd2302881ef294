//! The Pods of one node, and the EndpointSlice entries that name that node.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use futures_util::TryStreamExt as _;
use ipnet::IpNet;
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

/// The `resourceVersion` that lets the API server start a watch at any version.
const ANY_VERSION: &str = "0";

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
    /// Creates a reader for the Pods on `node`, in one `namespace` or else in all. Sends no request yet.
    pub fn new(access: Access, namespace: Option<String>, node: String) -> Self {
        Self { server: LazyClient::new(access.clone()), access, namespace, node }
    }

    /// The last known cluster state.
    pub fn saved(&self) -> &SavedState {
        self.access.saved()
    }

    /// Lists this node's Pods once, page by page. Omits those that use the host's network or have finished.
    pub async fn list(&mut self) -> Result<Pods, String> {
        let mut params =
            ListParams::default().fields(&self.field_selector()).limit(cache::SMALL_PAGE_SIZE);
        let mut pods = Pods::new();
        loop {
            let api = self.api().await?;
            let page =
                api.list(&params).await.map_err(|error| self.drop_client_and_describe(&error))?;
            for object in &page.items {
                if let Some(pod) = Pod::read(object) {
                    pods.insert(name_of(object), pod);
                }
            }

            params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
            if params.continue_token.is_none() {
                return Ok(pods);
            }
        }
    }

    /// Starts watching this node's Pods. Returns `None` if RBAC forbids that, as Go kube-vip's
    /// rules do.
    ///
    /// # Errors
    ///
    /// The request failed for another reason.
    pub async fn watch(&mut self) -> Result<Option<watch::Receiver<Option<Pods>>>, String> {
        let pods = self.api().await?;
        let fields = self.field_selector();

        // Test the permission with a one-second watch, where a refusal arrives as the first event.
        let params = WatchParams::default().fields(&fields).timeout(1);
        let probe = async { Box::pin(pods.watch(&params, ANY_VERSION).await?).try_next().await };
        match probe.await {
            Ok(_) => {
                let api = api(self.namespace.as_deref());
                let config = Config::default().fields(&fields);
                Ok(Some(cache::follow::<Pod, _>(self.access.clone(), "Pods", api, config)))
            }
            Err(error) if is_forbidden(&error) => Ok(None),
            Err(error) => Err(self.drop_client_and_describe(&error)),
        }
    }

    /// Watches the EndpointSlices of these Services, keeping only the endpoints on this node. The
    /// result is keyed by slice name.
    pub fn endpoints(
        &self,
        services: BTreeSet<Name>,
    ) -> watch::Receiver<Option<BTreeMap<Name, Endpoints>>> {
        let names: Vec<&str> = services.iter().map(|service| &*service.name).collect();
        let config = Config::default().labels(&format!("{SERVICE_LABEL} in ({})", names.join(",")));
        let events = cache::events(self.access.clone(), api(self.namespace.as_deref()), config);

        let node = self.node.clone();
        let events = events.map_ok(move |event| {
            event.modify(|slice| retain_local_endpoints(slice, &services, &node))
        });
        cache::from_events::<Endpoints, _>("egress EndpointSlices", events)
    }

    /// Reads the cluster's Pod and Service CIDRs from the flags of kube-controller-manager. They
    /// are empty if that is not a Pod that this agent may list.
    ///
    /// # Errors
    ///
    /// The request failed for another reason.
    pub async fn cluster_networks(&mut self) -> Result<ClusterNetworks, String> {
        let api = Api::<objects::Pod>::namespaced(self.api().await?.into_client(), "kube-system");
        let params = ListParams::default().labels("component=kube-controller-manager");
        let managers = match api.list(&params).await {
            Ok(list) => list.items,
            Err(error) if is_forbidden(&error) => Vec::new(),
            Err(error) => return Err(self.drop_client_and_describe(&error)),
        };

        Ok(ClusterNetworks {
            pods: networks_in_flag(&managers, "--cluster-cidr="),
            services: networks_in_flag(&managers, "--service-cluster-ip-range="),
        })
    }

    fn field_selector(&self) -> String {
        format!("spec.nodeName={}", self.node)
    }

    /// Returns the API for Pods in the configured namespace, or in all namespaces.
    async fn api(&mut self) -> Result<Api<objects::Pod>, String> {
        let client =
            self.server.client().await.map_err(|error| self.drop_client_and_describe(&error))?;
        let make_api = api(self.namespace.as_deref());
        Ok(make_api(client))
    }

    /// Drops the API client after a failed request, so that the next request builds a new one. Returns the error
    /// message.
    fn drop_client_and_describe(&mut self, error: &kube::Error) -> String {
        self.server.renew();
        let remedy = if is_forbidden(error) {
            "; apply `kube-vip manifest rbac --features egress`"
        } else {
            ""
        };
        let cause = of_request(error);
        format!("failed to list Pods: {cause}{remedy}")
    }
}

impl Cached for Pod {
    type Object = objects::Pod;
    type Name = Name;

    fn name(object: &objects::Pod) -> Name {
        name_of(object)
    }

    /// Extracts the cached fields of a Pod; `None` if it uses the host's network or has finished.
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
            addresses: status.pod_ips.iter().filter_map(|entry| entry.ip.parse().ok()).collect(),
            is_terminating: metadata.deletion_timestamp.is_some(),
            restarts: containers.map(|container| i64::from(container.restart_count)).sum(),
        })
    }
}

impl Cached for Endpoints {
    type Object = objects::EndpointSlice;
    type Name = Name;

    fn name(slice: &Self::Object) -> Name {
        name_of(slice)
    }

    /// Extracts the slice's Service and the first address of each endpoint; `None` if it has no
    /// endpoints or no Service.
    fn read(slice: &Self::Object) -> Option<Self> {
        let endpoints = slice.endpoints.as_ref().filter(|endpoints| !endpoints.is_empty())?;
        let addresses =
            endpoints.iter().filter_map(|endpoint| endpoint.addresses.first()?.parse().ok());
        Some(Self { service: service_of(slice)?, addresses: addresses.collect() })
    }
}

/// The networks that the Pods' containers list, separated by commas, in a command-line `flag` such as
/// `--cluster-cidr=`. Invalid ones are skipped.
fn networks_in_flag(pods: &[objects::Pod], flag: &str) -> Vec<IpNet> {
    let mut networks = Vec::new();
    for container in pods.iter().flat_map(|pod| &pod.spec.containers) {
        for argument in container.command.iter().chain(&container.args) {
            let Some(value) = argument.strip_prefix(flag) else { continue };
            networks.extend(value.split(',').filter_map(|text| text.trim().parse::<IpNet>().ok()));
        }
    }
    networks
}

/// Keeps the endpoints on `node`, and none if the slice is not of one of `services`.
fn retain_local_endpoints(
    slice: &mut objects::EndpointSlice,
    services: &BTreeSet<Name>,
    node: &str,
) {
    let is_wanted = service_of(slice).is_some_and(|service| services.contains(&service));
    let endpoints = slice.endpoints.get_or_insert_default();
    endpoints.retain(|endpoint| is_wanted && endpoint.node_name.as_deref() == Some(node));
}

fn service_of(slice: &objects::EndpointSlice) -> Option<Name> {
    Some(Name { name: slice.labels().get(SERVICE_LABEL)?.as_str().into(), ..name_of(slice) })
}

//! Objects that are polled, because Go kube-vip's RBAC rules need not allow a watch.

use std::net::SocketAddr;
use std::time::Duration;

use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::{ByteString, NamespaceResourceScope};
use kube::{Api, Resource};
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use crate::client::{Access, LazyClient};
use crate::error;

const TIMEOUT: Duration = Duration::from_secs(5);

/// Reads single objects with the verb `get`.
pub struct Poller(LazyClient);

impl Poller {
    /// Sends no request yet.
    pub fn new(access: Access) -> Self {
        Self(LazyClient::new(access))
    }

    /// One value of a Secret; `None` if the Secret or its key is missing.
    ///
    /// # Errors
    /// The API server refused, or did not answer in time.
    pub async fn secret(
        &mut self,
        namespace: &str,
        name: &str,
        key: &str,
    ) -> Result<Option<Vec<u8>>, String> {
        let Some(secret) = self.get::<Secret>(namespace, name).await? else { return Ok(None) };
        let value = secret.data.and_then(|mut data| data.remove(key));
        Ok(value.map(|ByteString(bytes)| bytes))
    }

    /// The endpoints of the Service `default/kubernetes`.
    ///
    /// # Errors
    /// As for [`Self::secret`].
    pub async fn api_servers(&mut self) -> Result<Vec<SocketAddr>, String> {
        let slice = self.get::<EndpointSlice>("default", "kubernetes").await?.unwrap_or_default();
        let ports = slice.ports.unwrap_or_default();
        let Some(port) = ports.iter().find_map(|entry| u16::try_from(entry.port?).ok()) else {
            return Ok(Vec::new());
        };

        let addresses = slice.endpoints.iter().flat_map(|endpoint| &endpoint.addresses);
        let addresses = addresses.filter_map(|address| address.parse().ok());
        Ok(addresses.map(|address| SocketAddr::new(address, port)).collect())
    }

    /// Reads one object with a timeout; `None` if it does not exist. After any failure but an RBAC
    /// denial, the next request reconnects.
    async fn get<K>(&mut self, namespace: &str, name: &str) -> Result<Option<K>, String>
    where
        K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>,
        K: Clone + DeserializeOwned + std::fmt::Debug,
    {
        let get = async { Api::namespaced(self.0.client().await?, namespace).get_opt(name).await };
        let error = match timeout(TIMEOUT, get).await {
            Ok(Ok(object)) => return Ok(object),
            Ok(Err(error)) if error::is_forbidden(&error) => {
                return Err("permission denied; apply `kube-vip manifest rbac --wireguard`".into());
            }
            Ok(Err(error)) => error::of_request(&error),
            Err(_) => format!("timeout after {TIMEOUT:?}"),
        };

        self.0.renew();
        Err(error)
    }
}

//! The claimer's requests to the API server.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::{ListParams, PostParams};
use kube::{Client, ResourceExt as _};
use tokio::time::timeout;
use tracing::debug;

use super::{Api, ApiError};
use crate::client::{Access, LazyClient};
use crate::error;
use crate::lease::{LeaseName, Snapshot};
use crate::objects::Lease;

const ANNOTATION: &str = "kube-vip.io/address-claims";
/// Namespaces that are listed concurrently.
const CONCURRENCY: usize = 8;

/// The registry and the Leases on an API server.
pub struct RegistryApi {
    server: LazyClient,
    name: LeaseName,
    timeout: Duration,
    /// From the last read; its `resourceVersion` and UID are the preconditions of a write.
    metadata: Option<ObjectMeta>,
}

impl RegistryApi {
    /// Sends no request yet.
    pub fn new(server: Access, name: LeaseName, timeout: Duration) -> Self {
        Self { server: LazyClient::new(server), name, timeout, metadata: None }
    }

    async fn leases(&mut self) -> Result<kube::Api<Lease>, ApiError> {
        Ok(kube::Api::namespaced(
            send(self.timeout, self.server.client()).await?,
            &self.name.namespace,
        ))
    }

    /// Reconnects after a failure, with fresh credentials.
    fn check<T>(&mut self, result: Result<T, ApiError>) -> Result<T, ApiError> {
        if let Err(ApiError::Failed(error)) = &result {
            debug!(%error, "address registry request failed");
            self.server.renew();
        }
        result
    }
}

impl Api for RegistryApi {
    async fn read_registry(&mut self) -> Result<String, ApiError> {
        self.metadata = None;
        let result = send(self.timeout, self.leases().await?.get_opt(&self.name.name)).await;
        self.metadata = self.check(result)?.map(|lease| lease.metadata);
        Ok(self
            .metadata
            .as_mut()
            .and_then(|it| it.annotations.as_mut()?.remove(ANNOTATION))
            .unwrap_or_default())
    }

    async fn write_registry(&mut self, text: String) -> Result<(), ApiError> {
        let (api, exists) = (self.leases().await?, self.metadata.is_some());
        let mut lease = Lease { metadata: self.metadata.take().unwrap_or_default(), spec: None };
        lease.metadata.name = Some(self.name.name.clone());
        lease.annotations_mut().insert(ANNOTATION.to_owned(), text);
        let params = PostParams::default();
        let result = match exists {
            true => send(self.timeout, api.replace(&self.name.name, &params, &lease)).await,
            false => send(self.timeout, api.create(&params, &lease)).await,
        };
        self.check(result).map(drop)
    }

    async fn read_leases(
        &mut self,
        names: &BTreeSet<LeaseName>,
    ) -> BTreeMap<LeaseName, Option<Snapshot>> {
        let mut leases = BTreeMap::new();
        let Ok(client) = send(self.timeout, self.server.client()).await else { return leases };
        let names: Vec<LeaseName> = names.iter().cloned().collect();
        let namespaces = names.chunk_by(|one, next| one.namespace == next.namespace);
        let requests: Vec<_> =
            namespaces.map(|names| list(client.clone(), names, self.timeout)).collect();
        let mut responses = stream::iter(requests).buffer_unordered(CONCURRENCY);
        while let Some(response) = responses.next().await {
            leases.extend(self.check(response).unwrap_or_default());
        }
        leases
    }
}

/// Reads Leases of one namespace.
async fn list(
    client: Client,
    names: &[LeaseName],
    limit: Duration,
) -> Result<Vec<(LeaseName, Option<Snapshot>)>, ApiError> {
    let mut params = ListParams::default();
    if let [only] = names {
        params = params.fields(&format!("metadata.name={}", only.name));
    }
    let api = kube::Api::<Lease>::namespaced(client, &names[0].namespace);
    let items = match send(limit, api.list(&params)).await {
        Ok(list) => list.items,
        // Agents share a service account, so none can renew these Leases either.
        Err(ApiError::Forbidden(_)) => Vec::new(),
        Err(error) => return Err(error),
    };
    let found: BTreeMap<_, _> = items.iter().map(|lease| (lease.name_any(), lease)).collect();
    Ok(names
        .iter()
        .map(|it| (it.clone(), found.get(&it.name).copied().map(Snapshot::of)))
        .collect())
}

async fn send<T>(
    limit: Duration,
    request: impl Future<Output = kube::Result<T>>,
) -> Result<T, ApiError> {
    let response = timeout(limit, request).await;
    response.map_err(|_| ApiError::Failed(format!("timeout after {limit:?}")))?.map_err(|error| {
        match &error {
            kube::Error::Api(status) if status.code == 409 => ApiError::Conflict,
            // 404: the namespace does not exist.
            kube::Error::Api(status) if matches!(status.code, 403 | 404) => {
                ApiError::Forbidden(status.message.clone())
            }
            _ => ApiError::Failed(error::of_request(&error)),
        }
    })
}

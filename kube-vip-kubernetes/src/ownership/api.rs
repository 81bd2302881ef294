//! The claimer's requests to the API server.
//!
//! API Priority and Fairness gives `get`, `create` and `update` of Leases the priority of leader elections. A `list`
//! queues with ordinary requests, so it is used only for many Leases, or where RBAC allows nothing else.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use http::header::RETRY_AFTER;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::{GetParams, ListParams, ObjectList, PostParams};
use kube::core::Status;
use kube::{Client, Resource as _, ResourceExt as _};
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep_until, timeout};
use tracing::debug;

use super::{Api, ApiError};
use crate::client::{Access, LazyClient};
use crate::error;
use crate::lease::{LeaseName, Snapshot};
use crate::objects::Lease;

/// The annotation that holds the registry's text.
pub const ANNOTATION: &str = "kube-vip.io/address-claims";
/// Concurrent requests for Leases.
const CONCURRENCY: usize = 8;
/// With more Leases than this, a namespace is listed.
const MAX_GETS_PER_NAMESPACE: usize = 16;
/// Bounds `Retry-After`, because addresses are unanswered meanwhile.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(10);

const FORBIDDEN: u16 = 403;
const NOT_FOUND: u16 = 404;
const CONFLICT: u16 = 409;

type BuiltRequest = Result<http::Request<Vec<u8>>, kube::core::request::Error>;
type Leases = BTreeMap<LeaseName, Option<Snapshot>>;

/// The registry and the Leases on an API server.
pub struct RegistryApi {
    server: LazyClient,
    name: LeaseName,
    timeout: Duration,
    /// From the last read; its `resourceVersion` and UID are the preconditions of a write.
    metadata: Option<ObjectMeta>,
    /// No request is sent before this time.
    retry_at: Instant,
    /// No `list` is sent before this time. Its priority level may be overloaded while that of other requests is not.
    list_retry_at: Instant,
}

/// A request that did not succeed.
struct Failure {
    /// `None` without an error response.
    status: Option<Box<Status>>,
    text: String,
    retry_after: Option<Duration>,
}

impl RegistryApi {
    /// Sends no request yet.
    pub fn new(server: Access, name: LeaseName, timeout: Duration) -> Self {
        let server = LazyClient::new(server);
        let now = Instant::now();
        Self { server, name, timeout, metadata: None, retry_at: now, list_retry_at: now }
    }

    /// Waits for any `Retry-After` pause to end, and then returns the API client.
    async fn client(&mut self) -> Result<Client, Failure> {
        if Instant::now() < self.retry_at {
            sleep_until(self.retry_at).await;
        }
        with_timeout(self.timeout, async { Ok(self.server.client().await?) }).await
    }

    async fn send_registry_request(&mut self, request: BuiltRequest) -> Result<Lease, Failure> {
        let result = send(self.client().await?, request, self.timeout).await;
        result.inspect_err(|failure| self.back_off(failure))
    }

    /// Handles a failed request: delays further ones as its `Retry-After` asks, and reconnects if
    /// that may help.
    fn back_off(&mut self, failure: &Failure) {
        if let Some(pause) = failure.retry_after {
            self.retry_at = self.retry_at.max(Instant::now() + pause);
        }
        self.reconnect_if_needed(failure);
    }

    /// Logs a failure and drops the client, so that the next request reconnects with fresh credentials. Expected status
    /// codes are ignored, and the client stays if the server has only asked to retry later.
    fn reconnect_if_needed(&mut self, failure: &Failure) {
        if !matches!(failure.code(), Some(FORBIDDEN | NOT_FOUND | CONFLICT)) {
            debug!(error = failure.text, "address registry request failed");
            if failure.retry_after.is_none() {
                // This drops the client. Its next use creates a new one.
                self.server.renew();
            }
        }
    }

    /// Reads Leases with one request each into `leases`, where `None` means that a Lease does not
    /// exist. Other failures leave no entry, and a `Retry-After` stops the remaining requests.
    /// Returns the Leases that RBAC does not allow to `get`.
    async fn get_leases<'a>(
        &mut self,
        client: &Client,
        names: &[&'a LeaseName],
        leases: &mut Leases,
    ) -> Vec<&'a LeaseName> {
        let gets: Vec<_> = names
            .iter()
            .map(|name| {
                let request =
                    request_builder(&name.namespace).get(&name.name, &GetParams::default());
                send::<Lease>(client.clone(), request, self.timeout)
            })
            .collect();
        let mut responses = stream::iter(gets).buffered(CONCURRENCY);

        let mut forbidden = Vec::new();
        for name in names.iter().copied() {
            let Some(response) = responses.next().await else { break };
            match response {
                Ok(lease) => {
                    leases.insert(name.clone(), Some(Snapshot::of(&lease)));
                }
                Err(failure) if failure.code() == Some(NOT_FOUND) => {
                    leases.insert(name.clone(), None);
                }
                Err(failure) if failure.code() == Some(FORBIDDEN) => forbidden.push(name),
                Err(failure) => {
                    self.back_off(&failure);
                    if failure.retry_after.is_some() {
                        break;
                    }
                }
            }
        }
        forbidden
    }

    /// Reads Leases into `leases` with one `list` request for each namespace; `names` must be grouped by namespace. A
    /// missing Lease is stored as `None`, and a failed request leaves no entry. After a `Retry-After`, nothing is
    /// listed until that pause is over.
    async fn list_leases(&mut self, client: &Client, names: &[&LeaseName], leases: &mut Leases) {
        if Instant::now() < self.list_retry_at {
            return;
        }

        let lists: Vec<_> = by_namespace(names)
            .map(|names| {
                send::<ObjectList<Lease>>(client.clone(), list_request(names), self.timeout)
            })
            .collect();
        let mut responses = stream::iter(lists).buffered(CONCURRENCY);

        for names_in_namespace in by_namespace(names) {
            let Some(response) = responses.next().await else { break };
            let items = match response {
                Ok(list) => list.items,
                // Treat these Leases as missing. All agents share a service account, so if this one cannot read
                // them, no other can renew them.
                Err(failure) if matches!(failure.code(), Some(FORBIDDEN | NOT_FOUND)) => Vec::new(),
                Err(failure) => {
                    self.reconnect_if_needed(&failure);
                    let Some(pause) = failure.retry_after else { continue };
                    self.list_retry_at = Instant::now() + pause;
                    break;
                }
            };

            insert_listed(leases, names_in_namespace, &items);
        }
    }
}

impl Api for RegistryApi {
    /// Reads the address registry, a text that is stored in an annotation of a Lease. Empty if that
    /// Lease does not exist.
    async fn read_registry(&mut self) -> Result<String, ApiError> {
        // The metadata is kept for the next write, which creates the registry if there is none.
        self.metadata = None;
        let request =
            request_builder(&self.name.namespace).get(&self.name.name, &GetParams::default());
        let metadata = match self.send_registry_request(request).await {
            Ok(lease) => self.metadata.insert(lease.metadata),
            Err(failure) if failure.code() == Some(NOT_FOUND) => return Ok(String::new()),
            Err(failure) => return Err(failure.into()),
        };

        let text =
            metadata.annotations.as_mut().and_then(|annotations| annotations.remove(ANNOTATION));
        Ok(text.unwrap_or_default())
    }

    /// Stores the address registry's `text` in an annotation of its Lease, which is created if the last read did not
    /// find it. Fails with a conflict if that Lease has changed since.
    async fn write_registry(&mut self, text: String) -> Result<(), ApiError> {
        let builder = request_builder(&self.name.namespace);
        let exists = self.metadata.is_some();

        let mut lease = Lease { metadata: self.metadata.take().unwrap_or_default(), spec: None };
        lease.metadata.name = Some(self.name.name.clone());
        lease.annotations_mut().insert(ANNOTATION.to_owned(), text);
        let body =
            serde_json::to_vec(&lease).map_err(|error| ApiError::Failed(error.to_string()))?;

        let request = if exists {
            builder.replace(&self.name.name, &PostParams::default(), body)
        } else {
            builder.create(&PostParams::default(), body)
        };
        let Err(failure) = self.send_registry_request(request).await else { return Ok(()) };
        match failure.status {
            Some(status) if is_refusal(&status) => Err(ApiError::Forbidden(status.message)),
            _ => Err(failure.into()),
        }
    }

    /// Reads the Leases `names`. The result has `None` for a Lease that does not exist, and no entry for one that could
    /// not be read.
    ///
    /// Namespaces with many of them are read with `list`, and the rest with `get`. Where RBAC forbids `get`, `list` is
    /// the fallback.
    async fn read_leases(&mut self, names: &BTreeSet<LeaseName>) -> Leases {
        let mut leases = Leases::new();
        let sorted_names = Vec::from_iter(names);
        let Ok(client) = self.client().await else { return leases };

        let large_groups =
            by_namespace(&sorted_names).filter(|group| group.len() > MAX_GETS_PER_NAMESPACE);
        let in_large_namespaces: Vec<&LeaseName> = large_groups.flatten().copied().collect();
        self.list_leases(&client, &in_large_namespaces, &mut leases).await;

        // Get the others one by one. That includes a few Leases of each namespace whose list has failed, so that
        // the caller still makes progress.
        let mut unread: Vec<&LeaseName> = Vec::new();
        for in_namespace in by_namespace(&sorted_names) {
            // A successful list stores all of a namespace's names, so testing the first is enough.
            let is_listed = leases.contains_key(in_namespace[0]);
            if !is_listed {
                unread.extend(in_namespace.iter().copied().take(MAX_GETS_PER_NAMESPACE));
            }
        }

        let forbidden_to_get = self.get_leases(&client, &unread, &mut leases).await;
        self.list_leases(&client, &forbidden_to_get, &mut leases).await;
        leases
    }
}

impl Failure {
    fn code(&self) -> Option<u16> {
        self.status.as_ref().map(|status| status.code)
    }
}

impl From<kube::Error> for Failure {
    fn from(error: kube::Error) -> Self {
        let text = error::of_request(&error);
        let status = if let kube::Error::Api(status) = error { Some(status) } else { None };
        Self { status, text, retry_after: None }
    }
}

impl From<Failure> for ApiError {
    fn from(Failure { status, text, .. }: Failure) -> Self {
        match status {
            Some(status) if status.code == CONFLICT => Self::Conflict,
            Some(status) if status.code == FORBIDDEN => Self::Forbidden(status.message),
            _ => Self::Failed(text),
        }
    }
}

/// Whether a write was refused, and would be again. Admission policies and webhooks choose their
/// own status codes, so their denials are recognised by the message.
fn is_refusal(Status { code, message, .. }: &Status) -> bool {
    let is_transient = matches!(code, 401 | 408 | 409 | 429 | 500..);
    let is_admission_denial =
        message.contains("denied request") || message.contains("denied the request");
    !is_transient || is_admission_denial
}

fn request_builder(namespace: &str) -> kube::core::Request {
    kube::core::Request::new(Lease::url_path(&(), Some(namespace)))
}

/// Builds the request that lists these Leases, which are in one namespace. A single Lease is selected by name; for
/// several, the whole namespace is listed.
fn list_request(names: &[&LeaseName]) -> BuiltRequest {
    let mut params = ListParams::default();
    if let [only] = names {
        params = params.fields(&format!("metadata.name={}", only.name));
    }
    request_builder(&names[0].namespace).list(&params)
}

/// Stores each of the Leases `names` in `leases`: as it appears in the `listed` ones, or as `None` if it is missing.
fn insert_listed(leases: &mut Leases, names: &[&LeaseName], listed: &[Lease]) {
    let by_name: BTreeMap<_, _> = listed.iter().map(|lease| (lease.name_any(), lease)).collect();
    for name in names.iter().copied() {
        let snapshot = by_name.get(&name.name).copied().map(Snapshot::of);
        leases.insert(name.clone(), snapshot);
    }
}

fn by_namespace<'a, 'n>(names: &'a [&'n LeaseName]) -> impl Iterator<Item = &'a [&'n LeaseName]> {
    names.chunk_by(|one, next| one.namespace == next.namespace)
}

/// Sends a request with a timeout, and parses the JSON response.
///
/// Unlike [`Client::request`], it keeps the `Retry-After` header, which an overloaded server sends
/// with a plain-text body.
async fn send<T: DeserializeOwned>(
    client: Client,
    built_request: BuiltRequest,
    time_limit: Duration,
) -> Result<T, Failure> {
    let request = built_request.map_err(kube::Error::BuildRequest)?;
    // `http::Request::map` converts only the body.
    let request_with_body = request.map(Into::into);
    with_timeout(time_limit, async move {
        let (head, body) = client.send(request_with_body).await?.into_parts();
        let body = body.collect_bytes().await?;
        if head.status.is_success() {
            return Ok(serde_json::from_slice(&body).map_err(kube::Error::SerdeError)?);
        }

        let status = serde_json::from_slice(&body)
            .unwrap_or_else(|_| Status::failure(String::from_utf8_lossy(&body).trim(), ""));
        let error = kube::Error::Api(status.with_code(head.status.as_u16()).boxed());
        Err(Failure { retry_after: retry_after(&head.headers), ..error.into() })
    })
    .await
}

fn retry_after(headers: &http::HeaderMap) -> Option<Duration> {
    let seconds = headers.get(RETRY_AFTER)?.to_str().ok()?.parse().ok()?;
    Some(Duration::from_secs(seconds).min(MAX_RETRY_AFTER))
}

async fn with_timeout<T>(
    limit: Duration,
    request: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    timeout(limit, request).await.unwrap_or_else(|_| {
        Err(Failure { status: None, text: format!("timeout after {limit:?}"), retry_after: None })
    })
}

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
const MAX_GETS: usize = 16;
/// Bounds `Retry-After`, because addresses are unanswered meanwhile.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(10);

type Request = Result<http::Request<Vec<u8>>, kube::core::request::Error>;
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

    async fn call(&mut self, request: Request) -> Result<Lease, Failure> {
        let result = send(self.client().await?, request, self.timeout).await;
        result.inspect_err(|failure| self.back_off(failure))
    }

    /// Handles a failed request: delays further ones as its `Retry-After` asks, and reconnects if
    /// that may help.
    fn back_off(&mut self, failure: &Failure) {
        if let Some(pause) = failure.retry_after {
            self.retry_at = self.retry_at.max(Instant::now() + pause);
        }
        self.renew_after(failure);
    }

    /// Drops the client after a failure, so that the next request reconnects with fresh
    /// credentials. That is skipped for the expected status codes 403, 404 and 409, and if the
    /// server is only busy.
    fn renew_after(&mut self, failure: &Failure) {
        if !matches!(failure.code(), Some(403 | 404 | 409)) {
            debug!(error = failure.text, "address registry request failed");
            if failure.retry_after.is_none() {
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
                let request = requests(&name.namespace).get(&name.name, &GetParams::default());
                send::<Lease>(client.clone(), request, self.timeout)
            })
            .collect();
        let mut responses = stream::iter(gets).buffered(CONCURRENCY);

        let mut forbidden = Vec::new();
        for name in names.iter().copied() {
            match responses.next().await {
                Some(Ok(lease)) => {
                    leases.insert(name.clone(), Some(Snapshot::of(&lease)));
                }
                Some(Err(failure)) if failure.code() == Some(404) => {
                    leases.insert(name.clone(), None);
                }
                Some(Err(failure)) if failure.code() == Some(403) => forbidden.push(name),
                Some(Err(failure)) => {
                    self.back_off(&failure);
                    if failure.retry_after.is_some() {
                        break;
                    }
                }
                None => break,
            }
        }
        forbidden
    }

    /// Reads Leases into `leases` with one `list` request for each namespace; `names` must be
    /// grouped by namespace. A missing Lease is stored as `None`, and a failed request leaves no
    /// entry.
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

        for names in by_namespace(names) {
            let items = match responses.next().await {
                Some(Ok(list)) => list.items,
                // Treat these Leases as missing: agents share a service account, so no other agent can
                // renew them either.
                Some(Err(failure)) if matches!(failure.code(), Some(403 | 404)) => Vec::new(),
                Some(Err(failure)) => {
                    self.renew_after(&failure);
                    let Some(pause) = failure.retry_after else { continue };
                    self.list_retry_at = Instant::now() + pause;
                    break;
                }
                None => break,
            };

            let found: BTreeMap<_, _> =
                items.iter().map(|lease| (lease.name_any(), lease)).collect();
            for name in names.iter().copied() {
                let snapshot = found.get(&name.name).copied().map(Snapshot::of);
                leases.insert(name.clone(), snapshot);
            }
        }
    }
}

impl Api for RegistryApi {
    /// Reads the address registry, a text that is stored in an annotation of a Lease. Empty if that
    /// Lease does not exist.
    async fn read_registry(&mut self) -> Result<String, ApiError> {
        // The metadata is kept for the next write, which creates the registry if there is none.
        self.metadata = None;
        let request = requests(&self.name.namespace).get(&self.name.name, &GetParams::default());
        let metadata = match self.call(request).await {
            Ok(lease) => self.metadata.insert(lease.metadata),
            Err(failure) if failure.code() == Some(404) => return Ok(String::new()),
            Err(failure) => return Err(failure.into()),
        };

        let text =
            metadata.annotations.as_mut().and_then(|annotations| annotations.remove(ANNOTATION));
        Ok(text.unwrap_or_default())
    }

    /// Stores the address registry's `text` in an annotation of its Lease. Fails with a conflict if
    /// that Lease has changed since the last read.
    async fn write_registry(&mut self, text: String) -> Result<(), ApiError> {
        let requests = requests(&self.name.namespace);
        let exists = self.metadata.is_some();

        let mut lease = Lease { metadata: self.metadata.take().unwrap_or_default(), spec: None };
        lease.metadata.name = Some(self.name.name.clone());
        lease.annotations_mut().insert(ANNOTATION.to_owned(), text);
        let body =
            serde_json::to_vec(&lease).map_err(|error| ApiError::Failed(error.to_string()))?;

        let request = if exists {
            requests.replace(&self.name.name, &PostParams::default(), body)
        } else {
            requests.create(&PostParams::default(), body)
        };
        self.call(request).await.map(drop).map_err(|failure| match failure.status {
            Some(status) if is_refusal(&status) => ApiError::Forbidden(status.message),
            _ => failure.into(),
        })
    }

    /// Lists the namespaces with many of these Leases, gets the rest, and lists those that RBAC
    /// does not allow to `get`.
    async fn read_leases(&mut self, names: &BTreeSet<LeaseName>) -> Leases {
        let mut leases = Leases::new();
        let names = Vec::from_iter(names);
        let Ok(client) = self.client().await else { return leases };

        let in_large_namespaces = by_namespace(&names).filter(|names| names.len() > MAX_GETS);
        let in_large_namespaces: Vec<&LeaseName> = in_large_namespaces.flatten().copied().collect();
        self.list_leases(&client, &in_large_namespaces, &mut leases).await;

        // Where a list has failed, each round still makes some progress.
        let mut unread: Vec<&LeaseName> = Vec::new();
        for in_namespace in by_namespace(&names) {
            let is_listed = leases.contains_key(in_namespace[0]);
            if !is_listed {
                unread.extend(in_namespace.iter().copied().take(MAX_GETS));
            }
        }

        let forbidden = self.get_leases(&client, &unread, &mut leases).await;
        self.list_leases(&client, &forbidden, &mut leases).await;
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
            Some(status) if status.code == 409 => Self::Conflict,
            Some(status) if status.code == 403 => Self::Forbidden(status.message),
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

fn requests(namespace: &str) -> kube::core::Request {
    kube::core::Request::new(Lease::url_path(&(), Some(namespace)))
}

/// The request that lists these Leases, which are in one namespace.
fn list_request(names: &[&LeaseName]) -> Request {
    let mut params = ListParams::default();
    if let [only] = names {
        params = params.fields(&format!("metadata.name={}", only.name));
    }
    requests(&names[0].namespace).list(&params)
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
    request: Request,
    limit: Duration,
) -> Result<T, Failure> {
    let request = request.map_err(kube::Error::BuildRequest)?;
    with_timeout(limit, async move {
        let (head, body) = client.send(request.map(Into::into)).await?.into_parts();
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

//! API requests that outlast a move of the control plane's VIP. They use untyped JSON, which keeps the binary small.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kube::api::{DeleteParams, GetParams, ListParams, Patch, PatchParams, PostParams};
use kube::core::{Request, request};
use kube::{Client, Config};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::time::{Instant, sleep, timeout};

use super::{Result, UninstallError};
use crate::client::Access;
use crate::error;
use crate::inspect::{items, text};

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Longer than a failover with the default Lease.
const RETRY_PERIOD: Duration = Duration::from_secs(25);

const PAGE_SIZE: u32 = 500;

pub(super) const NODES: &str = "/api/v1/nodes";

/// A connection to the API server.
#[derive(Clone)]
pub struct Cluster(Arc<Connection>);

struct Connection {
    config: Config,
    client: Mutex<Client>,
    has_answered: AtomicBool,
}

impl Connection {
    fn client(&self) -> Client {
        self.client.lock().clone()
    }

    /// Replaces the client, so that the next request opens a new connection.
    fn reconnect(&self) -> Result<()> {
        let client = new_client(&self.config)?;
        *self.client.lock() = client;
        Ok(())
    }
}

impl Cluster {
    /// Uses kubectl's configuration, or the Pod's service account.
    ///
    /// # Errors
    ///
    /// There is neither.
    pub async fn connect() -> Result<Self> {
        let config =
            Config::infer().await.map_err(|error| UninstallError::Config(error.to_string()))?;
        let client = Mutex::new(new_client(&config)?);
        Ok(Self(Arc::new(Connection { config, client, has_answered: AtomicBool::new(false) })))
    }

    pub(super) async fn get(&self, path: &str, name: &str) -> Result<Option<Value>> {
        let request = Request::new(path).get(name, &GetParams::default());
        if_found(self.send(format!("read {path}/{name}"), request).await)
    }

    /// Lists the objects at an API path that match `selection`, fetching all pages.
    pub(super) async fn list(&self, path: &str, selection: ListParams) -> Result<Vec<Value>> {
        let mut page = selection.limit(PAGE_SIZE);
        let mut objects = Vec::new();
        loop {
            let list = self.send(format!("list {path}"), Request::new(path).list(&page)).await?;
            objects.extend(items(&list["items"]).cloned());

            match text(&list["metadata"]["continue"]) {
                "" => return Ok(objects),
                token => page = page.continue_token(token),
            }
        }
    }

    pub(super) async fn create(
        &self,
        path: &str,
        object: &Value,
        options: &PostParams,
    ) -> Result<Value> {
        let request = Request::new(path).create(options, object.to_string().into_bytes());
        self.send(format!("create an object in {path}"), request).await
    }

    /// Creates or replaces an object. Server-side apply would reject fields that an old server does not know.
    pub(super) async fn write(&self, path: &str, object: &Value) -> Result<Value> {
        let options = PostParams::default();
        match self.create(path, object, &options).await {
            // The object exists already.
            Err(UninstallError::Rejected { code: 409, .. }) => {}
            other => return other,
        }

        let name = name_of(object);
        let request = Request::new(path).replace(name, &options, object.to_string().into_bytes());
        self.send(format!("replace {path}/{name}"), request).await
    }

    /// Changes an object, if it exists.
    pub(super) async fn merge(&self, path: &str, name: &str, change: &Value) -> Result<()> {
        let request =
            Request::new(path).patch(name, &PatchParams::default(), &Patch::Merge(change));
        if_found(self.send(format!("change {path}/{name}"), request).await).map(drop)
    }

    /// Deletes an object, if it exists.
    pub(super) async fn delete(
        &self,
        path: &str,
        name: &str,
        options: &DeleteParams,
    ) -> Result<()> {
        let request = Request::new(path).delete(name, options);
        if_found(self.send(format!("delete {path}/{name}"), request).await).map(drop)
    }

    /// Sends a request, and retries temporary failures for [`RETRY_PERIOD`], because the API
    /// server's VIP may move during the uninstallation. `operation` describes the request in
    /// errors.
    async fn send(
        &self,
        operation: String,
        request: std::result::Result<http::Request<Vec<u8>>, request::Error>,
    ) -> Result<Value> {
        // `request` is an error if an object's name is invalid.
        let failed_verb = "name";
        let request =
            request.map_err(|error| UninstallError::Request(failed_verb, error.to_string()))?;
        let Self(connection) = self;
        let deadline = Instant::now() + RETRY_PERIOD;

        loop {
            let client = connection.client();
            // Any answer from the server is handled in the first two arms. The others give the reason why there was
            // none.
            let cause = match timeout(REQUEST_TIMEOUT, client.request(request.clone())).await {
                Ok(Ok(answer)) => {
                    connection.has_answered.store(true, Ordering::Relaxed);
                    return Ok(answer);
                }
                Ok(Err(kube::Error::Api(status))) => {
                    if is_temporary(status.code) && Instant::now() < deadline {
                        sleep(POLL_INTERVAL).await;
                        continue;
                    }
                    return Err(UninstallError::Rejected {
                        operation,
                        code: status.code,
                        message: status.message,
                    });
                }
                Ok(Err(error)) => error::of_request(&error),
                Err(_) => format!("timeout after {REQUEST_TIMEOUT:?}"),
            };

            // The server was not reached. If it has never answered, the kubeconfig is probably wrong, so do not retry.
            if !connection.has_answered.load(Ordering::Relaxed) || Instant::now() >= deadline {
                return Err(UninstallError::Unreachable { operation, cause });
            }

            // The old connection may lead to the VIP's previous owner.
            sleep(POLL_INTERVAL).await;
            connection.reconnect()?;
        }
    }
}

/// Whether an HTTP status is "Too Many Requests" or a server error.
fn is_temporary(code: u16) -> bool {
    code == 429 || code >= 500
}

fn new_client(config: &Config) -> Result<Client> {
    let client = Access::default().client(config.clone());
    client.map_err(|error| UninstallError::Config(error::of_request(&error)))
}

fn if_found(answer: Result<Value>) -> Result<Option<Value>> {
    match answer {
        Err(UninstallError::Rejected { code: 404, .. }) => Ok(None),
        other => other.map(Some),
    }
}

pub(super) fn name_of(object: &Value) -> &str {
    text(&object["metadata"]["name"])
}

pub(super) fn namespace_of(object: &Value) -> &str {
    text(&object["metadata"]["namespace"])
}

pub(super) fn named<'a>(list: &'a Value, name: &str) -> Option<&'a Value> {
    items(list).find(|item| item["name"] == name)
}

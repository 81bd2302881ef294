//! etcd, by its JSON gateway: the same questions as by gRPC, over HTTP. Servers from 3.4 on have it
//! unless it was switched off.
//!
//! The `etcd-client` crate would need gRPC and `protoc`.

use std::path::PathBuf;
use std::time::Duration;

use http::Request as HttpRequest;
use k8s_openapi::ByteString;
use kube::config::{AuthInfo, Cluster, Context, KubeConfigOptions, Kubeconfig, NamedAuthInfo};
use kube::config::{KubeconfigError, NamedCluster, NamedContext};
use kube::{Client, Config};
use serde_json::{Value, json};

use super::{Answer, Entry, Request};

/// Where etcd is, and who we are there.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Endpoints {
    /// URLs of its servers, any of them.
    pub urls: Vec<String>,
    /// File with the certificate that signed theirs; the system's if there is none.
    pub authority: Option<PathBuf>,
    /// File with our own certificate.
    pub certificate: Option<PathBuf>,
    /// File with its key.
    pub key: Option<PathBuf>,
}

/// There is no client for an endpoint.
#[derive(Debug, thiserror::Error)]
pub enum SetupError {
    /// A file cannot be read, or the address is none.
    #[error("{url}: no client for etcd")]
    Settings {
        /// The endpoint.
        url: String,
        /// What is wrong.
        source: Box<KubeconfigError>,
    },
    /// The certificates cannot be used.
    #[error("{url}: no client for etcd")]
    Client {
        /// The endpoint.
        url: String,
        /// What is wrong.
        source: Box<kube::Error>,
    },
}

impl Endpoints {
    /// A client for each server: those for Kubernetes are HTTP clients, whoever answers. Nothing is sent
    /// yet. `patience` is how long connecting may take.
    ///
    /// # Errors
    ///
    /// A file or an address is no good.
    pub async fn clients(&self, patience: Duration) -> Result<Vec<Client>, SetupError> {
        let mut clients = Vec::new();
        for url in &self.urls {
            let options = KubeConfigOptions::default();
            let config = Config::from_custom_kubeconfig(self.file(url), &options).await;
            let mut config = config.map_err(|source| SetupError::Settings {
                url: url.clone(),
                source: Box::new(source),
            })?;
            config.default_retry = false;
            config.connect_timeout = Some(patience);
            let client = Client::try_from(config).map_err(|source| SetupError::Client {
                url: url.clone(),
                source: Box::new(source),
            });
            clients.push(client?);
        }
        Ok(clients)
    }

    fn file(&self, url: &str) -> Kubeconfig {
        const NAME: &str = "etcd";
        let text = |path: &Option<PathBuf>| path.as_ref().map(|path| path.display().to_string());
        let url = if url.contains("://") { url.to_owned() } else { format!("http://{url}") };
        let cluster = Cluster {
            server: Some(url),
            certificate_authority: text(&self.authority),
            ..Cluster::default()
        };
        let user = AuthInfo {
            client_certificate: text(&self.certificate),
            client_key: text(&self.key),
            ..AuthInfo::default()
        };
        let context =
            Context { cluster: NAME.to_owned(), user: Some(NAME.to_owned()), ..Context::default() };
        let name = || NAME.to_owned();
        Kubeconfig {
            clusters: vec![NamedCluster {
                name: name(),
                cluster: Some(cluster),
                ..NamedCluster::default()
            }],
            auth_infos: vec![NamedAuthInfo {
                name: name(),
                auth_info: Some(user),
                ..NamedAuthInfo::default()
            }],
            contexts: vec![NamedContext {
                name: name(),
                context: Some(context),
                ..NamedContext::default()
            }],
            current_context: Some(name()),
            ..Kubeconfig::default()
        }
    }
}

/// What is stood for: all keys that begin so.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyPrefix {
    /// The election's name; a key is this, a slash and the number of a lease.
    election: String,
    name: String,
}

impl KeyPrefix {
    /// As the Go program has it: `NAMESPACE-LEASE`, and the node's name.
    pub fn new(election: String, name: String) -> Self {
        Self { election, name }
    }

    /// etcd's number for a lease: 31 bits that say that the agent of that name has a fence, then the
    /// number itself. The Go program's follows from other names in another way.
    fn lease(&self, name: &str, number: u64) -> u64 {
        let all = [self.election.as_bytes(), b"/", name.as_bytes(), b"/fenced"].concat();
        let mark = fnv(&all) >> 33;
        (mark << 32) | (number & u64::from(u32::MAX))
    }

    fn prefix(&self) -> String {
        format!("{}/", self.election)
    }

    /// Path and body of a request.
    pub(super) fn question(&self, request: Request, length: Duration) -> (&'static str, Value) {
        let bytes = |text: String| json!(ByteString(text.into_bytes()));
        let own = |number| self.lease(&self.name, number);
        let id = |number| own(number).to_string();
        match request {
            Request::Grant(lease) => {
                let seconds = length.as_secs().to_string();
                ("/v3/lease/grant", json!({ "ID": id(lease), "TTL": seconds }))
            }
            Request::Renew(lease) => ("/v3/lease/keepalive", json!({ "ID": id(lease) })),
            Request::Leave(lease) => ("/v3/lease/revoke", json!({ "ID": id(lease) })),
            Request::Enter(lease) => {
                let key = bytes(format!("{}{:x}", self.prefix(), own(lease)));
                let compare = json!({
                    "key": key, "target": "CREATE", "result": "EQUAL", "create_revision": "0",
                });
                let value = bytes(self.name.clone());
                let put = json!({ "key": key, "value": value, "lease": id(lease) });
                let body = json!({
                    "compare": [compare],
                    "success": [{ "request_put": put }],
                    "failure": [{ "request_range": { "key": key } }],
                });
                ("/v3/kv/txn", body)
            }
            Request::Look => {
                // A slash is followed by a zero: the end of all that begins with the prefix.
                let (first, end) = (bytes(self.prefix()), bytes(format!("{}0", self.election)));
                let order = json!({
                    "key": first, "range_end": end, "limit": "1",
                    "sort_target": "CREATE", "sort_order": "ASCEND",
                });
                ("/v3/kv/range", order)
            }
        }
    }

    /// What etcd has answered.
    pub(super) fn answer(&self, request: Request, body: &Value) -> Option<Answer> {
        Some(match request {
            Request::Grant(_) => alive(body),
            Request::Renew(_) => alive(body.get("result")?),
            Request::Leave(_) => Answer::Gone,
            Request::Enter(_) => {
                let made = number(&body["header"], "revision");
                let found = body.pointer("/responses/0/response_range/kvs/0");
                let before = found.map(|entry| number(entry, "create_revision"));
                Answer::Entered(if body["succeeded"] == true { made } else { before? })
            }
            Request::Look => Answer::First(match body.pointer("/kvs/0") {
                Some(entry) => Some(self.entry(entry)?),
                None => None,
            }),
        })
    }

    fn entry(&self, entry: &Value) -> Option<Entry> {
        let text = |key: &str| {
            let bytes: ByteString = serde_json::from_value(entry.get(key)?.clone()).ok()?;
            Some(String::from_utf8_lossy(&bytes.0).into_owned())
        };
        let name = text("value")?;
        let key = text("key")?;
        let lease = key.strip_prefix(&self.prefix())?;
        let lease = u64::from_str_radix(lease, 16).ok();
        let fenced = lease.is_some_and(|lease| lease == self.lease(&name, lease));
        Some(Entry { revision: number(entry, "create_revision"), name, fenced })
    }
}

/// An error that is an answer.
pub(super) fn refusal(error: &kube::Error) -> Option<Answer> {
    let kube::Error::Api(status) = error else { return None };
    status.message.contains("lease not found").then_some(Answer::Gone)
}

/// Zeros are left out, and a lease that has ended has no time left.
fn alive(body: &Value) -> Answer {
    match number(body, "TTL") {
        0 => Answer::Gone,
        seconds => Answer::Alive(Duration::from_secs(seconds)),
    }
}

/// 64 bits travel as text.
fn number(body: &Value, key: &str) -> u64 {
    let text = body.get(key).and_then(Value::as_str);
    text.and_then(|text| text.parse().ok()).unwrap_or_default()
}

/// FNV-1a with 64 bits.
fn fnv(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}

/// A request as HTTP.
pub(super) fn http(path: &str, body: &Value) -> Result<HttpRequest<Vec<u8>>, http::Error> {
    let request = HttpRequest::post(path).header("content-type", "application/json");
    request.body(body.to_string().into_bytes())
}

//! An admin client for the lab's API server: applies manifests, and reads and patches objects.

use std::fmt;
use std::path::PathBuf;
use std::sync::{Mutex, PoisonError};

use anyhow::{Context, Result};
use hyper::Request;
use hyper::header::CONTENT_TYPE;
use kube::Client;
use kube_vip_kubernetes::lease::Timing;
use serde_json::{Value, json};

use crate::apiserver::{ApiServer, client};
use crate::host::Host;
use crate::net::NetRuntime;

/// An API client with cluster-admin permissions.
pub struct Admin {
    kubeconfig: PathBuf,
    /// Cached from the last successful request, because a TLS handshake costs more than most requests.
    client: Mutex<Option<Client>>,
    runtime: NetRuntime,
}

impl Admin {
    /// `host` must be able to reach the API server.
    pub fn new(server: &ApiServer, host: &Host) -> Result<Self> {
        let runtime = NetRuntime::start(Some(host))?;
        Ok(Self { kubeconfig: server.kubeconfig(), client: Mutex::default(), runtime })
    }

    /// Validates each document with a server-side dry run. Unknown fields are errors.
    pub fn check(&self, manifest: &str) -> Result<()> {
        for document in documents(manifest) {
            let object = Object::read(document)?;
            let path = format!("{}?dryRun=All&fieldValidation=Strict", object.path);
            self.send("POST", &path, "application/yaml", document)?;
        }
        Ok(())
    }

    /// Applies each document with server-side apply.
    pub fn apply(&self, manifest: &str) -> Result<()> {
        let request = |document: &str| {
            let Object { path, name } = Object::read(document)?;
            let path = format!("{path}/{name}?fieldManager=lab&force=true&fieldValidation=Strict");
            request("PATCH", &path, "application/apply-patch+yaml", document)
        };
        let requests = documents(manifest).map(request).collect::<Result<Vec<_>>>()?;
        self.ask(async move |client| {
            for request in requests {
                let what = format!("{} {}", request.method(), request.uri());
                client.request::<Value>(request).await.context(what)?;
            }
            Ok(())
        })
    }

    /// The number of write requests so far, from all clients.
    pub fn writes(&self) -> Result<f64> {
        let request = request("GET", "/metrics", "text/plain", "")?;
        let metrics = self.ask(async move |client| Ok(client.request_text(request).await?))?;
        let verbs = ["POST", "PUT", "PATCH", "APPLY", "DELETE"].map(|it| format!("verb=\"{it}\""));
        let counts = metrics.lines().filter(|line| {
            line.starts_with("apiserver_request_total{") && verbs.iter().any(|it| line.contains(it))
        });
        Ok(counts.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum())
    }

    pub fn set_status(&self, path: &str, status: &Value) -> Result<()> {
        self.merge(&format!("{path}/status"), &json!({ "status": status }))
    }

    /// Applies a JSON merge patch.
    pub fn merge(&self, path: &str, change: &Value) -> Result<()> {
        let kind = "application/merge-patch+json";
        self.send("PATCH", path, kind, &change.to_string()).map(drop)
    }

    /// Deletes an object without a grace period.
    pub fn delete(&self, path: &str) -> Result<()> {
        self.delete_within(path, 0)
    }

    /// Deletes a Pod with a grace period. The object stays until a kubelet removes it.
    pub fn delete_within(&self, path: &str, seconds: u32) -> Result<()> {
        let path = format!("{path}?gracePeriodSeconds={seconds}");
        self.send("DELETE", &path, "application/json", "").map(drop)
    }

    pub fn get(&self, path: &str) -> Result<Value> {
        self.send("GET", path, "application/json", "")
    }

    /// Requests a service account token.
    pub fn token(&self, namespace: &str, account: &str) -> Result<String> {
        let request = json!({
            "apiVersion": "authentication.k8s.io/v1",
            "kind": "TokenRequest",
            "spec": { "expirationSeconds": 3600 },
        });
        let path = format!("/api/v1/namespaces/{namespace}/serviceaccounts/{account}/token");
        let made = self.send("POST", &path, "application/json", &request.to_string())?;
        let token = made["status"]["token"].as_str().context("no token")?;
        Ok(token.to_owned())
    }

    fn send(&self, method: &str, path: &str, kind: &str, body: &str) -> Result<Value> {
        let request = request(method, path, kind, body)?;
        let answer = self.ask(async move |client| Ok(client.request::<Value>(request).await?));
        answer.with_context(|| format!("{method} {path}\n{body}"))
    }

    fn ask<T, F>(&self, question: impl FnOnce(Client) -> F + Send + 'static) -> Result<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T>> + Send,
    {
        let kept = || self.client.lock().unwrap_or_else(PoisonError::into_inner);
        let (last, kubeconfig) = (kept().take(), self.kubeconfig.clone());
        let (client, answer) = self.runtime.run(async move {
            let client = match last {
                Some(client) => client,
                None => client(&kubeconfig, &Timing::default()).await?,
            };
            Ok((client.clone(), question(client).await?))
        })?;
        *kept() = Some(client);
        Ok(answer)
    }
}

impl fmt::Debug for Admin {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "Admin({})", self.kubeconfig.display())
    }
}

fn request(method: &str, path: &str, kind: &str, body: &str) -> Result<Request<Vec<u8>>> {
    let request = Request::builder().method(method).uri(path).header(CONTENT_TYPE, kind);
    Ok(request.body(body.as_bytes().to_vec())?)
}

fn documents(manifest: &str) -> impl Iterator<Item = &str> {
    manifest.split("\n---\n").filter(|document| !document.trim().is_empty())
}

/// An object's location in the API.
struct Object {
    /// The collection path.
    path: String,
    name: String,
}

impl Object {
    fn read(document: &str) -> Result<Self> {
        let object: Value = serde_saphyr::from_str(document).context("invalid YAML")?;
        let text = |value: &Value| value.as_str().map(str::to_owned);
        let (version, kind) =
            text(&object["apiVersion"]).zip(text(&object["kind"])).context("no kind")?;
        let name = text(&object["metadata"]["name"]).context("no name")?;
        let root = if version.contains('/') { "apis" } else { "api" };
        let namespace = match text(&object["metadata"]["namespace"]) {
            Some(namespace) => format!("/namespaces/{namespace}"),
            None => String::new(),
        };
        let kind = kind.to_lowercase();
        let kinds = kind.strip_suffix('y').map_or(format!("{kind}s"), |stem| format!("{stem}ies"));
        let path = format!("/{root}/{version}{namespace}/{kinds}");
        Ok(Self { path, name })
    }
}

//! Fetches the Raft secret from a Kubernetes Secret on first start. Later starts do not need the API server.

use std::fs;
use std::time::Duration;

use anyhow::Context as _;
use kube_vip_kubernetes::client::{self, Access};
use kube_vip_kubernetes::{Client, secrets};
use kube_vip_quorum::transport::Secrets;
use tokio::time::sleep;
use tracing::{info, warn};

use crate::config::SecretSource;
use crate::linux::secret_file;
use crate::settings::Raft;

const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The data key in the Kubernetes Secret.
const KEY: &str = "secret";

/// Retries until an API client can be created: a cluster's first node starts before its kubeconfig exists.
async fn api(server: &Access) -> Client {
    let mut last_error = String::new();
    loop {
        let way = server.look().await.map_err(anyhow::Error::from);
        match way.and_then(|way| Ok(server.client(way)?)) {
            Ok(client) => return client,
            Err(error) => warn_once(&mut last_error, format!("{error:#}")),
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Copies the Kubernetes Secret to the secret file, unless that file exists.
pub(super) async fn fetch_secret(
    server: &Access,
    fallback_namespace: &str,
    raft: &Raft,
) -> anyhow::Result<()> {
    let (SecretSource::File(path), Some((namespace, name))) = (&raft.secret, &raft.secret_object)
    else {
        return Ok(());
    };
    if path.exists() {
        return Ok(());
    }
    let namespace = namespace.clone().or_else(client::own_namespace);
    let namespace = namespace.unwrap_or_else(|| fallback_namespace.to_owned());
    info!("fetching the quorum secret from Secret {namespace}/{name} (first start only)");
    let client = api(server).await;
    let mut last_error = String::new();
    let text = loop {
        match secrets::text(&client, &namespace, name, KEY).await {
            Ok(text) => break text,
            Err(error) => warn_once(&mut last_error, format!("{:#}", anyhow::Error::from(error))),
        }
        sleep(RETRY_INTERVAL).await;
    };
    let secrets: Secrets =
        text.parse().with_context(|| format!("invalid Secret {namespace}/{name}"))?;
    let written = path.parent().map_or(Ok(()), fs::create_dir_all);
    let written = written.and_then(|()| secret_file::write(path, &secrets.text()));
    written.with_context(|| format!("failed to write {}", path.display()))
}

/// Logs the error unless it repeats the previous one.
fn warn_once(last_error: &mut String, why: String) {
    if *last_error != why {
        warn!("waiting for the API server: {why}");
        *last_error = why;
    }
}

//! Fetches the Raft secret from a Kubernetes Secret on first start. Later starts do not need the API server.

use std::path::Path;
use std::time::Duration;
use std::{fs, io};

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
async fn wait_for_client(server: &Access) -> Client {
    let mut last_error = String::new();
    loop {
        match connect(server).await {
            Ok(client) => return client,
            Err(error) => warn_once(&mut last_error, format!("{error:#}")),
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Loads the kubeconfig or the service account, and creates an API client from it.
async fn connect(server: &Access) -> anyhow::Result<Client> {
    let config = server.look().await?;
    Ok(server.client(config)?)
}

/// Copies the Raft quorum's shared secret from a Kubernetes Secret to the secret file, waiting for the API server if
/// necessary. Does nothing if that file exists, or if no such Secret or file is configured.
pub(super) async fn fetch_secret(
    server: &Access,
    fallback_namespace: &str,
    raft: &Raft,
) -> anyhow::Result<()> {
    let SecretSource::File(path) = &raft.secret else { return Ok(()) };
    let Some((namespace, name)) = &raft.secret_object else { return Ok(()) };
    if path.exists() {
        return Ok(());
    }

    let namespace = namespace.clone().or_else(client::own_namespace);
    let namespace = namespace.unwrap_or_else(|| fallback_namespace.to_owned());
    info!("fetching the quorum secret from Secret {namespace}/{name} (first start only)");

    let client = wait_for_client(server).await;
    let text = wait_for_secret(&client, &namespace, name).await;

    let secrets: Secrets =
        text.parse().with_context(|| format!("invalid Secret {namespace}/{name}"))?;
    save(path, &secrets).with_context(|| format!("failed to write {}", path.display()))
}

/// Retries until the Kubernetes Secret can be read, and returns its value for [`KEY`].
async fn wait_for_secret(client: &Client, namespace: &str, name: &str) -> String {
    let mut last_error = String::new();
    loop {
        match secrets::text(client, namespace, name, KEY).await {
            Ok(text) => return text,
            Err(error) => warn_once(&mut last_error, format!("{:#}", anyhow::Error::from(error))),
        }
        sleep(RETRY_INTERVAL).await;
    }
}

fn save(path: &Path, secrets: &Secrets) -> io::Result<()> {
    if let Some(dir) = path.parent() {
        fs::create_dir_all(dir)?;
    }
    secret_file::write(path, &secrets.text())
}

/// Logs the error unless it repeats the previous one.
fn warn_once(last_error: &mut String, error: String) {
    if *last_error != error {
        warn!("waiting for the API server: {error}");
        *last_error = error;
    }
}

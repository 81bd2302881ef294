//! What nodes that agree among themselves may want of the API server at their first start: the secret.
//! Nothing that is owned waits for it.

use std::fs;
use std::time::Duration;

use anyhow::Context as _;
use kube_vip_kubernetes::client::{self, Access};
use kube_vip_kubernetes::{Client, secrets};
use kube_vip_quorum::transport::Secrets;
use tokio::time::sleep;
use tracing::{info, warn};

use crate::config::SecretSource;
use crate::host::secret_file;
use crate::settings::Raft;

/// Between two attempts.
const PAUSE: Duration = Duration::from_secs(2);

/// What the secret is called in the Secret.
const KEY: &str = "secret";

/// A client, once something says where an API server is: the first node of a cluster starts before its
/// kubeconfig is written.
async fn api(server: &Access) -> Client {
    let mut told = String::new();
    loop {
        let way = server.look().await.map_err(anyhow::Error::from);
        match way.and_then(|way| Ok(server.client(way)?)) {
            Ok(client) => return client,
            Err(error) => tell(&mut told, format!("{error:#}")),
        }
        sleep(PAUSE).await;
    }
}

/// Makes the secret's file of the Kubernetes Secret where there is none yet, so that no later start
/// needs the API server.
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
    info!("the secret is taken from the Kubernetes Secret {namespace}/{name}, this once");
    let client = api(server).await;
    let mut told = String::new();
    let text = loop {
        match secrets::text(&client, &namespace, name, KEY).await {
            Ok(text) => break text,
            Err(error) => tell(&mut told, format!("{:#}", anyhow::Error::from(error))),
        }
        sleep(PAUSE).await;
    };
    let secrets: Secrets =
        text.parse().with_context(|| format!("the Secret {namespace}/{name}"))?;
    let written = path.parent().map_or(Ok(()), fs::create_dir_all);
    let written = written.and_then(|()| secret_file::write(path, &secrets.text()));
    written.with_context(|| format!("cannot write {}", path.display()))
}

/// Says what keeps it waiting, once.
fn tell(told: &mut String, why: String) {
    if *told != why {
        warn!("waiting for the API server: {why}");
        *told = why;
    }
}

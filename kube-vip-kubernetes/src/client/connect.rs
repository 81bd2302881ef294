//! Looks what is there, and reads what the way needs.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use http::header::{HeaderValue, USER_AGENT};
use kube::Config;
use kube::config::{KubeConfigOptions, Kubeconfig, KubeconfigError};
use tokio::net::lookup_host;
use tokio::time::timeout;

use super::kubeconfig::{ADMIN, Credentials, KubeContext, NoWay, Server, Surroundings, Wishes};

/// What Kubernetes puts into a Pod.
const SERVICE_ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

/// What the certificate of every API server is for.
const NAME: &str = "kubernetes";

/// Who asks. What is before the slash is the [`MANAGER`](super::MANAGER) of what is written.
const AGENT: &str = concat!("kube-vip/", env!("CARGO_PKG_VERSION"));

/// How long it may take to find out where a name leads.
const PATIENCE: Duration = Duration::from_secs(2);

/// There is no way to an API server, or what says it cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// Nothing says where one is.
    #[error(transparent)]
    NoWay(#[from] NoWay),
    /// A kubeconfig that is no good.
    #[error("{path}: no kubeconfig that leads to an API server")]
    File {
        /// Its path.
        path: PathBuf,
        /// What is wrong.
        source: Box<KubeconfigError>,
    },
    /// A service account that is no good.
    #[error("the service account in {SERVICE_ACCOUNT} does not lead to an API server")]
    ServiceAccount(#[source] Box<kube::config::InClusterError>),
    /// What is configured is no address.
    #[error("kubernetes_addr: {0:?} is no address; write https://host:port or host:port")]
    Address(String),
}

/// How to reach the API server. Nothing is sent yet; a service account's token and authority are read
/// again when they change.
///
/// # Errors
///
/// What was looked for, or which file is no good.
pub async fn connect(wishes: &Wishes) -> Result<Config, ConnectError> {
    follow(wishes, wishes.context(&look(wishes))?).await
}

/// The same as somebody who has all rights, where kubeadm has left his credentials beside those that are used.
pub(super) async fn connect_with_all_rights(wishes: &Wishes) -> Option<Config> {
    let context = wishes.context(&look(wishes)).ok()?.with_all_rights()?;
    follow(wishes, context).await.ok()
}

async fn follow(wishes: &Wishes, context: KubeContext) -> Result<Config, ConnectError> {
    let mut config = match context.credentials {
        Credentials::ServiceAccount => {
            Config::incluster().map_err(|source| ConnectError::ServiceAccount(Box::new(source)))?
        }
        Credentials::File(path) => read(&path)
            .await
            .map_err(|source| ConnectError::File { path, source: Box::new(source) })?,
    };
    config.headers.push((USER_AGENT, HeaderValue::from_static(AGENT)));
    let server = match (context.server, wishes.own_server()) {
        (Server::AsTheySay, Some(own)) if leads_to_vip(wishes, &config).await => own,
        (server, _) => server,
    };
    if matches!(server, Server::Alias { .. } | Server::Loopback { .. }) {
        // A proxy that the environment names is for others than this host.
        config.proxy_url = None;
    }
    let (address, name) = match server {
        Server::AsTheySay => return Ok(config),
        Server::At(address) => (address, None),
        Server::Alias { port } if lookup_host((NAME, port)).await.is_ok() => {
            (format!("{NAME}:{port}"), None)
        }
        Server::Alias { port } | Server::Loopback { port } => {
            (format!("127.0.0.1:{port}"), Some(NAME.to_owned()))
        }
    };
    let url = if address.contains("://") { address.clone() } else { format!("https://{address}") };
    config.cluster_url = url.parse().map_err(|_| ConnectError::Address(address))?;
    config.tls_server_name = name;
    Ok(config)
}

/// Whether credentials lead to what this host may have to hold before anybody answers there. A name that
/// leads nowhere is taken for such a one: nobody else answers there either.
async fn leads_to_vip(wishes: &Wishes, config: &Config) -> bool {
    let host = config.cluster_url.host().unwrap_or_default();
    let host = host.trim_matches(['[', ']']);
    if wishes.names.iter().any(|name| name.eq_ignore_ascii_case(host)) {
        return true;
    }
    let places = find(host).await;
    if places.is_empty() || places.iter().any(|ip| wishes.vips.contains(ip)) {
        return true;
    }
    for name in &wishes.names {
        if find(name).await.iter().any(|ip| places.contains(ip)) {
            return true;
        }
    }
    false
}

/// Where a name leads; an address is where it is.
async fn find(host: &str) -> Vec<IpAddr> {
    if let Ok(ip) = host.parse() {
        return vec![ip];
    }
    let found = timeout(PATIENCE, lookup_host((host, 0))).await;
    found.into_iter().flatten().flatten().map(|place| place.ip()).collect()
}

/// The namespace of the Pod that this is, if it is one.
pub fn own_namespace() -> Option<String> {
    std::fs::read_to_string(Path::new(SERVICE_ACCOUNT).join("namespace")).ok()
}

fn look(wishes: &Wishes) -> Surroundings {
    let home = std::env::var_os("HOME").filter(|home| !home.is_empty());
    let home = home.map(|home| Path::new(&home).join(".kube/config"));
    let files = [wishes.kubeconfig.clone(), Some(ADMIN.into()), home.clone()];
    let files = files.into_iter().flatten().filter(|path| path.is_file()).collect();
    let in_cluster = std::env::var_os("KUBERNETES_SERVICE_HOST").is_some()
        && Path::new(SERVICE_ACCOUNT).join("token").is_file();
    Surroundings { files, home, in_cluster }
}

async fn read(path: &Path) -> Result<Config, KubeconfigError> {
    let file = Kubeconfig::read_from(path)?;
    Config::from_custom_kubeconfig(file, &KubeConfigOptions::default()).await
}

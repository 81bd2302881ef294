//! Loads the client configuration from a kubeconfig or the Pod's service account.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Once;
use std::time::Duration;

use http::header::{HeaderValue, USER_AGENT};
use kube::Config;
use kube::config::{KubeConfigOptions, Kubeconfig, KubeconfigError};
use kube_vip_base::name_service;
use tokio::time::timeout;
use tracing::warn;

use super::kubeconfig::{
    ADMIN, ClientOptions, CredentialSources, Credentials, KubeContext, NoCredentials, Server,
};

/// The mount point of the Pod's service account.
const SERVICE_ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

/// kubeadm's certificates and keys.
const PKI: &str = "/etc/kubernetes/pki";

/// A DNS name that every API server certificate contains.
const SERVER_NAME: &str = "kubernetes";

/// The User-Agent. The part before the slash becomes the field [`MANAGER`](super::MANAGER) of writes.
const USER_AGENT_VALUE: &str = concat!("kube-vip/", env!("CARGO_PKG_VERSION"));

const DNS_TIMEOUT: Duration = Duration::from_secs(2);

/// The client configuration is missing or invalid.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// There is no kubeconfig and no service account.
    #[error(transparent)]
    NoWay(#[from] NoCredentials),
    #[error("failed to load kubeconfig {path}")]
    File { path: PathBuf, source: Box<KubeconfigError> },
    #[error("failed to load the service account in {SERVICE_ACCOUNT}")]
    ServiceAccount(#[source] Box<kube::config::InClusterError>),
    #[error("invalid kubernetes_addr {0:?}: expected https://host:port or host:port")]
    Address(String),
}

/// Loads the client configuration without contacting the API server. A service account's token and CA are reloaded
/// when they change.
pub async fn connect(options: &ClientOptions) -> Result<Config, ConnectError> {
    let credential_sources = discover_credentials(options);
    let kube_context = options.context(&credential_sources)?;
    load(options, kube_context).await
}

/// Like [`connect`], with kubeadm's `super-admin.conf`. `None` unless `admin.conf` is in use and both exist.
pub(super) async fn connect_as_super_admin(options: &ClientOptions) -> Option<Config> {
    let context = options.context(&discover_credentials(options)).ok()?.with_super_admin()?;
    load(options, context).await.ok()
}

/// Loads a client configuration for the API server at `address`, without contacting it. Resolves no name, so a dead
/// name server cannot delay it.
pub(super) async fn connect_to(options: &ClientOptions, address: SocketAddr) -> Option<Config> {
    let mut context = options.context(&discover_credentials(options)).ok()?;
    context.server = Server::At(address.to_string());

    let mut config = load(options, context).await.ok()?;
    // The server's certificate may not list this address, but always has `SERVER_NAME`. Connect directly, without any
    // proxy from the environment.
    config.tls_server_name = Some(SERVER_NAME.to_owned());
    config.proxy_url = None;
    Some(config)
}

/// Builds a client configuration from the context's credentials and server address.
///
/// A control-plane node uses its own API server if the credentials point at a VIP, because the VIP
/// may have no owner yet.
async fn load(options: &ClientOptions, context: KubeContext) -> Result<Config, ConnectError> {
    let mut config = match context.credentials {
        Credentials::ServiceAccount => {
            Config::incluster().map_err(|source| ConnectError::ServiceAccount(Box::new(source)))?
        }
        Credentials::File(path) => read_kubeconfig(&path)
            .await
            .map_err(|source| ConnectError::File { path, source: Box::new(source) })?,
    };
    config.headers.push((USER_AGENT, HeaderValue::from_static(USER_AGENT_VALUE)));

    let mut server = context.server;
    // `AsTheySay` means that no address is configured, so the kubeconfig or the Pod's environment supplies it.
    let uses_address_from_credentials = server == Server::AsTheySay;
    if uses_address_from_credentials
        && let Some(local_server) = options.own_server()
        && resolves_to_vip(options, &config).await
    {
        server = local_server;
    }

    // `Alias` is the name `kubernetes`, which the manifests map to this node in `hostAliases`.
    let is_local_server = matches!(server, Server::Alias { .. } | Server::Loopback { .. });
    if is_local_server {
        // Bypass any proxy from the environment.
        config.proxy_url = None;
    }

    set_server(config, server).await
}

/// Points `config` at `server`. `Server::Alias` stands for the host name `kubernetes`, or for loopback if that name
/// does not resolve. Loopback is verified under the TLS name `kubernetes`, because the server's certificate may not
/// list the address.
async fn set_server(mut config: Config, server: Server) -> Result<Config, ConnectError> {
    let (address, tls_server_name) = match server {
        // Keep the address from the kubeconfig or the Pod's environment.
        Server::AsTheySay => return Ok(config),
        Server::At(address) => (address, None),
        Server::Alias { port } if host_addresses(SERVER_NAME).await.is_ok() => {
            (format!("{SERVER_NAME}:{port}"), None)
        }
        Server::Alias { port } | Server::Loopback { port } => {
            (format!("127.0.0.1:{port}"), Some(SERVER_NAME.to_owned()))
        }
    };

    let url = if address.contains("://") { address.clone() } else { format!("https://{address}") };
    config.cluster_url = url.parse().map_err(|_| ConnectError::Address(address))?;
    config.tls_server_name = tls_server_name;
    Ok(config)
}

/// Whether the API server's host in `config` is, or resolves to, one of the control plane's VIPs, which `options` gives
/// as addresses and DNS names. An unresolvable host counts as a VIP, since it is as unreachable as a VIP without an
/// owner.
async fn resolves_to_vip(options: &ClientOptions, config: &Config) -> bool {
    let host = config.cluster_url.host().unwrap_or_default();
    let host = host.trim_matches(['[', ']']);
    if options.names.iter().any(|name| name.eq_ignore_ascii_case(host)) {
        return true;
    }

    let addresses = resolve(host).await;
    if addresses.is_empty() || addresses.iter().any(|ip| options.vips.contains(ip)) {
        return true;
    }

    // The host may resolve to the same address as a VIP's DNS name.
    for name in &options.names {
        if resolve(name).await.iter().any(|ip| addresses.contains(ip)) {
            return true;
        }
    }
    false
}

/// Resolves a host name or IP literal. Empty on failure.
async fn resolve(host: &str) -> Vec<IpAddr> {
    if let Ok(ip) = host.parse() {
        return vec![ip];
    }
    match timeout(DNS_TIMEOUT, host_addresses(host)).await {
        Ok(Ok(addresses)) => addresses,
        Ok(Err(_)) | Err(_) => Vec::new(),
    }
}

pub(super) async fn host_addresses(name: &str) -> std::io::Result<Vec<IpAddr>> {
    let name = name.to_owned();
    tokio::task::spawn_blocking(move || name_service::host_addresses(&name)).await?
}

/// The Pod's namespace; `None` outside a Pod.
pub fn own_namespace() -> Option<String> {
    std::fs::read_to_string(Path::new(SERVICE_ACCOUNT).join("namespace")).ok()
}

/// Finds out which kubeconfig files exist, and whether this is a Pod with a service account.
fn discover_credentials(options: &ClientOptions) -> CredentialSources {
    let home = std::env::var_os("HOME").filter(|home| !home.is_empty());
    let home = home.map(|home| Path::new(&home).join(".kube/config"));
    let files = [options.kubeconfig.clone(), Some(ADMIN.into()), home.clone()];
    let files = files.into_iter().flatten().filter(|path| path.is_file()).collect();

    let in_cluster = std::env::var_os("KUBERNETES_SERVICE_HOST").is_some()
        && Path::new(SERVICE_ACCOUNT).join("token").is_file();
    CredentialSources { files, home, in_cluster }
}

/// Loads the client configuration from the current context of the kubeconfig at `path`.
async fn read_kubeconfig(path: &Path) -> Result<Config, KubeconfigError> {
    let file = Kubeconfig::read_from(path)?;
    warn_of_hidden_files(path, &file);
    Config::from_custom_kubeconfig(file, &KubeConfigOptions::default()).await
}

/// Warns once if the kubeconfig refers to missing files in kubeadm's `pki` directory. The Pod
/// manifests hide that directory, so such a file may well exist on the node.
fn warn_of_hidden_files(path: &Path, kubeconfig: &Kubeconfig) {
    static WARNING: Once = Once::new();

    let mut files = referenced_files(kubeconfig).unwrap_or_default();
    files.retain(|file| Path::new(file).starts_with(PKI) && !Path::new(file).exists());
    if files.is_empty() {
        return;
    }

    WARNING.call_once(|| {
        warn!(
            "kubeconfig {} refers to missing files; in a Pod, {PKI} is hidden, so print the \
             manifest again with --mount {}",
            path.display(),
            files.join(" --mount ")
        );
    });
}

/// The paths of the CA, client certificate, key and token that the kubeconfig's current context
/// refers to. `None` if that context is incomplete.
fn referenced_files(kubeconfig: &Kubeconfig) -> Option<Vec<&str>> {
    let current = kubeconfig.current_context.as_ref()?;
    let context = kubeconfig.contexts.iter().find(|context| context.name == *current)?;
    let context = context.context.as_ref()?;

    let cluster = kubeconfig.clusters.iter().find(|cluster| cluster.name == context.cluster)?;
    let authority = &cluster.cluster.as_ref()?.certificate_authority;

    let name = context.user.as_ref()?;
    let user = kubeconfig.auth_infos.iter().find(|user| user.name == *name)?.auth_info.as_ref()?;

    let files = [authority, &user.client_certificate, &user.client_key, &user.token_file];
    Some(files.into_iter().filter_map(Option::as_deref).collect())
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    const KUBECONFIG: &str = "
        current-context: lab
        contexts: [{name: lab, context: {cluster: lab}}]
        clusters: [{name: lab, cluster: {server: 'https://api.invalid', proxy-url: 'http://proxy.invalid'}}]";

    #[test]
    fn a_health_check_waits_for_no_name_server_and_uses_no_proxy() {
        let path = std::env::temp_dir().join(format!("kubeconfig-{}", std::process::id()));
        std::fs::write(&path, KUBECONFIG).unwrap();
        let options = ClientOptions {
            kubeconfig: Some(path.clone()),
            control_plane: true,
            ..ClientOptions::default()
        };

        let config = connect_to(&options, "10.0.0.2:6443".parse().unwrap()).now_or_never();
        std::fs::remove_file(path).unwrap();

        let config = config.expect("no wait").expect("a valid kubeconfig");
        assert_eq!(config.cluster_url, "https://10.0.0.2:6443");
        assert_eq!(config.tls_server_name.as_deref(), Some(SERVER_NAME));
        assert_eq!(config.proxy_url, None);
    }
}

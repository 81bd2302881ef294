//! Selects the credentials and API server address, with the same precedence as Go kube-vip.

use std::fmt;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

/// An administrator's kubeconfig on a control-plane node of kubeadm.
pub(super) const ADMIN: &str = "/etc/kubernetes/admin.conf";

/// The kubeconfig that bypasses RBAC. kubeadm writes it only on the first node.
pub(super) const SUPER_ADMIN: &str = "/etc/kubernetes/super-admin.conf";

/// The settings that select the API server and credentials.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientOptions {
    /// `k8s_config_file`: a kubeconfig.
    pub kubeconfig: Option<PathBuf>,
    /// `kubernetes_addr`: the API server, as URL or `host:port`.
    pub address: Option<String>,
    /// `cp_enable`: this host runs an API server.
    pub control_plane: bool,
    /// `cp_detect`: use loopback for the local API server, whatever the name `kubernetes` resolves to.
    pub detect: bool,
    /// The port of this host's API server.
    pub port: u16,
    /// The control plane's VIPs. They may have no owner yet, so the local API server is used in their place.
    pub vips: Vec<IpAddr>,
    /// DNS names of further control-plane VIPs.
    pub names: Vec<String>,
}

/// The credential sources available on this host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CredentialSources {
    /// The candidate kubeconfigs that exist.
    pub files: Vec<PathBuf>,
    /// The path of `~/.kube/config`.
    pub home: Option<PathBuf>,
    /// Whether this is a Pod with a service account.
    pub in_cluster: bool,
}

/// An API server and the credentials for it, as in the context of a kubeconfig.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KubeContext {
    pub credentials: Credentials,
    pub server: Server,
}

/// The source of the API credentials.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Credentials {
    /// A kubeconfig file.
    File(PathBuf),
    /// The Pod's service account.
    ServiceAccount,
}

/// Where the API server is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Server {
    /// The address from the kubeconfig or the Pod's environment.
    AsTheySay,
    /// The address from `kubernetes_addr`.
    At(String),
    /// The name `kubernetes`, which the manifests set in `hostAliases`. Falls back to loopback if it does not
    /// resolve, as in a static Pod.
    Alias { port: u16 },
    /// 127.0.0.1, with the TLS server name `kubernetes`, since the certificate may not list the address.
    Loopback { port: u16 },
}

/// No credentials were found. Holds the sources that were tried.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct NoCredentials(Vec<String>);

impl fmt::Display for NoCredentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "no API server credentials found (tried {}); set k8s_config_file to a kubeconfig, \
             or run in a Pod",
            self.0.join(", ")
        )
    }
}

impl ClientOptions {
    /// Selects the credentials and the API server address. The first source that exists wins: the configured
    /// kubeconfig, kubeadm's `admin.conf`, `~/.kube/config`, the Pod's service account. The address is the configured
    /// one or else that of the credentials, except that a control-plane node with `admin.conf` defaults to its local
    /// API server.
    pub fn context(&self, sources: &CredentialSources) -> Result<KubeContext, NoCredentials> {
        let exists = |path: &Path| sources.files.iter().any(|file| file == path);
        // `AsTheySay` stands for the address that the credentials name.
        let server = self.address.clone().map_or(Server::AsTheySay, Server::At);

        let admin = Path::new(ADMIN);
        let user_kubeconfig = sources.home.as_deref();
        // The configured path is tried first, unless it is just one of the two default files, which are tried below.
        let custom = self
            .kubeconfig
            .as_deref()
            .filter(|path| *path != admin && Some(*path) != user_kubeconfig);

        if let Some(path) = custom
            && exists(path)
        {
            return Ok(KubeContext::from_file(path, server));
        }
        if exists(admin) {
            // `own_server` is `None` if an address is configured.
            return Ok(KubeContext::from_file(admin, self.own_server().unwrap_or(server)));
        }
        if let Some(path) = user_kubeconfig
            && exists(path)
        {
            return Ok(KubeContext::from_file(path, server));
        }
        if sources.in_cluster {
            return Ok(KubeContext { credentials: Credentials::ServiceAccount, server });
        }

        let files = [custom, Some(admin), user_kubeconfig].into_iter().flatten();
        let mut tried: Vec<_> = files.map(|path| path.display().to_string()).collect();
        tried.push("a service account".to_owned());
        Err(NoCredentials(tried))
    }

    /// Returns how to reach this node's own API server. Returns `None` unless this is a control-plane node and
    /// `kubernetes_addr` is unset.
    pub(super) fn own_server(&self) -> Option<Server> {
        let port = self.port;
        // The setting `cp_detect` asks for 127.0.0.1. Otherwise use the host alias `kubernetes`, which the manifests
        // map to this node.
        let server = if self.detect { Server::Loopback { port } } else { Server::Alias { port } };
        (self.control_plane && self.address.is_none()).then_some(server)
    }
}

impl KubeContext {
    fn from_file(path: &Path, server: Server) -> Self {
        Self { credentials: Credentials::File(path.to_owned()), server }
    }

    /// Replaces `admin.conf` with `super-admin.conf`; `None` for other credentials.
    pub(super) fn with_super_admin(self) -> Option<Self> {
        let is_admin = self.credentials == Credentials::File(ADMIN.into());
        is_admin.then(|| Self { credentials: Credentials::File(SUPER_ADMIN.into()), ..self })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn there(files: &[&str], in_cluster: bool) -> CredentialSources {
        CredentialSources {
            files: files.iter().map(PathBuf::from).collect(),
            home: Some("/root/.kube/config".into()),
            in_cluster,
        }
    }

    fn file(path: &str, server: Server) -> Result<KubeContext, NoCredentials> {
        Ok(KubeContext { credentials: Credentials::File(path.into()), server })
    }

    #[test]
    fn kubeconfig_search_order_matches_go_kube_vip() {
        let options = ClientOptions { port: 6443, ..ClientOptions::default() };
        let named = ClientOptions { kubeconfig: Some("/k".into()), ..options.clone() };
        let all = there(&["/k", ADMIN, "/root/.kube/config"], true);
        assert_eq!(named.context(&all), file("/k", Server::AsTheySay));
        assert_eq!(options.context(&all), file(ADMIN, Server::AsTheySay));
        let home = there(&["/root/.kube/config"], true);
        assert_eq!(named.context(&home), file("/root/.kube/config", Server::AsTheySay));
        let context = options.context(&there(&[], true)).unwrap();
        assert_eq!(context.credentials, Credentials::ServiceAccount);
    }

    #[test]
    fn a_control_plane_uses_its_local_server_instead_of_the_vip() {
        let there = there(&[ADMIN], true);
        let cases = [
            (None, false, Server::Alias { port: 6444 }),
            (None, true, Server::Loopback { port: 6444 }),
            (Some("10.0.0.1:6443"), true, Server::At("10.0.0.1:6443".to_owned())),
        ];
        for (address, detect, server) in cases {
            let address = address.map(str::to_owned);
            let options = ClientOptions {
                address,
                detect,
                control_plane: true,
                port: 6444,
                ..ClientOptions::default()
            };
            assert_eq!(options.context(&there), file(ADMIN, server));
        }
    }

    #[test]
    fn only_kubeadms_admin_conf_has_a_super_admin_fallback() {
        let of = |path: &str| KubeContext {
            credentials: Credentials::File(path.into()),
            server: Server::Alias { port: 6443 },
        };
        assert_eq!(of(ADMIN).with_super_admin(), Some(of(SUPER_ADMIN)));
        assert_eq!(of("/root/.kube/config").with_super_admin(), None);
        let account = KubeContext { credentials: Credentials::ServiceAccount, ..of(ADMIN) };
        assert_eq!(account.with_super_admin(), None);
    }

    #[test]
    fn the_error_lists_every_searched_location() {
        let options = ClientOptions { kubeconfig: Some("/k".into()), ..ClientOptions::default() };
        let error = options.context(&there(&[], false)).unwrap_err().to_string();
        for part in ["/k", ADMIN, "/root/.kube/config", "a service account", "k8s_config_file"] {
            assert!(error.contains(part), "{part}: {error}");
        }
    }
}

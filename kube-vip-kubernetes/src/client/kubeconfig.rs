//! Which credentials to use, and which address: the order that the Go program has.

use std::fmt;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

/// An administrator's kubeconfig on a control-plane node of kubeadm.
pub(super) const ADMIN: &str = "/etc/kubernetes/admin.conf";

/// That of one whom no API server refuses anything. kubeadm leaves it on the first node alone.
pub(super) const SUPER_ADMIN: &str = "/etc/kubernetes/super-admin.conf";

/// What was configured.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Wishes {
    /// `k8s_config_file`: a kubeconfig.
    pub kubeconfig: Option<PathBuf>,
    /// `kubernetes_addr`: the API server, as URL or `host:port`.
    pub address: Option<String>,
    /// `cp_enable`: this host runs an API server.
    pub control_plane: bool,
    /// `cp_detect`: it is reached through loopback, whatever the name `kubernetes` stands for.
    pub detect: bool,
    /// The port of this host's API server.
    pub port: u16,
    /// The control plane's virtual IPs. Nobody may hold them yet, so credentials that lead there lead to
    /// this host's own API server.
    pub vips: Vec<IpAddr>,
    /// Names that lead to further ones.
    pub names: Vec<String>,
}

/// What is there.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Surroundings {
    /// Those of the kubeconfigs asked for that exist.
    pub files: Vec<PathBuf>,
    /// Where a user keeps his own: `~/.kube/config`.
    pub home: Option<PathBuf>,
    /// Whether this is a Pod with a service account.
    pub in_cluster: bool,
}

/// An API server and the credentials for it, as in the context of a kubeconfig.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KubeContext {
    /// Who this host is there.
    pub credentials: Credentials,
    /// Where it is.
    pub server: Server,
}

/// Who this host is for the API server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Credentials {
    /// What a kubeconfig says.
    File(PathBuf),
    /// The Pod's service account.
    ServiceAccount,
}

/// Where the API server is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Server {
    /// Where the credentials say.
    AsTheySay,
    /// There.
    At(String),
    /// Where the name `kubernetes` leads, which the manifests' `hostAliases` set; to this host where
    /// it leads nowhere, as in a static Pod.
    Alias {
        /// The port.
        port: u16,
    },
    /// On this host, whose certificate is for `kubernetes` but need not be for 127.0.0.1.
    Loopback {
        /// The port.
        port: u16,
    },
}

/// There is no way, and this is what was looked for.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct NoWay(Vec<String>);

impl fmt::Display for NoWay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "no way to an API server: there is neither {}; name a kubeconfig in k8s_config_file, or \
             run this in a Pod",
            self.0.join(" nor ")
        )
    }
}

impl Wishes {
    /// The first context there is.
    ///
    /// # Errors
    ///
    /// There is none.
    pub fn context(&self, there: &Surroundings) -> Result<KubeContext, NoWay> {
        let exists = |path: &Path| there.files.iter().any(|file| file == path);
        let to = |path: &Path, server| {
            let credentials = Credentials::File(path.to_owned());
            Ok(KubeContext { credentials, server })
        };
        let said = self.address.clone().map_or(Server::AsTheySay, Server::At);
        let home = there.home.as_deref();

        let named = self.kubeconfig.as_deref();
        let own = named.filter(|path| *path != Path::new(ADMIN) && Some(*path) != home);
        if let Some(path) = own.filter(|path| exists(path)) {
            return to(path, said);
        }
        if exists(Path::new(ADMIN)) {
            return to(Path::new(ADMIN), self.own_server().unwrap_or(said));
        }
        if let Some(path) = home.filter(|path| exists(path)) {
            return to(path, said);
        }
        if there.in_cluster {
            return Ok(KubeContext { credentials: Credentials::ServiceAccount, server: said });
        }
        let files = [own, Some(Path::new(ADMIN)), home].into_iter().flatten();
        let files = files.map(|path| path.display().to_string());
        Err(NoWay(files.chain(["a service account".to_owned()]).collect()))
    }

    /// The API server of this host, where it has one and nobody names another.
    pub(super) fn own_server(&self) -> Option<Server> {
        let port = self.port;
        let server = if self.detect { Server::Loopback { port } } else { Server::Alias { port } };
        (self.control_plane && self.address.is_none()).then_some(server)
    }
}

impl KubeContext {
    /// The same server as somebody who has all rights, for the time in which kubeadm's administrator has none.
    pub(super) fn with_all_rights(self) -> Option<Self> {
        let is_admin = self.credentials == Credentials::File(ADMIN.into());
        is_admin.then(|| Self { credentials: Credentials::File(SUPER_ADMIN.into()), ..self })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn there(files: &[&str], in_cluster: bool) -> Surroundings {
        Surroundings {
            files: files.iter().map(PathBuf::from).collect(),
            home: Some("/root/.kube/config".into()),
            in_cluster,
        }
    }

    fn file(path: &str, server: Server) -> Result<KubeContext, NoWay> {
        Ok(KubeContext { credentials: Credentials::File(path.into()), server })
    }

    #[test]
    fn the_order_is_that_of_the_go_program() {
        let wishes = Wishes { port: 6443, ..Wishes::default() };
        let named = Wishes { kubeconfig: Some("/k".into()), ..wishes.clone() };
        let all = there(&["/k", ADMIN, "/root/.kube/config"], true);
        assert_eq!(named.context(&all), file("/k", Server::AsTheySay));
        assert_eq!(wishes.context(&all), file(ADMIN, Server::AsTheySay));
        let home = there(&["/root/.kube/config"], true);
        assert_eq!(named.context(&home), file("/root/.kube/config", Server::AsTheySay));
        let context = wishes.context(&there(&[], true)).unwrap();
        assert_eq!(context.credentials, Credentials::ServiceAccount);
    }

    #[test]
    fn a_control_plane_goes_to_its_own_server_and_not_by_way_of_the_vip() {
        let there = there(&[ADMIN], true);
        let cases = [
            (None, false, Server::Alias { port: 6444 }),
            (None, true, Server::Loopback { port: 6444 }),
            (Some("10.0.0.1:6443"), true, Server::At("10.0.0.1:6443".to_owned())),
        ];
        for (address, detect, server) in cases {
            let address = address.map(str::to_owned);
            let wishes =
                Wishes { address, detect, control_plane: true, port: 6444, ..Wishes::default() };
            assert_eq!(wishes.context(&there), file(ADMIN, server));
        }
    }

    #[test]
    fn only_kubeadms_administrator_has_somebody_with_all_rights_beside_him() {
        let of = |path: &str| KubeContext {
            credentials: Credentials::File(path.into()),
            server: Server::Alias { port: 6443 },
        };
        assert_eq!(of(ADMIN).with_all_rights(), Some(of(SUPER_ADMIN)));
        assert_eq!(of("/root/.kube/config").with_all_rights(), None);
        let account = KubeContext { credentials: Credentials::ServiceAccount, ..of(ADMIN) };
        assert_eq!(account.with_all_rights(), None);
    }

    #[test]
    fn an_error_names_all_that_was_looked_for() {
        let wishes = Wishes { kubeconfig: Some("/k".into()), ..Wishes::default() };
        let error = wishes.context(&there(&[], false)).unwrap_err().to_string();
        for part in ["/k", ADMIN, "/root/.kube/config", "a service account", "k8s_config_file"] {
            assert!(error.contains(part), "{part}: {error}");
        }
    }
}

//! Creates HTTP clients for etcd.

use std::path::PathBuf;
use std::time::Duration;

use kube::config::{AuthInfo, Cluster, Context, KubeConfigOptions, Kubeconfig, NamedAuthInfo};
use kube::config::{KubeconfigError, NamedCluster, NamedContext};
use kube::{Client, Config};

use super::Endpoints;

/// Failure to create a client for an etcd endpoint.
#[derive(Debug, thiserror::Error)]
pub enum SetupError {
    /// A file is unreadable, or the URL is invalid.
    #[error("failed to create an etcd client for {url}")]
    Settings { url: String, source: Box<KubeconfigError> },
    /// The certificates cannot be used.
    #[error("failed to create an etcd client for {url}")]
    Client { url: String, source: Box<kube::Error> },
}

impl Endpoints {
    /// Creates a client for each endpoint, without connecting. kube's client serves as a generic HTTP client.
    pub async fn clients(&self, connect_timeout: Duration) -> Result<Vec<Client>, SetupError> {
        let mut clients = Vec::new();
        for url in &self.urls {
            let options = KubeConfigOptions::default();
            let config = Config::from_custom_kubeconfig(self.file(url), &options).await;
            let mut config = config.map_err(|source| SetupError::Settings {
                url: url.clone(),
                source: Box::new(source),
            })?;
            config.default_retry = false;
            config.connect_timeout = Some(connect_timeout);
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

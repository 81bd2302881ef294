//! Creates HTTP clients for etcd.

use std::path::Path;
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

fn path_text(path: &Path) -> String {
    path.display().to_string()
}

impl Endpoints {
    /// Creates a client for each endpoint, without connecting. kube's client serves as a generic HTTP client.
    pub async fn clients(&self, connect_timeout: Duration) -> Result<Vec<Client>, SetupError> {
        let mut clients = Vec::new();
        for url in &self.urls {
            let options = KubeConfigOptions::default();
            let config = Config::from_custom_kubeconfig(self.kubeconfig(url), &options).await;
            let mut config = config.map_err(|source| SetupError::Settings {
                url: url.clone(),
                source: Box::new(source),
            })?;
            config.default_retry = false;
            config.connect_timeout = Some(connect_timeout);

            let client = Client::try_from(config).map_err(|source| SetupError::Client {
                url: url.clone(),
                source: Box::new(source),
            })?;
            clients.push(client);
        }
        Ok(clients)
    }

    /// Describes an etcd endpoint and its TLS files as a kubeconfig, so that kube's HTTP client can be used for it. A
    /// URL without a scheme means `http`.
    fn kubeconfig(&self, url: &str) -> Kubeconfig {
        const NAME: &str = "etcd";

        let url = if url.contains("://") { url.to_owned() } else { format!("http://{url}") };
        let cluster = Cluster {
            server: Some(url),
            certificate_authority: self.authority.as_deref().map(path_text),
            ..Cluster::default()
        };
        let user = AuthInfo {
            client_certificate: self.certificate.as_deref().map(path_text),
            client_key: self.key.as_deref().map(path_text),
            ..AuthInfo::default()
        };
        let context =
            Context { cluster: NAME.to_owned(), user: Some(NAME.to_owned()), ..Context::default() };

        Kubeconfig {
            clusters: vec![NamedCluster {
                name: NAME.to_owned(),
                cluster: Some(cluster),
                ..NamedCluster::default()
            }],
            auth_infos: vec![NamedAuthInfo {
                name: NAME.to_owned(),
                auth_info: Some(user),
                ..NamedAuthInfo::default()
            }],
            contexts: vec![NamedContext {
                name: NAME.to_owned(),
                context: Some(context),
                ..NamedContext::default()
            }],
            current_context: Some(NAME.to_owned()),
            ..Kubeconfig::default()
        }
    }
}

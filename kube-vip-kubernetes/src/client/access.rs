//! Creates API clients from the current server address and credentials.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use http::header::{HeaderValue, USER_AGENT};
use kube::config::{KubeConfigOptions, Kubeconfig, KubeconfigError};
use kube::{Client, Config};
use kube_vip_types::Installation;
use parking_lot::Mutex;
use tracing::info;

use super::certificate::is_certificate_version_error;
use super::connect::connect_as_super_admin;
use super::fallback_credentials::{FallbackLayer, unconfigured_client};
use super::kubeconfig::{ADMIN, SUPER_ADMIN};
use super::response_limit::ResponseLimitLayer;
use super::shared::SharedSlot;
use super::transport::Slot;
use super::{ClientOptions, ConnectError, connect, transport};
use crate::freshness::Freshness;
use crate::requests::Requests;
use crate::saved::{SavedState, Storage};

/// State shared by all API clients of a process. Callers reload the client configuration after an error, because
/// credentials and addresses can change. Clones share the state.
#[derive(Clone, Debug, Default)]
pub struct Access {
    pub(super) options: ClientOptions,
    requests: Requests,
    freshness: Freshness,
    saved: SavedState,
    server_url: Arc<Mutex<Option<String>>>,
    /// By `NAMESPACE/NAME`.
    lease_errors: Arc<Mutex<BTreeMap<String, String>>>,
    /// Whether the use of fallback credentials has been logged.
    fallback_logged: Arc<AtomicBool>,
    shared: Arc<SharedSlot>,
    installation: Installation,
    /// Replaces `options` for a command that a user runs.
    fixed_config: Option<FixedConfig>,
}

/// The lock keeps [`Access`] unwind safe.
type FixedConfig = Arc<Mutex<Config>>;

impl Access {
    /// The configured kubeconfig need not exist yet.
    pub fn new(options: ClientOptions) -> Self {
        Self { options, ..Self::default() }
    }

    /// Loads a fixed client configuration as kubectl does with `--kubeconfig` and `--context`. Without them, it uses
    /// the default kubeconfig and its current context.
    pub async fn like_kubectl(
        kubeconfig: Option<&str>,
        context: Option<String>,
    ) -> Result<Self, KubeconfigError> {
        let file = match kubeconfig {
            Some(path) => Kubeconfig::read_from(path)?,
            None => Kubeconfig::read()?,
        };

        let options = KubeConfigOptions { context, ..KubeConfigOptions::default() };
        let config = Config::from_custom_kubeconfig(file, &options).await?;
        let server_url = Arc::new(Mutex::new(Some(config.cluster_url.to_string())));
        Ok(Self { server_url, fixed_config: Some(Arc::new(Mutex::new(config))), ..Self::default() })
    }

    /// Acts under an installation's name.
    #[must_use]
    pub fn with_installation(self, installation: Installation) -> Self {
        Self { installation, ..self }
    }

    pub fn installation(&self) -> &Installation {
        &self.installation
    }

    /// Lets the watches that are started afterwards save their objects in `storage`.
    #[must_use]
    pub fn with_storage(self, storage: impl Storage) -> Self {
        let saved =
            SavedState::new(Box::new(storage), self.freshness.clone(), self.requests.clone());
        Self { saved, ..self }
    }

    /// The last known cluster state.
    pub fn saved(&self) -> &SavedState {
        &self.saved
    }

    /// Why this host cannot take part in the election for the Lease `NAMESPACE/NAME`, as "cause; remedy".
    pub fn lease_error(&self, lease: &str) -> Option<String> {
        self.lease_errors.lock().get(lease).cloned()
    }

    /// Records why this host cannot take part in the election for `lease` (`NAMESPACE/NAME`).
    /// `None` clears the error.
    pub(crate) fn set_lease_error(&self, lease: String, error: Option<String>) {
        let mut errors = self.lease_errors.lock();
        match error {
            Some(error) => errors.insert(lease, error),
            None => errors.remove(&lease),
        };
    }

    /// Returns the current client configuration, and logs the API server's URL when it changes. After
    /// [`Self::like_kubectl`], it returns that fixed configuration instead. Sends no API request.
    pub async fn look(&self) -> Result<Config, ConnectError> {
        if let Some(config) = &self.fixed_config {
            return Ok(config.lock().clone());
        }

        // Despite its name, `connect` only loads the configuration.
        let mut config = connect(&self.options).await?;
        self.set_field_manager(&mut config);

        let url = Some(config.cluster_url.to_string());
        let mut server_url = self.server_url.lock();
        if *server_url != url {
            info!(url = %config.cluster_url, "using API server");
            *server_url = url;
        }
        Ok(config)
    }

    /// Sets the field manager, which the API server takes from the User-Agent, up to the slash.
    fn set_field_manager(&self, config: &mut Config) {
        let agent = format!("{}/{}", self.installation.field_manager(), env!("CARGO_PKG_VERSION"));
        if let Ok(agent) = HeaderValue::try_from(agent) {
            config.headers.retain(|(name, _)| name != USER_AGENT);
            config.headers.push((USER_AGENT, agent));
        }
    }

    /// Builds a client without automatic retries, so that callers control them and every attempt is counted.
    ///
    /// # Errors
    ///
    /// The configuration's certificates or token cannot be used.
    pub fn client(&self, config: Config) -> kube::Result<Client> {
        self.client_on(config, Arc::default())
    }

    /// Builds a client like [`Self::client`], but lets it share one HTTP/2 connection with other clients from this
    /// method.
    pub(crate) fn shared_client(&self, config: Config) -> kube::Result<Client> {
        let shared_connection = self.shared.join(&config);
        self.client_on(config, shared_connection)
    }

    /// Builds a client that uses the HTTP/2 connection in `slot`. Its middleware counts requests,
    /// retries denied ones with `super-admin.conf`, and limits the size of responses.
    fn client_on(&self, config: Config, slot: Arc<Slot>) -> kube::Result<Client> {
        let fallback = FallbackLayer::new(self.clone(), config.connect_timeout);
        let client = transport::builder(config, slot).map_err(add_v1_certificate_hint)?;
        let client = client.with_layer(&self.requests);
        Ok(client.with_layer(&fallback).with_layer(&ResponseLimitLayer).build())
    }

    /// Returns a placeholder client for use when no configuration could be loaded. It talks to no server, and fails
    /// every request with `error`.
    pub fn nobody(&self, error: &ConnectError) -> Client {
        unconfigured_client(error)
    }

    /// A client with kubeadm's `super-admin.conf`, if this host has that file.
    pub(super) async fn with_super_admin(
        &self,
        connect_timeout: Option<Duration>,
    ) -> Option<Client> {
        let mut config = connect_as_super_admin(&self.options).await?;
        config.connect_timeout = connect_timeout;
        let client = transport::builder(config, Arc::default()).ok()?;
        Some(client.with_layer(&self.requests).build())
    }

    /// Logs the first use of the fallback credentials.
    pub(super) fn log_fallback(&self) {
        if !self.fallback_logged.swap(true, Ordering::Relaxed) {
            info!(
                "{ADMIN} has no RBAC permissions yet; using {SUPER_ADMIN} until kubeadm grants them"
            );
        }
    }

    /// The API server URL from the last loaded configuration.
    pub fn server(&self) -> Option<String> {
        self.server_url.lock().clone()
    }

    /// Which watches are interrupted.
    pub fn freshness(&self) -> &Freshness {
        &self.freshness
    }

    /// The API request counters.
    pub fn requests(&self) -> &Requests {
        &self.requests
    }
}

/// Adds a remedy to the error for X.509 v1 client certificates, which kubectl accepts but rustls rejects.
fn add_v1_certificate_hint(error: kube::Error) -> kube::Error {
    if !is_certificate_version_error(&error) {
        return error;
    }
    let text = "unsupported X.509 version 1 client certificate: reissue it as version 3, with `openssl \
     x509 -req -copy_extensions copy` or an -extfile";
    kube::Error::Service(text.into())
}

/// A client created on demand, for infrequent requests.
pub(crate) struct LazyClient {
    access: Access,
    client: Option<Client>,
}

impl LazyClient {
    pub(crate) fn new(access: Access) -> Self {
        Self { access, client: None }
    }

    /// Returns the cached client, or creates one.
    pub(crate) async fn client(&mut self) -> kube::Result<Client> {
        if let Some(client) = &self.client {
            return Ok(client.clone());
        }

        // `look` loads the current client configuration, without sending a request.
        let config =
            self.access.look().await.map_err(|error| kube::Error::Service(error.into()))?;
        let client = self.access.shared_client(config)?;
        Ok(self.client.insert(client).clone())
    }

    /// Drops the cached client, so that the next use builds a new one from a reloaded configuration. Call this after an
    /// error, or when idle.
    pub(crate) fn renew(&mut self) {
        self.client = None;
    }
}

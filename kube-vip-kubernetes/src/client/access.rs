//! A process's access to the API server for as long as it runs: the way there can change.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use kube::{Client, Config};
use tracing::info;

use super::connect::connect_with_all_rights;
use super::fallback_credentials::{Deputy, nobody};
use super::kubeconfig::{ADMIN, SUPER_ADMIN};
use super::response_limit::Bounded;
use super::{ConnectError, Wishes, connect, transport};
use crate::freshness::Freshness;
use crate::requests::Requests;

/// What all clients of a process have in common. Who has trouble with the API server looks for the way
/// anew, as credentials and addresses are replaced. Clones are the same access.
#[derive(Clone, Debug, Default)]
pub struct Access {
    wishes: Wishes,
    requests: Requests,
    freshness: Freshness,
    found: Arc<Mutex<Option<String>>>,
    /// Somebody else was asked for this host: the log has it already.
    deputized: Arc<AtomicBool>,
}

impl Access {
    /// By this way, which need not be there yet.
    pub fn new(wishes: Wishes) -> Self {
        Self { wishes, ..Self::default() }
    }

    /// Looks for the way. Nothing is sent.
    ///
    /// # Errors
    ///
    /// As for [`connect`].
    pub async fn look(&self) -> Result<Config, ConnectError> {
        let config = connect(&self.wishes).await?;
        let url = Some(config.cluster_url.to_string());
        let mut found = self.found.lock().unwrap_or_else(PoisonError::into_inner);
        if *found != url {
            info!("the API server is {}", config.cluster_url);
            *found = url;
        }
        Ok(config)
    }

    /// A client that asks each thing once. Whoever has it asks again by himself, and each time counts.
    ///
    /// # Errors
    ///
    /// The configuration's certificates or token cannot be used.
    pub fn client(&self, config: Config) -> kube::Result<Client> {
        let deputy = Deputy::new(self.clone(), config.connect_timeout);
        let client = transport::builder(config).map_err(of_old_certificate)?;
        let client = client.with_layer(&self.requests);
        Ok(client.with_layer(&deputy).with_layer(&Bounded).build())
    }

    /// One for the time until there is a way: all that it is asked comes to nothing.
    pub fn nobody(&self, error: &ConnectError) -> Client {
        nobody(error)
    }

    /// A client of somebody who has all rights, if there is one on this host.
    pub(super) async fn with_all_rights(
        &self,
        connect_timeout: Option<Duration>,
    ) -> Option<Client> {
        let mut config = connect_with_all_rights(&self.wishes).await?;
        config.connect_timeout = connect_timeout;
        transport::builder(config).ok().map(|client| client.with_layer(&self.requests).build())
    }

    /// Notes that one was asked, and may do more than this host.
    pub(super) fn deputized(&self) {
        if !self.deputized.swap(true, Ordering::Relaxed) {
            info!("{ADMIN} has no rights yet: until kubeadm has made them, {SUPER_ADMIN} is used");
        }
    }

    /// Where the API server was when it was looked for last.
    pub fn server(&self) -> Option<String> {
        self.found.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Which watches are interrupted.
    pub fn freshness(&self) -> &Freshness {
        &self.freshness
    }

    /// What was asked so far.
    pub fn requests(&self) -> &Requests {
        &self.requests
    }
}

/// What to do about a client certificate that kubectl takes: TLS libraries read X.509 of version 1 no more.
fn of_old_certificate(error: kube::Error) -> kube::Error {
    if !format!("{error} {error:?}").contains("UnsupportedCertVersion") {
        return error;
    }
    let text = "the client certificate is X.509 of version 1, which cannot be used: make it again as one of \
                version 3, by `openssl x509 -req -copy_extensions copy` or with an -extfile";
    kube::Error::Service(text.into())
}

/// For who asks now and then: a client that is made when it is needed.
pub(crate) struct Occasional {
    access: Access,
    client: Option<Client>,
}

impl Occasional {
    pub(crate) fn new(access: Access) -> Self {
        Self { access, client: None }
    }

    /// The one there is, or a new one.
    pub(crate) async fn client(&mut self) -> kube::Result<Client> {
        if let Some(client) = &self.client {
            return Ok(client.clone());
        }
        let config = self.access.look().await;
        let client =
            self.access.client(config.map_err(|error| kube::Error::Service(error.into()))?)?;
        Ok(self.client.insert(client).clone())
    }

    /// Lets go of it and its connections, after trouble or when there is no more to ask: the next one is made anew.
    pub(crate) fn renew(&mut self) {
        self.client = None;
    }
}

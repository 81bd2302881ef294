//! Asks one API server for `/readyz` with this process's credentials.

use std::net::SocketAddr;
use std::sync::Arc;

use http::{Request, StatusCode};
use kube::Client;
use kube::client::Body;

use super::connect::connect_to;
use super::{Access, transport};

/// A connection to one API server. The credentials are sent only if the cluster's CA has signed its certificate.
pub struct Readiness {
    access: Access,
    address: SocketAddr,
    client: Option<Client>,
}

impl Readiness {
    pub fn new(access: Access, address: SocketAddr) -> Self {
        Self { access, address, client: None }
    }

    /// Requests `/readyz`, and returns the HTTP status; `None` if the request could not be made. The connection is kept
    /// for the next call only if the status is a success.
    pub async fn status(&mut self) -> Option<StatusCode> {
        let client = match self.client.take() {
            Some(client) => client,
            None => self.connect().await?,
        };

        let request = Request::get("/readyz").body(Body::empty()).ok()?;
        let response = client.send(request).await.ok()?;
        let status = response.status();

        // Read the body to its end, because the server logs each response that a client abandons.
        let _ = response.into_body().collect_bytes().await;
        if status.is_success() {
            self.client = Some(client);
        }
        Some(status)
    }

    /// Builds a client for this server. `None` if that fails, or if the configuration disables
    /// certificate verification: credentials must not be sent to an unverified server.
    async fn connect(&self) -> Option<Client> {
        let config = connect_to(&self.access.options, self.address).await?;
        if config.accept_invalid_certs {
            return None;
        }
        Some(transport::builder(config, Arc::default()).ok()?.build())
    }
}

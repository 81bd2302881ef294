//! An HTTPS client that verifies an API server's certificate against the dialled address, and identifies the server
//! by it.

use std::collections::BTreeMap;
use std::error::Error;
use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{Context, Result};
use hyper::body::{Body, Incoming};
use hyper::client::conn::http1;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::pki_types::ServerName;

/// A TLS connector and a map from server certificates to host names.
#[derive(Clone)]
pub(crate) struct Https {
    tls: TlsConnector,
    servers: Arc<BTreeMap<Vec<u8>, String>>,
}

impl Https {
    pub(crate) fn new(tls: ClientConfig, servers: Arc<BTreeMap<Vec<u8>, String>>) -> Self {
        Self { tls: Arc::new(tls).into(), servers }
    }

    /// Sends a request on a new connection. Returns the server's host name and the response, once its headers arrive.
    pub(crate) async fn ask<B>(
        &self,
        to: SocketAddr,
        request: Request<B>,
    ) -> Result<(String, Response<Incoming>)>
    where
        B: Body + Send + 'static,
        B::Data: Send,
        B::Error: Into<Box<dyn Error + Send + Sync>>,
    {
        let stream = TcpStream::connect(to).await.with_context(|| format!("connecting to {to}"))?;
        let stream = self.tls.connect(ServerName::from(to.ip()), stream).await?;
        let (_, session) = stream.get_ref();
        let shown = session.peer_certificates().and_then(<[_]>::first);
        let server = shown.and_then(|it| self.servers.get(it.as_ref()));
        let server = server.context("unknown server certificate")?.clone();
        let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
        // The task exits when the response is complete.
        tokio::spawn(connection);
        Ok((server, sender.send_request(request).await?))
    }
}

//! A probe's connection, with or without TLS.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{self, ClientConfig};

use super::dialogue::read_until;
use crate::view::Check;

/// For a server that may be waiting for another request.
const IDLE_TIMEOUT: Duration = Duration::from_millis(50);

/// For a server that has seen the end of the stream, and so closes once it has finished.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) type Stream = Box<dyn Connection>;

pub(super) trait Connection: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Connection for T {}

pub(super) struct Tls {
    connector: TlsConnector,
    name: ServerName<'static>,
    /// Otherwise a database that has no TLS is checked without it.
    pub(super) is_required: bool,
}

impl Tls {
    /// Prepares the TLS client of a health check. The server's name defaults to its IP address.
    pub(super) fn new(check: &Check, config: Arc<ClientConfig>) -> Self {
        let settings = &check.how;
        let name = settings.server_name().and_then(|name| name.to_owned().try_into().ok());
        Self {
            connector: config.into(),
            name: name.unwrap_or_else(|| check.address().ip().into()),
            // TLS is required if the check says how to verify the server's certificate.
            is_required: settings.trust().is_some(),
        }
    }

    /// Replaces `stream` by a TLS session over it. A failure closes it.
    pub(super) async fn start(&self, stream: &mut Stream) -> io::Result<()> {
        let plain = std::mem::replace(stream, Box::new(tokio::io::empty()));
        *stream = Box::new(self.connector.connect(self.name.clone(), plain).await?);
        Ok(())
    }
}

/// Whether a failed handshake still shows that the server speaks TLS, as when it has sent an alert.
pub(super) fn is_tls_answer(error: &io::Error) -> bool {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>());
    // `InvalidMessage` means that the server's answer could not be parsed as TLS.
    cause.is_some_and(|cause| !matches!(cause, rustls::Error::InvalidMessage(_)))
}

/// Closes a health probe's connection gracefully. Closing a socket with unread data sends a reset, which the server
/// would log. So this discards data until the server closes its end, for a limited time.
///
/// With `closes_first`, it shuts down this end before it waits.
pub(super) async fn close(mut stream: Stream, closes_first: bool) {
    let closed = async {
        if closes_first {
            stream.shutdown().await?;
        }
        read_until(&mut stream, &mut Vec::new(), |_| false).await
    };

    // A server that has seen our shutdown will close, and is worth waiting for. Any other may be waiting for another
    // request, so it gets only a moment.
    let limit = if closes_first { CLOSE_TIMEOUT } else { IDLE_TIMEOUT };
    let _ = timeout(limit, closed).await;
}

//! Health checks that begin a database's handshake.

pub(super) mod mysql;
pub(super) mod postgresql;

use std::io;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::dialogue::MAX_BYTES;
use super::stream::{Stream, Tls};
use crate::text::quote;

/// An error that the server has sent.
#[derive(Debug, thiserror::Error)]
#[error("{}", quote(.message))]
struct Rejection {
    message: String,
    /// Servers give this error to a client that lacks TLS, or must not use it.
    may_concern_tls: bool,
}

/// Whether the next attempt uses TLS. It stays as it is while the server agrees, because each rejection is logged.
#[derive(Default)]
pub(super) struct TlsChoice {
    uses_tls: bool,
    was_rejected: bool,
}

impl TlsChoice {
    pub(super) fn uses_tls(&self) -> bool {
        self.uses_tls
    }

    /// Records the `result` of a database login. If its failure may be due to the use or the lack of TLS, switches to
    /// the opposite for the next attempt.
    ///
    /// Returns whether to try again at once, which happens only once between successes.
    pub(super) fn record(&mut self, result: &io::Result<()>) -> bool {
        let Err(error) = result else {
            self.was_rejected = false;
            return false;
        };

        let rejection = error.get_ref().and_then(|cause| cause.downcast_ref::<Rejection>());
        let lacks_common_cipher = error.kind() == io::ErrorKind::InvalidData && self.uses_tls;
        let may_concern_tls =
            lacks_common_cipher || rejection.is_some_and(|rejection| rejection.may_concern_tls);
        if !may_concern_tls {
            return false;
        }

        self.uses_tls = !self.uses_tls;
        let is_first_rejection = !self.was_rejected;
        self.was_rejected = true;
        is_first_rejection
    }
}

/// Wraps an error `message` from the database server. `may_concern_tls` says that the server may object to the use or
/// the lack of TLS, so that the next attempt should try the opposite.
fn rejection(message: &[u8], may_concern_tls: bool) -> io::Error {
    let message = String::from_utf8_lossy(message).into_owned();
    io::Error::other(Rejection { message, may_concern_tls })
}

/// Fails if the check requires TLS. Call this when the database server turns out to offer none.
fn ensure_tls_is_optional(tls: &Tls) -> io::Result<()> {
    if tls.is_required {
        return Err(io::Error::other("the server offers no TLS"));
    }
    Ok(())
}

async fn send(stream: &mut Stream, parts: &[&[u8]]) -> io::Result<()> {
    stream.write_all(&parts.concat()).await?;
    stream.flush().await
}

/// Reads a message of exactly `length` bytes. A length above [`MAX_BYTES`] means that the server's answer was not a
/// header of the expected protocol.
async fn receive(stream: &mut Stream, length: u32) -> io::Result<Vec<u8>> {
    if length as usize > MAX_BYTES {
        return Err(io::Error::other("the server speaks another protocol"));
    }

    let mut bytes = vec![0; length as usize];
    stream.read_exact(&mut bytes).await?;
    Ok(bytes)
}

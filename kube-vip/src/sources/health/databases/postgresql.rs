//! PostgreSQL's start-up, as in "Message Flow" of its protocol.

use std::io;

use tokio::io::AsyncReadExt as _;

use super::{Stream, Tls, allow_plain_text, receive, rejection, send};

const SSL_REQUEST: u32 = 80_877_103;
const PROTOCOL_3_0: u32 = 3 << 16;
const TERMINATE: &[u8] = b"X\0\0\0\x04";

/// The SQLSTATE with which `pg_hba.conf` rejects a client.
const INVALID_AUTHORIZATION: &[u8] = b"28000";

/// Begins a PostgreSQL login as `user`, over TLS if `tls` is given and the server supports it. Succeeds if the server
/// accepts the user or asks for a password.
pub(in super::super) async fn check(
    stream: &mut Stream,
    user: &str,
    tls: Option<&Tls>,
) -> io::Result<()> {
    if let Some(tls) = tls {
        start(stream, SSL_REQUEST, b"").await?;
        match stream.read_u8().await? {
            // The server agrees to TLS.
            b'S' => tls.start(stream).await?,
            _ => allow_plain_text(tls)?,
        }
    }

    start(stream, PROTOCOL_3_0, format!("user\0{user}\0\0").as_bytes()).await?;

    // The reply has a type byte, a length that counts its own four bytes, and a body.
    let kind = stream.read_u8().await?;
    let length = stream.read_u32().await?;
    let body = receive(stream, length.saturating_sub(4)).await?;

    match (kind, body.as_slice()) {
        // `AuthenticationOk`.
        (b'R', [0, 0, 0, 0]) => {
            let _ = send(stream, &[TERMINATE]).await;
            Ok(())
        }
        // A request for credentials.
        (b'R', _) => Ok(()),
        // `ErrorResponse`: field `M` is the message, and `C` the SQLSTATE.
        (b'E', fields) => {
            let may_concern_tls = field(fields, b'C') == INVALID_AUTHORIZATION;
            Err(rejection(field(fields, b'M'), may_concern_tls))
        }
        _ => Err(io::Error::other("not a PostgreSQL message")),
    }
}

/// Sends one of PostgreSQL's start-up messages. Its length includes the eight bytes of the length and `code` fields.
async fn start(stream: &mut Stream, code: u32, parameters: &[u8]) -> io::Result<()> {
    let length = parameters.len() as u32 + 8;
    send(stream, &[&length.to_be_bytes(), &code.to_be_bytes(), parameters]).await
}

/// Returns the value of the field with type byte `kind` in an `ErrorResponse`; empty if there is none.
fn field(fields: &[u8], kind: u8) -> &[u8] {
    let mut fields = fields.split(|byte| *byte == 0);
    fields.find_map(|field| field.strip_prefix(&[kind])).unwrap_or_default()
}

//! PostgreSQL's start-up, as in "Message Flow" of its protocol.

use std::io;

use tokio::io::AsyncReadExt as _;

use super::{Stream, Tls, ensure_tls_is_optional, receive, rejection, send};

const SSL_REQUEST: u32 = 80_877_103;
const PROTOCOL_3_0: u32 = 3 << 16;
const TERMINATE: &[u8] = b"X\0\0\0\x04";

/// The server's reply to [`SSL_REQUEST`] if it supports TLS.
const SSL_ACCEPTED: u8 = b'S';

/// Message types.
const AUTHENTICATION: u8 = b'R';
const ERROR_RESPONSE: u8 = b'E';

/// The body of an authentication message that admits the user.
const AUTHENTICATION_OK: &[u8] = &[0, 0, 0, 0];

/// Field types of an error response.
const SQLSTATE_FIELD: u8 = b'C';
const MESSAGE_FIELD: u8 = b'M';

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
        send_startup_message(stream, SSL_REQUEST, b"").await?;
        match stream.read_u8().await? {
            SSL_ACCEPTED => tls.start(stream).await?,
            _ => ensure_tls_is_optional(tls)?,
        }
    }

    send_startup_message(stream, PROTOCOL_3_0, format!("user\0{user}\0\0").as_bytes()).await?;

    // The reply has a type byte, a length that counts its own four bytes, and a body.
    let kind = stream.read_u8().await?;
    let length = stream.read_u32().await?;
    let body = receive(stream, length.saturating_sub(4)).await?;

    match (kind, body.as_slice()) {
        (AUTHENTICATION, AUTHENTICATION_OK) => {
            let _ = send(stream, &[TERMINATE]).await;
            Ok(())
        }
        // Any other authentication message is a request for credentials.
        (AUTHENTICATION, _) => Ok(()),
        (ERROR_RESPONSE, fields) => {
            let may_concern_tls = field(fields, SQLSTATE_FIELD) == INVALID_AUTHORIZATION;
            Err(rejection(field(fields, MESSAGE_FIELD), may_concern_tls))
        }
        _ => Err(io::Error::other("not a PostgreSQL message")),
    }
}

/// Sends one of PostgreSQL's start-up messages. Its length includes the eight bytes of the length and `code` fields.
async fn send_startup_message(stream: &mut Stream, code: u32, parameters: &[u8]) -> io::Result<()> {
    let length = parameters.len() as u32 + 8;
    send(stream, &[&length.to_be_bytes(), &code.to_be_bytes(), parameters]).await
}

/// Returns the value of the field with type byte `kind` in an `ErrorResponse`; empty if there is none.
fn field(fields: &[u8], kind: u8) -> &[u8] {
    let mut fields = fields.split(|byte| *byte == 0);
    fields.find_map(|field| field.strip_prefix(&[kind])).unwrap_or_default()
}

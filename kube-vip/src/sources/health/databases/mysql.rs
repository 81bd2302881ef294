//! The "Connection Phase" of the protocol of MySQL and MariaDB.
//!
//! The check always completes a login, with an empty password. A server blocks a host after `max_connect_errors`
//! broken handshakes, but does not count a denied login.

use std::io;

use tokio::io::AsyncReadExt as _;

use super::{Stream, Tls, ensure_tls_is_optional, receive, rejection, send};

const PROTOCOL_VERSION: u8 = 10;

const CLIENT_LONG_PASSWORD: u32 = 1;
const CLIENT_PROTOCOL_41: u32 = 1 << 9;
const CLIENT_SSL: u32 = 1 << 11;
const CLIENT_SECURE_CONNECTION: u32 = 1 << 15;
const CLIENT_PLUGIN_AUTH: u32 = 1 << 19;
const CLIENT_CAPABILITIES: u32 =
    CLIENT_LONG_PASSWORD | CLIENT_PROTOCOL_41 | CLIENT_SECURE_CONNECTION | CLIENT_PLUGIN_AUTH;

const MAX_PACKET_SIZE: u32 = 1 << 24;
const UTF8_GENERAL_CI: u8 = 33;

/// The first byte of a packet.
const OK: u8 = 0;
const COM_QUIT: u8 = 1;
const AUTH_SWITCH: u8 = 0xfe;
const ERROR: u8 = 0xff;

/// `ER_ACCESS_DENIED_ERROR`, which `REQUIRE SSL` causes too, and `ER_SECURE_TRANSPORT_REQUIRED`.
const TLS_ERRORS: [u16; 2] = [1045, 3159];

/// An account may have several authentication plugins.
const MAX_SWITCHES: usize = 4;

/// The user of a check that has none.
///
/// MySQL gives an unknown user a random plugin, and remembers it (`decoy_user` in `sql_authentication.cc`). It logs a
/// warning for each use of `sha256_password`, so a name that gets this plugin is given up.
#[derive(Default)]
pub(in super::super) struct UnknownUser {
    attempt: u8,
}

impl UnknownUser {
    /// The user name to log in with: first the empty name, then `kube-vip-1`, `kube-vip-2` and so on.
    fn name(&self) -> String {
        match self.attempt {
            0 => String::new(),
            number => format!("kube-vip-{number}"),
        }
    }

    /// Changes the user name for the next login. [`Self::name`] derives it from this counter.
    fn switch_to_next_name(&mut self) {
        self.attempt = self.attempt.wrapping_add(1);
    }
}

/// Succeeds if the server sends a MySQL greeting and, given a `user`, admits that user without a password. Without a
/// `user`, the check logs in as the made-up `unknown_user`, and ignores the result of the login.
///
/// With `tls`, the login is encrypted if the server offers that. If it does not, the check fails if TLS is required.
pub(in super::super) async fn check(
    stream: &mut Stream,
    user: Option<&str>,
    unknown_user: &mut UnknownUser,
    tls: Option<&Tls>,
) -> io::Result<()> {
    let mut session = Session { stream, sequence: 0, has_deprecated_plugin: false };
    let greeting = session.read().await?;
    if greeting.first() != Some(&PROTOCOL_VERSION) {
        return Err(io::Error::other("not a MySQL greeting"));
    }

    let offers_tls = server_capabilities(&greeting).is_some_and(|flags| flags & CLIENT_SSL != 0);
    let capabilities = match tls {
        Some(tls) if offers_tls => session.start_tls(tls).await?,
        _ => CLIENT_CAPABILITIES,
    };

    // Complete the login even if the check is going to fail, because the server blocks a host that breaks off too many
    // handshakes.
    let login = session.log_in(capabilities, user.unwrap_or(&unknown_user.name())).await;

    // The server logs a warning for each login with the deprecated `sha256_password` plugin. It assigns the plugins to
    // unknown names at random, so another name may avoid that.
    if session.has_deprecated_plugin {
        unknown_user.switch_to_next_name();
    }

    if let Some(tls) = tls
        && !offers_tls
    {
        ensure_tls_is_optional(tls)?;
    }
    if user.is_some() { login } else { Ok(()) }
}

/// Extracts the lower 16 capability flags from a MySQL server's greeting. Returns `None` if it is too short.
fn server_capabilities(greeting: &[u8]) -> Option<u32> {
    // The server's version is followed by its NUL, a connection id, eight random bytes and a filler.
    const VERSION_END_TO_FLAGS: usize = 1 + 4 + 8 + 1;

    let version_end = greeting.iter().position(|byte| *byte == 0)?;
    let flags = greeting.get(version_end + VERSION_END_TO_FLAGS..)?.first_chunk()?;
    Some(u16::from_le_bytes(*flags).into())
}

/// Builds the fixed part of the client's `HandshakeResponse41`. Sent alone, it is an `SSLRequest`.
fn handshake_header(capabilities: u32) -> Vec<u8> {
    let filler = [0_u8; 23];
    [&capabilities.to_le_bytes()[..], &MAX_PACKET_SIZE.to_le_bytes(), &[UTF8_GENERAL_CI], &filler]
        .concat()
}

struct Session<'a> {
    stream: &'a mut Stream,
    /// The number of the next packet in either direction.
    sequence: u8,
    has_deprecated_plugin: bool,
}

impl Session<'_> {
    /// Asks the server for TLS, and performs the handshake. Returns the capability flags, which the login must repeat.
    async fn start_tls(&mut self, tls: &Tls) -> io::Result<u32> {
        let capabilities = CLIENT_CAPABILITIES | CLIENT_SSL;
        self.write(&handshake_header(capabilities)).await?;
        tls.start(self.stream).await?;
        Ok(capabilities)
    }

    /// Logs in to MySQL with an empty password, and quits if that succeeds. Notes whether the server asks for the
    /// deprecated `sha256_password` plugin.
    async fn log_in(&mut self, capabilities: u32, user: &str) -> io::Result<()> {
        // The handshake response ends with the user name, an empty password and the authentication plugin.
        let mut response = handshake_header(capabilities);
        response.extend(format!("{user}\0\0mysql_native_password\0").bytes());
        self.write(&response).await?;

        // The server may ask several times for the password, each time for another authentication plugin.
        for _ in 0..MAX_SWITCHES {
            match &self.read().await?[..] {
                [OK, ..] => {
                    // Each command starts a new sequence.
                    self.sequence = 0;
                    let _ = self.write(&[COM_QUIT]).await;
                    return Ok(());
                }
                [AUTH_SWITCH, plugin @ ..] => {
                    self.has_deprecated_plugin |= plugin.starts_with(b"sha256_password");
                    self.write(empty_password(plugin)).await?;
                }
                _ => break,
            }
        }
        Err(io::Error::other("the user needs a password"))
    }

    /// Reads one MySQL packet and returns its payload. An error packet becomes an error with the server's message.
    async fn read(&mut self) -> io::Result<Vec<u8>> {
        // The header has three bytes of length, and then the sequence number.
        let header = self.stream.read_u32_le().await?;
        let length = header & 0x00ff_ffff;
        let [.., sequence] = header.to_le_bytes();
        self.sequence = sequence.wrapping_add(1);

        let packet = receive(self.stream, length).await?;
        // The error code may be followed by `#` and five characters of SQLSTATE.
        match packet[..] {
            [ERROR, low, high, b'#', _, _, _, _, _, ref message @ ..]
            | [ERROR, low, high, ref message @ ..] => {
                let code = u16::from_le_bytes([low, high]);
                let may_concern_tls = TLS_ERRORS.contains(&code);
                Err(rejection(message, may_concern_tls))
            }
            _ => Ok(packet),
        }
    }

    /// Sends `payload` as one MySQL packet, whose header has three bytes of length and then the sequence number.
    async fn write(&mut self, payload: &[u8]) -> io::Result<()> {
        let header = payload.len() as u32 | u32::from(self.sequence) << 24;
        self.sequence = self.sequence.wrapping_add(1);
        send(self.stream, &[&header.to_le_bytes(), payload]).await
    }
}

/// The authentication response that stands for an empty password. `request` is the server's request to switch the
/// authentication plugin, and starts with the plugin's NUL-terminated name.
fn empty_password(request: &[u8]) -> &'static [u8] {
    match request.split(|byte| *byte == 0).next() {
        Some(b"mysql_native_password") => b"",
        // A signature of any other length is a broken handshake.
        Some(b"client_ed25519") => &[0; 64],
        // Other plugins, such as `sha256_password`, expect a NUL-terminated string.
        _ => b"\0",
    }
}

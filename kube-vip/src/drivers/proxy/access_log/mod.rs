//! A line on standard output for each connection or request.

mod format;
mod writer;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use hyper::{Method, StatusCode, Uri};
use tokio::time::Instant;

pub(crate) use self::writer::{dropped_lines, flush_access_log};
use super::settings::Settings;

/// How a connection or request ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    /// The response was complete.
    Done,
    ClientClosed,
    ServerClosed,
    ClientReset,
    ServerReset,
    /// By either side.
    TunnelReset,
    ClientTimeout,
    ServerTimeout,
    IdleTimeout,
    ConnectFailed,
    ConnectTimeout,
    QueueTimeout,
    NoServer,
    Denied,
    /// By `closeFailed`, `closeBackups` or `drainTimeout`.
    Revoked,
    BadRequest,
    BadResponse,
}

/// What is known of one connection or request. Dropping it writes the line.
pub(super) struct Record {
    settings: Arc<Settings>,
    client: SocketAddr,
    started: Instant,
    server: Option<SocketAddr>,
    attempts: u16,
    /// These count from the start.
    assigned_after: Option<Duration>,
    connected_after: Option<Duration>,
    answered_after: Option<Duration>,
    request: Option<Box<(Method, Uri)>>,
    status: Option<StatusCode>,
    pub(super) bytes_in: u64,
    pub(super) bytes_out: u64,
    pub(super) end: End,
}

impl End {
    fn name(self) -> &'static str {
        match self {
            Self::Done => "done",
            Self::ClientClosed => "client-closed",
            Self::ServerClosed => "server-closed",
            Self::ClientReset => "client-reset",
            Self::ServerReset => "server-reset",
            Self::TunnelReset => "tunnel-reset",
            Self::ClientTimeout => "client-timeout",
            Self::ServerTimeout => "server-timeout",
            Self::IdleTimeout => "idle-timeout",
            Self::ConnectFailed => "connect-failed",
            Self::ConnectTimeout => "connect-timeout",
            Self::QueueTimeout => "queue-timeout",
            Self::NoServer => "no-server",
            Self::Denied => "denied",
            Self::Revoked => "revoked",
            Self::BadRequest => "bad-request",
            Self::BadResponse => "bad-response",
        }
    }
}

impl Record {
    pub(super) fn new(settings: Arc<Settings>, client: SocketAddr) -> Self {
        Self {
            settings,
            client: SocketAddr::new(client.ip().to_canonical(), client.port()),
            started: Instant::now(),
            server: None,
            attempts: 0,
            assigned_after: None,
            connected_after: None,
            answered_after: None,
            request: None,
            status: None,
            bytes_in: 0,
            bytes_out: 0,
            // Unless another outcome is recorded later, the client has abandoned the request.
            end: End::ClientClosed,
        }
    }

    /// Remembers the HTTP method and target for the log line. They are copied only if the access log is enabled.
    pub(super) fn set_request(&mut self, method: &Method, target: &Uri) {
        if self.settings.options.proxy.access_log.is_some() {
            self.request = Some(Box::new((method.clone(), target.clone())));
        }
    }

    /// Records an attempt to connect to `server`. The first attempt also marks the end of the wait for a server.
    pub(super) fn begin_attempt(&mut self, server: SocketAddr, now: Instant) {
        self.server = Some(server);
        self.attempts = self.attempts.saturating_add(1);
        self.assigned_after.get_or_insert(now - self.started);
    }

    pub(super) fn connected(&mut self) {
        self.connected_after = Some(self.started.elapsed());
    }

    pub(super) fn answered(&mut self, status: StatusCode) {
        self.answered_after = Some(self.started.elapsed());
        self.status = Some(status);
    }
}

impl Drop for Record {
    /// Writes the access log line, if that log is enabled.
    fn drop(&mut self) {
        if let Some(format) = self.settings.options.proxy.access_log {
            let line = format::line(self, format, jiff::Timestamp::now(), self.started.elapsed());
            writer::submit(&line);
        }
    }
}

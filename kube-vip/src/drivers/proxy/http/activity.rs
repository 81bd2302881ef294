//! Follows what a client's connection is waiting for, to choose the timeout that applies.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::Instant;

use crate::drivers::proxy::access_log::End;
use crate::drivers::proxy::lock;
use crate::drivers::proxy::settings::Settings;

#[derive(Clone)]
pub(super) struct Activity(Arc<Mutex<State>>);

pub(super) struct State {
    phase: Phase,
    phase_started: Instant,
    last_progress: Instant,
    /// The client does not read.
    is_blocked: bool,
    pub(super) upload: Upload,
    /// The timeout that has ended the connection.
    pub(super) timeout: Option<End>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    /// No request has begun yet.
    New,
    BetweenRequests,
    RequestHead,
    /// The exchange waits for a backend, with timeouts of its own.
    Forwarding,
    Response,
    Tunnel,
}

/// The body of the current request.
#[derive(Clone, Copy, Default)]
pub(super) struct Upload {
    pub(super) bytes: u64,
    pub(super) is_running: bool,
    /// It was malformed, or the client has left.
    pub(super) is_broken: bool,
}

impl Activity {
    pub(super) fn new() -> Self {
        let now = Instant::now();
        Self(Arc::new(Mutex::new(State {
            phase: Phase::New,
            phase_started: now,
            last_progress: now,
            is_blocked: false,
            upload: Upload::default(),
            timeout: None,
        })))
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.0)
    }

    /// When the connection times out, and with which end.
    pub(super) fn deadline(&self, settings: &Settings) -> Option<(Instant, End)> {
        let state = self.state();
        let timeouts = settings.timeouts();

        let (since, limit, end) = match state.phase {
            Phase::Tunnel => (state.last_progress, timeouts.idle()?, End::IdleTimeout),
            _ if state.is_blocked => (state.last_progress, timeouts.client?, End::ClientTimeout),
            Phase::New | Phase::RequestHead => {
                (state.phase_started, settings.request_timeout(), End::ClientTimeout)
            }
            Phase::BetweenRequests => {
                (state.last_progress, settings.keep_alive_timeout(), End::IdleTimeout)
            }
            Phase::Forwarding => return None,
            Phase::Response => (state.last_progress, timeouts.server?, End::ServerTimeout),
        };
        Some((since + limit, end))
    }

    /// When the backend must have begun its response.
    pub(super) fn response_deadline(&self, settings: &Settings, sent: Instant) -> Option<Instant> {
        let state = self.state();
        let mut limit = settings.response_timeout()?;

        // During an upload, either side may be the slow one.
        if state.upload.is_running {
            limit = limit.max(settings.timeouts().client.unwrap_or_default());
        }
        Some(state.last_progress.max(sent) + limit)
    }

    /// Notes a timeout. Returns it if it ends a request that has no record yet.
    pub(super) fn time_out(&self, end: End) -> Option<End> {
        let mut state = self.state();
        state.timeout = Some(end);
        (state.phase == Phase::RequestHead).then_some(end)
    }
}

impl State {
    pub(super) fn enter(&mut self, phase: Phase) {
        self.phase = phase;
        self.phase_started = Instant::now();
        self.last_progress = self.phase_started;
    }

    fn note_read(&mut self) {
        if matches!(self.phase, Phase::New | Phase::BetweenRequests) {
            self.enter(Phase::RequestHead);
        } else {
            self.last_progress = Instant::now();
        }
    }

    fn note_write(&mut self, is_blocked: bool) {
        if !is_blocked || !self.is_blocked {
            self.last_progress = Instant::now();
        }
        self.is_blocked = is_blocked;
    }
}

/// A client's socket that reports its progress.
pub(super) struct WatchedStream {
    stream: TcpStream,
    activity: Activity,
}

impl WatchedStream {
    pub(super) fn new(stream: TcpStream, activity: Activity) -> Self {
        Self { stream, activity }
    }
}

impl Drop for WatchedStream {
    /// A close would pass a response without a length off as whole.
    fn drop(&mut self) {
        if matches!(self.activity.state().timeout, Some(End::ServerTimeout)) {
            crate::drivers::proxy::socket::reset(&self.stream);
        }
    }
}

impl AsyncRead for WatchedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;

        if buffer.filled().len() > before {
            self.activity.state().note_read();
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for WatchedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.activity.state().note_write(written.is_pending());
        written
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(context, parts);
        self.activity.state().note_write(written.is_pending());
        written
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

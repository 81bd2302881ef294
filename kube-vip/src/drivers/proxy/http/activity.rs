//! Follows what a client's connection is waiting for, to choose the timeout that applies.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::Instant;

use super::target;
use crate::drivers::proxy::access_log::End;
use crate::drivers::proxy::settings::Settings;
use crate::drivers::proxy::socket;

const TIMEOUT_RESPONSE: &[u8] =
    b"HTTP/1.1 408 Request Timeout\r\nconnection: close\r\ncontent-length: 0\r\n\r\n";

#[derive(Clone)]
pub(super) struct Activity(Arc<Mutex<State>>);

pub(super) struct State {
    phase: Phase,
    phase_started: Instant,
    last_progress: Instant,
    /// The client does not read.
    is_write_blocked: bool,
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
    /// The server has taken all that the client has sent.
    pub(super) awaits_client: bool,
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
            is_write_blocked: false,
            upload: Upload::default(),
            timeout: None,
        })))
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// Returns when the client's connection times out in its current phase, and the kind of timeout for the access log.
    ///
    /// Returns `None` if that timeout is not configured, or while a request waits for a backend, which has timeouts of
    /// its own.
    pub(super) fn deadline(&self, settings: &Settings) -> Option<(Instant, End)> {
        let state = self.state();
        let timeouts = settings.timeouts();

        let (counted_from, limit, timeout_kind) = match state.phase {
            Phase::Tunnel => (state.last_progress, timeouts.idle()?, End::IdleTimeout),
            // The client is not reading what the proxy writes.
            _ if state.is_write_blocked => {
                (state.last_progress, timeouts.client?, End::ClientTimeout)
            }
            Phase::New | Phase::RequestHead => {
                (state.phase_started, settings.request_timeout(), End::ClientTimeout)
            }
            Phase::BetweenRequests => {
                (state.last_progress, settings.keep_alive_timeout(), End::IdleTimeout)
            }
            Phase::Forwarding => return None,
            Phase::Response => (state.last_progress, timeouts.server?, End::ServerTimeout),
        };
        Some((counted_from + limit, timeout_kind))
    }

    /// Returns when the backend must have begun its response, or `None` without a response timeout. The time counts
    /// from when the request was `sent`, or from any later progress on the client's connection.
    pub(super) fn response_deadline(&self, settings: &Settings, sent: Instant) -> Option<Instant> {
        let state = self.state();
        let mut limit = settings.response_timeout()?;

        // During an upload, either side may be the slow one, so the longer of their timeouts applies.
        if state.upload.is_running {
            limit = limit.max(settings.timeouts().client.unwrap_or_default());
        }
        Some(state.last_progress.max(sent) + limit)
    }

    /// Records that the connection has timed out with `end`.
    ///
    /// Returns `end` if that happened in the middle of a request's head. Such a request has no access log record yet,
    /// so the caller must log it.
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

    /// Records that the client has sent bytes. If no request or upload was in progress, they begin a request: the phase
    /// then changes to `RequestHead`, and the result is true.
    fn note_read_and_detect_request(&mut self) -> bool {
        let begins_request =
            matches!(self.phase, Phase::New | Phase::BetweenRequests) && !self.upload.is_running;
        if begins_request {
            self.enter(Phase::RequestHead);
        } else {
            self.last_progress = Instant::now();
        }
        begins_request
    }

    /// Records a write to the client. `is_write_blocked` means that the socket could take no data.
    ///
    /// The first blocked write restarts the timeout, like a successful one. Further blocked writes do not.
    fn note_write(&mut self, is_write_blocked: bool) {
        let stays_blocked = is_write_blocked && self.is_write_blocked;
        if !stays_blocked {
            self.last_progress = Instant::now();
        }
        self.is_write_blocked = is_write_blocked;
    }
}

/// A client's socket that reports its progress.
pub(super) struct WatchedStream {
    stream: TcpStream,
    activity: Activity,
    /// The start of a request whose target was escaped, as far as hyper has not read it yet.
    percent_encoded_input: Bytes,
}

impl WatchedStream {
    /// Wraps a client's socket, so that its reads and writes are recorded in `activity`.
    pub(super) fn new(stream: TcpStream, activity: Activity) -> Self {
        Self { stream, activity, percent_encoded_input: Bytes::new() }
    }
}

impl Drop for WatchedStream {
    /// Tells the client of a timeout: with a reset during a response, or with status 408 during a request's head.
    fn drop(&mut self) {
        let state = self.activity.state();
        match state.timeout {
            // After a normal close, the client would take a truncated response without a length for complete.
            Some(End::ServerTimeout) => socket::reset_on_close(&self.stream),
            Some(_) if state.phase == Phase::RequestHead => {
                drop(self.stream.try_write(TIMEOUT_RESPONSE));
            }
            _ => {}
        }
    }
}

impl AsyncRead for WatchedStream {
    /// Reads from the client, and records the progress for the timeouts.
    ///
    /// If the bytes begin a request whose target has characters that hyper refuses, they are replaced by a
    /// percent-encoded copy. That copy may not fit into `buffer`, so it is kept in `percent_encoded_input` and
    /// delivered first.
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.percent_encoded_input.is_empty() {
            let filled_before = buffer.filled().len();
            ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;

            let input = &buffer.filled()[filled_before..];
            let begins_request =
                !input.is_empty() && self.activity.state().note_read_and_detect_request();
            if begins_request && let Some(escaped) = target::escape(input) {
                // Take the bytes back out of `buffer`; the escaped ones are delivered below.
                self.percent_encoded_input = escaped.into();
                buffer.set_filled(filled_before);
            }
        }

        let length = self.percent_encoded_input.len().min(buffer.remaining());
        buffer.put_slice(&self.percent_encoded_input.split_to(length));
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

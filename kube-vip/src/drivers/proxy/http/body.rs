//! The bodies that the proxy passes on. They count bytes, and the end of a response ends its exchange.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use http_body_util::{Either, Full};
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::io::copy_bidirectional;
use tokio::sync::Notify;
use tokio::time::timeout;

use super::activity::{Activity, Phase, Upload};
use super::pool::Connection;
use crate::drivers::proxy::access_log::{End, Record};
use crate::drivers::proxy::selector::ServerReservation;

type Polled<E> = Poll<Option<Result<Frame<Bytes>, E>>>;

/// A server need not answer `Expect`, so the body follows after this time anyway (RFC 9110 §10.1.1).
const CONTINUE_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) struct RequestBody {
    /// `None` if it is empty.
    source: Option<(Incoming, Activity)>,
    /// The wait for the server's `100 Continue`. hyper sends its own to the client once the body is read.
    continue_wait: Option<BoxFuture<'static, ()>>,
}

impl RequestBody {
    pub(super) const EMPTY: Self = Self { source: None, continue_wait: None };

    /// Wraps a client's request body.
    ///
    /// If the client expects `100 Continue`, `continue_received` is notified when the server has sent that. The body is
    /// held back until then, or until a timeout.
    pub(super) fn new(
        body: Incoming,
        activity: &Activity,
        continue_received: Option<Arc<Notify>>,
    ) -> Self {
        let is_running = !body.is_end_stream();
        activity.state().upload = Upload { is_running, ..Upload::default() };

        let continue_wait = continue_received.map(|received| wait_for_continue(received).boxed());
        Self { source: is_running.then(|| (body, activity.clone())), continue_wait }
    }
}

async fn wait_for_continue(received: Arc<Notify>) {
    let _ = timeout(CONTINUE_TIMEOUT, received.notified()).await;
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = hyper::Error;

    /// Passes on the client's body once any wait for `100 Continue` is over, and records the progress of the upload.
    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Polled<Self::Error> {
        if let Some(continue_wait) = &mut self.continue_wait {
            ready!(continue_wait.as_mut().poll(context));
            self.continue_wait = None;
        }

        let Some((body, activity)) = &mut self.source else { return Poll::Ready(None) };
        let polled = Pin::new(&mut *body).poll_frame(context);
        let upload = &mut activity.state().upload;
        upload.awaits_client = polled.is_pending();

        let frame = ready!(polled);
        match &frame {
            Some(Ok(frame)) => {
                upload.bytes += length(frame);
                upload.is_running = frame.is_data() && !body.is_end_stream();
            }
            Some(Err(_)) => upload.is_broken = true,
            None => upload.is_running = false,
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.source.as_ref().is_none_or(|(body, _)| body.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        self.source.as_ref().map_or(SizeHint::with_exact(0), |(body, _)| body.size_hint())
    }
}

/// A backend's body, or the proxy's own.
pub(super) type Content = Either<Incoming, Full<Bytes>>;

pub(super) struct ResponseBody {
    content: Content,
    activity: Activity,
    /// `None` if a tunnel has it.
    record: Option<Record>,
    upstream: Option<(Connection, ServerReservation)>,
    end: Option<End>,
}

impl ResponseBody {
    /// Wraps a response body, and marks the client's connection as being in its response phase.
    ///
    /// The body keeps the access log `record` and the backend's connection and reserved place (`upstream`) until it is
    /// dropped. `upstream` is `None` for the proxy's own responses and for tunnels.
    pub(super) fn new(
        content: Content,
        activity: &Activity,
        record: Option<Record>,
        upstream: Option<(Connection, ServerReservation)>,
    ) -> Self {
        activity.state().enter(Phase::Response);
        Self { content, activity: activity.clone(), record, upstream, end: None }
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = <Content as Body>::Error;

    /// Passes on the next frame, counts its bytes for the access log, and notes how the body ends.
    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Polled<Self::Error> {
        let frame = ready!(Pin::new(&mut self.content).poll_frame(context));

        match &frame {
            Some(Ok(frame)) if frame.is_data() => {
                if let Some(record) = &mut self.record {
                    record.bytes_out += length(frame);
                }
            }
            // A frame without data has the trailers, which come last.
            Some(Ok(_)) | None => self.end = Some(End::Done),
            Some(Err(_)) => self.end = Some(End::ServerReset),
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.content.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.content.size_hint()
    }
}

impl Drop for ResponseBody {
    /// Completes the log record, and returns the backend's connection to its pool if the exchange was complete.
    fn drop(&mut self) {
        let mut state = self.activity.state();
        state.enter(Phase::BetweenRequests);
        let upload = state.upload;
        let end_if_cut_short = state.timeout.unwrap_or(End::ClientClosed);
        drop(state);

        let Some(record) = &mut self.record else { return };
        record.bytes_in = upload.bytes;

        // A response without a backend was made by the proxy itself, which has already set `record.end`.
        let Some((connection, reservation)) = self.upstream.take() else { return };
        let is_empty = self.content.is_end_stream();
        record.end = self.end.unwrap_or(if is_empty { End::Done } else { end_if_cut_short });

        // Return the connection to the pool first. Dropping the reservation frees a place on the server, which may
        // start a queued request that can then reuse the connection.
        if record.end == End::Done && !upload.is_running {
            connection.release();
        }
        drop(reservation);
    }
}

/// A connection that has switched protocols, as to a WebSocket.
pub(super) struct Tunnel {
    pub(super) client: OnUpgrade,
    pub(super) server: OnUpgrade,
    pub(super) activity: Activity,
    pub(super) reservation: ServerReservation,
    pub(super) record: Record,
}

impl Tunnel {
    /// Copies bytes both ways until the tunnel closes, fails or is revoked, and records which.
    pub(super) async fn run(mut self) {
        let (Ok(client), Ok(server)) = ((&mut self.client).await, (&mut self.server).await) else {
            return;
        };
        let mut client = TokioIo::new(client);
        let mut server = TokioIo::new(server);
        self.activity.state().enter(Phase::Tunnel);

        // An idle timeout simply drops this future, so record that outcome in advance.
        self.record.end = End::IdleTimeout;
        tokio::select! {
            result = copy_bidirectional(&mut client, &mut server) => match result {
                Ok((bytes_in, bytes_out)) => {
                    self.record.bytes_in = bytes_in;
                    self.record.bytes_out = bytes_out;
                    self.record.end = End::Done;
                }
                Err(_) => self.record.end = End::TunnelReset,
            },
            () = self.reservation.server.revoked() => self.record.end = End::Revoked,
        }
    }
}

fn length(frame: &Frame<Bytes>) -> u64 {
    frame.data_ref().map_or(0, |data| data.len() as u64)
}

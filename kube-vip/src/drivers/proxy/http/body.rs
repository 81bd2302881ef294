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
        let mut state = activity.state();
        let upload = &mut state.upload;
        upload.awaits_client = polled.is_pending();

        let frame = ready!(polled);
        match &frame {
            Some(Ok(frame)) => {
                upload.bytes += data_length(frame);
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
    /// The body keeps the access log `record` and `upstream` until it is dropped. `upstream` is the backend's
    /// connection, with its reservation against the server's connection limit. It is `None` for the proxy's own
    /// responses and for tunnels.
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
                    record.bytes_out += data_length(frame);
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
    /// Ends the exchange of a request and its response: marks the client's connection as idle, and completes the access
    /// log record. The backend's connection returns to its pool if both bodies were transferred in full.
    fn drop(&mut self) {
        let mut state = self.activity.state();
        state.enter(Phase::BetweenRequests);
        let upload = state.upload;
        let timeout = state.timeout;
        drop(state);

        // If the response has opened a tunnel, the tunnel has the record.
        let Some(record) = &mut self.record else { return };
        record.bytes_in = upload.bytes;

        // A response without a backend was made by the proxy itself, which has already set `record.end`.
        let Some((connection, reservation)) = self.upstream.take() else { return };
        record.end = match self.end {
            Some(end) => end,
            // hyper does not poll a body that has nothing left.
            None if self.content.is_end_stream() => End::Done,
            // The body was cut short, by a timeout or else by the client.
            None => timeout.unwrap_or(End::ClientClosed),
        };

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
    /// Waits for hyper to hand over both connections, and then copies bytes both ways.
    ///
    /// It ends when the tunnel closes or fails, or the server's connections are ordered to end (revoked), and notes
    /// which in the access log record.
    pub(super) async fn run(mut self) {
        let client_upgrade = (&mut self.client).await;
        let server_upgrade = (&mut self.server).await;
        let Ok(client) = client_upgrade else { return };
        let Ok(server) = server_upgrade else { return };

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

fn data_length(frame: &Frame<Bytes>) -> u64 {
    frame.data_ref().map_or(0, |data| data.len() as u64)
}

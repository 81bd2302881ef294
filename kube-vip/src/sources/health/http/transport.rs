//! Lends a probe's connection to hyper, and hides what servers do that a check must accept.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::sources::health::stream::Stream;

pub(super) struct Transport<'a> {
    stream: &'a mut Stream,
    has_sent: bool,
    has_received: bool,
    blocked_reader: Option<Waker>,
}

impl<'a> Transport<'a> {
    pub(super) fn new(stream: &'a mut Stream) -> Self {
        Self { stream, has_sent: false, has_received: false, blocked_reader: None }
    }
}

impl AsyncRead for Transport<'_> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        // Hold back the response until the request has been written. Health scripts behind xinetd answer without
        // waiting for the request, which hyper would reject.
        if !self.has_sent {
            self.blocked_reader = Some(context.waker().clone());
            return Poll::Pending;
        }

        // After a successful read, an error counts as the end of the stream: such scripts end with a reset, and many
        // TLS servers without `close_notify`. hyper still notices a body that is shorter than announced.
        let result = ready!(Pin::new(&mut self.stream).poll_read(context, buffer));
        self.has_received |= result.is_ok();
        Poll::Ready(if self.has_received { Ok(()) } else { result })
    }
}

impl AsyncWrite for Transport<'_> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        // `poll_read` holds back the response until the request is on its way, so it can continue now.
        self.has_sent = true;
        if let Some(blocked_reader) = self.blocked_reader.take() {
            blocked_reader.wake();
        }
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    /// The prober decides when the connection ends.
    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

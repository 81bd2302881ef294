//! Copies bytes between two sockets. An idle connection holds no buffer.

use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use socket2::SockRef;
use tokio::io::{AsyncRead as _, AsyncWrite as _, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep_until};

use crate::config::Timeouts;
use crate::drivers::proxy::access_log::End;
use crate::drivers::proxy::socket;
use crate::drivers::proxy::timer::poll_deadline;

/// Most connections end before this, and are spared the four system calls that enable keepalives.
const KEEPALIVE_DELAY: Duration = Duration::from_secs(5);

thread_local! {
    static BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; 64 << 10]);
}

/// Dropping an unfinished relay resets both sides, since a FIN would pass a truncated stream off as whole.
pub(super) struct Relay {
    client: TcpStream,
    server: TcpStream,
    to_server: Direction,
    to_client: Direction,
    /// Which side has closed first.
    first_close: Option<End>,
    closes_gracefully: bool,
}

impl Relay {
    pub(super) fn new(client: TcpStream, server: TcpStream) -> Self {
        Self {
            client,
            server,
            to_server: Direction::default(),
            to_client: Direction::default(),
            first_close: None,
            closes_gracefully: false,
        }
    }

    pub(super) fn bytes_from_client(&self) -> u64 {
        self.to_server.bytes_read
    }

    pub(super) fn bytes_from_server(&self) -> u64 {
        self.to_client.bytes_read
    }

    /// Copies bytes both ways until both sides have closed, one has failed, or both were idle for too long. A
    /// half-close is passed on.
    ///
    /// TCP keepalives to the server are enabled only after [`KEEPALIVE_DELAY`], which spares short connections the
    /// system calls.
    pub(super) async fn run(&mut self, timeouts: &Timeouts) -> End {
        let mut last_activity = Instant::now();
        let mut keepalive_at = Some(last_activity + KEEPALIVE_DELAY);
        let mut timer = pin!(sleep_until(last_activity + KEEPALIVE_DELAY));

        poll_fn(|context| {
            let progress_before = self.progress();
            if let Poll::Ready(end) = self.poll_copy(context) {
                return Poll::Ready(end);
            }
            if self.progress() != progress_before {
                last_activity = Instant::now();
            }

            // One timer serves both deadlines: first the start of keepalives, if that comes earlier, then the idle
            // timeout.
            let idle_deadline = self.idle_limit(timeouts).map(|limit| last_activity + limit);
            if let Some(keepalive_deadline) = keepalive_at
                && idle_deadline.is_none_or(|idle_deadline| keepalive_deadline < idle_deadline)
            {
                ready!(poll_deadline(timer.as_mut(), context, keepalive_deadline));
                socket::enable_keepalive(&SockRef::from(&self.server));
                keepalive_at = None;
            }

            let Some(idle_deadline) = idle_deadline else { return Poll::Pending };
            ready!(poll_deadline(timer.as_mut(), context, idle_deadline));
            Poll::Ready(self.time_out())
        })
        .await
    }

    /// Copies in both directions. Ready once one side has failed, or both have closed; the result then names the first
    /// to close.
    fn poll_copy(&mut self, context: &mut Context<'_>) -> Poll<End> {
        let Self { client, server, to_server, to_client, .. } = self;

        // An error means that the sending side has failed. A failed write is no error, and only closes that direction.
        //
        // Each call is also passed the opposite direction, whose write may have been the one to see the sender's reset.
        if let Poll::Ready(Err(_)) = to_server.poll_copy(context, client, server, to_client) {
            return Poll::Ready(End::ClientReset);
        }
        if to_server.is_closed {
            self.first_close.get_or_insert(End::ClientClosed);
        }

        if let Poll::Ready(Err(_)) = to_client.poll_copy(context, server, client, to_server) {
            return Poll::Ready(End::ServerReset);
        }
        if to_client.is_closed {
            self.first_close.get_or_insert(End::ServerClosed);
        }

        // Unless both sides have closed, dropping the relay resets both connections.
        self.closes_gracefully = to_server.is_closed && to_client.is_closed;
        match self.first_close {
            Some(end) if self.closes_gracefully => Poll::Ready(end),
            _ => Poll::Pending,
        }
    }

    /// Changes whenever a side sends, receives or closes.
    fn progress(&self) -> [(u64, usize, bool); 2] {
        [&self.to_server, &self.to_client]
            .map(|direction| (direction.bytes_read, direction.unsent.len(), direction.is_closed))
    }

    /// Returns how long the connection may be idle. Once one side has closed, the FIN timeout of the other side
    /// applies, if it is configured.
    fn idle_limit(&self, timeouts: &Timeouts) -> Option<Duration> {
        let fin_timeout = match self.first_close {
            Some(End::ServerClosed) => timeouts.client_fin,
            Some(_) => timeouts.server_fin,
            None => None,
        };
        fin_timeout.or(timeouts.idle())
    }

    /// Ends the relay after the idle timeout, and returns the cause.
    ///
    /// If data is still undelivered, the side that does not read is to blame, and both sockets will be reset. Otherwise
    /// they are closed normally.
    fn time_out(&mut self) -> End {
        if !self.to_client.unsent.is_empty() {
            return End::ClientTimeout;
        }
        if !self.to_server.unsent.is_empty() {
            return End::ServerTimeout;
        }

        self.closes_gracefully = true;
        End::IdleTimeout
    }
}

impl Drop for Relay {
    /// Resets both connections unless the relay has ended cleanly. After a normal close, a peer would take a truncated
    /// stream for complete.
    fn drop(&mut self) {
        if !self.closes_gracefully {
            socket::reset_on_close(&self.client);
            socket::reset_on_close(&self.server);
        }
    }
}

#[derive(Default)]
struct Direction {
    /// What the receiver's socket has not taken yet.
    unsent: Bytes,
    bytes_read: u64,
    is_closed: bool,
    /// A write has consumed the receiver's error, so reading from it will show a plain end (`sock_error`).
    write_error: Option<io::ErrorKind>,
}

impl Direction {
    /// Copies from `from` to `to` until this direction is closed. `opposite` is the other direction of the connection.
    ///
    /// Data passes through a buffer that all connections of the thread share. Whatever `to` does not take at once is
    /// copied to `self.unsent`, and is written before anything more is read.
    fn poll_copy(
        &mut self,
        context: &mut Context<'_>,
        from: &mut TcpStream,
        to: &mut TcpStream,
        opposite: &Self,
    ) -> Poll<io::Result<()>> {
        BUFFER.with_borrow_mut(|buffer| {
            while !self.is_closed {
                if !self.unsent.is_empty() {
                    ready!(self.poll_write_unsent(context, to));
                    continue;
                }

                let mut read_buffer = ReadBuf::new(buffer);
                ready!(Pin::new(&mut *from).poll_read(context, &mut read_buffer))?;
                let data = read_buffer.filled();
                if data.is_empty() {
                    return Poll::Ready(self.pass_on_close(context, to, opposite));
                }

                self.bytes_read += data.len() as u64;
                let written = self.handle_write_result(to.try_write(data), data.len());
                self.unsent = Bytes::copy_from_slice(&data[written..]);
            }
            Poll::Ready(Ok(()))
        })
    }

    /// Writes as much of the unsent data as `to` takes at once, and frees its memory when none is left.
    fn poll_write_unsent(&mut self, context: &mut Context<'_>, to: &mut TcpStream) -> Poll<()> {
        let result = ready!(Pin::new(to).poll_write(context, &self.unsent));
        let written = self.handle_write_result(result, self.unsent.len());
        if written < self.unsent.len() {
            self.unsent.advance(written);
        } else {
            self.unsent = Bytes::new();
        }
        Poll::Ready(())
    }

    /// Handles the end of this direction's input, by passing the FIN on to `to`.
    ///
    /// Fails instead if the sender has in fact reset the connection.
    fn pass_on_close(
        &mut self,
        context: &mut Context<'_>,
        to: &mut TcpStream,
        opposite: &Self,
    ) -> io::Result<()> {
        self.is_closed = true;

        // The kernel reports a reset only once. If the opposite direction got that error when it wrote to the sender's
        // socket, this direction's read shows a plain end of stream.
        if let Some(error) = opposite.write_error {
            return Err(error.into());
        }
        // Once both directions are closed, closing the socket sends the FIN.
        if !opposite.is_closed {
            let _ = Pin::new(to).poll_shutdown(context);
        }
        Ok(())
    }

    /// Evaluates the result of writing `length` bytes, and returns how many of them need no further attempt.
    ///
    /// After an error that is all of them, because they are discarded. The error closes only this direction, so that
    /// the other one can still deliver what the failed peer has sent.
    fn handle_write_result(&mut self, written: io::Result<usize>, length: usize) -> usize {
        match written.map_err(|error| error.kind()) {
            Ok(count) => count,
            Err(io::ErrorKind::WouldBlock) => 0,
            Err(kind) => {
                // `EPIPE` means that the peer sent a FIN before its reset (`tcp_reset` in Linux). Its own stream is
                // then complete, so the other direction need not fail.
                self.write_error = (kind != io::ErrorKind::BrokenPipe).then_some(kind);
                self.is_closed = true;
                length
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    async fn pair() -> io::Result<(TcpStream, TcpStream)> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        Ok((TcpStream::connect(listener.local_addr()?).await?, listener.accept().await?.0))
    }

    #[tokio::test]
    async fn a_reset_during_a_write_is_reported_as_an_error() -> io::Result<()> {
        let ((mut client, front), (back, mut server)) = (pair().await?, pair().await?);
        server.write_u8(7).await?;
        SockRef::from(&server).set_linger(Some(Duration::ZERO))?;
        drop(server);
        client.write_u8(1).await?;
        front.readable().await?;

        let mut relay = Relay::new(front, back);
        assert_eq!(relay.run(&Timeouts::default()).await, End::ServerReset);
        assert_eq!(client.read_u8().await?, 7);
        Ok(())
    }
}

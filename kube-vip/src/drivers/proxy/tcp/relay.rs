//! Copies bytes between two sockets. An idle connection holds no buffer.

use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes};
use tokio::io::{AsyncRead as _, AsyncWrite as _, ReadBuf};
use tokio::net::TcpStream;

thread_local! {
    static BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; 64 << 10]);
}

/// Returns once both sides have closed. A half-close is passed on.
pub(super) async fn copy_bidirectional(
    client: &mut TcpStream,
    server: &mut TcpStream,
) -> io::Result<()> {
    let (mut request, mut response) = (Direction::default(), Direction::default());
    poll_fn(|context| {
        let sent = request.poll(context, client, server, &response)?;
        ready!(response.poll(context, server, client, &request))?;
        sent.map(Ok)
    })
    .await
}

#[derive(Default)]
struct Direction {
    /// What the receiver's socket has not taken yet.
    unsent: Bytes,
    is_closed: bool,
    /// A write has consumed the receiver's error, so reading from it will show a plain end (`sock_error`).
    error: Option<io::ErrorKind>,
}

impl Direction {
    fn poll(
        &mut self,
        context: &mut Context<'_>,
        from: &mut TcpStream,
        to: &mut TcpStream,
        opposite: &Self,
    ) -> Poll<io::Result<()>> {
        let (mut from, mut to) = (Pin::new(from), Pin::new(to));
        BUFFER.with_borrow_mut(|buffer| {
            while !self.is_closed {
                if !self.unsent.is_empty() {
                    let result = ready!(to.as_mut().poll_write(context, &self.unsent));
                    match self.consumed(result, self.unsent.len()) {
                        count if count < self.unsent.len() => self.unsent.advance(count),
                        _ => self.unsent = Bytes::new(),
                    }
                    continue;
                }
                let mut read = ReadBuf::new(buffer);
                ready!(from.as_mut().poll_read(context, &mut read))?;
                self.is_closed = read.filled().is_empty();
                if !self.is_closed {
                    let count = self.consumed(to.try_write(read.filled()), read.filled().len());
                    self.unsent = Bytes::copy_from_slice(&read.filled()[count..]);
                } else if let Some(error) = opposite.error {
                    return Poll::Ready(Err(error.into()));
                } else if !opposite.is_closed {
                    // Otherwise, closing the socket sends the FIN.
                    let _ = to.as_mut().poll_shutdown(context);
                }
            }
            Poll::Ready(Ok(()))
        })
    }

    /// A failed write ends only this direction. The other still delivers what that peer has sent.
    fn consumed(&mut self, written: io::Result<usize>, length: usize) -> usize {
        match written.map_err(|error| error.kind()) {
            Ok(count) => count,
            Err(io::ErrorKind::WouldBlock) => 0,
            Err(kind) => {
                // `EPIPE` means that a FIN preceded the reset (`tcp_reset`).
                self.error = (kind != io::ErrorKind::BrokenPipe).then_some(kind);
                self.is_closed = true;
                length
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use socket2::SockRef;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    async fn pair() -> io::Result<(TcpStream, TcpStream)> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        Ok((TcpStream::connect(listener.local_addr()?).await?, listener.accept().await?.0))
    }

    #[tokio::test]
    async fn a_reset_during_a_write_is_reported_as_an_error() -> io::Result<()> {
        let ((mut client, mut front), (mut back, mut server)) = (pair().await?, pair().await?);
        server.write_u8(7).await?;
        SockRef::from(&server).set_linger(Some(Duration::ZERO))?;
        drop(server);
        client.write_u8(1).await?;
        front.readable().await?;
        let result = copy_bidirectional(&mut front, &mut back).await;
        assert_eq!(result.map_err(|error| error.kind()), Err(io::ErrorKind::ConnectionReset));
        assert_eq!(client.read_u8().await?, 7);
        Ok(())
    }
}

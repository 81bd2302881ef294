//! Sorts what arrives at the peer port into probe messages and the election's datagrams.
//!
//! The prober reads the sockets. Before a takeover the election does too, because it must know of all that has arrived.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::os::fd::AsRawFd as _;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};

use kube_vip_common::probe::{Message, WORDS};
use nix::errno::Errno;
use nix::sys::socket::{SockaddrStorage, recvfrom};
use parking_lot::{Mutex, MutexGuard};
use tokio::io::ReadBuf;
use tokio::net::UdpSocket;
use tokio::sync::mpsc;
use tracing::debug;

use super::payload::Payload;

/// The size of a message in bytes.
pub(super) const LENGTH: usize = WORDS * 4;

/// The longest datagram that is passed on.
const MAX_DATAGRAM: usize = 1232;

/// More than a socket's default buffer holds.
const QUEUE_LEN: usize = 1024;

/// A sender and its message. Only `Serves` has a meaningful payload.
pub(super) type Received = (IpAddr, Message, Payload);

#[derive(Clone, Debug, Default)]
pub(super) struct Inbox(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    sockets: Vec<Weak<UdpSocket>>,
    subscriber: Option<mpsc::Sender<Vec<u8>>>,
    /// Messages that the election has read, and the prober that waits for them.
    messages: VecDeque<Received>,
    prober_waker: Option<Waker>,
}

/// The datagrams at the peer port that are no probe messages.
pub(crate) struct Datagrams {
    inbox: Inbox,
    queue: mpsc::Receiver<Vec<u8>>,
}

impl Inbox {
    pub(super) fn set_sockets<'a>(&self, sockets: impl Iterator<Item = &'a Arc<UdpSocket>>) {
        self.lock().sockets = sockets.map(Arc::downgrade).collect();
    }

    /// Subscribes to the datagrams at the peer port that are not probe messages, such as the election's. This replaces
    /// any earlier subscriber.
    pub(super) fn subscribe(&self) -> Datagrams {
        let (sender, queue) = mpsc::channel(QUEUE_LEN);
        self.lock().subscriber = Some(sender);
        Datagrams { inbox: self.clone(), queue }
    }

    /// Polls the UDP sockets of the peer port for the next valid probe message. Any other datagram is passed on to the
    /// subscriber, which is the election.
    pub(super) fn poll(&self, context: &mut Context<'_>) -> Poll<Received> {
        let mut state = self.lock();

        // The election sometimes reads the sockets itself, and queues the probe messages that it finds.
        if let Some(received) = state.messages.pop_front() {
            return Poll::Ready(received);
        }

        let mut bytes = [0; MAX_DATAGRAM];
        for socket in state.sockets.iter().filter_map(Weak::upgrade) {
            let mut buffer = ReadBuf::new(&mut bytes);
            while let Poll::Ready(result) = socket.poll_recv_from(context, &mut buffer) {
                match result {
                    Ok(from) => match parse_message(from.ip(), buffer.filled()) {
                        Some(received) => return Poll::Ready(received),
                        None => state.send_to_subscriber(buffer.filled().to_vec()),
                    },
                    // An ICMP error shows up as an unanswered probe.
                    Err(error) => debug!(%error, "failed to receive on the peer probe socket"),
                }
                buffer.clear();
            }
        }

        // Whoever else reads the sockets must wake this task if it queues a probe message.
        state.prober_waker = Some(context.waker().clone());
        Poll::Pending
    }

    /// Takes all probe messages that have reached this host, whether or not the runtime has noticed them.
    pub(super) fn take_messages(&self) -> VecDeque<Received> {
        let mut state = self.lock();
        // Draining queues the probe messages in `state.messages`, and returns only the other datagrams.
        for datagram in state.drain_sockets() {
            state.send_to_subscriber(datagram);
        }
        std::mem::take(&mut state.messages)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }
}

impl Datagrams {
    /// Cancel safe.
    pub(crate) async fn receive(&mut self) -> Option<Vec<u8>> {
        self.queue.recv().await
    }

    /// Returns all datagrams other than probe messages that have reached this host, including those still in the
    /// sockets' buffers. Probe messages found there are queued for the prober, which is woken.
    pub(crate) fn take_backlog(&mut self) -> Vec<Vec<u8>> {
        let mut state = self.inbox.lock();
        let mut datagrams: Vec<_> = std::iter::from_fn(|| self.queue.try_recv().ok()).collect();
        datagrams.extend(state.drain_sockets());

        if !state.messages.is_empty()
            && let Some(waker) = state.prober_waker.take()
        {
            waker.wake();
        }
        datagrams
    }
}

impl State {
    /// Reads what is waiting in the sockets, without blocking. Queues the probe messages, dropping those that do not
    /// fit, and returns all other datagrams.
    fn drain_sockets(&mut self) -> Vec<Vec<u8>> {
        let mut datagrams = Vec::new();
        let mut buffer = [0; MAX_DATAGRAM];
        for socket in self.sockets.iter().filter_map(Weak::upgrade) {
            // The bound keeps a flood of datagrams from prolonging this loop for ever.
            for _ in 0..QUEUE_LEN {
                let (length, from) = match recvfrom(socket.as_raw_fd(), &mut buffer) {
                    Ok((length, from)) => (length.min(MAX_DATAGRAM), from.as_ref().and_then(ip_of)),
                    // The socket is empty.
                    Err(Errno::EAGAIN) => break,
                    Err(_) => continue,
                };

                let datagram = &buffer[..length];
                match from.and_then(|from| parse_message(from, datagram)) {
                    Some(_) if self.messages.len() >= QUEUE_LEN => {}
                    Some(received) => self.messages.push_back(received),
                    None => datagrams.push(datagram.to_vec()),
                }
            }
        }
        datagrams
    }

    fn send_to_subscriber(&self, datagram: Vec<u8>) {
        if let Some(subscriber) = &self.subscriber {
            let _ = subscriber.try_send(datagram);
        }
    }
}

pub(super) fn ip_of(address: &SockaddrStorage) -> Option<IpAddr> {
    match address.as_sockaddr_in() {
        Some(v4) => Some(v4.ip().into()),
        None => Some(address.as_sockaddr_in6()?.ip().into()),
    }
}

/// Parses a datagram as a probe message, which has a fixed number of 32-bit words and then an optional payload. Returns
/// `None` if it is anything else.
fn parse_message(from: IpAddr, bytes: &[u8]) -> Option<Received> {
    let (header, payload) = bytes.split_first_chunk::<LENGTH>()?;
    let (words, _) = header.as_chunks::<4>();
    let message = Message::read(words.try_into().ok()?)?;
    Some((from, message, Payload::decode(payload)))
}

#[cfg(test)]
mod tests {
    use kube_vip_common::probe::Kind;

    use std::future::poll_fn;

    use super::*;

    #[tokio::test]
    async fn the_backlog_is_read_without_the_prober_which_still_gets_its_messages() {
        let socket = Arc::new(UdpSocket::bind("127.0.0.1:0").await.unwrap());
        let inbox = Inbox::default();
        inbox.set_sockets([&socket].into_iter());
        let mut datagrams = inbox.subscribe();
        let sender = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let hello = |nonce| super::super::message(Kind::Hello, nonce).words().concat();
        for bytes in [b"first".to_vec(), hello(1), b"second".to_vec(), hello(2), b"third".to_vec()]
        {
            sender.send_to(&bytes, socket.local_addr().unwrap()).unwrap();
        }
        let next = async || poll_fn(|context| inbox.poll(context)).await.1.nonce;
        assert_eq!(next().await, 1);
        assert_eq!(datagrams.take_backlog(), [&b"first"[..], b"second", b"third"]);
        assert_eq!(next().await, 2);
    }
}

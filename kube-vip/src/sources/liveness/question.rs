//! A UDP socket for the probes that a peer's eBPF programs answer, ahead of its firewall.

use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use kube_vip_common::hash::HASH_VERSION;
use kube_vip_common::probe::{Kind, Message, VERSION, WORDS};
use nix::sys::socket::{setsockopt, sockopt};
use tokio::io::unix::AsyncFd;

use super::echo::SEND_BUFFER;
use crate::linux::boot_time;
use crate::linux::poll::poll;

/// A nonce that stands for an earlier time is not ours.
const MAX_ROUND_TRIP: Duration = Duration::from_secs(10);

pub(super) struct QuestionSocket {
    pub(super) source: IpAddr,
    socket: AsyncFd<UdpSocket>,
    /// Hides the time of sending in the nonce.
    token: u64,
}

impl QuestionSocket {
    /// The programs answer only a peer's own `source` address.
    pub(super) fn open(source: IpAddr) -> io::Result<Self> {
        let socket = UdpSocket::bind((source, 0))?;
        socket.set_nonblocking(true)?;
        let _ = setsockopt(&socket, sockopt::SndBufForce, &SEND_BUFFER);
        Ok(Self { source, socket: poll(socket)?, token: RandomState::new().hash_one(()) })
    }

    /// A send error shows up as an unanswered probe.
    pub(super) fn send(&self, to: SocketAddr) {
        let nonce = self.token ^ boot_time();
        let question = Message {
            kind: Kind::Question,
            hash: HASH_VERSION,
            nonce,
            digest: 0,
            age: 0,
            version: VERSION,
        };
        let _ = self.socket.get_ref().send_to(question.words().as_flattened(), to);
    }

    /// Waits until [`Self::receive`] may have a result. Cancel safe.
    pub(super) async fn readable(&self) {
        if let Ok(mut guard) = self.socket.readable().await {
            guard.clear_ready();
        }
    }

    /// The sender of the next queued answer, and the age of its question.
    pub(super) fn receive(&self) -> Option<(IpAddr, Duration)> {
        loop {
            let mut words = [[0; 4]; WORDS];
            let (_, from) = self.socket.get_ref().recv_from(words.as_flattened_mut()).ok()?;
            let Some(answer) = Message::read(words).filter(|it| it.kind == Kind::Answer) else {
                continue;
            };

            let age = Duration::from_nanos(boot_time().wrapping_sub(self.token ^ answer.nonce));
            if age < MAX_ROUND_TRIP {
                return Some((from.ip(), age));
            }
        }
    }
}

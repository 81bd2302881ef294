//! Measures packet loss with a steady stream of numbered UDP echoes.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use nix::sys::socket::{setsockopt, sockopt::RcvBufForce};

use crate::background::Background;
use crate::host::Host;

/// A datagram counts as lost after this time.
const TIMEOUT: Duration = Duration::from_secs(2);

/// More would overflow the lab's own queues when a process is descheduled.
const MAX_IN_FLIGHT: usize = 100;

/// A running stream.
#[derive(Debug)]
pub struct Stream(Background<StreamStats>);

/// The result of a stream.
#[derive(Debug, Default)]
pub struct StreamStats {
    pub sent: u64,
    /// The send time and source port of each lost datagram.
    pub lost: Vec<(Instant, u16)>,
}

impl Stream {
    /// Sends `rate` datagrams per second from `host` to `target`, rotating over `sockets` sockets.
    pub fn start(host: &Host, target: SocketAddr, sockets: usize, rate: u32) -> Result<Self> {
        let host = host.clone();
        let work = move |stopped: &AtomicBool| {
            host.enter_net()?;
            let sockets = (0..sockets).map(|_| open(target)).collect::<Result<Vec<_>>>()?;
            let mut sender =
                Sender { sockets, under_way: BTreeMap::new(), passed: StreamStats::default() };
            let (began, mut due) = (Instant::now(), 0);
            while !stopped.load(Ordering::Relaxed) {
                let now = (began.elapsed().as_secs_f64() * f64::from(rate)) as u64;
                while due < now && sender.under_way.len() < MAX_IN_FLIGHT {
                    sender.send()?;
                    due += 1;
                }
                // Skip missed sends instead of catching up.
                due = now;
                std::thread::sleep(Duration::from_micros(500));
                sender.receive()?;
            }
            let end = Instant::now() + TIMEOUT;
            while !sender.under_way.is_empty() && Instant::now() < end {
                std::thread::sleep(Duration::from_millis(1));
                sender.receive()?;
            }
            let rest = std::mem::take(&mut sender.under_way).into_values();
            sender.passed.lost.extend(rest);
            Ok(sender.passed)
        };
        Background::start(format!("stream to {target}"), work).map(Self)
    }

    pub fn finish(self) -> Result<StreamStats> {
        self.0.finish()
    }
}

fn open(target: SocketAddr) -> Result<(UdpSocket, u16)> {
    let any: SocketAddr = match target {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    };
    let socket = UdpSocket::bind(any)?;
    socket.connect(target).with_context(|| format!("to {target}"))?;
    socket.set_nonblocking(true)?;
    setsockopt(&socket, RcvBufForce, &(1 << 20))?;
    let port = socket.local_addr()?.port();
    Ok((socket, port))
}

struct Sender {
    sockets: Vec<(UdpSocket, u16)>,
    under_way: BTreeMap<u64, (Instant, u16)>,
    passed: StreamStats,
}

impl Sender {
    fn send(&mut self) -> Result<()> {
        let number = self.passed.sent;
        let (socket, port) = &self.sockets[number as usize % self.sockets.len()];
        socket.send(format!("echo {number}").as_bytes()).context("sending a datagram")?;
        self.under_way.insert(number, (Instant::now(), *port));
        self.passed.sent += 1;
        Ok(())
    }

    fn receive(&mut self) -> Result<()> {
        let mut buffer = [0; 64];
        let mut back = BTreeSet::new();
        for (socket, _) in &self.sockets {
            loop {
                match socket.recv(&mut buffer) {
                    Ok(length) => {
                        let text = String::from_utf8_lossy(&buffer[..length]);
                        back.extend(text.strip_prefix("echo ").and_then(|n| n.parse::<u64>().ok()));
                    }
                    Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                    Err(error) => return Err(error).context("waiting for a datagram"),
                }
            }
        }
        self.under_way.retain(|number, _| !back.contains(number));
        let late = |_: &u64, sent: &mut (Instant, u16)| sent.0.elapsed() >= TIMEOUT;
        let lost = self.under_way.extract_if(.., late);
        self.passed.lost.extend(lost.map(|(_, sent)| sent));
        Ok(())
    }
}

//! Clients that arrive at a fixed rate, however long earlier ones take.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{interval, timeout};

use crate::Host;
use crate::net::NetRuntime;

const TIMEOUT: Duration = Duration::from_secs(10);

/// A connection that takes this long has retransmitted its SYN.
const DELAYED: Duration = Duration::from_millis(900);

/// Each client connects, asks a lab server one question, and closes.
#[derive(Debug)]
pub struct Arrivals {
    stop: oneshot::Sender<()>,
    task: JoinHandle<ArrivalCounts>,
    runtime: NetRuntime,
}

#[derive(Debug, Default)]
pub struct ArrivalCounts {
    pub served: u32,
    /// Those of `served` that took about a second or more.
    pub delayed: u32,
    pub refused: u32,
    /// The server had accepted or queued them, and then reset or closed them.
    pub cut_off: u32,
    pub unanswered: u32,
    /// The time of the slowest that was served.
    pub longest: Duration,
}

impl Arrivals {
    pub fn start(host: &Host, target: impl Into<SocketAddr>, per_second: u32) -> Result<Self> {
        let runtime = NetRuntime::start(Some(host))?;
        let (stop, stopped) = oneshot::channel();
        let clients = run(target.into(), per_second, stopped);
        let task = runtime.run(async { Ok(tokio::spawn(clients)) })?;
        Ok(Self { stop, task, runtime })
    }

    /// Waits for the clients that have arrived.
    pub fn finish(self) -> Result<ArrivalCounts> {
        drop(self.stop);
        self.runtime.run(async { self.task.await.context("the clients' task failed") })
    }
}

async fn run(
    target: SocketAddr,
    per_second: u32,
    mut stopped: oneshot::Receiver<()>,
) -> ArrivalCounts {
    let mut clients = JoinSet::new();
    let mut ticks = interval(Duration::from_secs(1) / per_second);
    loop {
        tokio::select! {
            _ = ticks.tick() => clients.spawn(async move { timeout(TIMEOUT, visit(target)).await? }),
            _ = &mut stopped => break,
        };
    }

    let mut counts = ArrivalCounts::default();
    for result in clients.join_all().await {
        match result.map_err(|error| error.kind()) {
            Ok(time) => {
                counts.served += 1;
                counts.delayed += u32::from(time >= DELAYED);
                counts.longest = counts.longest.max(time);
            }
            Err(ErrorKind::ConnectionRefused) => counts.refused += 1,
            Err(ErrorKind::ConnectionReset | ErrorKind::BrokenPipe | ErrorKind::UnexpectedEof) => {
                counts.cut_off += 1;
            }
            Err(_) => counts.unanswered += 1,
        }
    }
    counts
}

async fn visit(target: SocketAddr) -> io::Result<Duration> {
    let start = Instant::now();
    let mut stream = TcpStream::connect(target).await?;
    stream.write_all(b"who\n").await?;

    if stream.read(&mut [0; 128]).await? == 0 {
        return Err(ErrorKind::UnexpectedEof.into());
    }
    Ok(start.elapsed())
}

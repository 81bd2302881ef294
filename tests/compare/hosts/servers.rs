//! An HTTP server with faults. It answers with its index and the number of slow requests that it is working on.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::Result;
use nix::sys::socket::{setsockopt, sockopt};
use socket2::{Domain, Socket, Type};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch::Receiver;

const SLOW: Duration = Duration::from_millis(200);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    Up,
    FailingCheck,
    Refusing,
    Crashed,
    Off,
}

impl State {
    fn listens(self) -> bool {
        matches!(self, Self::Up | Self::FailingCheck)
    }
}

#[derive(Clone)]
pub(super) struct Server {
    index: usize,
    state: Receiver<State>,
    load: Arc<AtomicUsize>,
}

impl Server {
    pub(super) fn new(index: usize, state: Receiver<State>) -> Self {
        Self { index, state, load: Arc::default() }
    }

    pub(super) async fn run(self, address: SocketAddr) {
        loop {
            self.wait_for(State::listens).await;
            let listener = listen(address).expect("the server's address is free");

            loop {
                tokio::select! {
                    Ok((stream, _)) = listener.accept() => tokio::spawn(self.clone().serve(stream)),
                    _ = self.wait_for(|state| !state.listens()) => break,
                };
            }
        }
    }

    async fn wait_for(&self, condition: fn(State) -> bool) -> State {
        let mut receiver = self.state.clone();
        if let Ok(state) = receiver.wait_for(|state| condition(*state)).await {
            return *state;
        }
        std::future::pending().await
    }

    async fn serve(self, stream: TcpStream) {
        let mut stream = BufReader::new(stream);
        let state = tokio::select! {
            _ = self.answer_requests(&mut stream) => return,
            state = self.wait_for(|state| matches!(state, State::Crashed | State::Off)) => state,
        };

        // A socket in repair mode closes without a packet.
        if state == State::Off {
            let _ = setsockopt(stream.get_ref(), sockopt::TcpRepair, &1);
        }
    }

    async fn answer_requests(&self, stream: &mut BufReader<TcpStream>) -> Result<()> {
        loop {
            let mut head = String::new();
            while !head.ends_with("\r\n\r\n") {
                if stream.read_line(&mut head).await? == 0 {
                    return Ok(());
                }
            }

            let mut load = 0;
            if head.starts_with("GET /slow") {
                load = self.work().await;
            }

            let fails =
                head.starts_with("GET /check") && *self.state.borrow() == State::FailingCheck;
            let closes =
                head.contains("HTTP/1.0") || head.to_lowercase().contains("connection: close");
            let status = if fails { "503 Unavailable" } else { "200 OK" };
            let header = if closes { "connection: close\r\n" } else { "" };
            let body = format!("{} {load}", self.index);
            let length = body.len();

            let reply =
                format!("HTTP/1.1 {status}\r\n{header}content-length: {length}\r\n\r\n{body}");
            stream.write_all(reply.as_bytes()).await?;
            if closes {
                return Ok(());
            }
        }
    }

    /// Counts in a task of its own, which a crash does not cancel.
    async fn work(&self) -> usize {
        let counter = Arc::clone(&self.load);
        let load = counter.fetch_add(1, Ordering::Relaxed) + 1;
        let task = tokio::spawn(async move {
            tokio::time::sleep(SLOW).await;
            counter.fetch_sub(1, Ordering::Relaxed);
        });

        let _ = task.await;
        load
    }
}

fn listen(address: SocketAddr) -> Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    socket.set_nonblocking(true)?;
    socket.set_reuse_address(true)?;
    socket.set_tcp_nodelay(true)?;
    // After a loss of power, the server listens before its address is back.
    socket.set_freebind_v4(true)?;

    socket.bind(&address.into())?;
    socket.listen(1024)?;
    Ok(TcpListener::from_std(socket.into())?)
}

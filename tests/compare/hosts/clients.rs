//! The clients of one section. They follow a fixed timetable, so that both sides get the same requests.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use anyhow::{Context as _, Result, ensure};
use lab::SeededRng;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpSocket, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::addresses::{self, BANNED, CLIENTS};
use super::plan::Scenario;
use super::record::{Connection, Kind, Observed, Outcome, Request};
use crate::time::{Millis, Span, duration, now};

/// Longer than the shorter `timeout` and all retries, plus the judge's margin.
const REQUEST_TIMEOUT: Millis = 8000;

const SHORT_PERIOD: usize = 80;
const BANNED_PERIOD: usize = 250;
const BURST_PERIOD: usize = 6000;
const BURST_SIZE: usize = 60;

type Stream = BufReader<TcpStream>;

struct Reply {
    server: usize,
    load: usize,
    closes: bool,
}

#[derive(Clone)]
struct Clients {
    target: SocketAddr,
    is_http: bool,
    /// The round, by the monotonic clock.
    round: Span,
    observed: Arc<Mutex<Observed>>,
}

pub(super) async fn run(index: usize, scenario: Scenario, round: Span) -> Observed {
    let clients = Clients {
        target: addresses::frontend(index, scenario.section.is_ipv6),
        is_http: scenario.section.is_http,
        round,
        observed: Arc::default(),
    };
    // Sections take turns, to spread the load.
    let offset = 7 * index as Millis;

    let mut tasks = JoinSet::new();
    for client in 0..CLIENTS {
        let (kind, period) = match client {
            0..6 => (Kind::Busy, 400),
            6..9 => (Kind::Quiet, 2500),
            _ => (Kind::Idle, 7000),
        };
        let first = offset + 33 * client as Millis;
        tasks.spawn(clients.clone().keep_connection(kind, client, first, period));
    }

    for (time, kind, client) in single_requests(&scenario, index, round.length()) {
        sleep(duration(offset + time - clients.now())).await;
        let clients = clients.clone();
        tasks.spawn(async move {
            clients.record(clients.request(kind, client, None, &mut None).await);
        });
    }
    tasks.join_all().await;

    let mut observed = clients.observed.lock().unwrap().clone();
    observed.requests.sort_by_key(|request| request.span.from);
    observed
}

fn single_requests(scenario: &Scenario, seed: usize, end: Millis) -> Vec<(Millis, Kind, usize)> {
    let mut requests = Vec::new();

    // In a fixed order, round robin would look like affinity.
    let mut random = SeededRng::new(seed as u64);
    let mut waiting = Vec::new();
    for time in (500..end).step_by(SHORT_PERIOD) {
        if waiting.is_empty() {
            waiting.extend(0..CLIENTS);
        }
        requests.push((time, Kind::Short, waiting.swap_remove(random.below(waiting.len()))));
    }

    if scenario.has_ban() {
        for time in (500..end).step_by(BANNED_PERIOD) {
            requests.push((time, Kind::Banned, BANNED));
        }
    }
    if scenario.has_maxconn() {
        for time in (1200..end).step_by(BURST_PERIOD) {
            requests.extend((0..BURST_SIZE).map(|number| (time, Kind::Burst, number % CLIENTS)));
        }
    }

    requests.sort_by_key(|(time, ..)| *time);
    requests
}

impl Clients {
    fn now(&self) -> Millis {
        now() - self.round.from
    }

    /// Sends a request in each period, and connects again if it must.
    async fn keep_connection(self, kind: Kind, client: usize, first: Millis, period: Millis) {
        let next_turn = || first + ((self.now() - first).div_euclid(period) + 1).max(0) * period;

        while next_turn() < self.round.length() {
            sleep(duration(next_turn() - self.now())).await;
            let mut stream = None;
            let request = self.request(kind, client, None, &mut stream).await;
            let server = request.server();
            self.record(request);
            if server.is_none() {
                continue;
            }

            let pinned_to = if self.is_http { None } else { server };
            let mut replies = Span::at(self.now());
            let mut has_error_reply = false;

            while let Some(open) = &mut stream
                && next_turn() < self.round.length()
            {
                let pause = duration(next_turn() - self.now());
                if timeout(pause, open.fill_buf()).await.is_ok() {
                    stream = None;
                    break;
                }

                let request = self.request(kind, client, pinned_to, &mut stream).await;
                if stream.is_some() {
                    replies.to = self.now();
                }
                if self.is_http && is_retried(&request) {
                    break;
                }
                has_error_reply = self.is_http && request.server().is_none();
                self.record(request);
            }

            let lost = stream.is_none().then(|| self.now());
            let connection = Connection { kind, pinned_to, replies, lost, has_error_reply };
            self.observed.lock().unwrap().connections.push(connection);
        }
    }

    fn record(&self, request: Request) {
        self.observed.lock().unwrap().requests.push(request);
    }

    /// Connects if there is no stream, and leaves none if it cannot be used again.
    async fn request(
        &self,
        kind: Kind,
        client: usize,
        pinned_to: Option<usize>,
        stream: &mut Option<Stream>,
    ) -> Request {
        let start = self.now();
        let result = timeout(duration(REQUEST_TIMEOUT), self.exchange(kind, client, stream)).await;
        let result = result.context("no reply").flatten();
        if !result.as_ref().is_ok_and(|reply| !reply.closes) {
            *stream = None;
        }

        let outcome = match result {
            Ok(reply) => Outcome::Served { server: reply.server, load: reply.load },
            Err(error) => Outcome::Failed(error.to_string()),
        };
        Request { kind, client, span: Span::new(start, self.now()), pinned_to, outcome }
    }

    async fn exchange(
        &self,
        kind: Kind,
        client: usize,
        stream: &mut Option<Stream>,
    ) -> Result<Reply> {
        let stream = match stream {
            Some(stream) => stream,
            None => stream.insert(self.connect(client).await?),
        };

        let request = match kind {
            Kind::Short | Kind::Banned => {
                "GET / HTTP/1.1\r\nhost: lab\r\nconnection: close\r\n\r\n"
            }
            Kind::Burst => "GET /slow HTTP/1.1\r\nhost: lab\r\nconnection: close\r\n\r\n",
            Kind::Busy | Kind::Quiet | Kind::Idle => "GET / HTTP/1.1\r\nhost: lab\r\n\r\n",
        };
        stream.write_all(request.as_bytes()).await?;
        read_reply(stream).await
    }

    async fn connect(&self, client: usize) -> Result<Stream> {
        let is_ipv6 = self.target.is_ipv6();
        let socket = if is_ipv6 { TcpSocket::new_v6()? } else { TcpSocket::new_v4()? };
        socket.bind(SocketAddr::new(addresses::client(client, is_ipv6), 0))?;
        Ok(BufReader::with_capacity(1024, socket.connect(self.target).await?))
    }
}

/// HTTP clients repeat a request if a kept connection closes at once. That counts only as its loss.
fn is_retried(request: &Request) -> bool {
    let Outcome::Failed(reason) = &request.outcome else { return false };
    !reason.starts_with("HTTP/") && request.span.length() < 500
}

async fn read_reply(stream: &mut Stream) -> Result<Reply> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        ensure!(stream.read_line(&mut head).await? > 0, "closed");
    }
    ensure!(head.starts_with("HTTP/1.1 200"), "{}", head.lines().next().unwrap_or_default());

    let head = head.to_lowercase();
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
    let mut body = vec![0; length.context("no content-length")?.parse()?];
    stream.read_exact(&mut body).await?;

    let (server, load) = str::from_utf8(&body)?.split_once(' ').context("invalid body")?;
    let closes = head.contains("connection: close");
    Ok(Reply { server: server.parse()?, load: load.parse()?, closes })
}

//! Pages for programs that watch: metrics, and whether this agent works and is ready.
//!
//! Nothing is prepared for them. Who asks has the agent look at its state, as `kube-vip status` does;
//! only whether the main loop hangs is known without it.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::header::{ALLOW, CONTENT_TYPE, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, timeout};

use super::connections::{Connections, Rest};
use super::{Status, metrics};
use crate::config::Config;
use crate::host::tcp;

/// Connections at once, at each address: a few programs ask, a few times a minute.
const PLACES: usize = 16;
/// Who connects and has not asked by then is no program that watches.
const FIRST: Duration = Duration::from_secs(5);
/// A connection on which nobody asks again for so long is closed; Prometheus asks every 15 s to a minute.
const IDLE: Duration = Duration::from_secs(120);
/// Prometheus waits 10 s unless told otherwise.
const STATUS_PATIENCE: Duration = Duration::from_secs(10);
/// The kubelet waits 1 s unless told otherwise.
const VERDICT_PATIENCE: Duration = Duration::from_millis(800);

/// What the agent is asked for a page.
pub enum Question {
    /// How it is.
    Status(oneshot::Sender<Status>),
    /// What is wrong.
    Verdict(oneshot::Sender<Verdict>),
}

/// What is wrong, in a line each; nothing where nothing is.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Verdict {
    /// The data plane is not as it should be.
    pub broken: Option<String>,
    /// This host is not ready.
    pub unready: Option<String>,
}

/// Which pages are at an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Offer {
    /// All of them.
    All,
    /// All of them, with metrics for everybody only.
    Outline,
    /// `/healthz` and `/readyz`.
    Health,
}

/// What the pages are made of.
#[derive(Clone)]
struct Source {
    questions: mpsc::Sender<Question>,
    beat: watch::Receiver<Instant>,
    patience: Duration,
}

/// The addresses where pages are served; dropped, there are none.
pub struct Pages {
    source: Source,
    listeners: BTreeMap<SocketAddr, (Offer, AbortHandle)>,
    /// Where it did not work, and why.
    failed: BTreeMap<SocketAddr, String>,
}

impl Pages {
    /// No pages yet. `beat` is when the main loop came round last; after `patience` it hangs.
    pub fn new(
        questions: mpsc::Sender<Question>,
        beat: watch::Receiver<Instant>,
        patience: Duration,
    ) -> Self {
        let source = Source { questions, beat, patience };
        Self { source, listeners: BTreeMap::new(), failed: BTreeMap::new() }
    }

    /// Serves them where the configuration says and nowhere else; a line for each address where that
    /// does not work, which is tried again with the next call.
    pub fn apply(&mut self, config: &Config) -> Vec<String> {
        let offer = if config.prometheus_details { Offer::All } else { Offer::Outline };
        let health = config.health_check_port;
        let health = health.map(|port| SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), port));
        let wanted: BTreeMap<_, _> = health
            .map(|address| (address, (Offer::Health, "healthCheckPort")))
            .into_iter()
            .chain(config.prometheus_server.map(|it| (it, (offer, "prometheusServer"))))
            .collect();
        let stays = |address: &SocketAddr, offer: Offer| {
            wanted.get(address).is_some_and(|(wanted, _)| *wanted == offer)
        };
        for (_, (_, task)) in
            self.listeners.extract_if(.., |address, (offer, _)| !stays(address, *offer))
        {
            task.abort();
        }
        self.failed.retain(|address, _| wanted.contains_key(address));
        for (address, (offer, key)) in wanted {
            if self.listeners.contains_key(&address) {
                continue;
            }
            match tcp::bind(address) {
                Ok(socket) => {
                    tracing::info!("{key}: pages at {address}");
                    let task = tokio::spawn(serve(socket, offer, self.source.clone()));
                    self.listeners.insert(address, (offer, task.abort_handle()));
                    self.failed.remove(&address);
                }
                Err(error) => {
                    let line = format!(
                        "{key}: cannot listen at {address}: {error}; all else goes on without it"
                    );
                    if self.failed.get(&address) != Some(&line) {
                        tracing::warn!("{line}");
                    }
                    self.failed.insert(address, line);
                }
            }
        }
        self.failed.values().cloned().collect()
    }
}

impl Drop for Pages {
    fn drop(&mut self) {
        self.listeners.values().for_each(|(_, task)| task.abort());
    }
}

async fn serve(socket: TcpListener, offer: Offer, source: Source) {
    let mut connections = Connections::new(PLACES);
    loop {
        match socket.accept().await {
            Ok((stream, _)) => {
                let source = source.clone();
                connections.add(|rest| connection(stream, offer, source, rest));
            }
            Err(error) => {
                tracing::debug!("a connection was not taken: {error}");
                sleep(Duration::from_millis(50)).await;
            }
        }
    }
}

async fn connection(stream: TcpStream, offer: Offer, source: Source, rest: Rest) {
    let offer = match offer {
        Offer::Outline if ends(&stream).is_some_and(is_one_host) => Offer::All,
        offer => offer,
    };
    let asked = Arc::new(Notify::new());
    let first = Arc::clone(&asked);
    let handle = service_fn(move |request: Request<Incoming>| {
        first.notify_one();
        let (source, rest) = (source.clone(), rest.clone());
        async move {
            let answer = source.answer(offer, &request);
            Ok::<_, Infallible>(rest.interrupted_by(answer).await)
        }
    });
    let served = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(IDLE)
        .serve_connection(TokioIo::new(stream), handle);
    let silence = async {
        if timeout(FIRST, asked.notified()).await.is_ok() {
            std::future::pending::<()>().await;
        }
    };
    tokio::select! {
        served = served => if let Err(error) = served {
            tracing::debug!("connection: {error}");
        },
        () = silence => tracing::debug!("a connection on which nobody asks"),
    }
}

fn ends(stream: &TcpStream) -> Option<[IpAddr; 2]> {
    Some([stream.local_addr().ok()?.ip(), stream.peer_addr().ok()?.ip()])
}

/// Whether this host speaks with itself: it has the same address at both ends, whichever it has asked.
fn is_one_host(ends: [IpAddr; 2]) -> bool {
    let [own, other] = ends.map(|end| end.to_canonical());
    own == other || other.is_loopback()
}

type Page = Response<Full<Bytes>>;

const INDEX: &str = "<!doctype html><title>kube-vip</title><h1>kube-vip</h1><ul>\
    <li><a href=\"/metrics\">/metrics</a> for Prometheus\
    <li><a href=\"/healthz\">/healthz</a> whether the agent works\
    <li><a href=\"/readyz\">/readyz</a> whether this host is ready</ul>\n";

impl Source {
    async fn answer<B>(&self, offer: Offer, request: &Request<B>) -> Page {
        if !matches!(*request.method(), Method::GET | Method::HEAD) {
            let mut refusal = text(StatusCode::METHOD_NOT_ALLOWED, "only GET and HEAD\n");
            refusal.headers_mut().insert(ALLOW, HeaderValue::from_static("GET, HEAD"));
            return refusal;
        }
        match (request.uri().path(), offer) {
            ("/healthz", _) => self.verdict(|verdict| verdict.broken, None).await,
            ("/readyz", _) => {
                let busy = "the agent is busy with a change";
                self.verdict(|verdict| verdict.broken.or(verdict.unready), Some(busy)).await
            }
            ("/metrics", Offer::All) => self.metrics(true).await,
            ("/metrics", Offer::Outline) => self.metrics(false).await,
            ("/", Offer::All | Offer::Outline) => {
                page(StatusCode::OK, "text/html; charset=utf-8", INDEX)
            }
            _ => text(StatusCode::NOT_FOUND, "there is no such page\n"),
        }
    }

    async fn metrics(&self, details: bool) -> Page {
        let status = self.ask(Question::Status, STATUS_PATIENCE).await;
        match status.map(|it| metrics::page(&it, details)) {
            Some(Ok(metrics)) => page(StatusCode::OK, metrics::CONTENT_TYPE, metrics),
            Some(Err(error)) => text(StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")),
            None => text(StatusCode::SERVICE_UNAVAILABLE, "the agent does not answer\n"),
        }
    }

    /// `wrong` says what counts. An agent that is in the middle of a change has no time to look, and
    /// `busy` is what that means.
    async fn verdict(&self, wrong: fn(Verdict) -> Option<String>, busy: Option<&str>) -> Page {
        let silent = self.beat.borrow().elapsed();
        let wrong = if silent > self.patience {
            Some(format!("the agent's main loop has not come round for {} s", silent.as_secs()))
        } else {
            match self.ask(Question::Verdict, VERDICT_PATIENCE).await {
                Some(verdict) => wrong(verdict),
                None => busy.map(str::to_owned),
            }
        };
        match wrong {
            None => text(StatusCode::OK, "OK"),
            Some(wrong) => {
                text(StatusCode::SERVICE_UNAVAILABLE, wrong.replace(['\r', '\n'], " ") + "\n")
            }
        }
    }

    /// Nothing where no answer comes in time.
    async fn ask<T>(
        &self,
        question: fn(oneshot::Sender<T>) -> Question,
        patience: Duration,
    ) -> Option<T> {
        let (sender, answer) = oneshot::channel();
        let asked = async {
            self.questions.send(question(sender)).await.ok()?;
            answer.await.ok()
        };
        timeout(patience, asked).await.ok().flatten()
    }
}

fn text(status: StatusCode, body: impl Into<Bytes>) -> Page {
    page(status, "text/plain; charset=utf-8", body)
}

fn page(status: StatusCode, kind: &'static str, body: impl Into<Bytes>) -> Page {
    let mut page = Response::new(Full::new(body.into()));
    *page.status_mut() = status;
    page.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    page
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;
    use crate::publish::status::tests::example;

    /// Answers of an agent with that verdict, whose main loop came round so long ago.
    async fn ask(
        verdict: Option<Verdict>,
        silent: Duration,
        offer: Offer,
        path: &str,
    ) -> (u16, String) {
        let (questions, mut asked) = mpsc::channel(1);
        let (_beat, beat) = watch::channel(Instant::now() - silent);
        let source = Source { questions, beat, patience: Duration::from_secs(10) };
        let agent = tokio::spawn(async move {
            while let Some(question) = asked.recv().await {
                match (question, &verdict) {
                    (Question::Status(answer), _) => drop(answer.send(example())),
                    (Question::Verdict(answer), Some(verdict)) => {
                        drop(answer.send(verdict.clone()));
                    }
                    // Holds it, and never answers.
                    (question, None) => std::mem::forget(question),
                }
            }
        });
        let request = Request::get(path).body(()).unwrap();
        let response = source.answer(offer, &request).await;
        agent.abort();
        let status = response.status().as_u16();
        let body = response.into_body().collect().await.unwrap().to_bytes();
        (status, String::from_utf8(body.into()).unwrap())
    }

    #[tokio::test(start_paused = true)]
    async fn health_pages_say_what_is_wrong_in_one_line() {
        let line = |text: &str| Some(text.to_owned());
        let well = Verdict::default();
        let unready = Verdict { unready: line("no leader"), ..Verdict::default() };
        let broken = Verdict { broken: line("eth0: no\nprogram"), unready: line("too") };
        let (ok, busy) = ((200, "OK"), (503, "the agent is busy with a change\n"));
        for (verdict, silent, healthz, readyz) in [
            (Some(well), 0, ok, ok),
            (Some(unready), 0, ok, (503, "no leader\n")),
            (Some(broken), 0, (503, "eth0: no program\n"), (503, "eth0: no program\n")),
            (None, 9, ok, busy),
        ] {
            let silent = Duration::from_secs(silent);
            for (path, (status, said)) in [("/healthz", healthz), ("/readyz", readyz)] {
                for offer in [Offer::All, Offer::Health] {
                    let found = ask(verdict.clone(), silent, offer, path).await;
                    assert_eq!(found, (status, said.to_owned()), "{path} {verdict:?}");
                }
            }
        }
        let hangs =
            ask(Some(Verdict::default()), Duration::from_secs(12), Offer::Health, "/healthz");
        let said = "the agent's main loop has not come round for 12 s\n";
        assert_eq!(hangs.await, (503, said.to_owned()));
    }

    #[tokio::test]
    async fn metrics_are_not_at_the_port_for_health() {
        let asked = |offer, path| ask(Some(Verdict::default()), Duration::ZERO, offer, path);
        let (status, page) = asked(Offer::All, "/metrics").await;
        assert!(status == 200 && page.contains("kube_vip_build_info{"), "{status} {page}");
        let (status, page) = asked(Offer::All, "/").await;
        assert!(status == 200 && page.contains("href=\"/metrics\""), "{status} {page}");
        for path in ["/metrics", "/"] {
            assert_eq!(asked(Offer::Health, path).await.0, 404);
        }
    }

    #[tokio::test]
    async fn this_host_is_told_more_than_others_where_that_is_asked_for() {
        let (questions, mut asked) = mpsc::channel(1);
        let (_beat, beat) = watch::channel(Instant::now());
        tokio::spawn(async move {
            while let Some(Question::Status(answer)) = asked.recv().await {
                let _ = answer.send(example());
            }
        });
        let source = Source { questions, beat, patience: Duration::from_secs(10) };
        let listener = TcpListener::bind(("::", 0)).await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let served = tokio::spawn(serve(listener, Offer::Outline, source));
        for address in ["127.0.0.1", "::1"] {
            let mut stream = TcpStream::connect((address, port)).await.unwrap();
            let question = b"GET /metrics HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n";
            stream.write_all(question).await.unwrap();
            let mut page = String::new();
            stream.read_to_string(&mut page).await.unwrap();
            assert!(page.contains("kube_vip_backends{"), "{page}");
        }
        served.abort();
        let ends = |own: &str, other: &str| [own, other].map(|end| end.parse().unwrap());
        assert!(is_one_host(ends("::ffff:10.0.0.1", "10.0.0.1")));
        assert!(is_one_host(ends("fd00::1", "fd00::1")));
        assert!(!is_one_host(ends("10.0.0.1", "::ffff:10.0.0.2")));
        assert!(!is_one_host(ends("fd00::1", "fd00::2")));
    }

    #[tokio::test]
    async fn who_connects_and_says_nothing_keeps_nobody_out() {
        let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = socket.local_addr().unwrap();
        let (questions, _asked) = mpsc::channel(1);
        let (_beat, beat) = watch::channel(Instant::now());
        let source = Source { questions, beat, patience: Duration::from_secs(10) };
        let serving = tokio::spawn(serve(socket, Offer::Health, source));
        let mut silent = Vec::new();
        for _ in 0..2 * PLACES {
            let mut stream = TcpStream::connect(address).await.unwrap();
            stream.write_all(b"GET /hea").await.unwrap();
            silent.push(stream);
        }
        let ask = async {
            let mut stream = TcpStream::connect(address).await.unwrap();
            stream.write_all(b"GET /nothing HTTP/1.0\r\n\r\n").await.unwrap();
            let mut answer = String::new();
            stream.read_to_string(&mut answer).await.unwrap();
            answer
        };
        let answer = timeout(FIRST / 2, ask).await.expect("an answer");
        assert!(answer.contains("there is no such page"), "{answer}");
        let last = silent.last_mut().unwrap();
        let end = timeout(2 * FIRST, last.read(&mut [0])).await.expect("an end");
        assert!(matches!(end, Ok(0) | Err(_)), "{end:?}");
        serving.abort();
    }
}

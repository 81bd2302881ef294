//! Clients that use the Kubernetes API through its VIP and record which server answered.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Empty};
use hyper::Request;
use hyper::header::HOST;
use tokio::time::timeout;

use crate::apiserver::PORT;
use crate::background::Background;
use crate::credentials::Credentials;
use crate::host::Host;
use crate::https::Https;
use crate::net::NetRuntime;
use crate::wait::eventually;

/// The interval between requests.
const PERIOD: Duration = Duration::from_millis(50);

const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// One request on its own connection.
#[derive(Clone, Debug)]
pub struct Visit {
    pub at: Instant,
    /// The host of the server that answered, or the error.
    pub server: Result<String, String>,
}

/// Sends requests in the background until finished.
#[derive(Debug)]
pub struct Visits(Background<Vec<Visit>>);

impl Visits {
    /// Starts polling `/version` at `address`.
    pub fn start(from: &Host, address: IpAddr, credentials: &Credentials) -> Result<Self> {
        let (runtime, https) = (NetRuntime::start(Some(from))?, credentials.https(true)?);
        let work = move |stopped: &AtomicBool| {
            let mut visits = Vec::new();
            while !stopped.load(Ordering::Relaxed) {
                let at = Instant::now();
                let server = runtime.run(visit(https.clone(), address));
                visits.push(Visit { at, server: server.map_err(|error| format!("{error:#}")) });
                std::thread::sleep(PERIOD);
            }
            Ok(visits)
        };
        Background::start(format!("visits to {address}"), work).map(Self)
    }

    pub fn finish(self) -> Result<Vec<Visit>> {
        self.0.finish()
    }
}

/// The hosts that served `visits` consecutive requests. Fails if any request does.
pub(crate) fn servers(
    from: &Host,
    address: IpAddr,
    credentials: &Credentials,
    visits: usize,
) -> Result<BTreeSet<String>> {
    let (runtime, https) = (NetRuntime::start(Some(from))?, credentials.https(true)?);
    (0..visits).map(|_| runtime.run(visit(https.clone(), address))).collect()
}

async fn visit(https: Https, address: IpAddr) -> Result<String> {
    let address = SocketAddr::new(address, PORT);
    let asked = async {
        let (server, answer) = https.ask(address, question(address, "/version")?).await?;
        ensure!(answer.status() == 200, "{server} returned {}", answer.status());
        answer.into_body().collect().await?;
        Ok(server)
    };
    timeout(REQUEST_TIMEOUT, asked).await.with_context(|| format!("no answer at {address}"))?
}

fn question(address: SocketAddr, path: &str) -> Result<Request<Empty<Bytes>>> {
    Ok(Request::get(path).header(HOST, address.to_string()).body(Empty::new())?)
}

/// A watch on the Leases of `kube-system` that lasts as long as its connection.
#[derive(Debug)]
pub struct LongWatch {
    server: String,
    heard: Arc<Mutex<WatchState>>,
    _runtime: NetRuntime,
}

#[derive(Debug, Default)]
struct WatchState {
    text: String,
    ended: bool,
}

impl LongWatch {
    pub fn start(from: &Host, address: IpAddr, credentials: &Credentials) -> Result<Self> {
        let (runtime, https) = (NetRuntime::start(Some(from))?, credentials.https(true)?);
        let heard = Arc::new(Mutex::new(WatchState::default()));
        let ear = Arc::clone(&heard);
        let server = runtime.run(async move {
            let address = SocketAddr::new(address, PORT);
            let path = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases?watch=1";
            let asked = https.ask(address, question(address, path)?);
            let (server, answer) = timeout(REQUEST_TIMEOUT, asked).await??;
            ensure!(answer.status() == 200, "{server} returned {}", answer.status());
            let mut body = answer.into_body();
            tokio::spawn(async move {
                while let Some(Ok(frame)) = body.frame().await {
                    let data = frame.into_data().unwrap_or_default();
                    let mut heard = ear.lock().unwrap_or_else(PoisonError::into_inner);
                    heard.text.push_str(&String::from_utf8_lossy(&data));
                }
                ear.lock().unwrap_or_else(PoisonError::into_inner).ended = true;
            });
            Ok(server)
        })?;
        Ok(Self { server, heard, _runtime: runtime })
    }

    /// The host of the API server that serves the watch.
    pub fn server(&self) -> &str {
        &self.server
    }

    /// Waits for a new event about a Lease held by `holder`.
    pub fn hears_of(&self, holder: &str, timeout: Duration) -> Result<()> {
        let lock = || self.heard.lock().unwrap_or_else(PoisonError::into_inner);
        let before = lock().text.len();
        let wanted = format!(r#""holderIdentity":"{holder}""#);
        eventually(timeout, "a watch event", || {
            let heard = lock();
            ensure!(!heard.ended, "the watch on {} was closed", self.server);
            ensure!(heard.text[before..].contains(&wanted), "no event for {holder}");
            Ok(())
        })
    }
}

//! An administrator who uses the API by way of its virtual IP, and sees which server he comes to.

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

/// From one visit to the next.
const PERIOD: Duration = Duration::from_millis(50);

/// One that takes longer has failed.
const SOON: Duration = Duration::from_secs(1);

/// One connection with one question.
#[derive(Clone, Debug)]
pub struct Visit {
    /// When it began.
    pub at: Instant,
    /// On which host the server was that answered, or why none did.
    pub server: Result<String, String>,
}

/// One visit after the other, until it is finished.
#[derive(Debug)]
pub struct Visits(Background<Vec<Visit>>);

impl Visits {
    /// Begins to ask for the version at `address`.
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

    /// Ends it and returns all visits, in order.
    pub fn finish(self) -> Result<Vec<Visit>> {
        self.0.finish()
    }
}

/// The hosts that so many visits in a row have come to; an error if one of them has failed.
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
        ensure!(answer.status() == 200, "{server} says {}", answer.status());
        answer.into_body().collect().await?;
        Ok(server)
    };
    timeout(SOON, asked).await.with_context(|| format!("no answer at {address}"))?
}

fn question(address: SocketAddr, path: &str) -> Result<Request<Empty<Bytes>>> {
    Ok(Request::get(path).header(HOST, address.to_string()).body(Empty::new())?)
}

/// A watch on the Leases of `kube-system` that lasts as long as its connection.
#[derive(Debug)]
pub struct LongWatch {
    server: String,
    heard: Arc<Mutex<Heard>>,
    _runtime: NetRuntime,
}

#[derive(Debug, Default)]
struct Heard {
    text: String,
    ended: bool,
}

impl LongWatch {
    /// Begins one at `address`.
    pub fn start(from: &Host, address: IpAddr, credentials: &Credentials) -> Result<Self> {
        let (runtime, https) = (NetRuntime::start(Some(from))?, credentials.https(true)?);
        let heard = Arc::new(Mutex::new(Heard::default()));
        let ear = Arc::clone(&heard);
        let server = runtime.run(async move {
            let address = SocketAddr::new(address, PORT);
            let path = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases?watch=1";
            let asked = https.ask(address, question(address, path)?);
            let (server, answer) = timeout(SOON, asked).await??;
            ensure!(answer.status() == 200, "{server} says {}", answer.status());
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

    /// On which host the server is.
    pub fn server(&self) -> &str {
        &self.server
    }

    /// Waits until it says something new about a Lease that this host holds.
    pub fn hears_of(&self, holder: &str, patience: Duration) -> Result<()> {
        let lock = || self.heard.lock().unwrap_or_else(PoisonError::into_inner);
        let before = lock().text.len();
        let wanted = format!(r#""holderIdentity":"{holder}""#);
        eventually(patience, "news from a long watch", || {
            let heard = lock();
            ensure!(!heard.ended, "a watch that led to {} has ended", self.server);
            ensure!(heard.text[before..].contains(&wanted), "nothing of {holder}");
            Ok(())
        })
    }
}

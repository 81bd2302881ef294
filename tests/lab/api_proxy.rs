//! A fault-injecting proxy between an agent and its API server.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use http_body_util::{Either, Full};
use hyper::body::Incoming;
use hyper::header::{CONTENT_TYPE, RETRY_AFTER};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use serde_json::json;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_rustls::TlsAcceptor;

use crate::credentials::Credentials;
use crate::host::Host;
use crate::https::Https;
use crate::net::NetRuntime;

/// The proxy's loopback port.
const PORT: u16 = 7443;

/// How the proxy responds to requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ApiProxyMode {
    /// Forward the server's response.
    #[default]
    True,
    /// Forward the server's response after a delay.
    Late(Duration),
    /// Return this status without forwarding the request, and close watches.
    Status(u16),
    /// Close all connections, including new ones.
    None,
}

impl ApiProxyMode {
    fn end_watches(self) -> bool {
        matches!(self, Self::Status(_) | Self::None)
    }
}

/// A running proxy. Dropping it closes all its connections.
#[derive(Debug)]
pub struct ApiProxy {
    answers: watch::Sender<ApiProxyMode>,
    _runtime: NetRuntime,
}

impl ApiProxy {
    /// Starts forwarding to an API server on the same host.
    pub fn start(host: &Host, credentials: &Credentials, port: u16) -> Result<Self> {
        let runtime = NetRuntime::start(Some(host))?;
        let (answers, mode) = watch::channel(ApiProxyMode::True);
        let (tls, https) = (credentials.loopback()?, credentials.https(false)?);
        let server = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        runtime.run(async move {
            let listener = TcpListener::bind(Self::address()).await.context("listening")?;
            tokio::spawn(accept(listener, tls, Upstream { https, server, answers: mode }));
            Ok(())
        })?;
        Ok(Self { answers, _runtime: runtime })
    }

    pub fn address() -> SocketAddr {
        (Ipv4Addr::LOCALHOST, PORT).into()
    }

    pub fn set(&self, answers: ApiProxyMode) {
        self.answers.send_replace(answers);
    }
}

#[derive(Clone)]
struct Upstream {
    https: Https,
    server: SocketAddr,
    answers: watch::Receiver<ApiProxyMode>,
}

async fn accept(listener: TcpListener, tls: TlsAcceptor, upstream: Upstream) {
    loop {
        let Ok((stream, _)) = listener.accept().await else { continue };
        tokio::spawn(serve(stream, tls.clone(), upstream.clone()));
    }
}

async fn serve(stream: TcpStream, tls: TlsAcceptor, mut upstream: Upstream) -> Result<()> {
    if *upstream.answers.borrow_and_update() == ApiProxyMode::None {
        return Ok(());
    }
    let stream = tls.accept(stream).await?;
    let mut answers = upstream.answers.clone();
    let relay = service_fn(move |request| relay(request, upstream.clone()));
    let connection = http1::Builder::new().serve_connection(TokioIo::new(stream), relay);
    tokio::select! {
        ended = connection => Ok(ended?),
        () = until_ended(&mut answers) => Ok(()),
    }
}

/// A connection opened during a fault stays open until the next fault.
async fn until_ended(answers: &mut watch::Receiver<ApiProxyMode>) {
    while answers.changed().await.is_ok() {
        if answers.borrow_and_update().end_watches() {
            return;
        }
    }
}

async fn relay(
    request: Request<Incoming>,
    upstream: Upstream,
) -> Result<Response<Either<Incoming, Full<Bytes>>>> {
    let answers = *upstream.answers.borrow();
    match answers {
        ApiProxyMode::None => bail!("no answer"),
        ApiProxyMode::Status(status) => return refuse(status),
        ApiProxyMode::True | ApiProxyMode::Late(_) => {}
    }
    let (_, answer) = upstream.https.ask(upstream.server, request).await?;
    if let ApiProxyMode::Late(by) = answers {
        sleep(by).await;
    }
    Ok(answer.map(Either::Left))
}

/// Builds an error response in the API server's format.
fn refuse(status: u16) -> Result<Response<Either<Incoming, Full<Bytes>>>> {
    let mode = json!({
        "kind": "Status",
        "apiVersion": "v1",
        "metadata": {},
        "status": "Failure",
        "message": format!("the lab says {status}"),
        "reason": "Lab",
        "code": status,
    });
    let answer = Response::builder().status(status).header(CONTENT_TYPE, "application/json");
    let answer = if status == 429 { answer.header(RETRY_AFTER, "1") } else { answer };
    Ok(answer.body(Either::Right(Full::from(mode.to_string())))?)
}

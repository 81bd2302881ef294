//! Performs a single TCP, HTTP or HTTPS health probe.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use kube_vip_common::mark::{PROBE_PRIORITY, PROBE_TTL};
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::{Instant, timeout};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;

use super::http;
use crate::config::{HttpProbe, Probe};
use crate::linux::tls;
use crate::view::Check;

/// The result of a probe.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Passed,
    Failed(String),
    /// The connection was refused.
    Refused(String),
    /// A local error prevented the probe, so the backend's state is unknown.
    Unknown(String),
}

/// A probe that overruns its timeout by this much was starved of CPU, so its failure is inconclusive.
const MAX_OVERRUN: Duration = Duration::from_millis(500);

/// A probe's connection, which may be kept open until the next probe.
type Held = Box<dyn Connection>;

trait Connection: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Connection for T {}

/// Runs the probes of one health check.
pub(crate) struct Prober {
    address: SocketAddr,
    /// The check has a port other than the backend's, which failures must name.
    has_own_port: bool,
    timeout: Duration,
    http: Option<Http>,
    holds: bool,
    held: Option<Held>,
}

struct Http {
    request: Vec<u8>,
    status: (u16, u16),
    tls: Option<(tls::Settings, ServerName<'static>)>,
}

impl Prober {
    pub(crate) fn new(check: &Check) -> Self {
        let address = check.address();
        let http = match &check.how.probe {
            Probe::Tcp => None,
            Probe::Http(http) => Some(Http::new(http, address, check.how.held)),
        };
        Self {
            address,
            has_own_port: address != check.backend,
            timeout: check.how.timeout,
            http,
            holds: check.how.held,
            held: None,
        }
    }

    /// Whether the last probe's connection is still open.
    pub(super) fn is_holding(&self) -> bool {
        self.held.is_some()
    }

    /// Waits until the server closes the held connection. Never returns if there is none.
    pub(super) async fn lost(&mut self) {
        let Some(held) = &mut self.held else { return std::future::pending().await };
        // Discard the rest of the response.
        let mut rest = [0; 1024];
        while held.read(&mut rest).await.is_ok_and(|length| length > 0) {}
        self.held = None;
    }

    pub(crate) async fn probe(&mut self) -> Outcome {
        let settings = match self.http.as_mut().and_then(|http| http.tls.as_mut()) {
            None => None,
            Some((settings, name)) => match settings.get() {
                Ok(config) => Some((TlsConnector::from(config), name.clone())),
                Err(error) => return Outcome::Unknown(error),
            },
        };
        let mut stage = crate::view::Health::CONNECT;
        let started = Instant::now();
        let limit = self.timeout;
        let work = perform(self.address, self.http.as_ref(), settings, &mut stage);
        let (mut outcome, connection) = match timeout(limit, work).await {
            Ok(probed) => probed,
            Err(_) => (Outcome::Failed(format!("{stage}: timeout after {limit:?}")), None),
        };
        self.held = connection.filter(|_| self.holds);
        if self.has_own_port
            && let Outcome::Failed(error) | Outcome::Refused(error) = &mut outcome
        {
            *error = format!("{error} (check port {})", self.address.port());
        }
        match outcome {
            Outcome::Failed(_) if started.elapsed() > limit + MAX_OVERRUN => {
                Outcome::Unknown("this host is too busy".into())
            }
            outcome => outcome,
        }
    }
}

impl Http {
    fn new(probe: &HttpProbe, address: SocketAddr, held: bool) -> Self {
        let host = probe.host.clone().unwrap_or_else(|| address.to_string());
        let name = probe.host.as_ref().and_then(|host| {
            let name = host.rsplit_once(':').map_or(host.as_str(), |(name, _)| name);
            ServerName::try_from(name.to_owned()).ok()
        });
        let name = name.unwrap_or_else(|| ServerName::from(address.ip()));
        let tls = probe.tls.clone().map(|trust| (tls::Settings::new(trust), name));
        Self { request: http::request(&probe.path, &host, held), status: probe.status, tls }
    }
}

async fn perform(
    address: SocketAddr,
    http: Option<&Http>,
    tls: Option<(TlsConnector, ServerName<'static>)>,
    stage: &mut &'static str,
) -> (Outcome, Option<Held>) {
    let stream = match connect(address, None).await {
        Ok(stream) => stream,
        Err(error) => return (unconnected(&error, stage), None),
    };
    let Some(http) = http else { return (Outcome::Passed, Some(Box::new(stream))) };
    let mut stream: Held = match tls {
        None => Box::new(stream),
        Some((connector, name)) => {
            *stage = "tls";
            match connector.connect(name, stream).await {
                Ok(stream) => Box::new(stream),
                Err(error) => {
                    return (Outcome::Failed(format!("{stage}: {}", error_text(&error))), None);
                }
            }
        }
    };
    *stage = "http";
    let (first, last) = http.status;
    let outcome = match http::perform(&mut stream, &http.request).await {
        Ok(status) if (first..=last).contains(&status) => Outcome::Passed,
        Ok(status) => Outcome::Failed(format!("{stage}: status {status}")),
        Err(error) => Outcome::Failed(format!("{stage}: {error}")),
    };
    (outcome, Some(stream))
}

fn unconnected(error: &io::Error, stage: &str) -> Outcome {
    if is_local_error(error) {
        return Outcome::Unknown(error_text(error));
    }
    let why = format!("{stage}: {}", error_text(error));
    match error.kind() {
        io::ErrorKind::ConnectionRefused => Outcome::Refused(why),
        _ => Outcome::Failed(why),
    }
}

/// Connects with zero linger, so that thousands of probes leave no TIME-WAIT sockets.
pub(crate) async fn connect(address: SocketAddr, source: Option<IpAddr>) -> io::Result<TcpStream> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    let options = SockRef::from(&socket);
    match address {
        SocketAddr::V4(_) => options.set_ttl_v4(PROBE_TTL.into())?,
        SocketAddr::V6(_) => options.set_unicast_hops_v6(PROBE_TTL.into())?,
    }
    // Fails without `CAP_NET_ADMIN`, but then there are no cgroup programs to bypass.
    let _ = options.set_priority(PROBE_PRIORITY);
    socket.set_zero_linger()?;
    source.map_or(Ok(()), |source| socket.bind((source, 0).into()))?;
    let stream = socket.connect(address).await?;
    // A socket can connect to itself if the target is a closed local port in the ephemeral range (RFC 9293 §3.5,
    // simultaneous open).
    if stream.local_addr()? == address {
        return Err(io::ErrorKind::ConnectionRefused.into());
    }
    Ok(stream)
}

/// Whether `error` indicates resource exhaustion on this host.
fn is_local_error(error: &io::Error) -> bool {
    matches!(
        error.raw_os_error(),
        Some(
            libc::EMFILE
                | libc::ENFILE
                | libc::ENOBUFS
                | libc::ENOMEM
                | libc::EADDRNOTAVAIL
                | libc::EAGAIN
        )
    )
}

/// The error message in lower case, without the errno suffix.
pub(super) fn error_text(error: &io::Error) -> String {
    let text = error.to_string();
    text.split(" (os error").next().unwrap_or(&text).to_lowercase()
}

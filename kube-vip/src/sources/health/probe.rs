//! Performs a single health probe.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use kube_vip_common::mark::{PROBE_PRIORITY, PROBE_TTL};
use kube_vip_kubernetes::client::Readiness;
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::{Instant, timeout};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls;
use tokio_rustls::rustls::pki_types::ServerName;

use super::{api_server, databases, dialogue, http, processes};
use crate::config::{HttpProbe, HttpTest, Probe, Test, Trust};
use crate::linux::{command, proxy_protocol, tls};
use crate::view::{Check, Health};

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

const CLOSE_TIMEOUT: Duration = Duration::from_millis(50);

/// A probe's connection, which may be kept open until the next probe.
pub(super) type Stream = Box<dyn Connection>;

pub(super) trait Connection: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Connection for T {}

/// Runs the probes of one health check.
pub(crate) struct Prober {
    check: Check,
    tls: Option<tls::Settings>,
    held: Option<Stream>,
    api_server: Option<Readiness>,
}

impl Prober {
    pub(crate) fn new(check: &Check) -> Self {
        let for_hello = (check.how.test() == Some(&Test::TlsHello)).then_some(Trust::Anybody);
        let tls = check.how.trust().cloned().or(for_hello).map(tls::Settings::new);
        Self { check: check.clone(), tls, held: None, api_server: api_server::readiness(check) }
    }

    /// Whether the last probe's connection is still open.
    pub(super) fn has_open_connection(&self) -> bool {
        self.held.is_some()
    }

    /// Waits until the server closes the held connection. Never returns if there is none.
    pub(super) async fn wait_for_close(&mut self) {
        let Some(held) = &mut self.held else { return std::future::pending().await };
        // Discard the rest of the response.
        let mut rest = [0; 1024];
        while held.read(&mut rest).await.is_ok_and(|length| length > 0) {}
        self.held = None;
    }

    pub(crate) async fn probe(&mut self) -> Outcome {
        let of_host =
            |result: Result<(), String>| result.map_or_else(Outcome::Failed, |()| Outcome::Passed);
        match self.check.how.test() {
            Some(Test::Command(it)) => {
                of_host(command::run(it).await.map_err(|error| format!("command: {error}")))
            }
            Some(Test::Process { name, count }) => {
                let (name, count) = (name.clone(), *count);
                let search = tokio::task::spawn_blocking(move || processes::check(&name, count));
                search.await.map_or_else(|error| Outcome::Unknown(error.to_string()), of_host)
            }
            _ => self.probe_server().await,
        }
    }

    async fn probe_server(&mut self) -> Outcome {
        let tls = match self.tls.as_mut().map(tls::Settings::get).transpose() {
            Ok(config) => config.map(TlsConnector::from),
            Err(error) => return Outcome::Unknown(error),
        };
        let (check, mut stage, mut stream) = (&self.check, Health::CONNECT.to_owned(), None);
        let (started, limit) = (Instant::now(), check.how.timeout);
        let probe = perform(check, tls, self.api_server.as_mut(), &mut stage, &mut stream);
        let result = timeout(limit, probe).await;
        if let Some(stream) = stream.take_if(|_| !check.how.held && result.is_ok()) {
            tokio::spawn(timeout(CLOSE_TIMEOUT, close(stream)));
        }
        self.held = stream.filter(|_| result.is_ok());
        let mut outcome = match result {
            Ok(Ok(())) => Outcome::Passed,
            Ok(Err(error)) if stage == Health::CONNECT => connect_failure(&error, &stage),
            Ok(Err(error)) => Outcome::Failed(format!("{stage}: {}", error_text(&error))),
            Err(_) => Outcome::Failed(format!("{stage}: timeout after {limit:?}")),
        };
        if check.address() != check.backend
            && let Outcome::Failed(error) | Outcome::Refused(error) = &mut outcome
        {
            *error = format!("{error} (check port {})", check.address().port());
        }
        match outcome {
            Outcome::Failed(_) if started.elapsed() > limit + MAX_OVERRUN => {
                Outcome::Unknown("this host is too busy".into())
            }
            outcome => outcome,
        }
    }
}

/// Leaves the connection in `used`, unless it can be reset at once.
async fn perform(
    check: &Check,
    tls: Option<TlsConnector>,
    api_server: Option<&mut Readiness>,
    stage: &mut String,
    used: &mut Option<Stream>,
) -> io::Result<()> {
    let (how, address) = (&check.how, check.address());
    let mut stream = connect(address, None).await?;
    if how.probe == Probe::Tcp
        && how.test().is_none()
        && !how.held
        && tls.is_none()
        && how.options.as_ref().is_none_or(|it| it.proxy_protocol.is_none())
    {
        return Ok(());
    }
    if let Some(version) = how.options.as_ref().and_then(|it| it.proxy_protocol) {
        stream.write_all(&proxy_protocol::header(version, stream.local_addr()?, address)).await?;
    }
    let stream = used.insert(match tls {
        None => Box::new(stream),
        Some(connector) => {
            *stage = "tls".into();
            match connector.connect(server_name(check), stream).await {
                Err(error) if how.test() == Some(&Test::TlsHello) && is_tls_answer(&error) => {
                    return Ok(());
                }
                result => Box::new(result?),
            }
        }
    });
    match (&how.probe, how.test()) {
        (Probe::Http(probe), test) => {
            *stage = "http".into();
            let test = if let Some(Test::Http(test)) = test { test } else { &HttpTest::default() };
            let request = http::request(probe, test, address, how.held);
            let status = http::perform(stream, &request, probe, test).await?;
            match api_server {
                // A check of another server should not carry this large future.
                Some(server) => Box::pin(api_server::confirm(server, status)).await,
                None => Ok(()),
            }
        }
        (_, Some(Test::Dialogue(steps))) => {
            *stage = "send".into();
            dialogue::perform(stream, steps, stage).await
        }
        (_, Some(Test::MySql { user })) => {
            *stage = "mysql".into();
            databases::mysql(stream, user.as_deref()).await
        }
        (_, Some(Test::PostgreSql { user })) => {
            *stage = "postgresql".into();
            databases::postgresql(stream, user).await
        }
        _ => Ok(()),
    }
}

/// Gives the server time to finish and close, since it would log a reset in the middle of its answer.
async fn close(mut stream: Stream) {
    let _ = dialogue::read_until(&mut stream, &mut Vec::new(), |_| false).await;
}

fn server_name(check: &Check) -> ServerName<'static> {
    let named = match &check.how.probe {
        Probe::Http(HttpProbe { host: Some(host), .. }) => {
            ServerName::try_from(host.rsplit_once(':').map_or(host.as_str(), |it| it.0).to_owned())
                .ok()
        }
        _ => None,
    };
    named.unwrap_or_else(|| check.address().ip().into())
}

fn is_tls_answer(error: &io::Error) -> bool {
    let cause = error.get_ref().and_then(|it| it.downcast_ref::<rustls::Error>());
    cause.is_some_and(|it| !matches!(it, rustls::Error::InvalidMessage(_)))
}

fn connect_failure(error: &io::Error, stage: &str) -> Outcome {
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

/// A system error in lower case, without the errno suffix.
fn error_text(error: &io::Error) -> String {
    let text = error.to_string();
    match error.kind() {
        io::ErrorKind::Other => text,
        _ => text.split(" (os error").next().unwrap_or(&text).to_lowercase(),
    }
}

//! Polls the Kubernetes API through its VIP, with a new connection for each request.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use lab::Host;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName};
use tokio_rustls::rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

/// The interval between requests.
const PERIOD: Duration = Duration::from_millis(100);

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// The result of one request.
#[derive(Clone, Debug)]
pub(crate) struct Visit {
    pub(crate) at: Instant,
    /// The node of the server that answered, or the error.
    pub(crate) server: Result<String, String>,
}

/// Sends requests in the background until finished.
#[derive(Debug)]
pub(crate) struct Visits {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<Result<Vec<Visit>>>,
}

impl Visits {
    /// Starts polling `address` from `host`. `authority` is the CA certificate file.
    pub(super) fn start(host: &Host, address: SocketAddr, authority: &Path) -> Result<Self> {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(authority)?)?;
        #[expect(deprecated, reason = "the agent's provider")]
        let provider = Arc::new(ring::default_provider());
        let tls = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth();
        let (host, tls) = (host.clone(), Arc::new(tls));
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let work = move || {
            let mut visits = Vec::new();
            while !stopped.load(Ordering::Relaxed) {
                let at = Instant::now();
                let server = visit(address, &tls).map_err(|error| format!("{error:#}"));
                visits.push(Visit { at, server });
                thread::sleep(PERIOD.saturating_sub(at.elapsed()));
            }
            Ok(visits)
        };
        Ok(Self { stop, thread: thread::spawn(move || host.in_net(work)) })
    }

    pub(super) fn finish(self) -> Result<Vec<Visit>> {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}

fn visit(address: SocketAddr, tls: &Arc<ClientConfig>) -> Result<String> {
    let stream = TcpStream::connect_timeout(&address, REQUEST_TIMEOUT).context("connecting")?;
    stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
    stream.set_write_timeout(Some(REQUEST_TIMEOUT))?;
    let session = ClientConnection::new(Arc::clone(tls), ServerName::from(address.ip()))?;
    let mut stream = StreamOwned::new(session, stream);
    stream.write_all(b"GET /livez HTTP/1.0\r\n\r\n").context("sending the request")?;
    let mut answer = [0; "HTTP/1.0 200 ".len()];
    stream.read_exact(&mut answer).context("reading the response")?;
    let answer = String::from_utf8_lossy(&answer);
    ensure!(answer.ends_with(" 200 "), "unexpected response {answer:?}");
    let shown = stream.conn.peer_certificates().and_then(<[_]>::first);
    node_of(shown.context("no certificate")?).context("the certificate names no node")
}

/// Finds the node name among the SANs of a kubeadm API server certificate.
fn node_of(certificate: &[u8]) -> Option<String> {
    /// The DER tag of a DNS name in `subjectAltName`.
    const DNS_NAME: u8 = 0x82;
    ["n1", "n2", "n3"].map(str::to_owned).into_iter().find(|name| {
        let mut entry = vec![DNS_NAME, name.len() as u8];
        entry.extend(name.as_bytes());
        certificate.windows(entry.len()).any(|window| window == entry)
    })
}

//! Runs one check at a time, for a backend's health or for a VRRP tracker.

use std::io;
use std::time::Duration;

use kube_vip_kubernetes::client::Readiness;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use super::databases::{self, TlsChoice};
use super::stream::{self, Stream, Tls};
use super::{api_server, connect, dialogue, http, processes};
use crate::config::{HttpProbe, HttpTest, Probe, Test, Trust};
use crate::linux::command::{self, CommandError};
use crate::linux::{descriptors, proxy_protocol, tls};
use crate::view::{Check, Health};

/// A probe that overruns its timeout by this much was starved of CPU, so its failure is inconclusive.
const MAX_OVERRUN: Duration = Duration::from_millis(500);

/// The result of a probe.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Passed,
    Failed {
        error: String,
        is_refused: bool,
        /// The probe failed while connecting.
        is_unreachable: bool,
    },
    /// A problem on this host prevented the probe, so the last result stands.
    CouldNotRun(String),
}

impl Outcome {
    pub(super) fn failed(error: String) -> Self {
        Self::Failed { error, is_refused: false, is_unreachable: false }
    }
}

/// Runs the probes of one check.
pub(crate) struct Prober {
    check: Check,
    tls: Option<tls::Settings>,
    /// For a database whose check leaves the use of TLS open.
    tls_choice: Option<TlsChoice>,
    mysql_user: databases::mysql::UnknownUser,
    held_connection: Option<Stream>,
    closing_task: Option<JoinHandle<()>>,
    api_server_client: Option<Readiness>,
}

/// How far a probe has come.
struct Progress {
    /// The step that an error or a timeout has interrupted.
    stage: String,
    is_connected: bool,
    stream: Option<Stream>,
}

impl Prober {
    /// Prepares to run the probes of `check`.
    pub(crate) fn new(check: &Check) -> Self {
        // Unless TLS is configured for a database, the prober finds out by trial whether the server wants it.
        let settings = &check.how;
        let certificate_verification = settings.trust();
        let is_tls_configured = certificate_verification.is_some();
        let is_tls_optional = is_database(check) && !is_tls_configured;
        Self {
            check: check.clone(),
            tls: tls_settings(check),
            tls_choice: is_tls_optional.then(TlsChoice::default),
            // The made-up user as whom a MySQL check logs in if none is configured.
            mysql_user: databases::mysql::UnknownUser::default(),
            held_connection: None,
            closing_task: None,
            // A client with credentials, if the backend is a Kubernetes API server.
            api_server_client: api_server::readiness(check),
        }
    }

    /// Whether the last probe's connection is still open.
    pub(super) fn has_open_connection(&self) -> bool {
        self.held_connection.is_some()
    }

    /// Waits until the server closes the held connection. Never returns if there is none.
    pub(super) async fn wait_for_close(&mut self) {
        let Some(stream) = &mut self.held_connection else { return std::future::pending().await };

        // Discard the rest of the response.
        let mut rest = [0; 1024];
        while stream.read(&mut rest).await.is_ok_and(|length| length > 0) {}
        self.held_connection = None;
    }

    /// Drops `guard` once the last probe's connection is closed.
    pub(super) fn hold_until_closed(&mut self, guard: impl Send + 'static) {
        let Some(closing_task) = self.closing_task.take() else { return };

        tokio::spawn(async move {
            let _ = closing_task.await;
            drop(guard);
        });
    }

    /// Runs the check once: it executes a command, looks for a process, or probes a server over the network.
    pub(crate) async fn probe(&mut self) -> Outcome {
        let custom_test = self.check.how.test();
        match custom_test {
            Some(Test::Command(command)) => match command::run(command).await {
                Ok(()) => Outcome::Passed,
                Err(CommandError::Failed(error)) => Outcome::failed(format!("command: {error}")),
                // This host lacked the resources to start the command.
                Err(CommandError::Shortage(error)) => Outcome::CouldNotRun(error),
            },
            Some(Test::Process { name, count }) => processes::check(name.clone(), *count).await,
            _ => self.probe_server().await,
        }
    }

    /// Runs a probe over the network, within the check's timeout. Afterwards its connection is closed, or kept open if
    /// the check holds it.
    ///
    /// The probe counts as not run if this host is to blame: the TLS settings cannot be loaded, or it has overrun the
    /// timeout by far.
    async fn probe_server(&mut self) -> Outcome {
        let tls = match self.tls.as_mut().map(tls::Settings::get) {
            None => None,
            Some(Ok(config)) => Some(Tls::new(&self.check, config)),
            Some(Err(error)) => return Outcome::CouldNotRun(error.to_string()),
        };

        let started = Instant::now();
        let limit = self.check.how.timeout;
        let mut progress = Progress { stage: String::new(), is_connected: false, stream: None };
        let result =
            timeout(limit, self.attempt_with_tls_fallback(tls.as_ref(), &mut progress)).await;

        // Drop the connection that was held since the previous probe. After a timeout, the new one is dropped too.
        self.held_connection = None;
        let has_timed_out = result.is_err();
        if !has_timed_out && let Some(stream) = progress.stream.take() {
            self.keep_or_close(stream);
        }

        let was_starved_of_cpu = started.elapsed() > limit + MAX_OVERRUN;
        match result {
            Ok(Ok(())) => Outcome::Passed,
            // A refusal is conclusive even if this host was starved of CPU.
            Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => {
                self.failure(&progress, &error)
            }
            _ if was_starved_of_cpu => Outcome::CouldNotRun("this host is too busy".into()),
            Ok(Err(error)) => self.failure(&progress, &error),
            Err(_) => {
                self.failure(&progress, &io::Error::other(format!("timeout after {limit:?}")))
            }
        }
    }

    /// Runs the probe once. For a database whose check leaves the use of TLS open, a rejected login is tried once more
    /// with TLS switched on or off.
    async fn attempt_with_tls_fallback(
        &mut self,
        tls: Option<&Tls>,
        progress: &mut Progress,
    ) -> io::Result<()> {
        loop {
            let skips_tls = self.tls_choice.as_ref().is_some_and(|choice| !choice.uses_tls());
            let result = self.attempt(if skips_tls { None } else { tls }, progress).await;

            // After a rejection, `record` switches TLS on or off. It asks for a retry only the first time since the
            // last success, so the loop runs at most twice.
            let should_retry = match &mut self.tls_choice {
                Some(choice) => choice.record(&result),
                None => false,
            };
            if !should_retry {
                return result;
            }
        }
    }

    /// Connects to the backend, sends the PROXY protocol header and starts TLS if the check requires them, and speaks
    /// the check's protocol. `progress` keeps the current stage and the stream, so that the caller has them even after
    /// a timeout.
    async fn attempt(&mut self, tls: Option<&Tls>, progress: &mut Progress) -> io::Result<()> {
        let Progress { stage, is_connected, stream } = progress;
        let settings = &self.check.how;
        let address = self.check.address();
        let proxy_protocol = settings.options.as_ref().and_then(|options| options.proxy_protocol);

        *stage = Health::CONNECT.into();
        *is_connected = false;

        // A check that sends nothing, and does not keep its connection open, need not complete the TCP handshake.
        let has_custom_test = settings.test().is_some();
        let has_payload =
            settings.probe != Probe::Tcp || has_custom_test || proxy_protocol.is_some();
        let keeps_connection = settings.held;
        if !has_payload && tls.is_none() && !keeps_connection {
            return connect::half_open(address, None).await;
        }

        let mut socket = connect::open(address).await?;
        if let Some(version) = proxy_protocol {
            let header = proxy_protocol::header(version, socket.local_addr()?, address);
            socket.write_all(&header).await?;
        }
        let stream = stream.insert(Box::new(socket));
        *is_connected = true;

        // A database starts TLS within its own protocol. Any other server gets the handshake now. `start_tls` is given
        // the custom test, because `Test::TlsHello` tolerates a failed handshake.
        if let Some(tls) = tls
            && !is_database(&self.check)
        {
            *stage = "tls".into();
            start_tls(tls, stream, settings.test()).await?;
        }

        self.speak_protocol(stream, tls, stage).await
    }

    /// Performs the check's exchange on an open connection, and names its current step in `stage`.
    async fn speak_protocol(
        &mut self,
        stream: &mut Stream,
        tls: Option<&Tls>,
        stage: &mut String,
    ) -> io::Result<()> {
        let settings = &self.check.how;

        // The large futures are boxed. Otherwise each of thousands of plain TCP checks would reserve memory for them.
        match (&settings.probe, settings.test()) {
            (Probe::Http(probe), _) => {
                *stage = "http".into();
                Box::pin(check_http(&self.check, probe, stream, self.api_server_client.as_mut()))
                    .await
            }
            (_, Some(Test::Dialogue(steps))) => {
                *stage = "send".into();
                dialogue::perform(stream, steps, stage).await
            }
            (_, Some(Test::MySql { user })) => {
                *stage = "mysql".into();
                let user = user.as_deref();
                Box::pin(databases::mysql::check(stream, user, &mut self.mysql_user, tls)).await
            }
            (_, Some(Test::PostgreSql { user })) => {
                *stage = "postgresql".into();
                Box::pin(databases::postgresql::check(stream, user, tls)).await
            }
            _ => Ok(()),
        }
    }

    /// Disposes of a finished probe's connection: keeps it open if the check is configured to hold it, and otherwise
    /// closes it in the background.
    fn keep_or_close(&mut self, stream: Stream) {
        let settings = &self.check.how;
        let keeps_connection = settings.held;
        if keeps_connection {
            self.held_connection = Some(stream);
            return;
        }

        // This end closes first only for a TLS check without HTTP, so that the server gets TLS's `close_notify` alert.
        // Plain TCP has no such alert. A web server closes by itself, and might take our half-close for an aborted
        // request.
        let closes_first = settings.probe == Probe::Tcp && self.tls.is_some();
        self.closing_task = Some(tokio::spawn(stream::close(stream, closes_first)));
    }

    /// Converts a probe's `error` into an outcome whose message names the step that failed. If this host has run out of
    /// resources such as file descriptors, the backend is not to blame, so the probe counts as not run.
    fn failure(&self, progress: &Progress, error: &io::Error) -> Outcome {
        if descriptors::is_shortage(error) {
            return Outcome::CouldNotRun(error_text(error));
        }

        let mut text = format!("{}: {}", progress.stage, error_text(error));
        if self.check.address() != self.check.backend {
            text = format!("{text} (check port {})", self.check.address().port());
        }
        Outcome::Failed {
            error: text,
            is_refused: error.kind() == io::ErrorKind::ConnectionRefused,
            is_unreachable: !progress.is_connected,
        }
    }
}

/// Performs the TLS handshake on `stream`. A failure is ignored for the `TlsHello` test if the server has answered in
/// TLS at all, which is all that this test asks for.
async fn start_tls(tls: &Tls, stream: &mut Stream, test: Option<&Test>) -> io::Result<()> {
    match tls.start(stream).await {
        Err(error) if test == Some(&Test::TlsHello) && stream::is_tls_answer(&error) => Ok(()),
        result => result,
    }
}

fn is_database(check: &Check) -> bool {
    matches!(check.how.test(), Some(Test::MySql { .. } | Test::PostgreSql { .. }))
}

/// Returns how a health check verifies the server's certificate, or `None` if it never uses TLS.
fn tls_settings(check: &Check) -> Option<tls::Settings> {
    let check_settings = &check.how;
    let Some(trust) = check_settings.trust() else {
        // TLS is not configured. Database checks and `TlsHello` can use it all the same, and then accept any
        // certificate.
        let may_use_tls = is_database(check) || check_settings.test() == Some(&Test::TlsHello);
        return may_use_tls.then(|| tls::Settings::new(Trust::Anybody));
    };

    let verifying_tls = tls::Settings::new(trust.clone());
    // A TCP check without a server name verifies the certificate, but not the name in it.
    if check_settings.probe == Probe::Tcp && check_settings.server_name().is_none() {
        return Some(verifying_tls.for_any_name());
    }
    Some(verifying_tls)
}

/// Performs an HTTP health check on `stream`. `probe` has its basic settings, such as the path and the accepted status
/// codes.
///
/// `api_server_client` has credentials, and is given if the backend is a Kubernetes API server. It repeats the request
/// if the server rejects the anonymous one.
async fn check_http(
    check: &Check,
    probe: &HttpProbe,
    stream: &mut Stream,
    api_server_client: Option<&mut Readiness>,
) -> io::Result<()> {
    // The check may also customise the request, and the test of the response.
    let settings = &check.how;
    let http_options = match settings.test() {
        Some(Test::Http(test)) => test,
        _ => &HttpTest::default(),
    };
    let keep_alive = settings.held;
    let request =
        http::request(probe, http_options, check.address(), keep_alive, check.is_http_1_0())?;
    let status = http::perform(stream, request, probe, http_options).await?;

    // An API server's check accepts the statuses 401 and 403, so a rejected request gets here.
    match api_server_client {
        Some(client) => Box::pin(api_server::recheck_with_credentials(client, status)).await,
        None => Ok(()),
    }
}

/// A system error in lower case, without the errno suffix.
fn error_text(error: &io::Error) -> String {
    let text = error.to_string();
    match error.kind() {
        io::ErrorKind::Other => text,
        _ => text.split(" (os error").next().unwrap_or(&text).to_lowercase(),
    }
}

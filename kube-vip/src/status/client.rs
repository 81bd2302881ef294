//! Sends requests to an agent's control socket.

use std::fs;
use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kube_vip_quorum::node::{AdminCommand, AdminError};
use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::PeerCredentials;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::brief::Brief;
use super::condition::{Condition, ConditionsResponse, Scope};
use super::host::{HostCommand, HostResponse, ServerReport};
use super::model::Status;
use super::request::{Answer, AnyRequest, Request};
use super::socket::{IO_TIMEOUT, path};
use super::steps::{Step, StepsResponse};

/// An admin command may have to wait for an election and a membership change.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(40);
/// An upgrade may have to start two agents.
const UPGRADE_TIMEOUT: Duration = Duration::from_secs(240);
/// `doctor` must end within 10 s.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(9);
/// Enough for a status with 100,000 backends.
const MAX_RESPONSE_BYTES: u64 = 256 << 20;

/// A failed control socket request.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RequestError {
    #[error(
        "no kube-vip agent answers at {}: is it running? (kube-vip start -c FILE){}",
        path.display(), other_instances_hint(others)
    )]
    NoAgent {
        path: PathBuf,
        /// Other instances that have a socket.
        others: Vec<String>,
    },
    /// The caller is not root.
    #[error("permission denied for {}: try again with sudo", .0.display())]
    Forbidden(PathBuf),
    /// The response timed out or was invalid.
    #[error("request to the agent at {} failed: {why}", path.display())]
    Broken { path: PathBuf, why: String },
    /// The agent rejected the request.
    #[error("{0}")]
    Refused(String),
    /// The admin command failed.
    #[error(transparent)]
    Order(#[from] AdminError),
}

/// The end of the error message for an agent that does not answer, which names the `others` that have a socket on this
/// host. It is empty if there are none.
fn other_instances_hint(others: &[String]) -> String {
    match others {
        [] => String::new(),
        others => format!("; other instances here: {} (--instance NAME)", others.join(", ")),
    }
}

/// Fetches the status of a local instance.
pub(crate) fn fetch(dir: &Path, instance: &str) -> Result<Status, RequestError> {
    fetch_service(dir, instance, None)
}

/// Fetches the shortened status that the tables of `kube-vip status` need.
pub(crate) fn fetch_brief(dir: &Path, instance: &str) -> Result<Brief, RequestError> {
    match round_trip(dir, instance, &AnyRequest::Brief(()), IO_TIMEOUT, parse_brief)? {
        Some(brief) => Ok(brief),
        // A status that is short anyway, or a refusal, comes as an `Answer`.
        None => fetch(dir, instance).map(Brief::whole),
    }
}

/// Returns `None` for valid JSON of another type.
fn parse_brief(answer: ResponseReader) -> serde_json::Result<Option<Brief>> {
    match parse(answer) {
        Ok(brief) => Ok(Some(brief)),
        Err(error) if error.is_data() => Ok(None),
        Err(error) => Err(error),
    }
}

/// Fetches the status, limited to `service` if given. An unknown Service is an error.
pub(crate) fn fetch_service(
    dir: &Path,
    instance: &str,
    service: Option<&str>,
) -> Result<Status, RequestError> {
    match send_request(dir, instance, &status_request(service), IO_TIMEOUT)? {
        Answer::Status(status) => Ok(*status),
        answer => Err(unexpected_response(dir, instance, answer)),
    }
}

/// Fetches the status, limited to `service` if given, and streams it to `out` as JSON. Fails if the agent cannot be
/// reached or refuses the request.
pub(crate) fn copy_json(
    dir: &Path,
    instance: &str,
    service: Option<&str>,
    out: impl Write,
) -> Result<(), RequestError> {
    let request = status_request(service);
    let copied_or_refused =
        round_trip(dir, instance, &request, IO_TIMEOUT, |answer| super::stream::copy(answer, out))?;
    copied_or_refused.map_err(RequestError::Refused)
}

fn status_request(service: Option<&str>) -> Request {
    service.map_or(Request::Status, |name| Request::Service(name.to_owned()))
}

/// Returns the time since the instance's last main loop heartbeat; `None` if no agent is listening.
pub(crate) fn silence(dir: &Path, instance: &str) -> Result<Option<Duration>, RequestError> {
    match send_request(dir, instance, &Request::Silence, IO_TIMEOUT) {
        Ok(Answer::Silence(time)) => Ok(Some(time)),
        Err(RequestError::NoAgent { .. }) => Ok(None),
        Ok(answer) => Err(unexpected_response(dir, instance, answer)),
        Err(error) => Err(error),
    }
}

/// Sends an admin command to the quorum leader through a local instance.
pub(crate) fn order(dir: &Path, instance: &str, order: AdminCommand) -> Result<(), RequestError> {
    match send_request(dir, instance, &Request::Order(order), COMMAND_TIMEOUT)? {
        Answer::Ordered(result) => Ok(result?),
        answer => Err(unexpected_response(dir, instance, answer)),
    }
}

/// Fetches an instance's conditions (its current problems) within `scope`.
pub(crate) fn fetch_conditions(
    dir: &Path,
    instance: &str,
    scope: Scope,
) -> Result<Vec<Condition>, RequestError> {
    let request = AnyRequest::Conditions(scope);
    match round_trip(dir, instance, &request, DIAGNOSIS_TIMEOUT, parse)? {
        ConditionsResponse::Conditions(conditions) => Ok(conditions),
        ConditionsResponse::Refused(reason) => Err(RequestError::Refused(reason)),
    }
}

/// Asks a running instance to diagnose the Service or load balancer `name`, and returns the result of each step that a
/// connection to it must pass.
pub(crate) fn fetch_steps(
    dir: &Path,
    instance: &str,
    name: &str,
) -> Result<Vec<Step>, RequestError> {
    let request = AnyRequest::Steps(name.to_owned());
    match round_trip(dir, instance, &request, DIAGNOSIS_TIMEOUT, serde_json::from_reader)? {
        StepsResponse::Steps(steps) => Ok(steps),
        StepsResponse::Refused(reason) => Err(RequestError::Refused(reason)),
    }
}

/// Sends a command to an agent that runs outside Kubernetes, and waits as long as that command may take.
pub(crate) fn host_command(
    dir: &Path,
    instance: &str,
    command: HostCommand,
) -> Result<HostResponse, RequestError> {
    let timeout = match command {
        HostCommand::Servers => IO_TIMEOUT,
        HostCommand::SetMode { .. } | HostCommand::Reload => COMMAND_TIMEOUT,
        HostCommand::Upgrade => UPGRADE_TIMEOUT,
    };

    round_trip(dir, instance, &AnyRequest::Host(command), timeout, parse)
}

/// Fetches the state of the backend servers of an agent outside Kubernetes. The report is empty for a Kubernetes node,
/// and if the request fails.
pub(crate) fn fetch_servers(dir: &Path, instance: &str, status: &Status) -> ServerReport {
    if status.kubernetes.is_some() {
        return ServerReport::default();
    }

    match host_command(dir, instance, HostCommand::Servers) {
        Ok(HostResponse::Servers(report)) => report,
        _ => ServerReport::default(),
    }
}

/// The error for an `answer` that does not fit the request: the agent's refusal, or else a protocol error.
fn unexpected_response(dir: &Path, instance: &str, answer: Answer) -> RequestError {
    match answer {
        Answer::Refused(why) => RequestError::Refused(why),
        Answer::Status(_) | Answer::Silence(_) | Answer::Ordered(_) => {
            let why = "unexpected response type".to_owned();
            RequestError::Broken { path: path(dir, instance), why }
        }
    }
}

fn send_request(
    dir: &Path,
    instance: &str,
    request: &Request,
    timeout: Duration,
) -> Result<Answer, RequestError> {
    round_trip(dir, instance, request, timeout, parse)
}

fn parse<T: DeserializeOwned>(mut answer: ResponseReader) -> serde_json::Result<T> {
    let mut json = Vec::new();
    answer.read_to_end(&mut json).map_err(serde_json::Error::io)?;
    serde_json::from_slice(&json)
}

type ResponseReader = io::BufReader<io::Take<UnixStream>>;

/// Connects to an instance's control socket, sends one request, and parses the response with `read_response`. Each read
/// may take up to `timeout`.
fn round_trip<T>(
    dir: &Path,
    instance: &str,
    request: &impl Serialize,
    timeout: Duration,
    read_response: impl FnOnce(ResponseReader) -> serde_json::Result<T>,
) -> Result<T, RequestError> {
    let mut stream = connect(dir, instance)?;

    let response = match write_request(&mut stream, request, timeout) {
        Ok(()) => read_response(io::BufReader::new(stream.take(MAX_RESPONSE_BYTES))),
        Err(error) => Err(serde_json::Error::io(error)),
    };

    response.map_err(|error| {
        // A socket reports an expired timeout as `WouldBlock`.
        let why = if error.io_error_kind() == Some(io::ErrorKind::WouldBlock) {
            format!("timed out after {} seconds", timeout.as_secs())
        } else {
            error.to_string()
        };
        RequestError::Broken { path: path(dir, instance), why }
    })
}

/// Connects to an instance's control socket. Any failure but a missing permission is taken to mean that no agent runs.
fn connect(dir: &Path, instance: &str) -> Result<UnixStream, RequestError> {
    let path = path(dir, instance);
    match UnixStream::connect(&path) {
        Ok(stream) => Ok(stream),
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            Err(RequestError::Forbidden(path))
        }
        Err(_) => Err(RequestError::NoAgent { path, others: other_instances(dir, instance) }),
    }
}

/// Sets the stream's timeouts, and sends `request` as one line of JSON.
fn write_request(
    stream: &mut UnixStream,
    request: &impl Serialize,
    response_timeout: Duration,
) -> io::Result<()> {
    stream.set_read_timeout(Some(response_timeout))?;
    stream.set_write_timeout(Some(IO_TIMEOUT))?;

    let mut line = serde_json::to_vec(request)?;
    line.push(b'\n');
    stream.write_all(&line)
}

/// The names of the instances that run on this host: those whose control socket accepts a connection.
pub(crate) fn instances(dir: &Path) -> Vec<String> {
    let exclude_none = "";
    let mut all = other_instances(dir, exclude_none);
    all.retain(|name| UnixStream::connect(path(dir, name)).is_ok());
    all
}

/// The process that listens on an instance's socket.
pub(crate) fn process_id(dir: &Path, instance: &str) -> Option<u32> {
    let stream = UnixStream::connect(path(dir, instance)).ok()?;
    let credentials = getsockopt(&stream, PeerCredentials).ok()?;
    credentials.pid().try_into().ok()
}

/// The sorted names of the instances, other than `instance`, that have a control socket in `dir`. They need not be
/// running.
fn other_instances(dir: &Path, instance: &str) -> Vec<String> {
    let Ok(entries) = fs::read_dir(dir) else { return Vec::new() };

    let mut names = Vec::new();
    for entry in entries.flatten() {
        let Ok(file_name) = entry.file_name().into_string() else { continue };
        let Some(name) = file_name.strip_suffix(".sock") else { continue };
        // Dot files are temporary sockets that have not been renamed yet.
        if name != instance && !name.starts_with('.') {
            names.push(name.to_owned());
        }
    }
    names.sort();
    names
}

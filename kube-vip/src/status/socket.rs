//! The agent's Unix control socket. Each connection carries a one-line JSON request and a JSON
//! response.

use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::Duration;

use serde::Serialize;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::brief::Brief;
use super::condition::{ConditionsResponse, Scope};
use super::host::{HostCommand, Responder};
use super::request::{Answer, AnyRequest, Reply, Request};
use super::steps::StepsResponse;
use crate::linux::run_dir;

pub(super) const IO_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_REQUEST_BYTES: u64 = 64 << 10;
const REQUEST_QUEUE_LEN: usize = 16;

/// The socket could not be set up.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SocketError {
    /// Another process is listening on the socket.
    #[error(
        "another agent (pid {pid}) answers at {}: stop it, \
         or give this one another name (`instance: NAME` in the configuration)",
        path.display()
    )]
    Taken {
        path: PathBuf,
        /// 0 if unknown.
        pid: i32,
    },
    #[error("failed to listen on {}: {cause}", path.display())]
    Io { path: PathBuf, cause: io::Error },
}

/// The listening control socket. Its file is removed on drop.
#[derive(Debug)]
pub(crate) struct AgentSocket {
    listener: UnixListener,
    path: PathBuf,
    file_id: FileId,
}

/// Tells a file from a later one at the same path.
#[derive(Debug, PartialEq, Eq)]
struct FileId {
    device: u64,
    inode: u64,
}

impl AgentSocket {
    /// Creates the instance's control socket, which only root may use. Fails if a running agent answers there; a socket
    /// that a dead agent has left is replaced.
    pub(crate) async fn bind(dir: &Path, instance: &str) -> Result<Self, SocketError> {
        let path = path(dir, instance);
        if let Ok(other_agent) = UnixStream::connect(&path).await {
            let credentials = other_agent.peer_cred().ok();
            let pid = credentials.and_then(|credentials| credentials.pid()).unwrap_or(0);
            return Err(SocketError::Taken { path, pid });
        }

        match Self::listen(dir, &path) {
            Ok((listener, file_id)) => Ok(Self { listener, path, file_id }),
            Err(cause) => Err(SocketError::Io { path, cause }),
        }
    }

    /// Binds a socket at `path` that only its owner may use, replacing any file there. Also returns the ID of the
    /// socket's file, which tells it from the socket of a later agent.
    fn listen(dir: &Path, path: &Path) -> io::Result<(UnixListener, FileId)> {
        run_dir::make(dir)?;

        // Bind under a temporary name and rename, so that clients cannot connect before the mode is set.
        let temporary = dir.join(format!(".{}.sock", std::process::id()));
        remove_if_exists(&temporary)?;
        let listener = UnixListener::bind(&temporary)?;
        fs::set_permissions(&temporary, fs::Permissions::from_mode(0o600))?;

        let file_id = file_id(&temporary)?;
        fs::rename(&temporary, path)?;
        Ok((listener, file_id))
    }

    /// Serves control requests for ever, for an agent that balances nothing and therefore refuses the diagnostic ones.
    ///
    /// `reply` is called for one request at a time. A reply that it defers is completed concurrently with later
    /// requests.
    pub(crate) async fn serve<F>(&self, reply: impl FnMut(Request) -> F)
    where
        F: Future<Output = Reply>,
    {
        const NO_STEPS: &str =
            "this agent balances nothing yet; `kube-vip doctor` without a name shows why";
        const NOT_BALANCING: &str = "this agent balances nothing";

        // Run the full server, with handlers that refuse `kube-vip doctor NAME`, requests for conditions, and host
        // commands.
        self.serve_with_handlers(
            reply,
            |_| async { StepsResponse::Refused(NO_STEPS.to_owned()) },
            |_| async { ConditionsResponse::Refused(NOT_BALANCING.to_owned()) },
            |_, responder: Responder| responder.refuse(NOT_BALANCING),
        )
        .await;
    }

    /// Serves the control socket for ever. A task reads each client's request and queues it. This loop passes the
    /// request to the handler for its kind, and spawns another task to send the response.
    ///
    /// `reply` handles the basic requests, one at a time. `diagnose_service` diagnoses the connections to a named
    /// Service, `list_conditions` lists the problems within a scope, and `run_host_command` sends its own response.
    pub(crate) async fn serve_with_handlers<F, S, C, H>(
        &self,
        mut reply: impl FnMut(Request) -> F,
        diagnose_service: impl Fn(String) -> S,
        list_conditions: impl Fn(Scope) -> C,
        run_host_command: impl Fn(HostCommand, Responder) -> H,
    ) where
        F: Future<Output = Reply>,
        S: Future<Output = StepsResponse> + Send + 'static,
        C: Future<Output = ConditionsResponse> + Send + 'static,
        H: Future<Output = ()> + Send + 'static,
    {
        let (request_sender, mut requests) = mpsc::channel(REQUEST_QUEUE_LEN);
        let mut tasks = JoinSet::new();

        loop {
            tokio::select! {
                accepted = self.listener.accept() => match accepted {
                    Ok((stream, _)) => {
                        tasks.spawn(read_request(stream, request_sender.clone()));
                    }
                    Err(error) => {
                        tracing::warn!(%error, "failed to accept on the control socket");
                        tokio::time::sleep(Duration::from_secs(1)).await;
                    }
                },
                Some((request, stream)) = requests.recv() => match request {
                    AnyRequest::Basic(request) => {
                        tasks.spawn(send_reply(stream, reply(request).await));
                    }
                    AnyRequest::Brief(()) => {
                        tasks.spawn(send_brief(stream, reply(Request::Status).await));
                    }
                    AnyRequest::Conditions(scope) => {
                        let response = list_conditions(scope);
                        tasks.spawn(async move { send(stream, response.await).await });
                    }
                    AnyRequest::Host(command) => {
                        if let Ok(stream) = stream.into_std() {
                            tasks.spawn(run_host_command(command, Responder(stream)));
                        }
                    }
                    AnyRequest::Steps(service_name) => {
                        let response = diagnose_service(service_name);
                        tasks.spawn(async move { send(stream, response.await).await });
                    }
                },
            }

            // Reap the tasks that have finished.
            while tasks.try_join_next().is_some() {}
        }
    }
}

/// Reads a client's request, and queues it together with the client's stream. An invalid request is refused, and a
/// client that sends none in time is dropped.
async fn read_request(mut stream: UnixStream, queue: mpsc::Sender<(AnyRequest, UnixStream)>) {
    let Some(line) = read_request_line(&mut stream).await else { return };

    match serde_json::from_str(&line)
        .or_else(|_| serde_json::from_str(&line).map(AnyRequest::Basic))
    {
        Ok(request) => {
            let _ = queue.send((request, stream)).await;
        }
        Err(error) => {
            let version = env!("CARGO_PKG_VERSION");
            let why = format!("invalid request for agent version {version}: {error}");
            send(stream, Answer::Refused(why)).await;
        }
    }
}

/// Reads one line of limited length from a client. After a failure or a timeout, logs it and returns `None`.
async fn read_request_line(stream: &mut UnixStream) -> Option<String> {
    let mut reader = BufReader::new(stream.take(MAX_REQUEST_BYTES));
    let mut line = String::new();

    let Ok(result) = tokio::time::timeout(IO_TIMEOUT, reader.read_line(&mut line)).await else {
        tracing::debug!("timed out after {IO_TIMEOUT:?} waiting for a control request");
        return None;
    };
    if let Err(error) = result {
        tracing::debug!(%error, "failed to read a control request");
        return None;
    }
    Some(line)
}

/// Sends a reply to the client: at once, when a deferred answer is complete, or as a stream for a long status.
async fn send_reply(mut stream: UnixStream, reply: Reply) {
    match reply {
        Reply::Now(answer) => send(stream, answer).await,
        Reply::Later(answer) => send(stream, answer.await).await,
        Reply::Long(status) => {
            if let Err(error) = status.write(&mut stream).await {
                tracing::debug!(%error, "failed to send a control response");
            }
        }
    }
}

/// Sends a reply to the client, but first shortens a long status to a [`Brief`]. While that takes time, it sends spaces
/// to keep the client from timing out; a JSON parser skips them.
async fn send_brief(mut stream: UnixStream, reply: Reply) {
    let Reply::Long(status) = reply else { return send_reply(stream, reply).await };

    let keepalive_interval = IO_TIMEOUT / 5;
    let mut pending_brief = pin!(Brief::of(*status));
    loop {
        if let Ok(brief) = tokio::time::timeout(keepalive_interval, &mut pending_brief).await {
            return send(stream, brief).await;
        }
        if stream.write_all(b" ").await.is_err() {
            return;
        }
    }
}

/// Sends a response, giving up if the client does not read it in time.
pub(super) async fn send(mut stream: UnixStream, answer: impl Serialize) {
    let sent = async {
        stream.write_all(&serde_json::to_vec(&answer)?).await?;
        stream.shutdown().await
    };
    if let Ok(Err(error)) = tokio::time::timeout(IO_TIMEOUT, sent).await {
        tracing::debug!(%error, "failed to send a control response");
    }
}

impl Drop for AgentSocket {
    /// Removes the socket file, unless a successor has replaced it with its own.
    fn drop(&mut self) {
        if file_id(&self.path).is_ok_and(|current| current == self.file_id) {
            let _ = fs::remove_file(&self.path);
        }
    }
}

pub(super) fn path(dir: &Path, instance: &str) -> PathBuf {
    dir.join(format!("{instance}.sock"))
}

fn file_id(path: &Path) -> io::Result<FileId> {
    let metadata = fs::symlink_metadata(path)?;
    Ok(FileId { device: metadata.dev(), inode: metadata.ino() })
}

fn remove_if_exists(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use kube_vip_quorum::node::{AdminCommand, AdminError};

    use super::super::model::tests::example;
    use super::super::{RequestError, Status, fetch, fetch_brief, instances};
    use super::*;
    use crate::testing::TempDir;

    async fn fetch_async(dir: &Path, instance: &'static str) -> Result<Status, RequestError> {
        let dir = dir.to_owned();
        tokio::task::spawn_blocking(move || fetch(&dir, instance)).await.unwrap()
    }

    #[tokio::test]
    async fn every_client_gets_the_status() {
        let dir = TempDir::new();
        let socket = AgentSocket::bind(&dir.path().join("run"), "a").await.unwrap();
        let dir = dir.path().join("run");
        let mode = fs::metadata(dir.join("a.sock")).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        let client = async {
            for _ in 0..3 {
                assert_eq!(fetch_async(&dir, "a").await.unwrap(), example());
            }
            let dir = dir.clone();
            let brief = tokio::task::spawn_blocking(move || fetch_brief(&dir, "a"));
            assert_eq!(brief.await.unwrap().unwrap().status, example());
        };
        tokio::select! {
            () = socket.serve(async |_| Reply::Now(Answer::Status(Box::new(example())))) => unreachable!("it serves for ever"),
            () = client => {}
        }
        drop(socket);
        assert_eq!(fs::read_dir(dir).unwrap().count(), 0);
    }

    #[tokio::test]
    async fn a_dead_agents_socket_is_replaced_and_a_live_ones_is_not() {
        let dir = TempDir::new();
        drop(std::os::unix::net::UnixListener::bind(dir.path().join("a.sock")).unwrap());
        let live = AgentSocket::bind(dir.path(), "a").await.unwrap();
        let error = AgentSocket::bind(dir.path(), "a").await.unwrap_err().to_string();
        let pid = std::process::id();
        assert!(error.starts_with(&format!("another agent (pid {pid}) answers at")), "{error}");
        drop(live);
        AgentSocket::bind(dir.path(), "a").await.unwrap();
    }

    #[tokio::test]
    async fn an_absent_agent_is_reported_with_a_remedy() {
        let dir = TempDir::new();
        let here = dir.path().display().to_string();
        let error = fetch_async(dir.path(), "default").await.unwrap_err().to_string();
        let expected = format!(
            "no kube-vip agent answers at {here}/default.sock: \
             is it running? (kube-vip start -c FILE)"
        );
        assert_eq!(error, expected);

        let _other = AgentSocket::bind(dir.path(), "services").await.unwrap();
        let error = fetch_async(dir.path(), "default").await.unwrap_err().to_string();
        assert_eq!(error, expected + "; other instances here: services (--instance NAME)");
        drop(std::os::unix::net::UnixListener::bind(dir.path().join("dead.sock")).unwrap());
        assert_eq!(instances(dir.path()), ["services"]);
    }

    #[tokio::test]
    async fn a_truncated_response_is_reported() {
        let dir = TempDir::new();
        let listener = UnixListener::bind(dir.path().join("a.sock")).unwrap();
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = [0; 64];
            assert!(stream.read(&mut request).await.unwrap() > 0);
            stream.write_all(b"{\"status\":").await.unwrap();
        });
        let error = fetch_async(dir.path(), "a").await.unwrap_err().to_string();
        assert!(error.contains("failed: EOF"), "{error}");
    }

    #[tokio::test]
    async fn a_command_is_answered_without_blocking_others() {
        let dir = TempDir::new();
        let socket = AgentSocket::bind(dir.path(), "a").await.unwrap();
        let order = |dir: PathBuf| {
            let order = AdminCommand::Admit { host: "n4".to_owned() };
            tokio::task::spawn_blocking(move || super::super::order(&dir, "a", order))
        };
        let (carry_out, carried_out) = tokio::sync::watch::channel(false);
        let client = async {
            let ordered = order(dir.path().to_owned());
            fetch_async(dir.path(), "a").await.unwrap();
            assert!(!ordered.is_finished());
            carry_out.send_replace(true);
            let error = ordered.await.unwrap().unwrap_err().to_string();
            assert_eq!(error, AdminError::NoLeader("there is none".to_owned()).to_string());
        };
        let reply = async |request| match request {
            Request::Status => Reply::Now(Answer::Status(Box::new(example()))),
            Request::Silence | Request::Service(_) => {
                unreachable!("nobody asks")
            }
            Request::Order(_) => {
                let mut carried_out = carried_out.clone();
                Reply::Later(Box::pin(async move {
                    let _ = carried_out.wait_for(|it| *it).await;
                    Answer::Ordered(Err(AdminError::NoLeader("there is none".to_owned())))
                }))
            }
        };
        tokio::select! {
            () = socket.serve(reply) => unreachable!("it serves for ever"),
            () = client => {}
        }
    }

    #[tokio::test]
    async fn an_unknown_request_is_refused() {
        let dir = TempDir::new();
        let socket = AgentSocket::bind(dir.path(), "a").await.unwrap();
        let client = async {
            let mut stream = UnixStream::connect(dir.path().join("a.sock")).await.unwrap();
            stream.write_all(b"{\"dance\": true}\n").await.unwrap();
            let mut answer = String::new();
            stream.read_to_string(&mut answer).await.unwrap();
            assert!(answer.contains(": unknown variant `dance`"), "{answer}");
        };
        tokio::select! {
            () = socket.serve(async |_| unreachable!("it was no request")) => {}
            () = client => {}
        }
    }
}

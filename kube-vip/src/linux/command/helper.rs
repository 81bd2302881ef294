//! Runs commands outside the agent's systemd sandbox, in a process that the unit starts beside it.
//!
//! The helper runs only what the root-owned file lists, so a compromised agent cannot choose a command. A request and
//! its result are each one line of JSON.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{LazyLock, OnceLock};
use std::time::{Duration, Instant};

use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;
use tokio::time::sleep;

use super::CommandError;
use crate::config::vrrp::Command;

/// The variable in which the unit names the helper's socket.
pub(crate) const SOCKET_VARIABLE: &str = "KUBE_VIP_COMMAND_SOCKET";

/// Set if this agent uses the helper.
pub(crate) static SOCKET: OnceLock<PathBuf> = OnceLock::new();

const MAX_LINE_BYTES: u64 = 1 << 20;

/// Has the command helper, a process outside the agent's systemd sandbox that listens at `socket`, run `command`.
/// Returns the command's result, or an error if the helper cannot be reached.
pub(super) async fn request(socket: &Path, command: &Command) -> Result<(), CommandError> {
    match exchange(socket, command).await {
        Ok(command_result) => command_result,
        Err(error) => {
            let message = format!(
                "failed to reach the command helper at {}: {error}; restart the unit",
                socket.display()
            );
            Err(CommandError::new(message, &error))
        }
    }
}

/// Sends `command` to the helper, and waits for its result.
async fn exchange(socket: &Path, command: &Command) -> io::Result<Result<(), CommandError>> {
    let mut stream = connect(socket).await?;
    write(&mut stream, &(&command.program, &command.arguments, command.timeout)).await?;
    read(&mut stream).await
}

/// Connects to the command helper's socket.
///
/// The helper starts just after the agent, so failures are retried until five seconds after this process's first call.
/// Later calls try only once.
async fn connect(socket: &Path) -> io::Result<UnixStream> {
    static DEADLINE: LazyLock<Instant> = LazyLock::new(|| Instant::now() + Duration::from_secs(5));
    while Instant::now() < *DEADLINE {
        match UnixStream::connect(socket).await {
            Ok(stream) => return Ok(stream),
            Err(_) => sleep(Duration::from_millis(100)).await,
        }
    }
    UnixStream::connect(socket).await
}

/// Serves one request of the agent in the command helper: reads a command, runs it if the configuration file lists it
/// (`is_listed`), and sends back the result.
pub(crate) async fn answer(
    mut stream: UnixStream,
    is_listed: impl FnOnce(&Command) -> bool,
) -> io::Result<()> {
    let (program, arguments, timeout) = read(&mut stream).await?;
    let command = Command { program, arguments, timeout };

    let result = if is_listed(&command) {
        tokio::select! {
            result = super::run_here(&command) => result,
            // The agent sends nothing more, so this read ends when it hangs up. That cancels the command.
            _ = stream.read_u8() => return Ok(()),
        }
    } else {
        Err(CommandError::Failed("the configuration file does not list this command".to_owned()))
    };
    write(&mut stream, &result).await
}

async fn write(stream: &mut UnixStream, value: &impl serde::Serialize) -> io::Result<()> {
    let line = serde_json::to_string(value)? + "\n";
    stream.write_all(line.as_bytes()).await
}

/// Reads one line of JSON, of at most [`MAX_LINE_BYTES`].
async fn read<T: serde::de::DeserializeOwned>(stream: &mut UnixStream) -> io::Result<T> {
    let mut line = String::new();
    BufReader::new(stream.take(MAX_LINE_BYTES)).read_line(&mut line).await?;
    Ok(serde_json::from_str(&line)?)
}

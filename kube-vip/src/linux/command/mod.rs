//! Runs a configured command with a timeout.

pub(crate) mod helper;

use std::io;
use std::os::unix::process::CommandExt as _;
use std::process::{self, Child, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use crate::config::vrrp::Command;
use crate::linux::{descriptors, root_owned};

const POLL_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub(crate) enum CommandError {
    #[error("{0}")]
    Failed(String),
    /// This host lacked the resources to start the command.
    #[error("{0}")]
    Shortage(String),
}

impl CommandError {
    /// Creates an error with `message`. It is a `Shortage` if `cause` shows that this host has run out of a resource,
    /// such as memory or file descriptors.
    fn new(message: String, cause: &io::Error) -> Self {
        if descriptors::is_shortage(cause) {
            Self::Shortage(message)
        } else {
            Self::Failed(message)
        }
    }
}

/// Runs a configured command, through the helper process if there is one, and succeeds if it exits with 0.
///
/// If the command has a timeout, its process group is killed when that passes or when the future is dropped.
pub(crate) async fn run(command: &Command) -> Result<(), CommandError> {
    match helper::SOCKET.get() {
        Some(socket) => helper::request(socket, command).await,
        None => run_here(command).await,
    }
}

/// Runs the command as a child of this process, and succeeds if it exits with 0. A dedicated thread starts the child
/// and waits for it, because even starting a program can block, on a hung file system.
async fn run_here(command: &Command) -> Result<(), CommandError> {
    let command = command.clone();
    let (sender, receiver) = oneshot::channel();
    std::thread::Builder::new()
        .spawn(move || supervise(&command, sender))
        .map_err(|error| CommandError::Shortage(format!("failed to start a thread: {error}")))?;

    let Ok(outcome) = receiver.await else {
        return Err(CommandError::Failed("cancelled".to_owned()));
    };
    let status = outcome?;
    if status.success() { Ok(()) } else { Err(CommandError::Failed(status.to_string())) }
}

/// Starts the command, blocks until it exits or times out, and sends the outcome through `sender`. A command with a
/// timeout is also killed if the receiver is dropped.
fn supervise(command: &Command, sender: oneshot::Sender<Result<ExitStatus, CommandError>>) {
    let mut child = match spawn(command) {
        Ok(child) => child,
        Err(error) => {
            let _ = sender.send(Err(error));
            return;
        }
    };

    let outcome = wait(&mut child, command.timeout, || sender.is_closed());
    // Send the outcome before reaping the child, which may be stuck in uninterruptible sleep.
    let _ = sender.send(outcome);
    let _ = child.wait();
}

/// Starts the command in a process group of its own, with a minimal environment and no standard streams. Fails unless
/// the program passes the ownership check of [`root_owned::program`].
fn spawn(command: &Command) -> Result<Child, CommandError> {
    let program = root_owned::program(&command.program)
        .map_err(|error| CommandError::Failed(error.to_string()))?;
    process::Command::new(program)
        .args(&command.arguments)
        // The agent's environment may hold secrets.
        .env_clear()
        .env("PATH", root_owned::PATH)
        .current_dir("/")
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .process_group(0)
        .spawn()
        .map_err(|error| {
            CommandError::new(format!("failed to run {}: {error}", command.program), &error)
        })
}

/// Waits for the child, and kills its process group on timeout or cancellation.
fn wait(
    child: &mut Child,
    timeout: Duration,
    is_cancelled: impl Fn() -> bool,
) -> Result<ExitStatus, CommandError> {
    // A timeout that overflows means that there is none.
    let Some(deadline) = Instant::now().checked_add(timeout) else {
        return child.wait().map_err(|error| wait_failed(&error));
    };

    loop {
        if let Some(status) = child.try_wait().map_err(|error| wait_failed(&error))? {
            return Ok(status);
        }
        if Instant::now() >= deadline || is_cancelled() {
            let message = match killpg(Pid::from_raw(child.id().cast_signed()), Signal::SIGKILL) {
                Ok(()) => format!("timeout after {timeout:?}"),
                Err(error) => format!("timeout after {timeout:?}; failed to kill it: {error}"),
            };
            return Err(CommandError::Failed(message));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn wait_failed(error: &io::Error) -> CommandError {
    CommandError::Failed(format!("failed to wait for the command: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn shell(script: &str, milliseconds: u64) -> Result<(), String> {
        let arguments = vec!["-c".to_owned(), script.to_owned()];
        let timeout = Duration::from_millis(milliseconds);
        run(&Command { program: "sh".to_owned(), arguments, timeout })
            .await
            .map_err(|error| error.to_string())
    }

    #[tokio::test]
    async fn the_result_is_the_exit_status_or_a_timeout() {
        assert_eq!(shell("test -z \"$HOME\"", 60_000).await, Ok(()));
        assert_eq!(shell("exit 3", 60_000).await.unwrap_err(), "exit status: 3");
        assert_eq!(shell("sleep 600", 50).await.unwrap_err(), "timeout after 50ms");
    }
}

//! Runs a configured command with a timeout.

use std::os::unix::process::CommandExt as _;
use std::process::{self, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use tokio::sync::oneshot;

use crate::config::vrrp::Command;
use crate::linux::root_owned;

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Succeeds if the command exits with 0. A timeout, or dropping the future, kills its process group.
pub(super) async fn run(command: &Command) -> Result<(), String> {
    let (command, (sender, result)) = (command.clone(), oneshot::channel());
    // Even starting a program can block, on a hung file system.
    tokio::task::spawn_blocking(move || {
        let status = execute(&command, || sender.is_closed());
        let _ = sender.send(status);
    });
    let status = result.await.map_err(|_| "cancelled".to_owned())??;
    if status.success() { Ok(()) } else { Err(status.to_string()) }
}

fn execute(command: &Command, is_cancelled: impl Fn() -> bool) -> Result<ExitStatus, String> {
    let failed = |error| format!("failed to run {}: {error}", command.program);
    let mut child = process::Command::new(root_owned::program(&command.program)?)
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
        .map_err(failed)?;
    let deadline = Instant::now() + command.timeout;
    loop {
        if let Some(status) = child.try_wait().map_err(failed)? {
            return Ok(status);
        }
        if Instant::now() >= deadline || is_cancelled() {
            let _ = killpg(Pid::from_raw(child.id().cast_signed()), Signal::SIGKILL);
            // A process in uninterruptible sleep must not delay the result.
            tokio::task::spawn_blocking(move || child.wait());
            return Err(format!("timeout after {:?}", command.timeout));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn shell(script: &str, milliseconds: u64) -> Result<(), String> {
        let (arguments, timeout) =
            (vec!["-c".to_owned(), script.to_owned()], Duration::from_millis(milliseconds));
        run(&Command { program: "sh".to_owned(), arguments, timeout }).await
    }

    #[tokio::test]
    async fn the_result_is_the_exit_status_or_a_timeout() {
        assert_eq!(shell("test -z \"$HOME\"", 60_000).await, Ok(()));
        assert_eq!(shell("exit 3", 60_000).await.unwrap_err(), "exit status: 3");
        assert_eq!(shell("sleep 600", 50).await.unwrap_err(), "timeout after 50ms");
    }
}

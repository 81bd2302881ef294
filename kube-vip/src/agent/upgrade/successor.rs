//! Starts the next agent's process. All calls block.

use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;
use std::{env, io};

use anyhow::{Context as _, Result};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tracing::info;

use super::link::{self, Link, Message, STEP_TIMEOUT};

/// How long a failed successor may take to exit by itself.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) struct Successor {
    pub(super) link: Link,
    pub(super) pid: u32,
    pub(super) version: String,
}

impl Successor {
    /// Starts the new agent of an upgrade: runs `program` with this process's arguments, and waits until it reports
    /// that it is ready.
    pub(super) fn start(program: &Path) -> Result<Self> {
        info!(program = %program.display(), "starting a successor");
        let (own_end, other_end) = UnixStream::pair()?;
        spawn_orphan(program, other_end.into())
            .with_context(|| format!("failed to run {}", program.display()))?;

        let link = Link::new(own_end);
        let (message, _) = link.receive(Some(STEP_TIMEOUT))?;
        match message {
            Message::Ready { pid, version } => Ok(Self { link, pid, version }),
            _ => Err(link::unexpected()),
        }
    }

    /// Waits for a failed new agent to exit, and kills it after [`EXIT_TIMEOUT`]. It must be gone before another can
    /// take its locks.
    pub(super) fn end(self) {
        if self.link.wait_until_closed(EXIT_TIMEOUT) {
            return;
        }

        // Zero would signal the whole process group.
        if let Ok(pid @ 1..) = i32::try_from(self.pid) {
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
        self.link.wait_until_closed(STEP_TIMEOUT);
    }
}

/// Runs `program` through an intermediate process that exits at once, so that it is no child of this one. systemd
/// notices the exit of a main process only if that is its own child.
fn spawn_orphan(program: &Path, input: OwnedFd) -> io::Result<()> {
    // The program gets this process's arguments, and an environment variable that marks it as part of an upgrade.
    let mut arguments = env::args_os();
    let mut command = Command::new(program);
    command.arg0(arguments.next().unwrap_or_default()).args(arguments);
    command.env(link::VARIABLE, "1").stdin(input);

    // SAFETY: the closure runs in a child with a single thread, and calls only `fork` and `_exit`, which are
    // async-signal-safe (signal-safety(7)).
    unsafe {
        command.pre_exec(|| match libc::fork() {
            -1 => Err(io::Error::last_os_error()),
            // The grandchild goes on to run the program, and its parent exits.
            0 => Ok(()),
            _ => libc::_exit(0),
        });
    }
    command.spawn()?.wait().map(drop)
}

//! `kube-vip reload` and `kube-vip upgrade`: apply a new file, or a new program, to a running agent.

use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::instance::Instance;
use super::output;
use crate::linux::run_dir;
use crate::status;
use crate::status::host::{HostCommand, HostResponse};

/// The packages' scripts restart the unit on this exit code.
const NEEDS_RESTART: i32 = 3;

/// systemd may reload a unit whose agent is still starting.
const START_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Make the agent apply its file now, and fail if it cannot
///
/// The agent also notices changes by itself. VIPs and open connections are kept either way.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  kube-vip reload
  systemctl reload kube-vip   The same")]
pub(super) struct Reload {
    #[command(flatten)]
    agent: Agent,
}

/// Replace the agent with the installed program, and keep VIPs and connections
///
/// The agent runs the path that it was started by. The new process takes over the listeners and the VRRP state, and the
/// old one exits after its last connection. If the new one fails, the old version goes on serving. Exits with 3 if the
/// agent needs a restart instead. The deb and rpm packages run this command.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  install kube-vip /usr/local/bin/ && kube-vip upgrade")]
pub(super) struct Upgrade {
    #[command(flatten)]
    agent: Agent,
}

#[derive(Debug, clap::Args)]
struct Agent {
    /// Select the agent by its process ID, such as systemd's `MainPID`
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    pid: Option<u32>,

    #[command(flatten)]
    instance: Instance,
}

impl Reload {
    /// Asks the running agent to read its file again, and prints the result. If it refuses the request and `--pid` is
    /// given, it is sent SIGHUP instead.
    pub(super) fn run(self) -> Result<()> {
        let dir = run_dir();
        let instance = self.agent.instance(&dir)?;

        match status::host_command(&dir, &instance, HostCommand::Reload)? {
            HostResponse::Failed(reason) => bail!(reason),
            HostResponse::Refused(reason) => {
                let Some(pid) = self.agent.pid else { bail!("{reason}; send it SIGHUP") };
                kill(Pid::from_raw(pid.try_into()?), Signal::SIGHUP)
                    .context("failed to send SIGHUP")?;
                output::print("sent SIGHUP; the agent's log has the result\n")
            }
            _ => output::print("the file is active\n"),
        }
    }
}

impl Upgrade {
    /// Asks the running agent to hand over to the installed program. If it cannot, this exits with a request for a
    /// restart.
    pub(super) fn run(self) -> Result<()> {
        let dir = run_dir();
        let instance = match self.agent.instance(&dir) {
            Ok(instance) => instance,
            Err(error) => ask_for_restart(&error.to_string()),
        };

        match status::host_command(&dir, &instance, HostCommand::Upgrade)? {
            HostResponse::Upgraded { pid, version } => {
                output::print(format!("version {version} has taken over, as pid {pid}\n"))
            }
            HostResponse::Refused(reason) => ask_for_restart(&reason),
            HostResponse::Failed(reason) => bail!(reason),
            _ => bail!("the agent has sent an unexpected response"),
        }
    }
}

fn ask_for_restart(reason: &str) -> ! {
    output::note(&format!("the agent needs a restart instead: {reason}"));
    std::process::exit(NEEDS_RESTART)
}

impl Agent {
    /// The selected instance. With `--pid`, waits until that process answers on its socket.
    fn instance(&self, dir: &Path) -> Result<String> {
        let Some(pid) = self.pid else { return Ok(self.instance.name(dir)) };
        let deadline = Instant::now() + START_TIMEOUT;

        loop {
            for name in status::instances(dir) {
                if status::process_id(dir, &name) == Some(pid) {
                    return Ok(name);
                }
            }

            let exists = Path::new("/proc").join(pid.to_string()).exists();
            ensure!(
                exists && Instant::now() < deadline,
                "no agent with pid {pid} answers in {}",
                dir.display()
            );
            sleep(POLL_INTERVAL);
        }
    }
}

//! The programs on one host: keepalived and HAProxy, or an agent with the import of their files.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::SocketAddr;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use lab::{Agent, Host, Keepalived, Process, TIMEOUT, VIPS, eventually, program};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::files::{ADMIN_SOCKET, LOCAL_PEER, STATE_FILE};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Programs {
    Reference,
    Imported,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum AdminState {
    Drained,
    Disabled,
    Enabled,
}

/// Dropping it kills the programs.
pub(super) trait Balancer: Send {
    fn reload(&mut self, haproxy: &str) -> Result<()>;
    fn upgrade(&mut self) -> Result<()>;
    fn stop(&mut self) -> Result<()>;
    fn set_state(&self, server: &ServerName, state: AdminState) -> Result<()>;
}

pub(super) struct ServerName {
    pub section: String,
    pub name: String,
    pub address: SocketAddr,
}

pub(super) fn start(
    programs: Programs,
    host: &Host,
    keepalived: &str,
    haproxy: &str,
) -> Result<Box<dyn Balancer>> {
    fs::write(host.directory().join("keepalived.conf"), keepalived)?;
    fs::write(host.directory().join("haproxy.cfg"), haproxy)?;

    match programs {
        Programs::Reference => Ok(Box::new(Reference::start(host, keepalived)?)),
        Programs::Imported => Ok(Box::new(Imported::start(host)?)),
    }
}

struct Reference {
    host: Host,
    keepalived: Keepalived,
    haproxy: Process,
}

impl Reference {
    fn start(host: &Host, keepalived: &str) -> Result<Self> {
        fs::write(inside(host, STATE_FILE), "1\n")?;
        let mut command = host.command("haproxy");
        command.args(["-W", "-L", LOCAL_PEER, "-f"]).arg(host.directory().join("haproxy.cfg"));

        let reference = Self {
            host: host.clone(),
            haproxy: host.spawn("haproxy", command)?,
            keepalived: Keepalived::start(host, keepalived)?,
        };
        // The lab does the same for agents.
        reference.haproxy.prefer();
        reference.keepalived.process.prefer();

        eventually(TIMEOUT, "HAProxy", || reference.worker())
            .with_context(|| reference.haproxy.log())?;
        Ok(reference)
    }

    fn ask(&self, command: &str) -> Result<String> {
        let mut socket = UnixStream::connect(inside(&self.host, ADMIN_SOCKET))?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        socket.write_all(format!("{command}\n").as_bytes())?;

        let mut answer = String::new();
        socket.read_to_string(&mut answer)?;
        Ok(answer)
    }

    fn worker(&self) -> Result<u32> {
        let info = self.ask("show info")?;
        let pid = info.lines().find_map(|line| line.strip_prefix("Pid: "));
        Ok(pid.context("HAProxy names no process")?.parse()?)
    }
}

impl Balancer for Reference {
    fn reload(&mut self, haproxy: &str) -> Result<()> {
        fs::write(self.host.directory().join("haproxy.cfg"), haproxy)?;
        self.upgrade()
    }

    /// The master executes its program file again, and passes the listeners to a new worker.
    fn upgrade(&mut self) -> Result<()> {
        let old = self.worker()?;
        fs::write(inside(&self.host, STATE_FILE), self.ask("show servers state")?)?;
        self.haproxy.signal(Signal::SIGUSR2)?;

        eventually(TIMEOUT, "a new worker", || {
            ensure!(self.worker()? != old, "{}", self.haproxy.log());
            Ok(())
        })
    }

    fn stop(&mut self) -> Result<()> {
        // Waiting for keepalived's exit would delay the next operation by a second.
        self.keepalived.process.signal(Signal::SIGTERM)?;
        eventually(TIMEOUT, "the removal of the VIPs", || {
            let addresses = self.host.run(&["ip", "address"])?;
            ensure!(!VIPS.iter().any(|vip| addresses.contains(&format!("{vip}/"))), "{addresses}");
            Ok(())
        })?;

        self.haproxy.terminate(TIMEOUT)?;
        Ok(())
    }

    fn set_state(&self, server: &ServerName, state: AdminState) -> Result<()> {
        let state = match state {
            AdminState::Drained => "drain",
            AdminState::Disabled => "maint",
            AdminState::Enabled => "ready",
        };
        let answer =
            self.ask(&format!("set server {}/{} state {state}", server.section, server.name))?;
        ensure!(answer.trim().is_empty(), "HAProxy answered: {answer}");
        Ok(())
    }
}

/// The path by which the test reaches a file in the host's own mounts.
fn inside(host: &Host, path: &str) -> PathBuf {
    format!("/proc/{}/root{path}", host.holder()).into()
}

struct Imported {
    agent: Agent,
    /// The agent's process after an upgrade, which is no child of the test.
    successor: Option<Pid>,
}

impl Imported {
    fn start(host: &Host) -> Result<Self> {
        let mut agent = Agent::start_with(host, &import(host)?)?;
        agent.wait_ready()?;
        Ok(Self { agent, successor: None })
    }
}

impl Balancer for Imported {
    fn reload(&mut self, haproxy: &str) -> Result<()> {
        let host = self.agent.host();
        fs::write(host.directory().join("haproxy.cfg"), haproxy)?;
        self.agent.rewrite_with(&import(host)?)?;

        // The same as `systemctl reload`.
        self.agent.cli(&["reload"])?;
        Ok(())
    }

    fn upgrade(&mut self) -> Result<()> {
        let old = self.successor.map_or(self.agent.process().pid().cast_signed(), Pid::as_raw);
        self.agent.cli(&["upgrade"])?;

        let new = eventually(TIMEOUT, "a new agent", || {
            let pid = self.agent.status()?["pid"].as_i64().context("the status has no pid")?;
            ensure!(pid > 1 && pid != i64::from(old), "process {pid} still answers");
            Ok(pid.try_into()?)
        })?;
        self.successor = Some(Pid::from_raw(new));
        Ok(())
    }

    /// Signals the draining process too, as systemd does.
    fn stop(&mut self) -> Result<()> {
        if let Some(pid) = self.successor {
            kill(pid, Signal::SIGTERM)?;
            eventually(TIMEOUT, "the agent's exit", || {
                // A zombie has no program file.
                ensure!(fs::read_link(format!("/proc/{pid}/exe")).is_err(), "{pid} still runs");
                Ok(())
            })?;
            self.successor = None;
        }

        self.agent.stop()?;
        Ok(())
    }

    fn set_state(&self, server: &ServerName, state: AdminState) -> Result<()> {
        let verb = match state {
            AdminState::Drained => "drain",
            AdminState::Disabled => "disable",
            AdminState::Enabled => "enable",
        };
        let address = server.address.to_string();
        self.agent.cli(&["server", verb, &address, "--balancer", &server.section])?;
        Ok(())
    }
}

impl Drop for Imported {
    fn drop(&mut self) {
        if let Some(pid) = self.successor {
            let _ = kill(pid, Signal::SIGKILL);
        }
    }
}

fn import(host: &Host) -> Result<String> {
    host.shell(&format!(
        "cd {}; {} sample config --from keepalived.conf --from haproxy.cfg",
        host.directory().display(),
        program()?.display(),
    ))
}

//! Runs keepalived on a lab host.

use std::io::Read as _;
use std::net::Ipv4Addr;
use std::path::PathBuf;

use anyhow::{Context as _, Result};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use socket2::{Domain, Socket, Type};

use crate::{Host, Process, TIMEOUT};

/// Killed when dropped.
#[derive(Debug)]
pub struct Keepalived {
    pub process: Process,
    vrrp_pid: PathBuf,
}

impl Keepalived {
    pub fn start(host: &Host, config: &str) -> Result<Self> {
        let [file, pid, vrrp_pid] =
            ["keepalived.conf", "keepalived.pid", "vrrp.pid"].map(|it| host.directory().join(it));
        std::fs::write(&file, config)?;
        let mut command = host.command("keepalived");
        command
            .args(["--dont-fork", "--log-console", "--no-syslog", "--vrrp", "--use-file"])
            .arg(&file);
        command.arg("--pid").arg(pid).arg("--vrrp_pid").arg(&vrrp_pid);
        Ok(Self { process: host.spawn("keepalived", command)?, vrrp_pid })
    }

    /// Signals the child process that speaks VRRP.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        Ok(kill(Pid::from_raw(std::fs::read_to_string(&self.vrrp_pid)?.trim().parse()?), signal)?)
    }
}

impl Host {
    /// Returns when an IPv4 multicast advertisement arrives.
    pub fn await_advertisement(&self) -> Result<()> {
        let mut socket =
            self.in_net(|| Ok(Socket::new(Domain::IPV4, Type::RAW, Some(112.into()))?))?;
        socket.join_multicast_v4(&Ipv4Addr::new(224, 0, 0, 18), &self.v4())?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        socket.read_exact(&mut [0]).context("no VRRP advertisement")
    }
}

//! A real etcd on a host: the memory of a control plane, or where agents agree.

use std::path::PathBuf;

use anyhow::{Context, Result};

use crate::apiserver::kubernetes_command;
use crate::host::Host;
use crate::process::Process;

/// etcd on a host; killed when dropped.
#[derive(Debug)]
pub struct Etcd {
    host: Host,
    process: Process,
}

impl Etcd {
    /// Starts an empty one, which listens everywhere. It answers a moment later.
    pub fn start(host: &Host) -> Result<Self> {
        Ok(Self { host: host.clone(), process: launch(host)? })
    }

    /// Where others find it.
    pub fn url(&self) -> String {
        format!("http://{}:2379", self.host.v4())
    }

    /// To be frozen or killed.
    pub fn process(&mut self) -> &mut Process {
        &mut self.process
    }

    /// Starts it again after it was killed, with what it knew.
    pub fn restart(&mut self) -> Result<()> {
        self.process.kill()?;
        self.process = launch(&self.host)?;
        Ok(())
    }

    /// Copies all that it knows. Only one copy is kept.
    pub fn back_up(&self) -> Result<()> {
        // What a process that is killed now would leave.
        self.process.freeze()?;
        let copied = self.copy("etcd", "backup");
        self.process.thaw()?;
        copied
    }

    /// Has it know what it knew at the last backup, and nothing later. API servers do not notice by
    /// themselves.
    pub fn restore(&mut self) -> Result<()> {
        self.process.kill()?;
        self.copy("backup", "etcd")?;
        self.process = launch(&self.host)?;
        Ok(())
    }

    fn copy(&self, from: &str, to: &str) -> Result<()> {
        let directory = self.host.directory().display();
        let line = format!("rm -rf {directory}/{to}; cp -a {directory}/{from} {directory}/{to}");
        self.host.shell(&line).map(drop).context("copying what etcd knows")
    }
}

fn launch(host: &Host) -> Result<Process> {
    let directory: PathBuf = host.directory().join("etcd");
    let mut etcd = kubernetes_command(host, "etcd")?;
    etcd.arg("--data-dir").arg(directory);
    etcd.args(["--listen-client-urls", "http://[::]:2379"]);
    etcd.args(["--advertise-client-urls", "http://127.0.0.1:2379"]);
    // Nothing here outlives the machine.
    etcd.args(["--unsafe-no-fsync", "--log-level", "warn"]);
    host.spawn("etcd", etcd).inspect(Process::prefer)
}

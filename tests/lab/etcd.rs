//! Runs a real etcd on a lab host, for API servers or for etcd-based election.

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
    /// Starts an empty etcd on all addresses, without waiting for it.
    pub fn start(host: &Host) -> Result<Self> {
        Ok(Self { host: host.clone(), process: launch(host)? })
    }

    pub fn url(&self) -> String {
        format!("http://{}:2379", self.host.v4())
    }

    pub fn process(&mut self) -> &mut Process {
        &mut self.process
    }

    /// Restarts etcd, keeping its data.
    pub fn restart(&mut self) -> Result<()> {
        self.process.kill()?;
        self.process = launch(&self.host)?;
        Ok(())
    }

    /// Copies the data directory, replacing any previous backup.
    pub fn back_up(&self) -> Result<()> {
        // Freezing makes the copy crash-consistent.
        self.process.freeze()?;
        let copied = self.copy("etcd", "backup");
        self.process.thaw()?;
        copied
    }

    /// Rolls back to the last backup. Running API servers do not detect this.
    pub fn restore(&mut self) -> Result<()> {
        self.process.kill()?;
        self.copy("backup", "etcd")?;
        self.process = launch(&self.host)?;
        Ok(())
    }

    fn copy(&self, from: &str, to: &str) -> Result<()> {
        let directory = self.host.directory().display();
        let line = format!("rm -rf {directory}/{to}; cp -a {directory}/{from} {directory}/{to}");
        self.host.shell(&line).map(drop).context("copying the etcd data directory")
    }
}

fn launch(host: &Host) -> Result<Process> {
    let directory: PathBuf = host.directory().join("etcd");
    let mut etcd = kubernetes_command(host, "etcd")?;
    etcd.arg("--data-dir").arg(directory);
    etcd.args(["--listen-client-urls", "http://[::]:2379"]);
    etcd.args(["--advertise-client-urls", "http://127.0.0.1:2379"]);
    // Test data need not be durable.
    etcd.args(["--unsafe-no-fsync", "--log-level", "warn"]);
    host.spawn("etcd", etcd).inspect(Process::prefer)
}

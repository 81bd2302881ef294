//! A system container in a lab host: Debian's essential packages, rpm, containerd, and systemd as PID 1.

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result};
use lab::machine::fetched;
use lab::{Host, Process, eventually, release};

const BOOT: &str = include_str!("boot.sh");

/// systemd gets a cgroup of its own, because the host's has other processes.
const UNSHARE: &str = r#"cd "$1"; mkdir /sys/fs/cgroup/container
echo 0 >/sys/fs/cgroup/container/cgroup.procs
exec unshare --mount --pid --ipc --cgroup --kill-child sh -euc "$2""#;

const PATH: &str = "PATH=/usr/local/bin:/usr/sbin:/usr/bin";

pub(crate) const TIMEOUT: Duration = Duration::from_mins(2);

/// A running container, with the network and the bpffs of its host.
pub(crate) struct Container {
    host: Host,
    init: u32,
    process: Process,
}

impl Container {
    pub(crate) fn boot(host: &Host) -> Result<Self> {
        let mut command = host.command("sh");
        command.args(["-ec", UNSHARE, "container"]).arg(host.directory()).arg(BOOT);
        command.env("IMAGE", fetched("systemd-amd64")?).env("RELEASE", release::directory()?);
        let process = host.spawn("container", command)?;
        let children = format!("/proc/{0}/task/{0}/children", process.pid());
        // Until systemd runs, the root directory is still the machine's.
        let init = eventually(TIMEOUT, "systemd as PID 1", || {
            let init: u32 = fs::read_to_string(&children)?.trim().parse()?;
            let name = fs::read_to_string(format!("/proc/{init}/comm"))?;
            (name.trim() == "systemd").then_some(init).context(name)
        });
        let init = init.with_context(|| process.log())?;
        let container = Self { host: host.clone(), init, process };
        eventually(TIMEOUT, "the end of the boot", || {
            container.shell("systemctl is-system-running")
        })
        .with_context(|| container.log())?;
        Ok(container)
    }

    /// Runs commands in the directory of the release files.
    pub(crate) fn shell(&self, commands: &str) -> Result<String> {
        let (init, commands) = (self.init.to_string(), format!("cd /release\n{commands}"));
        self.host.run(&[
            "nsenter", "-t", &init, "-m", "-p", "-i", "env", "-i", PATH, "sh", "-ec", &commands,
        ])
    }

    /// All paths, except the records of systemd, containerd and the package managers.
    pub(crate) fn files(&self) -> Result<BTreeSet<String>> {
        let all = self.shell(
            "find /etc /run /usr /var -regextype egrep \
             -regex '/(run|var/lib)/(containerd|dpkg|rpm|systemd)|/etc/cni|/(run|var)/log' -prune -o -print",
        )?;
        Ok(all.lines().map(str::to_owned).collect())
    }

    pub(crate) fn log(&self) -> String {
        self.process.log() + &self.shell("journalctl -n 60").unwrap_or_default()
    }
}

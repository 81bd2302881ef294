//! A simulated node with a container runtime and a kubelet. It has its own PID namespace, so a reboot kills all its
//! processes.

use std::fs::{self, File};
use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use lab::{Host, Lab, eventually};

use super::cgroups::Cgroups;

const BOOT: &str = include_str!("boot.sh");
const SYSTEMCTL: &str = include_str!("systemctl.sh");

/// Joins the cgroups in `$JOINED`, then execs its arguments.
const JOIN: &str = r#"for it in $JOINED; do echo 0 >"$it"; done; unset JOINED; exec "$@""#;

/// The boot timeout.
const TIMEOUT: Duration = Duration::from_secs(30);

/// A node that takes over a lab host's bridge port and addresses, in separate namespaces.
#[derive(Debug)]
pub(crate) struct Node {
    host: Host,
    wire: Host,
    /// Storage that persists across reboots.
    disk: PathBuf,
    /// A directory prepended to `PATH`.
    programs: PathBuf,
    pause: String,
    running: Option<Running>,
}

#[derive(Debug)]
struct Running {
    outer: Child,
    init: u32,
    cgroups: Cgroups,
}

impl Node {
    /// Creates a powered-off node. `programs` is added to its `PATH`, and `pause` is the sandbox image.
    pub(super) fn new(lab: &Lab, name: &str, programs: &Path, pause: &str) -> Result<Self> {
        let host = lab.host(name).clone();
        let disk = host.directory().join("disk");
        fs::create_dir_all(&disk)?;
        for (name, text) in [("boot", BOOT), ("systemctl", SYSTEMCTL)] {
            let path = programs.join(name);
            fs::write(&path, text)?;
            fs::set_permissions(&path, fs::Permissions::from_mode(0o755))?;
        }
        Ok(Self {
            host,
            wire: lab.wire().clone(),
            disk,
            programs: programs.to_owned(),
            pause: pause.to_owned(),
            running: None,
        })
    }

    pub(crate) fn name(&self) -> &str {
        self.host.name()
    }

    pub(crate) fn address(&self) -> Ipv4Addr {
        self.host.v4()
    }

    /// The node's number: 1 for n1.
    fn number(&self) -> u8 {
        self.host.v4().octets()[3] - 10
    }

    /// Boots the node and waits for its container runtime.
    pub(crate) fn boot(&mut self) -> Result<()> {
        let cgroups = Cgroups::make(&self.host)?;
        let console = File::options().create(true).append(true).open(self.disk.join("console"))?;
        let mut command = self.joining(&cgroups.first());
        command
            .args(["unshare", "--mount", "--uts", "--ipc", "--net", "--cgroup", "--pid", "--fork"])
            .args(["--kill-child", "--mount-proc", "--propagation", "private"])
            .arg(self.programs.join("boot"))
            .env("NAME", self.name())
            .env("NUMBER", self.number().to_string())
            .env("ADDRESS", self.address().to_string())
            .env("ADDRESS6", self.host.v6().to_string())
            .env("GATEWAY", super::GATEWAY.to_string())
            .env("DISK", &self.disk)
            .env("PROGRAMS", &self.programs)
            .env("PAUSE", &self.pause)
            .env("HIERARCHIES", cgroups.hierarchies())
            .stdin(Stdio::null())
            .stdout(console.try_clone()?)
            .stderr(console);
        let outer = command.spawn().with_context(|| format!("starting {}", self.name()))?;
        let children = format!("/proc/{0}/task/{0}/children", outer.id());
        let init = eventually(TIMEOUT, "a first process", || {
            let children = fs::read_to_string(&children)?;
            Ok(children.trim().parse::<u32>()?)
        })?;
        self.running = Some(Running { outer, init, cgroups });
        self.plug(init)?;
        let up = eventually(TIMEOUT, "its container runtime answers", || {
            self.run(&["ctr", "--timeout", "5s", "version"])
        });
        up.map(drop).with_context(|| {
            let console = fs::read_to_string(self.disk.join("console")).unwrap_or_default();
            format!("{}; its console:\n{console}", self.name())
        })
    }

    /// Creates a new veth, since the old one was destroyed with the node's network namespace.
    fn plug(&self, init: u32) -> Result<()> {
        let (name, mac) = (self.name(), self.host.mac());
        self.wire.shell(&format!(
            "ip link del {name} 2>/dev/null || true
             ip link add {name} type veth peer name eth0 address {mac} netns {init}
             ip link set {name} master br0 up"
        ))?;
        Ok(())
    }

    /// Simulates a power failure.
    pub(crate) fn halt(&mut self) -> Result<()> {
        let Some(mut running) = self.running.take() else { return Ok(()) };
        // Killing PID 1 kills the whole PID namespace.
        running.outer.kill()?;
        running.outer.wait()?;
        let gone = || match Path::new(&format!("/proc/{}", running.init)).exists() {
            true => bail!("PID 1 is still running"),
            false => Ok(()),
        };
        eventually(TIMEOUT, &format!("{} is off", self.name()), gone)?;
        running.cgroups.remove()
    }

    pub(crate) fn is_up(&self) -> bool {
        self.running.is_some()
    }

    /// Runs a program on the node and returns its standard output.
    pub(crate) fn run(&self, line: &[&str]) -> Result<String> {
        let mut command = self.command()?;
        let output = command.args(line).stdin(Stdio::null()).output()?;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        if !output.status.success() {
            bail!(
                "`{}` on {} ended with {}: {}{}",
                line.join(" "),
                self.name(),
                output.status,
                text(&output.stderr),
                text(&output.stdout)
            );
        }
        Ok(text(&output.stdout))
    }

    /// Runs a Bash script on the node.
    pub(crate) fn shell(&self, lines: &str) -> Result<String> {
        self.run(&["/bin/bash", "-euo", "pipefail", "-c", lines])
    }

    /// The path of a node's file as seen from outside.
    pub(crate) fn file(&self, path: &str) -> PathBuf {
        self.disk.join(path.trim_start_matches('/'))
    }

    /// A command that runs its further arguments on the node.
    fn command(&self) -> Result<Command> {
        let running = self.running.as_ref();
        let running = running.with_context(|| format!("{} is switched off", self.name()))?;
        let mut command = self.joining(&running.cgroups.later());
        let path = std::env::var("PATH").unwrap_or_default();
        command
            .args(["nsenter", "-t", &running.init.to_string(), "-m", "-u", "-i", "-n", "-p", "-C"])
            .arg("env")
            .arg(format!("PATH={}:{path}:/usr/sbin:/sbin", self.programs.display()))
            .arg("HOME=/root")
            .arg("KUBECONFIG=/etc/kubernetes/admin.conf");
        Ok(command)
    }

    fn joining(&self, groups: &[PathBuf]) -> Command {
        let groups = groups.iter().map(|path| path.display().to_string());
        let mut command = Command::new("/bin/sh");
        command.args(["-c", JOIN, self.name()]);
        command.env("JOINED", groups.collect::<Vec<_>>().join(" "));
        command
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        // The lab's reaper kills any remaining processes.
        let _ = self.halt();
    }
}

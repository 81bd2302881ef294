//! Runs Debian's ufw, firewalld and fail2ban on a host, in a root directory with its own `/etc`, `/run` and D-Bus.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result};

use crate::host::Host;
use crate::process::Process;
use crate::wait::eventually;

/// The directory of the unpacked packages.
const VARIABLE: &str = "KUBE_VIP_FIREWALLS";

/// Only the host's mount namespace has it.
const ROOT: &str = "/run/firewalls/root";

const TIMEOUT: Duration = Duration::from_secs(90);

/// What the packages' installation scripts would do.
const INSTALL: &str = "
    echo root:x:0:0::/:/bin/sh >/etc/passwd
    echo root:x:0: >/etc/group
    for program in iptables ip6tables ebtables; do
        for suffix in '' -restore -save; do
            ln -s xtables-nft-multi /usr/sbin/$program$suffix
        done
    done
    cp /usr/share/ufw/ufw.conf /usr/share/ufw/iptables/*.rules /etc/ufw";

const BUS: &str = r#"<busconfig>
  <listen>unix:path=/run/dbus/system_bus_socket</listen>
  <policy context="default">
    <allow own="*"/>
    <allow send_destination="*"/>
    <allow receive_sender="*"/>
  </policy>
</busconfig>"#;

/// The programs on one host. Dropping this kills the daemons, and leaves their rules.
#[derive(Debug)]
pub struct FirewallTools {
    host: Host,
    daemons: Vec<Process>,
}

impl FirewallTools {
    pub fn install(host: &Host) -> Result<Self> {
        let packages = std::env::var(VARIABLE)
            .with_context(|| format!("{VARIABLE} is not set; run this test with `cargo xtask`"))?;

        host.shell(&format!(
            "mkdir -p {ROOT} {ROOT}.upper {ROOT}.work
             mount -t overlay -o 'lowerdir={packages},upperdir={ROOT}.upper,workdir={ROOT}.work' overlay {ROOT}
             cd {ROOT}
             mkdir -p dev proc run/dbus run/fail2ban tmp var/log
             ln -s ../run var/run
             mount -t proc proc proc
             mknod dev/null c 1 3
             mknod dev/urandom c 1 9"
        ))?;

        let tools = Self { host: host.clone(), daemons: Vec::new() };
        tools.shell(INSTALL)?;
        Ok(tools)
    }

    /// Runs commands such as `ufw` and `firewall-cmd`.
    pub fn shell(&self, script: &str) -> Result<String> {
        // The packages have no bytecode, and compiling it for each command is slow.
        let script = format!("unset PYTHONDONTWRITEBYTECODE\n{script}");
        self.host.run(&["chroot", ROOT, "/bin/sh", "-ec", &script])
    }

    pub fn write(&self, path: &str, text: &str) -> Result<()> {
        fs::write(format!("/proc/{}/root{ROOT}{path}", self.host.holder()), text)
            .with_context(|| format!("writing {path} of {}", self.host.name()))
    }

    pub fn start_firewalld(&mut self) -> Result<()> {
        self.write("/etc/dbus-1/lab.conf", BUS)?;
        let arguments = ["--nofork", "--config-file=/etc/dbus-1/lab.conf"];
        self.start("dbus-daemon", &arguments, "test -S /run/dbus/system_bus_socket")?;

        self.start("firewalld", &["--nofork", "--log-target=console"], "firewall-cmd --state")
    }

    /// `jails` replaces Debian's jail for sshd.
    pub fn start_fail2ban(&mut self, jails: &str) -> Result<()> {
        self.write("/etc/fail2ban/jail.d/defaults-debian.conf", jails)?;
        let arguments = ["-f", "--logtarget=stderr", "start"];
        self.start("fail2ban-server", &arguments, "fail2ban-client ping")
    }

    fn start(&mut self, program: &str, arguments: &[&str], ready_check: &str) -> Result<()> {
        let mut command = self.host.command("chroot");
        command.args([ROOT, program]).args(arguments);
        let daemon = self.host.spawn(program, command)?;

        eventually(TIMEOUT, program, || self.shell(ready_check))
            .with_context(|| format!("starting {program}: {}{}", daemon.output(), daemon.log()))?;
        self.daemons.push(daemon);
        Ok(())
    }
}

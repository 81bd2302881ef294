//! A virtual machine in the place of a lab host, driven through a shell on its console.
//!
//! Clients, backends and the test stay outside, so only the agent is compiled for the guest's architecture.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::{Child, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::{Machine, PROGRAM};
use crate::{Host, Lab};

const INIT: &str = include_str!("guest.sh");

/// The timeout for each line of console output.
const TIMEOUT: Duration = Duration::from_mins(5);

/// A running machine.
#[derive(Debug)]
pub struct Guest {
    qemu: Child,
    console: Receiver<String>,
}

impl Guest {
    /// Boots `machine` with a static `busybox`, and gives it the name, bridge port and addresses of `host`.
    pub fn boot(machine: Machine, busybox: &Path, lab: &Lab, host: &Host) -> Result<Self> {
        // Without the virtio header there are no offloads, which would rule out native XDP.
        Self::boot_with_tap(machine, busybox, lab, host, "vnet_hdr=off")
    }

    /// Like [`Self::boot`], with these options of qemu's tap device.
    pub fn boot_with_tap(
        mut machine: Machine,
        busybox: &Path,
        lab: &Lab,
        host: &Host,
        options: &str,
    ) -> Result<Self> {
        let (name, mac, v4, v6) = (host.name(), host.mac(), host.v4(), host.v6());
        lab.wire().shell(&format!(
            "ip link del {name}; ip tuntap add {name} mode tap; ip link set {name} master br0 up"
        ))?;
        let shell = fs::read(busybox).with_context(|| busybox.display().to_string())?;
        machine.file("/bin/busybox", &shell);
        machine.file(PROGRAM, INIT.as_bytes());
        let tap = format!("tap,id=lab,ifname={name},script=no,downscript=no,{options}");
        let card = format!("virtio-net-pci,netdev=lab,mac={mac},romfile=");
        machine.hardware(&["-netdev", &tap, "-device", &card]);

        let mut command = machine.qemu(lab.wire().command("nice"), host.directory(), &[])?;
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut qemu = command.spawn().context("starting a virtual machine (nice, qemu)")?;
        let output = BufReader::new(qemu.stdout.take().context("no console")?);
        let (sender, console) = mpsc::channel();
        std::thread::spawn(move || {
            let mut lines = output.split(b'\n').map_while(Result::ok);
            lines.try_for_each(|line| sender.send(String::from_utf8_lossy(&line).replace('\r', "")))
        });
        let guest = Self { qemu, console };
        println!("{}", guest.answer().context("booting").context(crate::build::SETUP_FAILED)?);
        guest.shell(&format!(
            "hostname {name}; sysctl -w net.ipv6.conf.eth0.accept_dad=0; ip link set lo up; \
             ip link set eth0 up; ip addr add {v4}/24 dev eth0; ip addr add {v6}/64 dev eth0"
        ))?;
        Ok(guest)
    }

    /// Runs one line of shell and returns its trimmed output; an error when it fails.
    pub fn shell(&self, line: &str) -> Result<String> {
        ensure!(!line.contains('\n'), "more than one line: {line}");
        writeln!(self.qemu.stdin.as_ref().context("no console")?, "{line}")?;
        self.answer().with_context(|| format!("`{line}` in the guest"))
    }

    fn answer(&self) -> Result<String> {
        let mut output = String::new();
        loop {
            let line = self.console.recv_timeout(TIMEOUT);
            let line = line.with_context(|| format!("the console is silent after:\n{output}"))?;
            if let Some(status) = line.strip_prefix("guest-status ") {
                ensure!(status == "0", "exit status {status}: {output}");
                return Ok(output.trim().to_owned());
            }
            output = output + &line + "\n";
        }
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        let _ = self.qemu.kill();
        let _ = self.qemu.wait();
    }
}

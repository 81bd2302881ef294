//! The duties of PID 1 in a test VM.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use nix::mount::{MsFlags, mount};
use nix::sys::wait::{WaitStatus, wait};

use super::{MACHINE, MODULES};
use crate::sys;

/// Whether this process runs in a test VM.
pub fn is_here() -> bool {
    Path::new(MODULES).join("order").exists()
}

/// Mounts the standard file systems and loads the kernel modules.
pub fn first_process() -> Result<()> {
    let is_first = std::process::id() == 1 && is_here();
    ensure!(is_first, "this is for the first process of a virtual machine");
    for (kind, at) in [
        ("proc", "/proc"),
        ("sysfs", "/sys"),
        ("devtmpfs", "/dev"),
        ("tmpfs", "/run"),
        ("bpf", "/sys/fs/bpf"),
        ("cgroup2", "/sys/fs/cgroup"),
    ] {
        let nothing = None::<&str>;
        mount(Some(kind), at, Some(kind), MsFlags::empty(), nothing)
            .with_context(|| format!("mounting {at}"))?;
    }
    let order = fs::read_to_string(Path::new(MODULES).join("order")).context("the modules")?;
    for path in order.lines() {
        let file = File::open(path).with_context(|| path.to_owned())?;
        sys::insert_module(&file).with_context(|| format!("loading {path}"))?;
    }
    Ok(())
}

/// Runs a command to completion while reaping orphans. Returns whether it succeeded.
pub fn run_to_end(command: &mut Command) -> Result<bool> {
    let child = command.spawn().with_context(|| format!("starting {command:?}"))?;
    loop {
        let status = wait().context("waiting for a process")?;
        if status.pid().is_some_and(|pid| pid.as_raw() as u32 == child.id()) {
            return Ok(matches!(status, WaitStatus::Exited(_, 0)));
        }
    }
}

/// Powers off the VM. Panics outside a test VM.
pub fn end() -> ! {
    let line = fs::read_to_string("/proc/cmdline").unwrap_or_default();
    assert!(line.split_whitespace().any(|word| word == MACHINE), "not in a test VM");
    // `b` resets immediately (Linux Documentation/admin-guide/sysrq.rst). Console output has been sent by then.
    let result = fs::write("/proc/sysrq-trigger", "b");
    panic!("failed to power off: {result:?}")
}

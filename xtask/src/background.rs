//! Runs commands in the background at a given priority, to use the CPU time that lab tests leave idle.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};

use anyhow::{Context, Result};

use crate::{child, paths};

/// The nice value for the lowest priority.
pub(crate) const LOWEST: i8 = 19;

pub(crate) struct Background {
    child: Child,
    log: PathBuf,
}

impl Background {
    /// Runs `command` in its directory and with its variables; its output goes to `target/xtask/NAME.log`.
    pub(crate) fn start(name: &str, command: &Command, nice: i8) -> Result<Self> {
        let log = paths::target().join(format!("xtask/{name}.log"));
        let file = File::create(&log).with_context(|| format!("writing {}", log.display()))?;
        let mut wrapped = child::with_priority(command, nice);
        wrapped.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file);
        Ok(Self { child: wrapped.spawn().with_context(|| format!("starting {name}"))?, log })
    }

    /// Waits for the command and returns its exit status and output.
    pub(crate) fn finish(mut self) -> Result<(ExitStatus, String)> {
        let waiting = || format!("waiting for the writer of {}", self.log.display());
        let status = self.child.wait().with_context(waiting)?;
        Ok((status, String::from_utf8_lossy(&fs::read(&self.log)?).into_owned()))
    }
}

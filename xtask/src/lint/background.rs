//! The linter beside the lab's tests, on the processor time that they leave.

use std::env;
use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result};
use clap::ValueEnum as _;

use crate::paths;
use crate::progress::Step;
use crate::setup::{self, Need};
use crate::toolchain::ToolchainArgs;

/// With autogroups a nice value counts only within a session (`sched(7)`), so the session gets one too.
const LOWEST_PRIORITY: &str =
    r#"{ echo 19 >/proc/self/autogroup; } 2>/dev/null; exec nice -n 19 "$@""#;

/// A run of `cargo xtask lint`.
pub(crate) struct Background {
    child: Child,
    log: PathBuf,
}

impl Background {
    pub(crate) fn start(toolchain: ToolchainArgs) -> Result<Self> {
        setup::ensure(&[Need::Toolchain, Need::BpfClippy], toolchain)?;
        let log = paths::target().join("xtask/lint.log");
        let file = File::create(&log).with_context(|| format!("writing {}", log.display()))?;
        let mut lint = Command::new("setsid");
        lint.args(["--wait", "sh", "-c", LOWEST_PRIORITY, "sh"])
            .arg(env::args_os().next().context("this program has no name")?)
            .arg("lint");
        if let Some(kind) = toolchain.toolchain.and_then(|kind| kind.to_possible_value()) {
            lint.args(["--toolchain", kind.get_name()]);
        }
        lint.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file);
        Ok(Self { child: lint.spawn().context("starting the linter with setsid")?, log })
    }

    /// Shows the linter's output, and says whether all checks passed.
    pub(crate) fn finish(mut self) -> Result<bool> {
        let step = Step::start("linting", "it has run beside the tests; its output follows");
        let passed = self.child.wait().context("waiting for the linter")?.success();
        eprint!("{}", String::from_utf8_lossy(&fs::read(&self.log)?));
        step.done(if passed { "ok" } else { "FAILED" });
        Ok(passed)
    }
}

//! Checks of expected startup failures.

use anyhow::{Context, Result, ensure};

use crate::agent::{Launch, TIMEOUT, program, write_private};
use crate::host::Host;

/// The result of a failed start.
#[derive(Clone, Debug)]
pub struct Refusal {
    pub code: Option<i32>,
    /// Standard error.
    pub said: String,
}

impl Refusal {
    /// Expects `kube-vip start` to reject this configuration file.
    pub fn of_file(host: &Host, content: &str) -> Result<Self> {
        let path = host.directory().join("wrong.yaml");
        write_private(&path, content)?;
        let path = path.to_str().context("the lab's directory is not UTF-8")?;
        Self::of(host, &["start", "-c", path], &Launch::default())
    }

    /// Runs the binary and waits for it to exit. Fails if it keeps running.
    pub fn of(host: &Host, arguments: &[&str], launch: &Launch) -> Result<Self> {
        let mut command = launch.command(host, &program()?);
        command.args(arguments);
        let log = host.directory().join("refused.err");
        if log.exists() {
            std::fs::remove_file(&log).context("removing an old log")?;
        }
        let mut process = host.spawn("refused", command)?;
        let status = process.wait(TIMEOUT)?;
        let status =
            status.with_context(|| format!("{arguments:?} was accepted:\n{}", process.log()))?;
        Ok(Self { code: status.code(), said: process.log() })
    }

    /// Checks for exit code 1 and a one-line error that contains all of `named`.
    pub fn expect(&self, named: &[&str]) -> Result<()> {
        let Self { code, said: output } = self;
        ensure!(*code == Some(1), "exit code {code:?}; {output}");
        ensure!(
            output.starts_with("error: ") && output.ends_with('\n'),
            "no error message: {output:?}"
        );
        ensure!(output.lines().count() == 1, "more than one line: {output}");
        for name in named {
            ensure!(output.contains(name), "{name:?} is not named: {output}");
        }
        let causes: Vec<&str> = output.trim_end().split(": ").collect();
        let twice = causes.iter().find(|cause| causes.iter().filter(|it| it == cause).count() > 1);
        ensure!(twice.is_none(), "{twice:?} appears twice: {output}");
        Ok(())
    }
}

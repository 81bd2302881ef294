//! A process running in a host.

use std::fs;
use std::path::PathBuf;
use std::process::{Child, ChildStdin, ExitStatus};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use nix::sys::signal::{Signal, kill};
use nix::time::clock_getcpuclockid;
use nix::unistd::Pid;

/// A process started in a host; killed when dropped.
#[derive(Debug)]
pub struct Process {
    name: String,
    child: Child,
    out: PathBuf,
    err: PathBuf,
}

impl Process {
    pub(crate) fn new(name: String, child: Child, out: PathBuf, err: PathBuf) -> Self {
        Self { name, child, out, err }
    }

    /// Its process number, as seen from everywhere (hosts share the process table).
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Its standard input, once, where it was started with one.
    pub(crate) fn input(&mut self) -> Option<ChildStdin> {
        self.child.stdin.take()
    }

    /// Gives it more processor time than to those that are only starting: outside the lab a host shares its processors
    /// with no other. Kernels without autogroups (`sched(7)`) share by `nice` alone, which is left as it is.
    pub(crate) fn prefer(&self) {
        let _ = fs::write(format!("/proc/{}/autogroup", self.pid()), "-10");
    }

    /// Sends a signal to this process and to no other.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        kill(Pid::from_raw(self.child.id() as i32), signal)
            .with_context(|| format!("sending {signal} to {}", self.name))
    }

    /// Stops it where it stands (SIGSTOP): it holds what it has and does nothing.
    pub fn freeze(&self) -> Result<()> {
        self.signal(Signal::SIGSTOP)
    }

    /// Lets it go on after `freeze`.
    pub fn thaw(&self) -> Result<()> {
        self.signal(Signal::SIGCONT)
    }

    /// Kills it without warning (SIGKILL).
    pub fn kill(&mut self) -> Result<()> {
        if self.ended()?.is_none() {
            self.signal(Signal::SIGKILL)?;
            self.child.wait().with_context(|| format!("waiting for {}", self.name))?;
        }
        Ok(())
    }

    /// Asks it to end (SIGTERM) and waits; an error when it has not ended after `patience`.
    pub fn terminate(&mut self, patience: Duration) -> Result<ExitStatus> {
        if let Some(status) = self.ended()? {
            return Ok(status);
        }
        self.signal(Signal::SIGTERM)?;
        let status = self.wait(patience)?;
        status.with_context(|| {
            format!(
                "{} did not end within {patience:?} of SIGTERM; it said:\n{}",
                self.name,
                self.log()
            )
        })
    }

    /// Waits for its end; nothing when it is still running after `patience`.
    pub fn wait(&mut self, patience: Duration) -> Result<Option<ExitStatus>> {
        let deadline = Instant::now() + patience;
        loop {
            if let Some(status) = self.ended()? {
                return Ok(Some(status));
            }
            if Instant::now() >= deadline {
                return Ok(None);
            }
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// How it ended, if it has.
    pub fn ended(&mut self) -> Result<Option<ExitStatus>> {
        self.child.try_wait().with_context(|| format!("asking after {}", self.name))
    }

    /// An error with its log when it has ended.
    pub fn expect_running(&mut self) -> Result<()> {
        if let Some(status) = self.ended()? {
            bail!("{} has ended with {status}; it said:\n{}", self.name, self.log());
        }
        Ok(())
    }

    /// What it wrote to standard error so far.
    pub fn log(&self) -> String {
        fs::read(&self.err)
            .map(|text| String::from_utf8_lossy(&text).into_owned())
            .unwrap_or_default()
    }

    /// What it wrote to standard output so far.
    pub fn output(&self) -> String {
        fs::read(&self.out)
            .map(|text| String::from_utf8_lossy(&text).into_owned())
            .unwrap_or_default()
    }

    /// The processor time of all its threads so far, in the kernel too.
    pub fn cpu_time(&self) -> Result<Duration> {
        let pid = Pid::from_raw(self.pid().cast_signed());
        Ok(clock_getcpuclockid(pid)?.now()?.into())
    }

    /// Resident memory in bytes, from /proc.
    pub fn resident(&self) -> Result<u64> {
        self.memory("VmRSS:")
    }

    /// The same without the program's code, which an agent gives back after its start and then reads again: the measure
    /// of growth.
    pub fn anonymous(&self) -> Result<u64> {
        self.memory("RssAnon:")
    }

    /// The most that has ever been resident, in bytes.
    pub fn peak(&self) -> Result<u64> {
        self.memory("VmHWM:")
    }

    fn memory(&self, field: &str) -> Result<u64> {
        let path = format!("/proc/{}/status", self.pid());
        let status = fs::read_to_string(&path).with_context(|| format!("reading {path}"))?;
        let line = status.lines().find_map(|line| line.strip_prefix(field));
        let kilobytes =
            line.and_then(|rest| rest.trim().trim_end_matches(" kB").parse::<u64>().ok());
        Ok(kilobytes.with_context(|| format!("no {field} in {path}"))? * 1024)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // A std Child remembers that it was waited for, so this never hits a reused number.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

//! Lease candidates: the agent's elector and client-go's. Each records when it considered itself the holder, on the
//! clock that all lab hosts share.

use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::path::PathBuf;
use std::process::{ChildStdin, Stdio};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result};
use kube_vip_kubernetes::lease::{LeaseName, Settings, Standing, Term, Timing, stand};
use kube_vip_kubernetes::{Elector, Fence};
use serde_json::Value;

use crate::apiserver::{access, client, kubernetes_program};
use crate::build::VIPS;
use crate::host::Host;
use crate::intervals::Interval;
use crate::net::NetRuntime;
use crate::process::Process;

/// Election settings for both kinds of candidate.
#[derive(Clone, Debug)]
pub struct ElectionSettings {
    pub kubeconfig: PathBuf,
    pub lease: LeaseName,
    pub timing: Timing,
}

/// The agent's elector, with a fence that records terms instead of writing to the kernel.
#[derive(Debug)]
pub struct Contender {
    elector: Option<Elector>,
    record: Arc<Record>,
    contest: ElectionSettings,
    runtime: NetRuntime,
}

#[derive(Debug)]
struct Record {
    host: String,
    intervals: Mutex<Vec<Interval>>,
}

impl Contender {
    pub fn start(host: &Host, contest: &ElectionSettings) -> Result<Self> {
        let record = Record { host: host.name().to_owned(), intervals: Mutex::default() };
        let mut contender = Self {
            elector: None,
            record: Arc::new(record),
            contest: contest.clone(),
            runtime: NetRuntime::start(Some(host))?,
        };
        contender.restart()?;
        Ok(contender)
    }

    /// Simulates a crash and restart.
    pub fn restart(&mut self) -> Result<()> {
        self.elector = None;
        let record = Arc::clone(&self.record);
        // A new agent withdraws its predecessor's term.
        record.withdraw()?;
        let ElectionSettings { kubeconfig, lease, timing } = self.contest.clone();
        let name = record.host.clone();
        let annotations = BTreeMap::new();
        let server = access(&kubeconfig);
        let settings = Settings {
            server,
            lease,
            name,
            annotations,
            timing,
            fenced: true,
            many: None,
            number: None,
            service: None,
        };
        self.elector = Some(self.runtime.run(async move {
            Ok(stand(client(&kubeconfig, &timing).await?, settings, record))
        })?);
        Ok(())
    }

    /// Simulates a crash: the current term runs until its deadline.
    pub fn kill(&mut self) {
        self.elector = None;
    }

    /// An ineligible candidate releases the Lease.
    pub fn set_eligible(&self, fit: bool) {
        self.elector.iter().for_each(|elector| elector.set_eligible(fit));
    }

    /// The host's name.
    pub fn name(&self) -> &str {
        &self.record.host
    }

    /// The election state, or `None` after `kill`.
    pub fn standing(&self) -> Option<Standing> {
        self.elector.as_ref().map(|elector| elector.standing().borrow().clone())
    }

    /// The intervals during which this candidate held the Lease.
    pub fn intervals(&self) -> Vec<Interval> {
        self.record.lock().clone()
    }
}

impl Record {
    fn lock(&self) -> MutexGuard<'_, Vec<Interval>> {
        self.intervals.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Fence for Record {
    fn now(&self) -> Duration {
        Duration::from_nanos(now())
    }

    fn offer(&self, term: Term) -> io::Result<()> {
        let until = term.until.as_nanos() as u64;
        hold(&mut self.lock(), &self.host, term.epoch, now(), until);
        Ok(())
    }

    fn withdraw(&self) -> io::Result<()> {
        end(&mut self.lock(), now());
        Ok(())
    }
}

/// client-go's elector, a process in a host.
#[derive(Debug)]
pub struct ClientGo {
    host: Host,
    contest: ElectionSettings,
    process: Process,
    orders: ChildStdin,
}

impl ClientGo {
    pub fn start(host: &Host, contest: &ElectionSettings) -> Result<Self> {
        let (process, orders) = launch(host, contest)?;
        Ok(Self { host: host.clone(), contest: contest.clone(), process, orders })
    }

    /// Releases the Lease and campaigns again.
    pub fn release(&mut self) -> Result<()> {
        self.orders.write_all(b"release\n").context("failed to write to the client-go candidate")
    }

    /// Kills the process, leaving its Lease to expire.
    pub fn kill(&mut self) -> Result<()> {
        self.process.kill()
    }

    pub fn restart(&mut self) -> Result<()> {
        self.process.kill()?;
        (self.process, self.orders) = launch(&self.host, &self.contest)?;
        Ok(())
    }

    /// The intervals during which this candidate held the Lease. Each successful write is valid for one lease
    /// duration from when it was sent.
    pub fn intervals(&self) -> Result<Vec<Interval>> {
        let mut intervals = Vec::new();
        let lease = self.contest.timing.lease.as_nanos() as u64;
        for line in self.process.output().lines() {
            let event: Value = serde_json::from_str(line).with_context(|| line.to_owned())?;
            let number = |name: &str| event[name].as_u64().with_context(|| line.to_owned());
            let at = number("at")?;
            if event["event"] == "held" {
                let (sent, epoch) = (number("sent")?, number("transitions")?);
                hold(&mut intervals, self.host.name(), epoch, at, sent + lease);
            } else {
                end(&mut intervals, at);
            }
        }
        Ok(intervals)
    }
}

fn launch(host: &Host, contest: &ElectionSettings) -> Result<(Process, ChildStdin)> {
    let ElectionSettings { kubeconfig, lease, timing } = contest;
    let mut command = host.command(kubernetes_program("candidate")?);
    command.arg("-kubeconfig").arg(kubeconfig).args(["-name", host.name()]);
    command.args(["-namespace", &lease.namespace, "-lease", &lease.name]);
    for (flag, length) in [
        ("-lease-duration", timing.lease),
        ("-renew-deadline", timing.renew),
        ("-retry-period", timing.retry),
    ] {
        command.args([flag, &format!("{}ms", length.as_millis())]);
    }
    command.stdin(Stdio::piped());
    let mut process = host.spawn("client-go", command)?;
    let orders = process.input().context("no standard input")?;
    Ok((process, orders))
}

fn hold(intervals: &mut Vec<Interval>, host: &str, epoch: u64, now: u64, until: u64) {
    match intervals.last_mut().filter(|last| last.epoch == epoch && last.until >= now) {
        Some(last) => last.until = until,
        None if until > now => {
            let (host, vip) = (host.to_owned(), VIPS[0]);
            intervals.push(Interval { host, vip, epoch, since: now, until });
        }
        None => {}
    }
}

fn end(intervals: &mut [Interval], now: u64) {
    if let Some(last) = intervals.last_mut() {
        last.until = last.until.min(now);
    }
}

/// Nanoseconds since boot.
fn now() -> u64 {
    let now = nix::time::clock_gettime(nix::time::ClockId::CLOCK_BOOTTIME);
    now.map(Duration::from).unwrap_or_default().as_nanos() as u64
}

//! Burst results and assertions on them.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use tokio::time::error::Elapsed;

use crate::connection::{BackendReply, Connection};

/// The result of a burst of connections or datagrams.
#[derive(Debug, Default)]
pub struct Report {
    /// How many were answered by each host.
    pub by_host: BTreeMap<String, usize>,
    /// How many times servers saw each client address.
    pub by_client: BTreeMap<IpAddr, usize>,
    pub failures: Vec<Failure>,
    /// The connections kept open by `Burst::hold`.
    pub held: Vec<(BackendReply, Connection)>,
    pub elapsed: Duration,
    connects: Vec<Duration>,
    wholes: Vec<Duration>,
}

impl Report {
    pub(crate) fn answered(&mut self, who: &BackendReply, connect: Duration, whole: Duration) {
        *self.by_host.entry(who.host.clone()).or_default() += 1;
        *self.by_client.entry(who.client.ip()).or_default() += 1;
        self.connects.push(connect);
        self.wholes.push(whole);
    }

    pub(crate) fn finish(&mut self, elapsed: Duration) {
        self.elapsed = elapsed;
        self.connects.sort_unstable();
        self.wholes.sort_unstable();
    }

    /// Ends the open connections a few at a time. Together their FINs overrun the queue of a link
    /// (`VETH_RING_SIZE` in drivers/net/veth.c: 256 packets), and a datagram among them is not sent again.
    pub fn hang_up(mut self) {
        while !self.held.is_empty() {
            self.held.truncate(self.held.len().saturating_sub(50));
            thread::sleep(Duration::from_millis(2));
        }
    }

    pub fn answers(&self) -> usize {
        self.wholes.len()
    }

    /// The connect latency at quantile `share`.
    pub fn connect_time(&self, share: f64) -> Duration {
        percentile(&self.connects, share)
    }

    /// The latency from first packet to reply at quantile `share`.
    pub fn answer_time(&self, share: f64) -> Duration {
        percentile(&self.wholes, share)
    }

    /// Checks that all `count` requests were answered.
    pub fn expect_all(&self, count: usize) -> Result<()> {
        if self.failures.is_empty() && self.answers() == count {
            return Ok(());
        }
        let mut reasons = BTreeMap::<_, usize>::new();
        for failure in &self.failures {
            *reasons.entry((failure.stage, failure.reason.as_str())).or_default() += 1;
        }
        let untried = count - self.answers() - self.failures.len();
        bail!(
            "{} of {count} failed: {reasons:?}, {untried} not tried; {self}",
            self.failures.len()
        );
    }

    /// Checks that exactly these hosts answered, each within `tolerance` of an equal share.
    pub fn expect_even(&self, hosts: &[&str], tolerance: f64) -> Result<()> {
        let names = self.by_host.keys().map(String::as_str).collect::<Vec<_>>();
        ensure!(names == hosts, "{hosts:?} should have answered, {names:?} did; {self}");
        let share = self.answers() as f64 / hosts.len() as f64;
        for (host, &count) in &self.by_host {
            let off = (count as f64 / share - 1.0).abs();
            ensure!(off <= tolerance, "{host} is {:.1}% off its share; {self}", off * 100.0);
        }
        Ok(())
    }

    /// Checks that `client` is the only source address that the servers saw.
    pub fn expect_client(&self, client: impl Into<IpAddr>) -> Result<()> {
        let client = client.into();
        let only = self.by_client.len() == 1 && self.by_client.contains_key(&client);
        ensure!(only, "servers should have seen {client} only, they saw {:?}", self.by_client);
        Ok(())
    }
}

impl fmt::Display for Report {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            out,
            "{} answers in {:.2?} by {:?}, connect p50 {:.2?} p99 {:.2?} max {:.2?}, {} failures",
            self.answers(),
            self.elapsed,
            self.by_host,
            self.connect_time(0.5),
            self.connect_time(0.99),
            self.connect_time(1.0),
            self.failures.len(),
        )
    }
}

fn percentile(sorted: &[Duration], share: f64) -> Duration {
    let last = sorted.len().saturating_sub(1);
    sorted.get((last as f64 * share).round() as usize).copied().unwrap_or_default()
}

/// One connection or datagram that failed.
#[derive(Clone, Debug, Default)]
pub struct Failure {
    /// `connect`, `request` or `answer`.
    pub stage: &'static str,
    /// The OS error or a timeout message.
    pub reason: String,
    pub source: Option<SocketAddr>,
    /// The start time, relative to the start of the burst.
    pub at: Duration,
}

impl Failure {
    pub(crate) fn settle<T>(
        mut self,
        result: Result<Result<T>, Elapsed>,
        timeout: Duration,
    ) -> Result<T, Self> {
        self.reason = match result {
            Ok(Ok(done)) => return Ok(done),
            Ok(Err(error)) => format!("{error:#}"),
            Err(_) => format!("nothing within {timeout:?}"),
        };
        Err(self)
    }
}

/// Live reply counts of a running burst.
#[derive(Debug, Default)]
pub struct Progress(Mutex<BTreeMap<String, usize>>);

impl Progress {
    pub(crate) fn count(&self, host: Option<&str>) {
        let mut counts = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        *counts.entry(host.unwrap_or("failed").to_owned()).or_default() += 1;
    }

    /// Answers by host so far; those that failed are under `failed`.
    pub fn so_far(&self) -> BTreeMap<String, usize> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

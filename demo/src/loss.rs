//! Failover scenarios: the VIP's owner is unplugged, then the next owner's agent hangs.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use lab::{
    Agent, Connection, Lab, OwnerPoller, OwnerProbe, VIPS, eventually, expect_one_answer, outage,
};

use crate::paint::Paint;
use crate::story::PLAIN;

/// The timeline's range around the failure, and its width.
const BEFORE: Duration = Duration::from_millis(200);
const AFTER: Duration = Duration::from_millis(800);
const COLUMNS: u32 = 50;

/// Bytes per repeated download.
const TRANSFER: u64 = 500_000;
const TIMEOUT: Duration = Duration::from_secs(10);

/// The owner's cable is pulled, while a transfer through another host goes on.
pub(crate) fn lose_owner(paint: &Paint, lab: &Lab) -> Result<()> {
    let vip = VIPS[0];
    let owner = lab.owner_of(vip)?;
    paint.title(&format!("Unplugging {owner}, the owner of {vip}"));
    let (connection, through) = connected_elsewhere(lab, vip, &owner)?;
    let transfer = Transfer::start(connection);
    let next = shown(paint, lab, vip, &owner, AFTER, || lab.unplug(&owner))?;
    // Let the new owner's gratuitous ARP reach the client.
    thread::sleep(Duration::from_millis(300));
    let (megabytes, pause) = transfer.finish()?;
    paint.line(&format!(
        "a download from {through} {}: {megabytes} MB verified, longest stall {} ms",
        paint.good("survived"),
        pause.as_millis(),
    ));
    paint.line(&format!("{owner} is plugged in again; {next} keeps the address"));
    lab.plug_in(&owner)
}

/// Freezes the owner's agent with SIGSTOP, then resumes it.
pub(crate) fn freeze_owner(paint: &Paint, lab: &Lab, agents: &mut [Agent]) -> Result<()> {
    let vip = VIPS[0];
    // Wait for three voters, so that a majority remains when one is frozen.
    for agent in agents.iter_mut() {
        agent.wait_until("all hosts vote", |status| {
            let hosts = status["quorum"]["hosts"].as_array().cloned().unwrap_or_default();
            let voting =
                hosts.iter().filter(|it| it["role"] == "voter" || it["role"] == "leader").count();
            status["quorum"]["trouble"].is_null() && voting == 3
        })?;
    }
    let owner = lab.owner_of(vip)?;
    let agent = agents.iter_mut().find(|agent| agent.host().name() == owner);
    let agent = agent.with_context(|| format!("no agent on {owner}"))?;
    paint.title(&format!("Freezing the agent on {owner} (SIGSTOP); its host stays up"));
    let next = shown(paint, lab, vip, &owner, AFTER, || agent.process().freeze())?;
    paint.line("the old owner is fenced: eBPF checks the lease deadline before each ARP reply");
    agent.process().thaw()?;
    agent.wait_until("the resumed agent releases the VIP", |status| {
        let vips = status["vips"].as_array().into_iter().flatten();
        vips.into_iter().all(|it| it["address"] != vip.to_string() || it["owned"] == false)
    })?;
    let now = lab.owner_of(vip)?;
    ensure!(now == next, "{now} owns {vip} after {owner} was thawed");
    paint.line(&format!("{owner} resumed (SIGCONT): {}", paint.good("still exactly one owner")));
    Ok(())
}

/// Injects the failure `happen`, draws a timeline of ARP replies, and returns the new owner.
pub(crate) fn shown(
    paint: &Paint,
    lab: &Lab,
    vip: IpAddr,
    owner: &str,
    after: Duration,
    happen: impl FnOnce() -> Result<()>,
) -> Result<String> {
    let questions = OwnerPoller::start(lab.host("c1"), vip)?;
    thread::sleep(BEFORE + Duration::from_millis(50));
    let from = Instant::now();
    happen()?;
    let next = eventually(TIMEOUT, "another owner", || {
        let next = lab.owner_of(vip)?;
        ensure!(next != owner, "{next} still answers");
        Ok(next)
    })?;
    let to = Instant::now();
    thread::sleep(after.saturating_sub(from.elapsed()).max(Duration::from_millis(100)));
    let questions = questions.finish()?;
    expect_one_answer(&questions)?;
    let outage = outage(&questions, from, to)?;
    for (name, line) in timeline(lab, &questions, from, after)? {
        paint.line(&format!("{name:>4} {}", paint.host(&name, &line)));
    }
    let (before, after) = (BEFORE.as_millis(), after.as_millis());
    paint.line(&paint.dim(&format!(
        "     ARP replies from {before} ms before to {after} ms after; never two owners"
    )));
    paint.line(&format!(
        "failover took {}; the new owner is {}",
        paint.good(&format!("{} ms", outage.as_millis())),
        paint.bold(&next)
    ));
    Ok(next)
}

/// One line per host, filled where it replied. A column without probes (on a busy machine) repeats the previous one.
fn timeline(
    lab: &Lab,
    questions: &[OwnerProbe],
    at: Instant,
    after: Duration,
) -> Result<BTreeMap<String, String>> {
    let length = (BEFORE + after) / COLUMNS;
    let mut asked: Vec<Option<BTreeSet<&str>>> = vec![None; COLUMNS as usize];
    for question in questions {
        let since = (question.at + BEFORE).checked_duration_since(at);
        let column = since.map(|since| (since.as_millis() / length.as_millis()) as usize);
        let Some(column) = column.and_then(|column| asked.get_mut(column)) else { continue };
        let answered = column.get_or_insert_default();
        for mac in &question.answered {
            answered.insert(lab.node_at(*mac)?);
        }
    }
    let names: BTreeSet<&str> = asked.iter().flatten().flatten().copied().collect();
    let line = |name: &str| {
        let mut full = false;
        let column = |column: &Option<BTreeSet<&str>>| {
            full = column.as_ref().map_or(full, |answered| answered.contains(name));
            if full { '█' } else { ' ' }
        };
        asked.iter().map(column).collect()
    };
    Ok(names.into_iter().map(|name| (name.to_owned(), line(name))).collect())
}

/// Reconnects until the backend is on neither `than` nor the agentless host.
pub(crate) fn connected_elsewhere(
    lab: &Lab,
    vip: IpAddr,
    than: &str,
) -> Result<(Connection, String)> {
    for _ in 0..200 {
        let mut connection = Connection::open(lab.host("c1"), (vip, 80).into())?;
        let who = connection.who()?.host;
        if !who.starts_with(than) && who != PLAIN {
            return Ok((connection, who));
        }
    }
    anyhow::bail!("200 connections to {vip} all ended at {than} or {PLAIN}")
}

/// A continuous background download.
pub(crate) struct Transfer {
    stop: std::sync::Arc<AtomicBool>,
    thread: thread::JoinHandle<Result<(u64, Duration)>>,
}

impl Transfer {
    pub(crate) fn start(mut connection: Connection) -> Self {
        let stop = std::sync::Arc::new(AtomicBool::new(false));
        let stopped = std::sync::Arc::clone(&stop);
        let thread = thread::spawn(move || {
            let (mut bytes, mut pause) = (0, Duration::ZERO);
            while !stopped.load(Ordering::Relaxed) {
                let began = Instant::now();
                connection.download(TRANSFER)?;
                pause = pause.max(began.elapsed());
                bytes += TRANSFER;
                thread::sleep(Duration::from_millis(10));
            }
            Ok((bytes / 1_000_000, pause))
        });
        Self { stop, thread }
    }

    /// Returns the megabytes received and the duration of the slowest download.
    pub(crate) fn finish(self) -> Result<(u64, Duration)> {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}

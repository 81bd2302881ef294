//! Measures an agent with more Services than its capacity: it must serve up to the limit and report the rest.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use kube_vip_common::lease::LEASES;
use lab::{Admin, Agent, ApiServer, Lab, eventually, first_answers, managing};

use crate::progress;
use crate::report::Row;
use crate::seed::{self, address};

pub(crate) const NAME: &str = "50000 Services";

/// Half of them first, which shows how time and memory grow.
const STEPS: [usize; 2] = [25_000, 50_000];

const PODS: usize = 3;

const TIMEOUT: Duration = Duration::from_secs(240);

/// Delay from startup to reading peak memory; statuses and events are being written by then.
const WARM_UP: Duration = Duration::from_secs(40);

pub(crate) fn measure() -> Result<Vec<Row>> {
    let lab = Lab::bridge(1, 1)?;
    let node = lab.host("n1");
    let server = ApiServer::start(node)?;
    server.register(node, true)?;
    let admin = Admin::new(&server, node)?;
    let (mut rows, mut stored) = (Vec::new(), 0);
    for count in STEPS {
        progress(&format!("{count} Services: making them"));
        seed::services(node, &admin, stored..count, &|_| vec!["n1".to_owned(); PODS])?;
        stored = count;
        rows.extend(round(&lab, &server, count)?);
    }
    Ok(rows)
}

fn round(lab: &Lab, server: &ApiServer, count: usize) -> Result<[Row; 7]> {
    progress(&format!("{count} Services: an agent starts"));
    let (node, client) = (lab.host("n1"), lab.host("c1"));
    let launch = managing(node, &server.kubeconfig(), &[("cp_enable", "false")]);
    let from = Instant::now();
    let mut agent = Agent::start_as(node, "", &launch)?;
    // The Services have the same creation time, so they are admitted in name order.
    let mut numbers: Vec<usize> = (0..count).collect();
    numbers.sort_by_key(ToString::to_string);
    let all: Vec<Ipv4Addr> = numbers.into_iter().map(address).collect();
    let (served, refused) = all.split_at(LEASES);
    let mut missing = served.to_vec();
    let mut slowest = Duration::ZERO;
    let took = eventually(TIMEOUT, "answers for as many as there is room for", || {
        slowest = slowest.max(timed(|| agent.cli(&["status", "--service", "default/s1"])));
        let asked = if missing.len() == LEASES { &missing[..1] } else { &missing };
        let sweep = first_answers(client, asked)?;
        missing.retain(|it| sweep.owners.get(it).is_none_or(BTreeSet::is_empty));
        ensure!(missing.is_empty(), "{} have no owner", missing.len());
        Ok(sweep.heard - from)
    })?;
    let cpu = agent.process().cpu_time()?;
    let answered = first_answers(client, &refused[..1000])?.owners;
    ensure!(answered.values().all(BTreeSet::is_empty), "more than {LEASES} are answered for");
    let status =
        eventually(TIMEOUT, "the status", || agent.cli(&["status", "--service", "default/s9999"]))?;
    let settled = from.elapsed();
    ensure!(status.contains(&LEASES.to_string()), "the limit is not named:\n{status}");
    let (table, doctor) = (timed(|| agent.cli(&["status"])), timed(|| agent.cli(&["doctor"])));
    std::thread::sleep(WARM_UP.saturating_sub(from.elapsed()));
    let peak = agent.process().peak()? as f64 / f64::from(1 << 20);
    agent.process().terminate(TIMEOUT)?;
    let row =
        |what: &str, unit, value| Row::single(format!("{count} Services: {what}"), unit, value);
    Ok([
        row(&format!("{LEASES} held after the start"), "s", took.as_secs_f64()).at_most(30.0),
        row("the agent's CPU until then", "s", cpu.as_secs_f64()),
        row("the limit named in the status", "s", settled.as_secs_f64()).at_most(30.0),
        row("slowest status of one Service meanwhile", "s", slowest.as_secs_f64()),
        row("the tables of the status", "s", table.as_secs_f64()),
        row("doctor", "s", doctor.as_secs_f64()).at_most(10.0),
        row("peak of resident memory", "MiB", peak).at_most(300.0),
    ])
}

/// A command that fails counts too, since it may have timed out.
fn timed(command: impl FnOnce() -> Result<String>) -> Duration {
    let began = Instant::now();
    drop(command());
    began.elapsed()
}

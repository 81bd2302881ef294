//! Measures three agents in a cluster of the largest size that Kubernetes supports. The other Nodes are only
//! objects and neighbour entries, so their Pods are reached by NAT.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use lab::{Host, Kubernetes, Lab, eventually, first_answers, managing};
use serde_json::{Value, json};

use crate::report::Row;
use crate::services::WARM_UP;
use crate::{progress, seed};

pub(crate) const NAME: &str = "5000 Nodes";

const AGENTS: usize = 3;
const NODES: usize = 5000;
const SERVICES: usize = 10_000;
const PODS: usize = 15;

/// The kubelet's `nodeStatusReportFrequency`.
const HEARTBEAT: Duration = Duration::from_mins(5);

const QUIET: Duration = Duration::from_secs(5);

/// The heartbeats during which CPU time is counted.
const HEARTBEATS: u32 = 500;

pub(crate) fn measure() -> Result<Vec<Row>> {
    progress(&format!("{NAME}: making them"));
    let cluster = Kubernetes::without_agents(Lab::bridge(AGENTS, 1)?)?;
    let host = cluster.lab.host("n1");
    seed::store(host, (AGENTS + 1..=NODES).map(node))?;
    seed::services(host, &cluster.admin, 0..SERVICES, &|service| {
        (0..PODS).map(|pod| format!("n{}", (service * PODS + pod) % NODES + 1)).collect()
    })?;
    cluster.lab.nodes().try_for_each(add_neighbours)?;
    let start = Instant::now();
    let mut cluster = cluster.launch(|it, node| {
        Ok(managing(node, &it.server.kubeconfig(), &[("cp_enable", "false")]))
    })?;
    let mut missing: Vec<_> = (0..SERVICES).map(seed::address).collect();
    let served = eventually(Duration::from_mins(4), "answers for all", || {
        let asked = if missing.len() == SERVICES { &missing[..1] } else { &missing };
        let sweep = first_answers(cluster.lab.host("c1"), asked)?;
        missing.retain(|it| sweep.owners.get(it).is_none_or(BTreeSet::is_empty));
        ensure!(missing.is_empty(), "{} have no owner", missing.len());
        Ok(sweep.heard - start)
    })?;
    let stall = longest_status(&mut cluster, start)?;
    progress(&format!("{NAME}: waiting for the statuses"));
    eventually(Duration::from_mins(15), "the last status write", || {
        let before = cluster.admin.writes()?;
        std::thread::sleep(QUIET);
        ensure!(cluster.admin.writes()? - before < 2.0 * QUIET.as_secs_f64(), "there are more");
        Ok(())
    })?;
    std::thread::sleep(WARM_UP.saturating_sub(start.elapsed()));
    progress(&format!("{NAME}: at rest"));
    let owner = cluster.lab.owner_of(seed::address(0).into())?;
    let standby = if owner == "n1" { "n2" } else { "n1" };
    let cpu = cpu_with_heartbeats(&mut cluster, [&owner, standby])?;
    let resident = cluster.agent(&owner).process().resident()? as f64 / f64::from(1 << 20);
    let row = |what: &str, unit, value| Row::single(format!("{NAME}: {what}"), unit, value);
    Ok(vec![
        row("all held after the start", "s", served.as_secs_f64()),
        row("the owner's resident memory", "MiB", resident).at_most(150.0),
        row("the slowest status of a Service after that", "s", stall.as_secs_f64()),
        row("the owner's CPU", "%", cpu[0]).at_most(2.0),
        row("another agent's CPU", "%", cpu[1]).at_most(2.0),
    ])
}

/// Asks the agents in turn, during their first half minute.
fn longest_status(cluster: &mut Kubernetes, start: Instant) -> Result<Duration> {
    let mut longest = Duration::ZERO;
    for agent in cluster.agents.iter().cycle().take_while(|_| start.elapsed() < WARM_UP / 2) {
        let asked = Instant::now();
        eventually(WARM_UP, "a status", || agent.cli(&["status", "--service", "default/s0"]))?;
        longest = longest.max(asked.elapsed());
        std::thread::sleep(Duration::from_millis(200));
    }
    Ok(longest)
}

/// Permanent entries do not count against the machine's neighbour table.
pub(crate) fn add_neighbours(host: &Host) -> Result<()> {
    let entries = (AGENTS + 1..=NODES).map(|number| {
        let ([.., high, low], address) = (number.to_be_bytes(), address(number));
        format!("neigh add {address} lladdr 02:79:0:0:{high:x}:{low:x} dev eth0 nud permanent\n")
    });
    let batch = "route add 10.79.0.0/16 dev eth0\n".to_owned() + &entries.collect::<String>();
    host.feed(&["ip", "-batch", "-"], &batch)
}

fn address(node: usize) -> String {
    format!("10.79.{}.{}", node / 250, node % 250 + 1)
}

/// In percent of a core.
fn cpu_with_heartbeats(cluster: &mut Kubernetes, nodes: [&str; 2]) -> Result<[f64; 2]> {
    let times = |cluster: &mut Kubernetes| {
        let [first, second] = nodes.map(|node| cluster.agent(node).process().cpu_time());
        anyhow::Ok([first?, second?])
    };
    let (start, before) = (Instant::now(), times(cluster)?);
    for number in 1..=HEARTBEATS {
        let status = json!({"conditions": [ready("2026-01-01T00:05:00Z")]});
        cluster.admin.set_status(&format!("/api/v1/nodes/n{number}"), &status)?;
        std::thread::sleep((HEARTBEAT * number / NODES as u32).saturating_sub(start.elapsed()));
    }
    let after = times(cluster)?;
    Ok([0, 1].map(|index| (after[index] - before[index]).div_duration_f64(start.elapsed()) * 100.0))
}

pub(crate) fn node(number: usize) -> (String, Value) {
    let (name, created) = (format!("n{number}"), "2026-01-01T00:00:00Z");
    let object = json!({
        "apiVersion": "v1", "kind": "Node",
        "metadata": {"name": name, "uid": format!("00000000-0000-4000-8002-{number:012}"), "creationTimestamp": created},
        "status": {"addresses": [{"type": "InternalIP", "address": address(number)}], "conditions": [ready(created)]},
    });
    (format!("/registry/minions/{name}"), object)
}

fn ready(time: &str) -> Value {
    json!({"type": "Ready", "status": "True", "lastHeartbeatTime": time})
}

//! Measures VIP downtime after loss of the owner (Raft leader or not) and during graceful handover.

use std::net::IpAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use lab::{
    Cluster, Host, Lab, Launch, OwnerPoller, Setup, VIPS, by_quorum, electing, eventually,
    expect_one_answer, outage, web,
};
use serde_json::Value;

use crate::measure::Samples;
use crate::progress;
use crate::report::Row;

/// Convergence timeout, for both kube-vip and keepalived.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Targets in milliseconds.
const LOSS_MEDIAN: f64 = 350.0;
const LOSS_P99: f64 = 500.0;
const HANDOVER_P99: f64 = 50.0;

/// Sample counts.
pub(crate) struct Plan {
    pub(crate) losses: usize,
    pub(crate) handovers: usize,
}

impl Plan {
    pub(crate) fn new(quick: bool) -> Self {
        if quick { Self { losses: 24, handovers: 8 } } else { Self { losses: 200, handovers: 50 } }
    }
}

/// kube-vip's downtime samples, in milliseconds.
#[derive(Default)]
struct Outages {
    lost: Samples,
    /// Loss of an owner that was also the Raft leader.
    lost_leader: Samples,
    ended: Samples,
    moved: Samples,
}

pub(crate) fn measure(plan: &Plan) -> Result<Vec<Row>> {
    let mut outages = Outages::default();
    electing(3)?.explain(|cluster| outages.measure(cluster, plan))?;
    let Outages { lost, lost_leader, ended, moved } = outages;
    let mut rows = Vec::new();
    for (what, samples) in
        [("owner's host lost", &lost), ("owner's and leader's host lost", &lost_leader)]
    {
        rows.push(Row::of(format!("{what}, median"), "ms", samples).at_most(LOSS_MEDIAN));
        rows.push(quantile(what, samples, 0.9, None));
        rows.push(quantile(what, samples, 0.99, Some(LOSS_P99)));
    }
    for (what, samples) in [("owner ended (SIGTERM)", &ended), ("VIP moved", &moved)] {
        rows.push(Row::of(format!("{what}, median"), "ms", samples));
        rows.push(quantile(what, samples, 0.99, Some(HANDOVER_P99)));
    }
    rows.extend(crate::vrrp::measure(plan.losses.min(50) as u32)?);
    Ok(rows)
}

/// Alternates between a quorum of this build and one of `peer`. The owner's link is cut and its agent killed.
pub(crate) fn compare(plan: &Plan, peer: &Path) -> Result<Vec<Row>> {
    let start = |name, launch| {
        // Releases without the TC hook need links that suit XDP.
        let lab = Lab::native(3, 2)?;
        let balancers = web(&lab);
        let cluster =
            Cluster::start_as(lab, &balancers, Setup { adapt: by_quorum, launch, hosts: None })?;
        anyhow::Ok((name, cluster, [Samples::default(), Samples::default()]))
    };
    let mut both =
        [start("this build", Launch::default())?, start("peer", Launch::default().program(peer))?];
    for leads in (0..plan.losses).map(|round| round.is_multiple_of(2)) {
        for (_, cluster, samples) in &mut both {
            whole(cluster)?;
            let owner = place(cluster, VIPS[0], leads)?;
            let (lab, agent) = (&cluster.lab, cluster.agents.on(&owner));
            let outage = during(lab.host("c1"), VIPS[0], || {
                lab.unplug(&owner)?;
                agent.process().kill()?;
                other_owner(lab, VIPS[0], &owner)
            })?;
            samples[usize::from(leads)].add(milliseconds(outage));
            lab.plug_in(&owner)?;
            agent.restart()?;
            agent.wait_ready()?;
        }
    }
    let rows = both.iter().flat_map(|(name, _, [follower, leader])| {
        [("owner lost", follower), ("owner and leader lost", leader)]
            .map(|(what, samples)| Row::of(format!("{name}: {what}"), "ms", samples))
    });
    Ok(rows.collect())
}

impl Outages {
    fn measure(&mut self, cluster: &mut Cluster, plan: &Plan) -> Result<()> {
        let vip = VIPS[0];
        for round in 0..plan.losses {
            if round.is_multiple_of(10) {
                progress(&format!("loss {round} of {}", plan.losses));
            }
            let leads = round.is_multiple_of(2);
            let owner = place(cluster, vip, leads)?;
            let lengths = cluster.agents.log_lengths();
            let lab = &cluster.lab;
            let outage = during(lab.host("c1"), vip, || {
                lab.unplug(&owner)?;
                other_owner(lab, vip, &owner)
            })?;
            if milliseconds(outage) > LOSS_P99 {
                let since = cluster.agents.logs_since(&lengths);
                progress(&format!("{outage:.0?} without {owner}:\n{since}"));
            }
            cluster.lab.plug_in(&owner)?;
            let samples = if leads { &mut self.lost_leader } else { &mut self.lost };
            samples.add(milliseconds(outage));
            whole(cluster)?;
        }
        for round in 0..plan.handovers {
            if round.is_multiple_of(10) {
                progress(&format!("handover {round} of {}", plan.handovers));
            }
            let owner = place(cluster, vip, round.is_multiple_of(2))?;
            let host = cluster.host("c1").clone();
            let outage = during(&host, vip, || {
                cluster.agents.on(&owner).stop()?;
                other_owner(&cluster.lab, vip, &owner)
            })?;
            self.ended.add(milliseconds(outage));
            cluster.agents.on(&owner).restart()?;
            whole(cluster)?;

            let owner = place(cluster, vip, round.is_multiple_of(2))?;
            let to = ["n1", "n2", "n3"].into_iter().find(|name| *name != owner).context("three")?;
            let outage = during(&host, vip, || {
                cluster.agents.on("n2").cli(&["move", &vip.to_string(), to])?;
                other_owner(&cluster.lab, vip, &owner)
            })?;
            self.moved.add(milliseconds(outage));
        }
        Ok(())
    }
}

pub(crate) fn milliseconds(time: Duration) -> f64 {
    time.as_secs_f64() * 1000.0
}

pub(crate) fn quantile(what: &str, samples: &Samples, part: f64, target: Option<f64>) -> Row {
    let what = format!("{what}, p{}", (part * 100.0).round());
    let row = Row::single(what, "ms", samples.quantile(part));
    match target {
        Some(target) => row.at_most(target),
        None => row,
    }
}

/// Returns the VIP's downtime during `happen`. Probes are 10 ms apart, so that is the minimum.
pub(crate) fn during(
    host: &Host,
    vip: IpAddr,
    happen: impl FnOnce() -> Result<()>,
) -> Result<Duration> {
    let questions = OwnerPoller::start(host, vip)?;
    std::thread::sleep(Duration::from_millis(200));
    let from = Instant::now();
    happen()?;
    let to = Instant::now();
    std::thread::sleep(Duration::from_millis(200));
    let questions = questions.finish()?;
    expect_one_answer(&questions)?;
    outage(&questions, from, to)
}

pub(crate) fn other_owner(lab: &Lab, vip: IpAddr, than: &str) -> Result<()> {
    eventually(TIMEOUT, "another owner", || {
        let owner = lab.owner_of(vip)?;
        ensure!(owner != than, "{owner} still owns {vip}");
        Ok(())
    })
}

/// Moves the VIP to the leader if `leads`, otherwise to a follower. Returns the new owner's name.
fn place(cluster: &mut Cluster, vip: IpAddr, leads: bool) -> Result<String> {
    let status = cluster.agents.on("n1").status()?;
    let leader = status["quorum"]["leader"].as_str().context("nobody leads")?.to_owned();
    let names = ["n1", "n2", "n3"];
    let to = names.into_iter().find(|name| (*name == leader) == leads).context("three hosts")?;
    // A reconnected host is eligible only once its agent has seen the link come up.
    eventually(TIMEOUT, "a move", || {
        cluster.agents.on("n1").cli(&["move", &vip.to_string(), to]).map(drop)
    })?;
    eventually(TIMEOUT, "the VIP to move", || {
        let owner = cluster.lab.owner_of(vip)?;
        ensure!(owner == to, "{owner} owns {vip}");
        Ok(())
    })?;
    Ok(to.to_owned())
}

/// Waits until all hosts are voters and can reach each other.
fn whole(cluster: &mut Cluster) -> Result<()> {
    for agent in cluster.agents.all() {
        agent.wait_until("all hosts are there", |status| {
            let hosts = status["quorum"]["hosts"].as_array().cloned().unwrap_or_default();
            let votes = |host: &Value| matches!(host["role"].as_str(), Some("voter" | "leader"));
            let peers = status["peers"].as_array().cloned().unwrap_or_default();
            status["ready"] == true
                && status["quorum"]["trouble"].is_null()
                && status["quorum"]["leader"].is_string()
                && hosts.iter().filter(|host| votes(host)).count() == 3
                && peers.iter().all(|peer| peer["reason"].is_null())
        })?;
    }
    Ok(())
}

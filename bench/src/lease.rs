//! Measures control-plane VIP downtime and agent memory with Lease-based election.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kube_vip_kubernetes::lease::Timing;
use lab::{
    Agent, ApiServer, Lab, OwnerPoller, VIPS, eventually, expect_one_answer, managing, outage,
    program,
};

use crate::failover::{milliseconds, quantile};
use crate::measure::Samples;
use crate::progress;
use crate::report::Row;

/// A dedicated host, so that the API server survives the loss of an owner.
const SERVER: &str = "n4";

const TIMEOUT: Duration = Duration::from_secs(60);

/// Targets in milliseconds.
const LOSS: f64 = 1000.0;
const HANDOVER: f64 = 150.0;
const START: f64 = 500.0;
/// Size targets: `RESIDENT` in MiB, `BINARY` in MB.
const RESIDENT: f64 = 16.0;
const BINARY: f64 = 15.0;

/// Lease timings and their sample counts.
struct Round {
    timing: Timing,
    losses: usize,
    handovers: usize,
}

/// The short timings of older installations, then those of current manifests.
fn rounds(quick: bool) -> [Round; 2] {
    let timing = |lease, renew, retry| {
        let [lease, renew, retry] = [lease, renew, retry].map(Duration::from_secs);
        Timing { lease, renew, retry }
    };
    let [short, long] = if quick { [(3, 5), (1, 3)] } else { [(20, 20), (8, 10)] };
    let round = |timing, (losses, handovers)| Round { timing, losses, handovers };
    [round(timing(5, 3, 1), short), round(timing(15, 10, 2), long)]
}

pub(crate) fn measure(quick: bool) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for round in rounds(quick) {
        rows.extend(changes(&round)?);
    }
    let size = fs::metadata(program()?)?.len() as f64 / 1e6;
    rows.push(Row::single("the program", "MB", size).at_most(BINARY));
    Ok(rows)
}

struct Cluster {
    agents: Vec<Agent>,
    _server: ApiServer,
    lab: Lab,
}

fn changes(round: &Round) -> Result<Vec<Row>> {
    let Timing { lease, renew, retry } = round.timing;
    let [lease, renew, retry] = [lease, renew, retry].map(|time| time.as_secs().to_string());
    let named = format!("{lease}/{renew}/{retry}");
    let times = [
        ("vip_leaseduration", lease.as_str()),
        ("vip_renewdeadline", &renew),
        ("vip_retryperiod", &retry),
    ];
    let lab = Lab::bridge(4, 1)?;
    let server = ApiServer::start(lab.host(SERVER))?;
    let nodes = || lab.nodes().filter(|node| node.name() != SERVER);
    nodes().try_for_each(|node| server.register(node, true))?;
    let start = |node| Agent::start_as(node, "", &managing(node, &server.kubeconfig(), &times));
    let agents = nodes().map(start).collect::<Result<Vec<_>>>()?;
    let mut cluster = Cluster { agents, _server: server, lab };
    cluster.settle()?;
    let resident = cluster.resident()?;

    let (mut lost, mut ended, mut started) =
        (Samples::default(), Samples::default(), Samples::default());
    for number in 0..round.losses {
        progress(&format!("{named}: loss {} of {}", number + 1, round.losses));
        let owner = cluster.settle()?;
        lost.add(cluster.during(&owner, |cluster| cluster.lab.unplug(&owner))?);
        cluster.lab.plug_in(&owner)?;
    }
    progress(&format!("{named}: {} handovers", round.handovers));
    for _ in 0..round.handovers {
        let owner = cluster.settle()?;
        ended.add(cluster.during(&owner, |cluster| cluster.agent(&owner)?.stop().map(drop))?);
        cluster.agent(&owner)?.restart()?;
    }
    progress(&format!("{named}: {} starts", round.handovers));
    for _ in 0..round.handovers {
        started.add(cluster.start_alone()?);
    }
    let row =
        |what: &str, samples: &Samples| Row::of(format!("{named}: {what}, median"), "ms", samples);
    Ok(vec![
        row("owner's host lost", &lost),
        quantile(&format!("{named}: owner's host lost"), &lost, 0.99, Some(LOSS)),
        row("owner ended (SIGTERM)", &ended),
        quantile(&format!("{named}: owner ended (SIGTERM)"), &ended, 0.99, Some(HANDOVER)),
        row("start to first answer, Lease free", &started).at_most(START),
        Row::single(format!("{named}: resident memory at rest"), "MiB", resident).at_most(RESIDENT),
    ])
}

impl Cluster {
    fn agent(&mut self, name: &str) -> Result<&mut Agent> {
        self.agents.iter_mut().find(|agent| agent.host().name() == name).context("no agent")
    }

    /// Waits until all agents are ready and the VIP has an owner. Returns the owner's name.
    fn settle(&mut self) -> Result<String> {
        for agent in &mut self.agents {
            agent.wait_ready()?;
        }
        // Let restarted agents observe the Lease.
        std::thread::sleep(Duration::from_secs(1));
        eventually(TIMEOUT, "an owner", || self.lab.owner_of(VIPS[0]))
    }

    /// Returns the VIP's downtime in milliseconds during the failover that `happen` causes.
    fn during(&mut self, owner: &str, happen: impl FnOnce(&mut Self) -> Result<()>) -> Result<f64> {
        let questions = OwnerPoller::start(self.lab.host("c1"), VIPS[0])?;
        std::thread::sleep(Duration::from_millis(200));
        let from = Instant::now();
        happen(self)?;
        eventually(TIMEOUT, "another owner", || {
            ensure!(self.lab.owner_of(VIPS[0])? != owner, "still {owner}");
            Ok(())
        })?;
        let to = Instant::now();
        std::thread::sleep(Duration::from_millis(200));
        let questions = questions.finish()?;
        expect_one_answer(&questions)?;
        outage(&questions, from, to).map(milliseconds)
    }

    /// From the start of an agent to its first answer, in milliseconds, where no other one runs.
    fn start_alone(&mut self) -> Result<f64> {
        for agent in &mut self.agents {
            agent.stop()?;
        }
        let questions = OwnerPoller::start(self.lab.host("c1"), VIPS[0])?;
        let from = Instant::now();
        let [first, others @ ..] = self.agents.as_mut_slice() else { unreachable!("three agents") };
        first.restart()?;
        eventually(TIMEOUT, "an owner", || self.lab.owner_of(VIPS[0]))?;
        let asked = questions.finish()?;
        for agent in others {
            agent.restart()?;
        }
        let answered = asked.iter().find(|it| it.at >= from && !it.answered.is_empty());
        Ok(milliseconds(answered.context("nobody answered")?.at - from))
    }

    /// The highest RSS among the agents, in MiB.
    fn resident(&mut self) -> Result<f64> {
        std::thread::sleep(Duration::from_secs(5));
        let mut most = 0;
        for agent in &mut self.agents {
            most = most.max(agent.process().resident()?);
        }
        Ok(most as f64 / f64::from(1 << 20))
    }
}

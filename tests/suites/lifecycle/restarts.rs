//! Rolling restarts of Raft members break no connections.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use lab::{
    Burst, Cluster, Connection, Intervals, Lab, OwnerPoller, Setup, VIPS, brief_or, by_quorum,
    eventually, expect_one_answer, expect_one_owner, web,
};

/// Connections that are open all the time, at each VIP.
const HELD: usize = 4000;
const TIMEOUT: Duration = Duration::from_secs(20);

fn cluster() -> Result<Cluster> {
    let lab = Lab::bridge(3, 2)?;
    let balancers = web(&lab);
    let adapt = |config: &mut lab::Config| {
        by_quorum(config);
        config.extra.push_str("keepOnExit: true\n");
    };
    let cluster = Cluster::start_as(lab, &balancers, Setup { adapt, ..Setup::default() })?;
    for vip in VIPS {
        eventually(TIMEOUT, "an owner", || cluster.lab.owner_of(vip))?;
    }
    Ok(cluster)
}

#[test]
fn restarts_break_no_connection_and_vips_are_handed_over() -> Result<()> {
    cluster()?.explain(|cluster| {
        let mut held = Vec::new();
        for vip in VIPS {
            let report = cluster.client.connect(Burst::new((vip, 80), HELD).hold())?;
            report.expect_all(HELD)?;
            held.extend(report.held);
        }
        let mut transfer = Connection::open(cluster.host("c1"), (VIPS[0], 80).into())?;
        let intervals = Intervals::start(&cluster.lab)?;
        let questions = OwnerPoller::start(cluster.host("c2"), VIPS[0])?;
        let began = Instant::now();
        let restarts: usize = brief_or(6, 20);
        for round in 0..restarts {
            let agent = cluster.agents.on(["n1", "n2", "n3"][round % 3]);
            if round.is_multiple_of(4) {
                agent.process().kill()?;
            } else {
                ensure!(agent.stop()?.success(), "an agent exited with an error");
            }
            transfer.download(5_000_000)?;
            agent.restart()?;
            agent.wait_ready()?;
            agent.wait_until("a vote", |status| {
                matches!(status["quorum"]["role"].as_str(), Some("voter" | "leader"))
            })?;
            transfer.upload(5_000_000)?;
        }
        println!("{restarts} restarts in {:?}", began.elapsed());
        let questions = questions.finish()?;
        expect_one_answer(&questions)?;
        let unanswered = questions.iter().filter(|asked| asked.answered.is_empty()).count();
        println!("{unanswered} of {} requests unanswered", questions.len());
        expect_one_owner(&intervals.finish()?)?;
        let mut lost = Vec::new();
        for (who, connection) in &mut held {
            match connection.who() {
                Ok(now) if now == *who => {}
                result => lost.push(format!("{who:?}: {result:?}")),
            }
        }
        println!("{} of {} connections lost", lost.len(), held.len());
        ensure!(lost.is_empty(), "{} lost: {:?}", lost.len(), lost.first());
        Ok(())
    })
}

#[test]
fn an_agent_stops_promptly_during_startup() -> Result<()> {
    cluster()?.explain(|cluster| {
        let mut slowest = Duration::ZERO;
        for moment in (0..20).step_by(brief_or(3, 1)).map(|step| step * Duration::from_millis(50)) {
            let agent = cluster.agents.on("n1");
            // SIGKILL leaves the data plane in place, so the next start loads its programs alongside it.
            agent.process().kill()?;
            agent.restart()?;
            std::thread::sleep(moment);
            let reported = Instant::now();
            agent.process().terminate(TIMEOUT / 2)?;
            slowest = slowest.max(reported.elapsed());
        }
        println!("ended within {slowest:?}");
        Ok(())
    })
}

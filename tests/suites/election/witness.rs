//! Two hosts and a witness keep the one-owner guarantee.

use anyhow::{Context as _, Result, ensure};
use lab::{
    Agent, Config, Intervals, Lab, Launch, OwnerPoller, TIMEOUT, VIPS, by_quorum, eventually,
    expect_one_answer, expect_one_owner,
};

fn start(lab: &Lab, name: &str) -> Result<Agent> {
    let host = lab.host(name);
    let mut config = Config::of(lab, host, &[]);
    if name != "n3" {
        by_quorum(&mut config);
        return Agent::start(host, &config);
    }
    Agent::start_as(
        host,
        &config.as_witness(),
        &Launch::default().through(&["setpriv", "--inh-caps=-all", "--bounding-set=-all"]),
    )
}

/// Waits until all three vote, and the hosts no longer probe the witness.
fn await_cluster(agents: &mut [Agent]) -> Result<()> {
    for agent in agents {
        agent.wait_until("three voters", |status| {
            let mut hosts = status["quorum"]["hosts"].as_array().into_iter().flatten();
            let votes =
                hosts.clone().filter(|it| it["role"] == "voter" || it["role"] == "leader").count();
            status["ready"] == true
                && votes == 3
                && hosts.any(|it| it["witness"] == true)
                && !status["peers"].to_string().contains("n3")
        })?;
    }
    Ok(())
}

/// Makes the owner fail in one of four ways, and restores it.
fn lose_owner(lab: &Lab, agents: &mut [Agent], round: usize) -> Result<()> {
    let owner = eventually(TIMEOUT, "an owner", || lab.owner_of(VIPS[0]))?;
    let (agent, other) =
        if owner == "n1" { (&mut agents[0], "n2") } else { (&mut agents[1], "n1") };
    let takeover = || lab.owner_other_than(&owner, VIPS[0]);
    let next = match round % 4 {
        0 => (lab.partition(&[&owner], &[other, "n3"])?, takeover()?, lab.heal()?).1,
        1 => (agent.process().freeze()?, takeover()?, agent.process().thaw()?).1,
        2 => (lab.unplug(&owner)?, takeover()?, lab.plug_in(&owner)?).1,
        _ => (agent.process().kill()?, takeover()?, agent.restart()?).1,
    };
    ensure!(next == other, "{next} owns the VIP");
    await_cluster(agents)
}

fn survive(losses: usize) -> Result<()> {
    let lab = Lab::bridge(3, 1)?;
    let mut agents = [start(&lab, "n1")?, start(&lab, "n2")?, start(&lab, "n3")?];
    let mut steps = || {
        await_cluster(&mut agents)?;
        let (poller, intervals) =
            (OwnerPoller::start(lab.host("c1"), VIPS[0])?, Intervals::start(&lab)?);
        (0..losses).try_for_each(|round| lose_owner(&lab, &mut agents, round))?;
        // A leading witness must keep the VIPs, although its file has none.
        eventually(6 * TIMEOUT, "the witness to lead", || {
            lose_owner(&lab, &mut agents, 1)?;
            ensure!(agents[2].status()?["quorum"]["role"] == "leader", "it follows");
            Ok(())
        })?;
        lose_owner(&lab, &mut agents, 0)?;
        println!(
            "{}witness: {} KiB resident, {} anonymous",
            agents[2].cli(&["status"])?,
            agents[2].process().resident()? >> 10,
            agents[2].process().anonymous()? >> 10
        );
        ensure!(
            agents[2].cli(&["move", "10.77.0.100", "n3"]).is_err(),
            "a VIP was moved to the witness"
        );
        ensure!(agents[2].stop()?.success(), "the witness exited with an error");
        eventually(TIMEOUT, "an owner without the witness", || lab.owner_of(VIPS[0]))?;
        expect_one_answer(&poller.finish()?)?;
        expect_one_owner(&intervals.finish()?)
    };
    steps().with_context(|| agents.iter().map(Agent::log).collect::<Vec<_>>().join("\n"))
}

#[test]
fn each_kind_of_loss_leaves_one_owner() -> Result<()> {
    survive(4)
}

#[test]
fn fifty_losses_leave_one_owner() -> Result<()> {
    survive(50)
}

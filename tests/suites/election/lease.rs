//! Our elector and client-go's compete for a Lease on a real API server, and their terms never overlap.
//!
//! `KUBE_VIP_HAND_OVERS` sets the number of handovers (default: 20).

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use kube_vip_kubernetes::lease::{LeaseName, Standing, Timing};
use lab::{
    Agent, ApiServer, ClientGo, Contender, ElectionSettings, Host, Interval, LEASE, Lab, SeededRng,
    brief_or, eventually, expect_one_owner, managing,
};

/// The shortest timing that a Lease can express and a loaded machine can meet.
const SHORT: Timing = Timing {
    lease: Duration::from_secs(3),
    renew: Duration::from_secs(2),
    retry: Duration::from_millis(400),
};

const TIMEOUT: Duration = Duration::from_secs(60);

fn contest(server: &ApiServer, name: &str, timing: Timing) -> Result<ElectionSettings> {
    let lease = LeaseName::new(name, None, "kube-system")?;
    Ok(ElectionSettings { kubeconfig: server.kubeconfig(), lease, timing })
}

/// The interval of the current holder.
fn holder(intervals: &[Interval]) -> Result<&Interval> {
    let now = nix::time::clock_gettime(nix::time::ClockId::CLOCK_BOOTTIME)?;
    let now = Duration::from(now).as_nanos() as u64;
    intervals.iter().find(|it| it.since <= now && now < it.until).context("no holder")
}

struct Electors {
    ours: Vec<Contender>,
    client_go: ClientGo,
}

impl Electors {
    fn intervals(&self) -> Result<Vec<Interval>> {
        let mut all = self.client_go.intervals()?;
        all.extend(self.ours.iter().flat_map(Contender::intervals));
        Ok(all)
    }

    /// Releases the Lease or kills its holder, and waits for a successor. Our electors are faster, so `aside` holds
    /// them back to let client-go win.
    fn hand_over(&mut self, dies: bool, aside: bool) -> Result<(String, Duration)> {
        let old = eventually(TIMEOUT, "a holder", || {
            holder(&self.intervals()?).map(|interval| interval.host.clone())
        })?;
        let started = Instant::now();
        let ours = self.ours.iter().position(|one| one.name() == old);
        let aside = aside && ours.is_some();
        let others = || self.ours.iter().filter(|one| aside && one.name() != old);
        others().for_each(|one| one.set_eligible(false));
        match (ours, dies) {
            (Some(one), true) => self.ours[one].kill(),
            (Some(one), false) => self.ours[one].set_eligible(false),
            (None, true) => self.client_go.kill()?,
            (None, false) => self.client_go.release()?,
        }
        let mut asked = started;
        let next = eventually(TIMEOUT, "another holder", || {
            // Retry the release: client-go may have lost the Lease just before the request and reacquired it since.
            if ours.is_none() && !dies && asked.elapsed() > SHORT.lease {
                asked = Instant::now();
                self.client_go.release()?;
            }
            let now = self.intervals()?;
            let next = holder(&now)?;
            ensure!(next.host != old, "still {next:?}");
            Ok(next.host.clone())
        })?;
        let took = started.elapsed();
        self.ours.iter().filter(|_| aside).for_each(|one| one.set_eligible(true));
        match (ours, dies) {
            (Some(one), true) => self.ours[one].restart()?,
            (Some(one), false) => self.ours[one].set_eligible(true),
            (None, true) => self.client_go.restart()?,
            (None, false) => {}
        }
        Ok((next, took))
    }
}

#[test]
fn lease_handovers_never_have_two_holders() -> Result<()> {
    let wanted = std::env::var("KUBE_VIP_HAND_OVERS").map_or(Ok(20), |number| number.parse())?;
    let lab = Lab::bridge(4, 0)?;
    let server = ApiServer::start(lab.host("n1"))?;
    let contest = contest(&server, "plndr-cp-lock", SHORT)?;
    let client_go = ClientGo::start(lab.host("n4"), &contest)?;
    let ours = ["n2", "n3"].map(|name| Contender::start(lab.host(name), &contest));
    let mut field = Electors { ours: ours.into_iter().collect::<Result<_>>()?, client_go };
    let mut dice = SeededRng::new(wanted as u64);
    let (mut released, mut died, mut by_client_go) = (Vec::new(), Vec::new(), 0);
    for _ in 0..wanted {
        let dies = dice.below(3) == 0;
        let (next, took) = field.hand_over(dies, dice.below(2) == 0)?;
        if dies { &mut died } else { &mut released }.push(took);
        by_client_go += usize::from(next == "n4");
        expect_one_owner(&field.intervals()?)?;
    }
    for (what, mut times) in [("given back", released), ("lost", died)] {
        times.sort();
        if let Some(half) = times.get(times.len() / 2) {
            println!("{what} {} times, half of them taken within {half:?}", times.len());
        }
    }
    println!("taken by client-go {by_client_go} times of {wanted}");
    Ok(())
}

#[test]
fn an_owner_keeps_the_lease_while_the_api_server_is_away_and_gets_it_back() -> Result<()> {
    let timing = Timing {
        lease: Duration::from_secs(8),
        renew: Duration::from_secs(5),
        retry: Duration::from_secs(1),
    };
    let lab = Lab::bridge(2, 0)?;
    let mut server = ApiServer::start(lab.host("n1"))?;
    let owner = Contender::start(lab.host("n2"), &contest(&server, "lan/vip", timing)?)?;
    let owns = |wanted: bool| {
        eventually(TIMEOUT, "an election state change", || match owner.standing() {
            Some(Standing::Owner { epoch }) if wanted => Ok(epoch),
            Some(Standing::Follower { .. }) if !wanted => Ok(0),
            other => bail!("unexpected state {other:?}"),
        })
    };
    ensure!(owner.standing() == Some(Standing::Follower { holder: None }), "no such namespace yet");
    server.create_namespace("lan")?;
    let epoch = owns(true)?;

    server.process().freeze()?;
    std::thread::sleep(timing.renew);
    server.process().thaw()?;
    std::thread::sleep(timing.renew);
    let intervals = owner.intervals();
    ensure!(intervals.len() == 1, "interrupted: {intervals:?}");

    server.process().kill()?;
    let started = Instant::now();
    owns(false)?;
    let kept = started.elapsed();
    println!("kept for {kept:?} without an API server");
    ensure!(kept > timing.renew && kept < timing.lease, "{kept:?}");
    server.restart()?;
    ensure!(owns(true)? == epoch, "the epoch changed");
    Ok(())
}

#[test]
fn a_lease_is_released_on_shutdown_at_any_moment() -> Result<()> {
    let lab = Lab::bridge(4, 0)?;
    let server = ApiServer::start(lab.host("n4"))?;
    let nodes: Vec<_> = lab.nodes().filter(|node| node.name() != "n4").collect();
    nodes.iter().try_for_each(|node| server.register(node, true))?;
    let launch = |node: &&Host| managing(node, &server.kubeconfig(), &[]);
    let start = |node| Agent::start_as(node, "", &launch(&node));
    let began = Instant::now();
    let mut agents = nodes.into_iter().map(start).collect::<Result<Vec<_>>>()?;
    eventually(TIMEOUT, "its first term", || server.holder(LEASE)?.context("no holder").map(drop))?;
    // The moments must reach from before the election to after it, however long agents take to start.
    let step = began.elapsed() / 6;
    let mut held = 0;
    for round in (0..12).step_by(brief_or(2, 1)) {
        let moment = step * round;
        std::thread::sleep(moment);
        held += usize::from(server.holder(LEASE)?.is_some());
        // The remaining agents take the Lease in turn, and may be stopped in the middle of acquiring it.
        agents.iter_mut().try_for_each(|agent| agent.stop().map(drop))?;
        let holder = server.holder(LEASE)?;
        if let Some(holder) = holder {
            let of = |agent: &&Agent| agent.host().name() == holder;
            let log = agents.iter().find(of).map(Agent::log).unwrap_or_default();
            bail!("{holder} holds it still, told to end after {moment:?}:\n{log}");
        }
        agents.iter_mut().try_for_each(Agent::restart)?;
    }
    ensure!(held > brief_or(1, 2), "it was held {held} times only");
    Ok(())
}

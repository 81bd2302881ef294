//! Raft membership changes, and the `move` and `drain` commands.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use lab::{
    Agent, Cluster, Config, Lab, OwnerPoller, STATE_DIR, Setup, VIPS, by_quorum, electing,
    electing_in, eventually, expect_one_answer, web,
};
use serde_json::Value;

/// Timeout with margin for a loaded machine.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The voting members according to this agent.
fn voters(agent: &Agent) -> Result<Vec<String>> {
    let text = agent.cli(&["peers", "list", "-o", "json"])?;
    let quorum: Value = serde_json::from_str(&text)?;
    let hosts = quorum["hosts"].as_array().context("hosts")?;
    let voting = hosts.iter().filter(|host| host["role"] == "voter" || host["role"] == "leader");
    Ok(voting.filter_map(|host| host["id"].as_str().map(str::to_owned)).collect())
}

/// Runs a command that must fail, and returns its error.
fn refused(agent: &Agent, arguments: &[&str]) -> Result<String> {
    match agent.cli(arguments) {
        Ok(reported) => bail!("{arguments:?} worked: {reported}"),
        Err(error) => Ok(format!("{error:#}")),
    }
}

/// Three hosts that know nothing of n4, which has neither agent nor server.
fn three_of_four() -> Result<Cluster> {
    let lab = Lab::bridge(4, 1)?;
    let balancers: Vec<_> = web(&lab)
        .into_iter()
        .map(|mut balancer| {
            let fourth = lab.host("n4").v4();
            let fourth6 = lab.host("n4").v6();
            balancer.backends.retain(|it| it.ip() != fourth && it.ip() != fourth6);
            balancer
        })
        .collect();
    let adapt = |config: &mut Config| {
        by_quorum(config);
        config.remotes.retain(|peer| peer.id != "n4");
    };
    let setup = Setup { adapt, hosts: Some(3), ..Setup::default() };
    Cluster::start_as(lab, &balancers, setup)
}

/// n4 with the file that names the three others.
fn fourth(cluster: &Cluster) -> Result<Agent> {
    let mut config = Config::of(&cluster.lab, cluster.host("n4"), &web(&cluster.lab));
    by_quorum(&mut config);
    Agent::start(cluster.host("n4"), &config)
}

/// Waits until `host` answers for all VIPs, which lags the assignment by a few milliseconds.
fn all_at(cluster: &Cluster, host: &str) -> Result<()> {
    VIPS.iter().try_for_each(|vip| {
        eventually(SETTLE_TIMEOUT, "the new owner", || {
            let owner = cluster.lab.owner_of(*vip)?;
            ensure!(owner == host, "{owner} owns {vip}");
            Ok(())
        })
    })
}

#[test]
fn a_host_joins_by_command_or_file_and_leaves() -> Result<()> {
    three_of_four()?.explain(|cluster| {
        let questions = OwnerPoller::start(cluster.host("c1"), VIPS[0])?;
        let mut fourth = fourth(cluster)?;
        fourth.wait_until("n4 is told how to join", |status| {
            let error = status["quorum"]["trouble"].as_str().unwrap_or_default();
            error.contains("kube-vip peers add n4")
        })?;
        let began = Instant::now();
        cluster.agents.on("n2").cli(&["peers", "add", "n4"])?;
        fourth.wait_until("n4 votes", |status| status["quorum"]["role"] == "voter")?;
        println!("n4 votes {:?} after `kube-vip peers add`", began.elapsed());
        let all = ["n1", "n2", "n3", "n4"].map(str::to_owned);
        eventually(SETTLE_TIMEOUT, "four voters", || {
            let voters = voters(cluster.agents.on("n1"))?;
            ensure!(voters == all, "{voters:?}");
            Ok(())
        })?;
        // n4 becomes a forwarding peer although n1's file does not list it.
        cluster.agents.on("n1").wait_until("n4 is a peer of n1's data plane", |status| {
            let peers = status["peers"].as_array().into_iter().flatten();
            peers.into_iter().any(|peer| {
                peer["id"] == "n4" && peer["way"] == "link" && peer["answered_ms"].is_u64()
            })
        })?;
        cluster.agents.on("n3").cli(&["peers", "remove", "n4"])?;
        eventually(SETTLE_TIMEOUT, "three voters", || {
            let voters = voters(cluster.agents.on("n1"))?;
            ensure!(voters == all[..3], "{voters:?}");
            Ok(())
        })?;
        fourth.wait_until("n4 is told that it is outside", |status| {
            let error = status["quorum"]["trouble"].as_str().unwrap_or_default();
            error.contains("kube-vip peers add n4")
        })?;

        // Add n4 through the configuration; edit all files, since any host may be the leader.
        let began = Instant::now();
        for name in ["n1", "n2", "n3"] {
            let mut config = Config::of(&cluster.lab, cluster.host(name), &web(&cluster.lab));
            by_quorum(&mut config);
            cluster.agents.on(name).rewrite(&config)?;
        }
        fourth.wait_until("n4 votes again", |status| status["quorum"]["role"] == "voter")?;
        println!("n4 votes {:?} after the files named it", began.elapsed());
        // n2 must load the file that lists n4 before it is replaced again.
        eventually(SETTLE_TIMEOUT, "n2 to read its file", || {
            ensure!(
                cluster.agents.on("n2").log().contains("reloaded configuration"),
                "not in the log"
            );
            Ok(())
        })?;
        let mut config = Config::of(&cluster.lab, cluster.host("n2"), &web(&cluster.lab));
        by_quorum(&mut config);
        config.remotes.retain(|peer| peer.id != "n4");
        cluster.agents.on("n2").rewrite(&config)?;
        eventually(SETTLE_TIMEOUT, "three voters", || {
            let voters = voters(cluster.agents.on("n1"))?;
            ensure!(voters == all[..3], "{voters:?}");
            Ok(())
        })?;
        cluster.agents.on("n1").wait_until("n1 says that its file names a stranger", |status| {
            status["quorum"]["strangers"] == serde_json::json!(["n4"])
        })?;
        expect_one_answer(&questions.finish()?)
    })
}

#[test]
fn a_replaced_host_with_an_empty_disk_rejoins_and_votes() -> Result<()> {
    electing(3)?.explain(|cluster| {
        let questions = OwnerPoller::start(cluster.host("c1"), VIPS[0])?;
        // n1 is allowed to bootstrap, but must join the existing cluster instead.
        let agent = cluster.agents.on("n1");
        agent.process().kill()?;
        agent.host().run(&["rm", "-r", STATE_DIR])?;
        agent.restart()?;
        agent.wait_until("n1 votes", |status| {
            matches!(status["quorum"]["role"].as_str(), Some("voter" | "leader"))
        })?;
        for name in ["n1", "n2", "n3"] {
            eventually(SETTLE_TIMEOUT, "three voters", || {
                let voters = voters(cluster.agents.on(name))?;
                ensure!(voters == ["n1", "n2", "n3"], "{voters:?}");
                Ok(())
            })?;
        }
        expect_one_answer(&questions.finish()?)
    })
}

#[test]
fn vips_move_on_request_and_leave_a_drained_host() -> Result<()> {
    electing(3)?.explain(|cluster| {
        let vip = VIPS[0];
        let questions = OwnerPoller::start(cluster.host("c1"), VIPS[0])?;
        let mut moved = Vec::new();
        for round in 0..12 {
            let to = format!("n{}", 1 + round % 3);
            let asked = cluster.agents.on(["n1", "n2", "n3"][round / 3 % 3]);
            let text = asked.cli(&["move", &vip.to_string(), &to, "-o", "json"])?;
            let reported: Value = serde_json::from_str(&text)?;
            ensure!(reported["to"] == to.as_str(), "{reported}");
            moved.push(reported["milliseconds"].as_u64().context("milliseconds")?);
            eventually(SETTLE_TIMEOUT, "the new owner", || {
                let owner = cluster.lab.owner_of(vip)?;
                ensure!(owner == to, "{owner} answers, {to} was told to");
                Ok(())
            })?;
        }
        println!("moved after {moved:?} ms");
        cluster.agents.on("n2").cli(&["drain", "n1"])?;
        cluster.agents.on("n2").cli(&["drain"])?;
        all_at(cluster, "n3")?;
        let agent = cluster.agents.on("n1");
        let list = agent.cli(&["peers", "list"])?;
        ensure!(list.matches("drained").count() == 2, "{list}");
        for (arguments, named) in [
            (vec!["move", "10.77.0.100", "n1"], "cannot hold a VIP now: it is drained"),
            (vec!["move", "10.77.0.100", "n9"], "unknown host \"n9\""),
            (vec!["move", "10.9.9.9", "n1"], "unknown VIP 10.9.9.9"),
            (vec!["drain", "n9"], "unknown host \"n9\"; the members are n1, n2, n3"),
            (vec!["peers", "remove", "n9"], "unknown host \"n9\"; the members are n1, n2, n3"),
        ] {
            let reported = refused(agent, &arguments)?;
            ensure!(reported.contains(named), "{arguments:?}: {reported}");
        }
        // Draining persists across a restart.
        ensure!(agent.stop()?.success(), "n1 exited with an error");
        agent.restart()?;
        agent.wait_ready()?;
        std::thread::sleep(Duration::from_secs(1));
        cluster.agents.on("n2").cli(&["drain", "--undo"])?;
        cluster.agents.on("n3").cli(&["drain"])?;
        all_at(cluster, "n2")?;
        expect_one_answer(&questions.finish()?)
    })
}

#[test]
fn a_host_whose_disk_was_full_takes_part_again() -> Result<()> {
    let lab = Lab::bridge(3, 2)?;
    for node in lab.nodes() {
        node.shell(&format!("mkdir {STATE_DIR} && mount -t tmpfs -o size=4m state {STATE_DIR}"))?;
    }
    electing_in(lab, web)?.explain(|cluster| {
        let leader = cluster.agents.on("n1").status()?["quorum"]["leader"].clone();
        let leader = leader.as_str().context("a leader")?.to_owned();
        let full = ["n1", "n2", "n3"].into_iter().find(|name| *name != leader).context("n")?;
        let node = cluster.host(full).clone();
        node.shell(&format!("cat /dev/zero >{STATE_DIR}/zeros 2>/dev/null || true"))?;
        // Each move appends to the Raft log, and it takes dozens to fill the page that the log already has.
        eventually(6 * SETTLE_TIMEOUT, "the disk error", || {
            for to in ["n1", "n2", "n3"] {
                let _ = cluster.agents.on(&leader).cli(&["move", &VIPS[0].to_string(), to]);
            }
            let quorum = cluster.agents.on(full).status()?["quorum"].clone();
            let error = quorum["trouble"].as_str().unwrap_or_default();
            ensure!(error.contains("No space left") && quorum["role"] != "voter", "{quorum}");
            Ok(())
        })?;
        node.shell(&format!("rm {STATE_DIR}/zeros"))?;
        cluster.agents.on(full).wait_until("it votes again", |status| {
            status["quorum"]["role"] == "voter" && status["quorum"]["trouble"].is_null()
        })?;
        // With the leader gone, a majority needs the recovered host's vote.
        cluster.agents.on(&leader).process().kill()?;
        eventually(SETTLE_TIMEOUT, "an owner", || {
            let owner = cluster.lab.owner_of(VIPS[0])?;
            ensure!(owner != leader, "{owner} was killed");
            Ok(())
        })
    })
}

//! Busy nodes and a lossy network cause no failover, and slow agents no second owner.
//!
//! `KUBE_VIP_LOAD_SECONDS` sets the duration (default: 600).

use std::sync::{Arc, Weak};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::{Host, Process, SeededRng, Services};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::{API, LIMIT, lab, settle, start, web};

/// Eight busy processes per core, and all of the lab's processes at the same priority.
fn load(host: &Host) -> Result<Vec<Process>> {
    let spin = |number| {
        let mut command = host.command("sh");
        command.args(["-c", "while :; do :; done"]);
        host.spawn(&format!("busy-{number}"), command)
    };
    (0..8 * thread::available_parallelism()?.get()).map(spin).collect()
}

fn transitions(cluster: &Services) -> Result<u64> {
    let of = |node: &String| {
        cluster.status_of(node)?["vips"][0]["transitions"].as_u64().context("no VIP")
    };
    cluster.node_names().iter().map(of).sum()
}

#[test]
#[ignore = "needs the whole machine"]
fn load_and_packet_loss_cause_no_failover() -> Result<()> {
    let seconds = std::env::var("KUBE_VIP_LOAD_SECONDS").map_or(Ok(600), |text| text.parse())?;
    start(lab(3)?, &[])?.explain(|cluster| {
        let (owner, before) = (settle(cluster, "link")?, transitions(cluster)?);
        let busy = load(cluster.lab.host(&owner))?;
        for node in cluster.node_names() {
            // The lab gives agents a higher priority.
            let path = format!("/proc/{}/autogroup", cluster.agent(&node).process().pid());
            if std::fs::exists(&path)? {
                std::fs::write(&path, "0")?;
            }
            cluster.lab.lose(&node, 5)?;
        }
        // The second half is spent without the API server.
        for _ in 0..2 {
            let gap = cluster.unanswered(web()[0], |_| {
                thread::sleep(Duration::from_secs(seconds / 2));
                Ok(())
            })?;
            println!("longest time without an answer: {gap:?}");
            ensure!(gap < LIMIT, "unanswered for {gap:?}");
            cluster.server.process().kill()?;
        }
        drop(busy);
        cluster.lab.heal()?;
        ensure!(cluster.lab.owner_of(web()[0])? == owner, "the address has moved");
        ensure!(transitions(cluster)? == before, "the agents saw another owner");
        Ok(())
    })
}

/// Lets a process run for only a few milliseconds at a time, as a tight CPU quota does, while `guard` exists.
fn throttle(pid: u32, guard: &Weak<()>) {
    let (mut random, pid) = (SeededRng::new(pid.into()), Pid::from_raw(pid.cast_signed()));
    while guard.strong_count() > 0 {
        for (signal, longest) in [(Signal::SIGSTOP, 250), (Signal::SIGCONT, 10)] {
            let _ = kill(pid, signal);
            thread::sleep(Duration::from_millis(1 + random.below(longest) as u64));
        }
    }
}

fn fail_over_throttled(cluster: &mut Services, nodes: &mut Vec<String>) -> Result<()> {
    let owner = cluster.lab.owner_of(web()[0])?;
    nodes.retain(|node| *node != owner);
    let pids: Vec<_> = nodes.iter().map(|node| cluster.agent(node).process().pid()).collect();
    let gap = cluster.unanswered(web()[0], |cluster| {
        thread::scope(|scope| {
            // Also dropped by the panic that two owners cause, so that the scope ends.
            let guard = Arc::new(());
            for pid in pids {
                let guard = Arc::downgrade(&guard);
                scope.spawn(move || throttle(pid, &guard));
            }
            cluster.power_off(&owner)?;
            cluster.owner_other_than(web()[0], &owner)?;
            // A second successor would answer in this time.
            thread::sleep(LIMIT);
            Ok(())
        })
    })?;
    println!("{} successors: unanswered for {gap:?}", nodes.len());
    Ok(())
}

#[test]
fn throttled_successors_never_answer_together() -> Result<()> {
    start(lab(8)?, &[])?.explain(|cluster| {
        settle(cluster, "link")?;
        let mut nodes = cluster.node_names();
        (0..2).try_for_each(|_| fail_over_throttled(cluster, &mut nodes))?;
        cluster.power_off(API)?;
        (0..3).try_for_each(|_| fail_over_throttled(cluster, &mut nodes))
    })
}

//! Busy nodes and a lossy network cause no failover.
//!
//! `KUBE_VIP_LOAD_SECONDS` sets the duration (default: 600).

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::{Host, Process, Services};

use super::{LIMIT, lab, settle, start, web};

/// Eight busy processes per core, and all of the lab's processes at the same priority.
fn load(host: &Host) -> Result<Vec<Process>> {
    let spin = |number| {
        let mut command = host.command("sh");
        command.args(["-c", "while :; do :; done"]);
        host.spawn(&format!("busy-{number}"), command)
    };
    (0..8 * std::thread::available_parallelism()?.get()).map(spin).collect()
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
            cluster.lab.lose(&node, 1)?;
        }
        // The second half is spent without the API server.
        for _ in 0..2 {
            let gap = cluster.unanswered(web()[0], |_| {
                std::thread::sleep(Duration::from_secs(seconds / 2));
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

//! Shows whether the owner's memory levels off, while Services, Pods, Nodes and links come and go under new names.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use lab::{Kubernetes, Lab, eventually, first_answers, managing};

use crate::report::Row;
use crate::{large_cluster, progress, seed};

pub(crate) const NAME: &str = "turnover";

const AGENTS: usize = 3;
const GENERATIONS: usize = 100;
const GENERATIONS_PER_ROW: usize = 10;

/// The size of one generation.
const SERVICES: usize = 200;
const NODES: usize = 15;
const PODS_PER_SERVICE: usize = 20;

/// The owner starts to write statuses after 2 s. The whole run lasts five times the minute for which it remembers
/// removed VIPs.
const LIFETIME: Duration = Duration::from_secs(3);

pub(crate) fn measure() -> Result<Vec<Row>> {
    let cluster = Kubernetes::without_agents(Lab::bridge(AGENTS, 1)?)?;
    cluster.lab.nodes().try_for_each(large_cluster::add_neighbours)?;
    let mut cluster = cluster.launch(|cluster, node| {
        Ok(managing(node, &cluster.server.kubeconfig(), &[("cp_enable", "false")]))
    })?;

    let mut rows = Vec::new();
    for generation in 1..=GENERATIONS {
        let mebibytes = run_generation(&mut cluster, generation)?;

        if generation % GENERATIONS_PER_ROW == 0 {
            let what = format!(
                "{NAME}: the owner's anonymous memory after {} Services",
                generation * SERVICES
            );
            progress(&format!("{what}: {mebibytes:.1} MiB"));
            rows.push(Row::single(what, "MiB", mebibytes));
        }
    }
    Ok(rows)
}

/// Returns the owner's heap and stacks, in MiB, while it serves this generation. Its resident code comes and goes.
fn run_generation(cluster: &mut Kubernetes, generation: usize) -> Result<f64> {
    let start = Instant::now();
    let host = cluster.lab.host("n1").clone();
    let services = generation * SERVICES..(generation + 1) * SERVICES;
    let nodes = generation * NODES..(generation + 1) * NODES;
    let last_vip = seed::address(services.end - 1);

    let names = (1..=AGENTS).chain(nodes.clone()).map(|number| format!("n{number}"));
    let placement: Vec<_> = names.cycle().take(PODS_PER_SERVICE).collect();
    seed::store(&host, nodes.clone().map(large_cluster::node))?;
    seed::services(&host, &cluster.admin, services.clone(), &|_| placement.clone())?;

    eventually(Duration::from_mins(4), "an owner", || {
        let sweep = first_answers(cluster.lab.host("c1"), &[last_vip])?;
        ensure!(!sweep.owners.values().all(BTreeSet::is_empty), "{last_vip} has none");
        Ok(())
    })?;
    let owner = cluster.lab.owner_of(last_vip.into())?;
    let agent = cluster.agent(&owner);

    agent
        .host()
        .shell(&format!("ip link add pod{generation} up type veth peer end{generation}"))?;
    std::thread::sleep(LIFETIME.saturating_sub(start.elapsed()));
    let anonymous = agent.process().anonymous()?;

    agent.host().shell(&format!("ip link delete pod{generation}"))?;
    seed::delete_services(&host, services)?;
    seed::delete(&host, nodes.map(large_cluster::node).map(|(key, _)| key))?;
    Ok(anonymous as f64 / f64::from(1 << 20))
}

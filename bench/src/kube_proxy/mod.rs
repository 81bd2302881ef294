//! Compares Services with those of kube-proxy, which is what Go kube-vip and MetalLB leave the packets to.

mod site;
mod wrk;

use anyhow::Result;

use self::site::{Balancer, Site};
use self::wrk::Workload;
use crate::measure::Samples;
use crate::progress;
use crate::report::Row;

const WORKLOADS: [(&str, Workload); 3] = [
    ("new connections", Workload::Connections),
    ("requests", Workload::Requests),
    ("1 MiB downloads", Workload::Downloads),
];

/// Where the Pod runs, and the least ratio for each workload.
const PLACEMENTS: [(&str, &str, [f64; 3]); 2] =
    [("Pod on the owner", "n1", [1.0, 1.0, 1.0]), ("Pod on a peer", "n2", [1.25, 1.25, 1.05])];

const MAX_NODES: u8 = 8;
const LINK_MBITS: f64 = 100.0;

/// The least throughput, as a share of the sum of all links.
const SCALING_TARGET: f64 = 0.9;

/// The speed of one Pod, in rounds that alternate between both balancers.
pub(crate) fn speed(quick: bool) -> Result<Vec<Row>> {
    let rounds = if quick { 1 } else { 9 };
    let mut ours = Site::start(Balancer::KubeVip, 2)?;
    let mut theirs = Site::start(Balancer::KubeProxy, 2)?;

    let mut rows = Vec::new();
    for (placement, node, targets) in PLACEMENTS {
        for site in [&mut ours, &mut theirs] {
            site.remove_pods()?;
            site.add_pod(node)?;
        }

        for ((name, workload), target) in WORKLOADS.into_iter().zip(targets) {
            let what = format!("{placement}, {name}: kube-vip ÷ kube-proxy");
            progress(&what);
            rows.push(
                Row::of(what, "×", &ratios(&ours, &theirs, workload, rounds)?).at_least(target),
            );
        }
    }
    Ok(rows)
}

/// The speed of delivery through netfilter to a Pod on the owner, where delivery has its largest share of the work.
pub(crate) fn datapaths(quick: bool) -> Result<Vec<Row>> {
    let rounds = if quick { 1 } else { 9 };
    let mut fast = Site::start(Balancer::KubeVip, 1)?;
    let mut netfilter = Site::start(Balancer::KubeVip, 1)?;
    for (site, path) in [(&mut fast, "fast"), (&mut netfilter, "netfilter")] {
        site.add_pod("n1")?;
        site.set_datapath(path)?;
    }

    let mut rows = Vec::new();
    for (name, workload) in WORKLOADS {
        let what = format!("{name}: netfilter ÷ fast");
        progress(&what);
        rows.push(Row::of(what, "×", &ratios(&netfilter, &fast, workload, rounds)?));
    }
    Ok(rows)
}

fn ratios(ours: &Site, theirs: &Site, workload: Workload, rounds: u32) -> Result<Samples> {
    let mut ratios = Samples::default();
    for round in 0..rounds {
        if round % 2 == 0 {
            ratios.add(ours.measure(workload)? / theirs.measure(workload)?);
        } else {
            let reference = theirs.measure(workload)?;
            ratios.add(ours.measure(workload)? / reference);
        }
    }
    Ok(ratios)
}

/// The total throughput of one VIP, as Pods spread over nodes with equal links.
pub(crate) fn scaling() -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for (name, balancer) in [("kube-vip", Balancer::KubeVip), ("kube-proxy", Balancer::KubeProxy)] {
        let mut site = Site::start(balancer, MAX_NODES.into())?;
        site.limit_links(LINK_MBITS)?;

        for nodes in 1..=MAX_NODES {
            site.add_pod(&format!("n{nodes}"))?;
            if !nodes.is_power_of_two() {
                continue;
            }

            let what = format!("{name}, nodes with a Pod: {nodes}");
            progress(&what);
            let mbits = site.measure(Workload::ManyDownloads)? * 8.0 / 1e6;

            let mut row = Row::single(what, "Mbit/s", mbits);
            if balancer == Balancer::KubeVip {
                row = row.at_least(SCALING_TARGET * LINK_MBITS * f64::from(nodes));
            }
            rows.push(row);
        }
    }
    Ok(rows)
}

//! Measures what API outages and power failures cost a Service's clients, with the default Lease timings.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use lab::{Lab, Services, Topology};

use crate::failover::{milliseconds, quantile};
use crate::measure::Samples;
use crate::progress;
use crate::report::Row;

const ADDRESS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 77, 0, 110));
const API: &str = "x1";
pub(crate) const TIMINGS: [(&str, &str); 3] =
    [("vip_leaseduration", "15"), ("vip_renewdeadline", "10"), ("vip_retryperiod", "2")];

/// Twice the Lease's duration.
const OUTAGE: Duration = Duration::from_secs(30);

/// Targets in milliseconds.
const MEDIAN: f64 = 500.0;
const WORST: f64 = 1000.0;

pub(crate) fn measure(quick: bool) -> Result<Vec<Row>> {
    let (rounds, mut rows) = (if quick { 3 } else { 9 }, Vec::new());
    let mut sample =
        |cluster: &mut Services, what: &str, event: fn(&mut Services) -> Result<Duration>| {
            let (what, mut samples) = (format!("Service: {what}"), Samples::default());
            progress(&what);
            for _ in 0..rounds {
                settle(cluster)?;
                samples.add(milliseconds(event(cluster)?));
            }
            rows.push(Row::of(format!("{what}, median"), "ms", &samples).at_most(MEDIAN));
            rows.push(quantile(&what, &samples, 1.0, Some(WORST)));
            anyhow::Ok(())
        };
    let mut without_api = Vec::new();
    start(3)?.explain(|cluster| {
        sample(cluster, "owner's host lost", |cluster| lose_owner(cluster, &[]))?;
        sample(cluster, "owner's and API server's host lost", |cluster| {
            lose_owner(cluster, &[API])
        })?;
        sample(cluster, "another Pod's host lost", lose_other_node)?;
        without_api = stop_api(cluster, rounds)?;
        Ok(())
    })?;
    start(2)?.explain(|cluster| {
        sample(cluster, "two nodes, owner's and API server's host lost", |it| {
            lose_owner(it, &[API])
        })
    })?;
    lab::without_bpf(|| {
        start(3)?.explain(|cluster| {
            sample(cluster, "without eBPF, owner's and API server's host lost", |it| {
                lose_owner(it, &[API])
            })?;
            sample(cluster, "without eBPF, another Pod's host lost", lose_other_node)
        })
    })?;
    rows.extend(without_api);
    Ok(rows)
}

fn start(nodes: usize) -> Result<Services> {
    let lab = Lab::new(&Topology::bridge(nodes, 1)?.and(API)?)?;
    // The delay only adds a constant to the times without eBPF, and to those of two nodes without a gateway.
    let settings = [&TIMINGS[..], &[("vip_failoverdelay", "0")]].concat();
    let mut cluster = Services::launch(lab, &settings, |launch| launch)?;
    for node in cluster.node_names() {
        cluster.run_pod(&node, "web")?;
    }
    let address = format!("annotations: {{kube-vip.io/loadbalancerIPs: {ADDRESS}}}");
    cluster.serve("web", "web", &address)?;
    Ok(cluster)
}

fn settle(cluster: &mut Services) -> Result<()> {
    for node in cluster.node_names() {
        cluster.agent(&node).wait_ready()?;
        cluster.expect_rule(&[&node], "link")?;
    }
    cluster.expect_all_pods(ADDRESS)?;
    // Let the agents of a node that has returned hear the owner.
    std::thread::sleep(Duration::from_secs(2));
    Ok(())
}

/// The time for which ARP goes unanswered.
fn lose_owner(cluster: &mut Services, others: &[&str]) -> Result<Duration> {
    let owner = cluster.lab.owner_of(ADDRESS)?;
    let hosts = [others, &[&owner]].concat();
    let gap = cluster.unanswered(ADDRESS, |cluster| {
        hosts.iter().try_for_each(|host| cluster.power_off(host))?;
        cluster.owner_other_than(ADDRESS, &owner).map(drop)
    })?;
    hosts.iter().try_for_each(|host| cluster.power_on(host))?;
    Ok(gap)
}

/// The time for which new connections fail.
fn lose_other_node(cluster: &mut Services) -> Result<Duration> {
    let owner = cluster.lab.owner_of(ADDRESS)?;
    let node =
        cluster.node_names().into_iter().find(|node| *node != owner).context("no other node")?;
    let since = Instant::now();
    cluster.power_off(&node)?;
    let time = cluster.recovery(ADDRESS, since)?;
    cluster.power_on(&node)?;
    Ok(time)
}

/// Stops the API server, and then kills and restarts the owner's agent.
fn stop_api(cluster: &mut Services, rounds: usize) -> Result<Vec<Row>> {
    progress("Service: API server stopped");
    settle(cluster)?;
    let mut failures = 0;
    let gap = cluster.unanswered(ADDRESS, |cluster| {
        cluster.server.process().kill()?;
        let stopped = Instant::now();
        while stopped.elapsed() < OUTAGE {
            failures +=
                u32::from(cluster.expect_new_client(ADDRESS, Duration::from_secs(1)).is_err());
            std::thread::sleep(Duration::from_millis(200));
        }
        Ok(())
    })?;
    let mut restarts = Samples::default();
    for _ in 0..rounds {
        let owner = cluster.lab.owner_of(ADDRESS)?;
        restarts.add(milliseconds(cluster.unanswered(ADDRESS, |cluster| {
            let agent = cluster.agent(&owner);
            agent.restart()?;
            agent.wait_until("ownership", |status| status["vips"][0]["owned"] == true).map(drop)
        })?));
        std::thread::sleep(Duration::from_secs(2));
    }
    Ok(vec![
        Row::single("Service: API server stopped, longest gap", "ms", milliseconds(gap)),
        Row::single("Service: API server stopped, failed bursts", "", failures.into()).at_most(0.0),
        Row::of("Service: API server stopped, owner's agent restarted, median", "ms", &restarts),
    ])
}

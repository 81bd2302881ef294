//! Raft members agree on backend health and build identical tables.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use lab::{
    BACKEND_PORT, BackendReply, Balancer, Burst, Cluster, Connection, Lab, Server, TIMEOUT, VIPS,
    brief_or, electing_over, eventually, web,
};
use serde_json::Value;

/// Allows for three failed checks, two reconciles and a loaded machine.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(5);

fn checked(lab: &Lab) -> Vec<Balancer> {
    let check = "healthCheck: {type: tcp, period: 300ms, timeout: 300ms, fall: 3, rise: 2}";
    web(lab).into_iter().map(|balancer| balancer.with(check)).collect()
}

/// The backends of all frontends in a status.
fn backends(status: &Value) -> impl Iterator<Item = &Value> {
    let frontends = status["frontends"].as_array().into_iter().flatten();
    frontends.flat_map(|frontend| frontend["backends"].as_array().into_iter().flatten())
}

/// The share of each backend, as a host has it in its tables.
fn shares(status: &Value) -> BTreeMap<String, String> {
    let share =
        |one: &Value| (format!("{} on {}", one["address"], one["node"]), one["share"].to_string());
    backends(status).map(share).collect()
}

/// The status of each running agent.
fn statuses(cluster: &mut Cluster) -> Result<Vec<(String, Value)>> {
    let mut all = Vec::new();
    for agent in cluster.agents.all() {
        if agent.process().ended()?.is_none() {
            all.push((agent.host().name().to_owned(), agent.status()?));
        }
    }
    Ok(all)
}

/// Asserts that all hosts have identical tables, which include `node` exactly if `there` is set.
fn all_have(cluster: &mut Cluster, node: &str, there: bool) -> Result<()> {
    let all = statuses(cluster)?;
    let (first, status) = all.first().context("no agent runs")?;
    for (host, other) in &all {
        let (one, two) = (shares(status), shares(other));
        ensure!(one == two, "{first} has {one:?}, {host} has {two:?}");
    }
    let its = backends(status).filter(|one| one["node"] == node);
    let its: Vec<_> = its.map(|one| one["share"].as_f64() > Some(0.0)).collect();
    ensure!(its == [there; 2], "backends of {node} in the tables: {its:?}, not {there}");
    Ok(())
}

/// Asserts `all_have` repeatedly for `time`.
fn all_keep(cluster: &mut Cluster, node: &str, there: bool, time: Duration) -> Result<()> {
    let began = Instant::now();
    while began.elapsed() < time {
        let after = began.elapsed();
        all_have(cluster, node, there).with_context(|| format!("after {after:?}"))?;
        std::thread::sleep(Duration::from_millis(brief_or(100, 0)));
    }
    Ok(())
}

fn leader(cluster: &mut Cluster) -> Result<String> {
    let all = statuses(cluster)?;
    let leads = all.iter().find(|(_, status)| status["quorum"]["role"] == "leader");
    leads.map(|(host, _)| host.clone()).context("no leader")
}

/// Kills the agent that leads, and waits for another one.
fn lose_leader(cluster: &mut Cluster) -> Result<String> {
    let lost = leader(cluster)?;
    cluster.agents.on(&lost).process().kill()?;
    Ok(lost)
}

/// Describes the broken connections, ignoring those to `gone`.
fn broken(held: &mut [(BackendReply, Connection)], gone: &str) -> Vec<String> {
    let others = held.iter_mut().filter(|(who, _)| who.host != gone);
    others
        .filter_map(|(who, connection)| match connection.who() {
            Ok(now) if now == *who => None,
            result => Some(format!("{who:?}: {result:?}")),
        })
        .collect()
}

#[test]
fn a_dead_backend_stays_excluded_on_all_hosts_across_leader_changes() -> Result<()> {
    electing_over(3, checked)?.explain(|cluster| {
        all_have(cluster, "n2", true)?;
        let report = cluster.client.connect(Burst::new((VIPS[0], 80), 300).hold())?;
        report.expect_all(300)?;
        let mut held = report.held;
        let died = Instant::now();
        drop(cluster.servers.remove(1));
        eventually(CONVERGENCE_TIMEOUT, "n2 out of all tables", || all_have(cluster, "n2", false))?;
        println!("out of all tables {:?} after it died", died.elapsed());
        let broke = broken(&mut held, "n2");
        ensure!(broke.is_empty(), "{} broke: {:?}", broke.len(), broke.first());
        std::thread::sleep(Duration::from_secs(1));
        let report = cluster.client.connect(Burst::new((VIPS[0], 80), 300))?;
        report.expect_all(300)?;
        report.expect_even(&["n1", "n3"], 0.3)?;

        let lost = lose_leader(cluster)?;
        all_keep(cluster, "n2", false, Duration::from_secs(2))?;
        let next = eventually(CONVERGENCE_TIMEOUT, "another leader", || leader(cluster))?;
        println!("{next} leads after {lost}");
        // The restarted agent has no check results of its own yet.
        cluster.agents.on(&lost).restart()?;
        cluster.agents.on(&lost).wait_ready()?;
        all_keep(cluster, "n2", false, Duration::from_secs(2))?;

        let n2 = cluster.host("n2").clone();
        cluster.servers.push(Server::on_port(&n2, BACKEND_PORT)?);
        eventually(CONVERGENCE_TIMEOUT, "n2 in all tables", || all_have(cluster, "n2", true))?;
        let broke = broken(&mut held, "n2");
        ensure!(broke.is_empty(), "{} broke: {:?}", broke.len(), broke.first());
        Ok(())
    })
}

#[test]
fn a_host_that_alone_cannot_reach_a_backend_changes_no_tables() -> Result<()> {
    electing_over(3, checked)?.explain(|cluster| {
        // The output hook blocks n1's health checks but not forwarded traffic.
        cluster.host("n1").feed(
            &["nft", "-f", "-"],
            &format!(
                "add table inet wall\n\
                 add chain inet wall out {{ type filter hook output priority 0; }}\n\
                 add rule inet wall out ip daddr {} tcp dport {BACKEND_PORT} drop\n\
                 add rule inet wall out ip6 daddr {} tcp dport {BACKEND_PORT} drop\n",
                cluster.host("n2").v4(),
                cluster.host("n2").v6()
            ),
        )?;
        let began = Instant::now();
        let seen = |status: &Value| {
            let mut its = backends(status).filter(|one| one["node"] == "n2");
            its.all(|one| one["health"]["up"] == false && one["agreed"] == true)
        };
        while !seen(&cluster.agents.on("n1").status()?) {
            all_have(cluster, "n2", true)?;
            ensure!(began.elapsed() < TIMEOUT, "n1 sees nothing");
        }
        let table = cluster.agents.on("n1").cli(&["status"])?;
        ensure!(table.contains("up, here down"), "{table}");
        all_keep(cluster, "n2", true, Duration::from_secs(2))?;
        let lost = lose_leader(cluster)?;
        all_keep(cluster, "n2", true, Duration::from_secs(2))?;
        eventually(CONVERGENCE_TIMEOUT, "another leader", || leader(cluster))?;
        println!("nothing changed, with and without {lost}");
        for vip in VIPS {
            eventually(CONVERGENCE_TIMEOUT, "an owner", || lab::owner(cluster.host("c1"), vip))?;
            let report = cluster.client.connect(Burst::new((vip, 80), 300))?;
            report.expect_all(300)?;
            report.expect_even(&["n1", "n2", "n3"], 0.3)?;
        }
        Ok(())
    })
}

#[test]
fn without_a_majority_each_host_uses_local_results() -> Result<()> {
    electing_over(3, checked)?.explain(|cluster| {
        for host in ["n2", "n3"] {
            cluster.agents.on(host).process().kill()?;
        }
        drop(cluster.servers.remove(2));
        cluster.agents.on("n1").wait_until("n3 is left out", |status| {
            let mut its = backends(status).filter(|one| one["node"] == "n3");
            its.all(|one| one["state"] == "not ready" && one["agreed"].is_null())
        })?;
        Ok(())
    })
}

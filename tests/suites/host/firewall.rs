//! Host firewalls beside the data plane.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::{Agent, Burst, Client, Cluster, Host, Lab, TIMEOUT, VIPS, eventually, web};

/// Replaces a host's firewall by one that admits only the agents and what `rules` accept.
pub(crate) fn default_deny(host: &Host, rules: &str) -> Result<()> {
    let table = format!(
        "add table inet host
        delete table inet host
        table inet host {{
            chain input {{
                type filter hook input priority 0; policy drop
                ct state established,related accept
                iif lo accept
                meta l4proto ipv6-icmp accept
                ip saddr 10.77.0.11-10.77.0.13 th dport {{ 8080, 10000 }} accept
                ip6 saddr fd77::11-fd77::13 th dport {{ 8080, 10000 }} accept
                {rules}
            }}
        }}\n"
    );
    host.feed(&["nft", "-f", "-"], &table)
}

fn await_warnings(agent: &mut Agent, count: usize) -> Result<Vec<String>> {
    let status = agent.wait_until(&format!("{count} warnings"), |status| {
        status["warnings"].as_array().map_or(0, Vec::len) == count
    })?;
    let warnings = status["warnings"].as_array().into_iter().flatten();
    Ok(warnings.filter_map(|it| it.as_str().map(str::to_owned)).collect())
}

fn expect_none_served(client: &Client) -> Result<()> {
    let report = client.connect(Burst::new((VIPS[0], 80), 30).timeout(Duration::from_secs(1)))?;
    ensure!(report.answers() == 0, "{report}");
    Ok(())
}

#[test]
fn rules_that_name_a_vip_get_a_warning_whose_remedy_works() -> Result<()> {
    let lab = Lab::bridge(2, 2)?;
    let balancers = web(&lab);
    Cluster::start(lab, &balancers)?.explain(|cluster| {
        accept_rule(cluster).context("an accept rule")?;
        deny_rule(cluster).context("a deny rule")
    })
}

fn accept_rule(cluster: &mut Cluster) -> Result<()> {
    let [v4, v6] = VIPS;
    let rules = format!("ip daddr {v4} tcp dport 80 accept; ip6 daddr {v6} tcp dport 80 accept");
    cluster.lab.nodes().try_for_each(|node| default_deny(node, &rules))?;
    expect_none_served(&cluster.client)?;

    let n1 = cluster.agents.on("n1");
    let before = await_warnings(n1, 2)?;
    let text = n1.cli(&["status"])?;
    ensure!(text.contains(&format!("warning: {}", before[0])), "{text}");
    default_deny(n1.host(), &format!("ip daddr {v4} tcp dport 22 accept; {rules}"))?;
    n1.wait_until("the reloaded rules are seen", |status| status["warnings"][0] != *before[0])?;
    ensure!(n1.log().matches("firewall rule").count() == 2, "each rule is logged once");

    for agent in cluster.agents.all() {
        let warnings = await_warnings(agent, 2)?;
        let conditions = warnings.iter().filter_map(|it| it.rsplit('`').nth(1));
        let rules: String = conditions.map(|it| format!("{it} accept\n")).collect();
        default_deny(agent.host(), &rules)?;
    }
    for vip in VIPS {
        cluster.client.connect(Burst::new((vip, 80), 30))?.expect_all(30)?;
    }
    await_warnings(cluster.agents.on("n1"), 0).map(drop)
}

fn deny_rule(cluster: &mut Cluster) -> Result<()> {
    let (denied, vip) = (cluster.host("c1").v4(), VIPS[0]);
    let rules = format!("ip saddr {denied} ip daddr {vip} drop; accept");
    cluster.lab.nodes().try_for_each(|node| default_deny(node, &rules))?;
    let warnings = await_warnings(cluster.agents.on("n1"), 1)?;
    ensure!(warnings[0].contains("restrict clients with sourceRanges"), "{warnings:?}");
    cluster.client.connect(Burst::new((vip, 80), 30))?.expect_all(30)?;

    let ranges = format!("sourceRanges: [{}/32]", cluster.host("c2").v4());
    let balancers: Vec<_> = web(&cluster.lab).into_iter().map(|it| it.with(&ranges)).collect();
    cluster.agents.rewrite(&cluster.lab, &balancers)?;
    eventually(TIMEOUT, "the client to be refused", || expect_none_served(&cluster.client))?;
    Client::start(cluster.host("c2"))?.connect(Burst::new((vip, 80), 30))?.expect_all(30)
}

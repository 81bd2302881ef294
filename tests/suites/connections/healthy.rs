//! Failing handshakes that are no fault of a backend.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use lab::{Flood, Host, Services, Transport};

use super::{backend, burst, clear_firewall, expect_steps, handshakes, serve, set_firewall, vips};

/// Twice the time in which a failing backend is excluded.
const OBSERVATION: Duration = Duration::from_secs(4);

fn expect_no_exclusion(cluster: &Services) -> Result<()> {
    for node in cluster.node_names() {
        let status = cluster.status_of(&node)?;
        ensure!(status["ready"] == true, "{node} is not ready: {}", status["warnings"]);
        let frontends = status["frontends"].to_string();
        ensure!(!frontends.contains("not ready"), "{node} excludes a backend: {frontends}");
    }
    Ok(())
}

fn expect_no_condition(cluster: &Services) -> Result<()> {
    for node in cluster.node_names() {
        let status = cluster.status_of(&node)?;
        let trouble = &status["services"][0]["troubles"][0];
        ensure!(trouble.is_null(), "{node} reports {trouble}");
    }
    Ok(())
}

fn observe(cluster: &mut Services, mut traffic: impl FnMut(&Services) -> Result<()>) -> Result<()> {
    let end = Instant::now() + OBSERVATION;
    while Instant::now() < end {
        traffic(cluster)?;
        expect_no_exclusion(cluster)?;
    }
    cluster.node_names().iter().try_for_each(|node| cluster.agent(node).cli(&["doctor"]).map(drop))
}

/// Stand-ins for the two places at which plugins deny all ingress. The second would admit what kube-proxy masquerades.
pub(super) fn network_policies(cluster: &mut Services, pods: &[Host]) -> Result<()> {
    // Without a default route, retransmitted SYNs are evidence of that other fault.
    cluster.lab.set_gateway("c1")?;

    let nodes: Vec<Host> = cluster.lab.nodes().cloned().collect();
    for (hosts, hook, rules) in [
        (&nodes[..], "forward", "ip daddr 10.244.0.0/16 ct state new reject"),
        (pods, "input", "ip saddr != { 10.244.11.1, 10.244.12.1 } drop"),
    ] {
        hosts.iter().try_for_each(|host| set_firewall(host, hook, rules))?;
        observe(cluster, |cluster| {
            let report = cluster.client.connect(burst(vips()[0]))?;
            ensure!(report.answers() == 0, "the policy was bypassed: {report}");
            Ok(())
        })?;
        let hint = if hook == "input" { "NetworkPolicy" } else { "warning firewall the rule" };
        expect_steps(&nodes[0], "web", 0, &[hint])?;
        hosts.iter().try_for_each(clear_firewall)?;
    }
    Ok(())
}

pub(super) fn scans_and_floods(cluster: &mut Services) -> Result<()> {
    let pod = serve(cluster, &["n1", "n2"])?.remove(0).v4();
    let (client, [vip, _]) = (cluster.lab.host("c1").clone(), vips());
    // A SYN scanner's kernel resets each answer.
    set_firewall(&client, "input", "tcp sport 80 reject with tcp reset")?;
    observe(cluster, |cluster| {
        cluster.client.connect(burst(vip))?;
        expect_no_condition(cluster)
    })?;
    clear_firewall(&client)?;
    let status = cluster.status_of("n1")?;
    let entry = backend(&status, "tcp", (pod, 8080))?;
    ensure!(handshakes(entry, "incomplete") > 0 && handshakes(entry, "refused") == 0, "{entry}");

    let owner = cluster.lab.host(&cluster.lab.owner_of(vip)?).mac();
    let _floods = [Transport::Tcp, Transport::Udp]
        .map(|it| Flood::start(&client, owner, (vip, 80).into(), it, Some(3000)));
    observe(cluster, |cluster| {
        sleep(Duration::from_millis(200));
        expect_no_condition(cluster)
    })?;
    let status = cluster.status_of("n1")?;
    let entry = backend(&status, "tcp", (pod, 8080))?;
    ensure!(handshakes(entry, "incomplete") + handshakes(entry, "unanswered") > 1000, "{entry}");
    Ok(())
}

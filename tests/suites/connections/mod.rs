//! Failing connections are counted, explained and avoided.

mod healthy;
mod hosts;
mod nodes;
mod pods;
mod refusals;

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use lab::{Burst, Client, Host, Lab, Report, Services, Topology, eventually, kube_proxy, program};
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(45);
const WEB: [&str; 2] = ["10.77.0.110", "fd77::110"];
const COUNT: usize = 30;

fn vips() -> [IpAddr; 2] {
    WEB.map(|text| text.parse().expect("an address"))
}

fn burst(vip: IpAddr) -> Burst {
    Burst::new((vip, 80), COUNT).timeout(Duration::from_millis(300))
}

/// Repeats a burst until all of it is answered, and prints how long that took.
fn recovery(what: &str, mut burst: impl FnMut() -> Result<Report>) -> Result<Report> {
    let start = Instant::now();
    eventually(TIMEOUT, what, || {
        let (elapsed, report) = (start.elapsed(), burst()?);
        report.expect_all(COUNT)?;
        println!("{what}: served after {elapsed:?}");
        Ok(report)
    })
}

/// Connects until `check` passes.
fn with_clients<T>(
    client: &Client,
    vip: IpAddr,
    mut check: impl FnMut(Report) -> Result<T>,
) -> Result<T> {
    eventually(TIMEOUT, "the effect of clients", || check(client.connect(burst(vip))?))
}

/// Replaces a host's own filter rules.
fn set_firewall(host: &Host, hook: &str, rules: &str) -> Result<()> {
    let chain = format!("chain {hook} {{ type filter hook {hook} priority 0; {rules}; }}");
    let text = format!("table inet site\ndelete table inet site\ntable inet site {{ {chain}; }}\n");
    host.feed(&["nft", "-f", "-"], &text).map(drop)
}

fn clear_firewall(host: &Host) -> Result<()> {
    host.feed(&["nft", "-f", "-"], "table inet site\ndelete table inet site\n").map(drop)
}

/// Waits until `doctor NAME` exits with `code`, and prints these lines in this order.
fn expect_steps(host: &Host, name: &str, code: i32, lines: &[&str]) -> Result<()> {
    eventually(TIMEOUT, "the steps", || {
        let output = host.command(program()?).args(["doctor", name]).output()?;
        let text = String::from_utf8([output.stdout, output.stderr].concat())?;
        let mut all =
            text.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "));
        let missing = lines.iter().find(|wanted| !all.any(|line| line.contains(**wanted)));
        ensure!(
            missing.is_none() && output.status.code() == Some(code),
            "{missing:?}, {}:\n{text}",
            output.status
        );
        println!("{text}");
        Ok(())
    })
}

/// A backend's entry in a status.
fn backend<'a>(
    status: &'a Value,
    protocol: &str,
    address: impl Into<SocketAddr>,
) -> Result<&'a Value> {
    let address = address.into();
    let frontends = status["frontends"].as_array().into_iter().flatten();
    let mut all = frontends
        .filter(|it| it["protocol"] == protocol)
        .flat_map(|it| it["backends"].as_array())
        .flatten();
    let found =
        all.find(|it| it["address"] == address.ip().to_string() && it["port"] == address.port());
    found.with_context(|| format!("no backend {address}"))
}

fn handshakes(backend: &Value, outcome: &str) -> u64 {
    backend["connections"]["handshakes"][outcome].as_u64().unwrap_or(0)
}

/// Serves `web` from a Pod on each of these nodes, and returns the Pods.
fn serve(cluster: &mut Services, nodes: &[&str]) -> Result<Vec<Host>> {
    nodes.iter().try_for_each(|node| cluster.run_pod(node, "web").map(drop))?;
    cluster.serve(
        "web",
        "web",
        &format!("annotations: {{kube-vip.io/loadbalancerIPs: '{}'}}", WEB.join(",")),
    )?;
    vips().into_iter().try_for_each(|vip| cluster.expect_all_pods(vip))?;
    Ok(cluster.pods().iter().map(|pod| pod.host().clone()).collect())
}

fn start() -> Result<Services> {
    Services::launch(Lab::new(&Topology::bridge(2, 1)?.and("x1")?)?, &[], |launch| launch)
}

#[test]
fn faults_of_pods_and_nodes_are_named_and_avoided() -> Result<()> {
    start()?.cases(&[
        ("a wrong target port", pods::wrong_target_port),
        ("a Pod that does not listen", pods::closed_port),
        ("no forwarding", nodes::no_forwarding),
        ("a firewall", nodes::forward_policy),
        ("a legacy firewall", nodes::legacy_forward_policy),
        ("a busy legacy firewall", nodes::legacy_forward_policy_amid_other_traffic),
        ("no route", nodes::missing_routes),
        ("beside kube-proxy", |cluster| {
            let proxies = cluster.lab.nodes().map(|node| kube_proxy(&cluster.server, node));
            let _proxies = proxies.collect::<Result<Vec<_>>>()?;
            let pods = serve(cluster, &["n1", "n2"])?;
            nodes::firewall_that_admits_only_the_proxy(cluster)?;
            healthy::network_policies(cluster, &pods)
        }),
    ])
}

#[test]
fn stopping_pods_refuse_no_client_and_floods_exclude_none() -> Result<()> {
    start()?.cases(&[
        ("a rolling update", refusals::rolling_update),
        ("two of three Pods stop", refusals::most_pods_stop),
        ("scans and floods", healthy::scans_and_floods),
    ])
}

#[test]
fn a_pod_that_dies_during_an_api_outage_is_avoided() -> Result<()> {
    start()?.explain(pods::death_without_the_api)
}

#[test]
fn faults_are_named_without_bpf() -> Result<()> {
    lab::without_bpf(|| {
        start()?.cases(&[
            ("a wrong target port", pods::wrong_target_port),
            ("no forwarding", nodes::no_forwarding),
            ("a firewall", nodes::forward_policy),
            ("a legacy firewall", nodes::legacy_forward_policy),
        ])
    })
}

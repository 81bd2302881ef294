//! Compares a three-Pod Service through its VIP and through kube-proxy (its cluster IP, routed from the client).

use std::net::{IpAddr, SocketAddr};

use anyhow::{Context, Result};
use aya::programs::loaded_programs;
use aya::sys::{Stats, enable_stats};
use lab::{Services, kube_proxy};

use crate::report::Row;
use crate::tcp::{Line, Plan, compare};

const ADDRESS: &str = "10.77.0.110";

/// The eBPF programs on the packet path.
const PROGRAMS: [&str; 2] = ["kube_vip_tc", "kube_vip_egress"];

pub(crate) fn measure(plan: &Plan) -> Result<Vec<Row>> {
    let mut cluster = Services::start(&[])?;
    for node in ["n1", "n2", "n3"] {
        cluster.run_pod(node, "web")?;
    }
    let annotation = format!("annotations: {{kube-vip.io/loadbalancerIPs: {ADDRESS}}}");
    cluster.serve_with("web", "web", &annotation, "ipFamilyPolicy: SingleStack")?;
    let vip: IpAddr = ADDRESS.parse()?;
    cluster.expect_all_pods(vip)?;
    let nodes: Vec<_> = cluster.lab.nodes().cloned().collect();
    let proxies = nodes.iter().map(|node| kube_proxy(&cluster.server, node));
    let _proxies = proxies.collect::<Result<Vec<_>>>()?;
    let inner = cluster.service("web")?["spec"]["clusterIP"].take();
    let inner: IpAddr = inner.as_str().context("no cluster address")?.parse()?;
    let client = cluster.lab.host("c1").clone();
    let [route, gateway] = [inner, nodes[0].v4().into()].map(|it: IpAddr| it.to_string());
    client.run(&["ip", "route", "add", &route, "via", &gateway])?;
    cluster.expect_all_pods(vip)?;

    let mut lines = [
        Line::new("through the VIP", SocketAddr::new(vip, 80)),
        Line::new("through kube-proxy", SocketAddr::new(inner, 80)),
    ];
    let _counting = enable_stats(Stats::RunTime).context("the kernel counts no run times")?;
    let before = PROGRAMS.map(run_time);
    compare(&mut lines, &cluster.client, &client, plan)?;
    let mut rows: Vec<Row> = lines.iter().flat_map(Line::rows).collect();
    let [vip, proxy] = &lines;
    rows.extend(vip.ratios(proxy, "kube-proxy"));
    for (name, (time, count)) in PROGRAMS.into_iter().zip(before) {
        let now = run_time(name);
        let each = (now.0 - time) / (now.1 - count).max(1.0);
        rows.push(Row::single(format!("{name}: a packet, of either way"), "ns", each));
    }
    Ok(rows)
}

/// Total run time in nanoseconds, and run count, of all programs with this name.
fn run_time(name: &str) -> (f64, f64) {
    let all = loaded_programs().filter_map(Result::ok);
    // The kernel truncates names to 15 characters.
    let ours = all.filter(|it| it.name_as_str().is_some_and(|it| name.starts_with(it)));
    ours.fold((0.0, 0.0), |(time, count), it| {
        (time + it.run_time().as_nanos() as f64, count + it.run_count() as f64)
    })
}

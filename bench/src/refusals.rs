//! Counts the clients that a stopping backend refuses, beside kube-proxy and HAProxy.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::thread::sleep;
use std::time::Duration;

use anyhow::Result;
use lab::{
    Arrivals, BACKEND_PORT, Connection, Host, Process, Services, TIMEOUT, eventually,
    kube_proxy_with,
};
use serde_json::json;

use crate::progress;
use crate::report::Row;

const OURS: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 77, 0, 110));
const KUBE_PROXY: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 77, 0, 111));

const CLIENTS_PER_SECOND: u32 = 200;
const MAX_DELAY_SECONDS: f64 = 1.5;

/// A readiness probe with the default settings takes up to 30 s.
const TIME_UNTIL_NOTICED: Duration = Duration::from_secs(5);

pub(crate) fn measure() -> Result<Vec<Row>> {
    let mut cluster = Services::start(&[])?;
    let _proxies = serve(&mut cluster)?;
    let client = cluster.lab.host("c1").clone();
    let mut targets =
        vec![("kube-vip", (OURS, 80).into()), ("kube-proxy", (KUBE_PROXY, 80).into())];

    let mut rows = during("nine Pods are replaced", &client, &targets, || {
        (0..3).try_for_each(|_| cluster.roll_pods("web"))
    })?;

    let (address, _haproxy) = haproxy(&cluster)?;
    targets.push(("HAProxy", address));
    let pod = cluster.pods()[0].name().to_owned();
    rows.extend(during("one of three servers is killed", &client, &targets, || {
        cluster.set_listening(&pod, false)?;
        sleep(TIME_UNTIL_NOTICED);
        Ok(())
    })?);
    Ok(rows)
}

/// Serves the same Pods at both addresses. kube-vip does not know kube-proxy's.
fn serve(cluster: &mut Services) -> Result<Vec<Process>> {
    let mut proxies = Vec::new();
    for node in cluster.node_names() {
        cluster.run_pod(&node, "web")?;
        let flags = ["--cluster-cidr=10.244.0.0/16,fd00:10:244::/48"];
        proxies.push(kube_proxy_with(&cluster.server, cluster.lab.host(&node), &flags)?);
    }

    cluster.serve_with("ours", "web", "", &format!("loadBalancerIP: {OURS}"))?;
    cluster.serve_with("theirs", "web", "", "loadBalancerClass: example.com/other")?;
    let status = json!({ "loadBalancer": { "ingress": [{ "ip": KUBE_PROXY }] } });
    cluster.admin.set_status("/api/v1/namespaces/default/services/theirs", &status)?;
    cluster.lab.host("n1").shell(&format!("ip address add {KUBE_PROXY} dev eth0"))?;

    cluster.expect_all_pods(OURS)?;
    Ok(proxies)
}

fn haproxy(cluster: &Services) -> Result<(SocketAddr, Process)> {
    let host = cluster.lab.host("n1");
    let address = SocketAddr::from((host.v4(), 81));

    let mut lines = vec![format!("listen web\n bind {address}\n option redispatch\n")];
    lines.extend(["connect", "client", "server"].map(|name| format!(" timeout {name} 1m\n")));
    for pod in cluster.pods() {
        lines.push(format!(" server {} {}:{BACKEND_PORT} check\n", pod.name(), pod.host().v4()));
    }
    let file = host.directory().join("haproxy.cfg");
    fs::write(&file, lines.concat())?;

    let mut command = host.command("haproxy");
    command.args(["-n", "1000", "-f"]).arg(file);
    Ok((address, host.spawn("haproxy", command)?))
}

/// All targets get their clients during the same event.
fn during(
    what: &str,
    client: &Host,
    targets: &[(&str, SocketAddr)],
    event: impl FnOnce() -> Result<()>,
) -> Result<Vec<Row>> {
    progress(what);
    let mut all = Vec::new();
    for (name, target) in targets {
        eventually(TIMEOUT, name, || Connection::open(client, *target)?.who())?;
        all.push(Arrivals::start(client, *target, CLIENTS_PER_SECOND)?);
    }
    event()?;

    let mut rows = Vec::new();
    for ((name, target), arrivals) in targets.iter().zip(all) {
        let counts = arrivals.finish()?;
        for (outcome, unit, value, limit) in [
            ("served", "", counts.served.into(), None),
            ("refused", "", counts.refused.into(), Some(0.0)),
            ("unanswered", "", counts.unanswered.into(), Some(0.0)),
            ("already accepted or queued", "", counts.cut_off.into(), None),
            ("delayed by a second or more", "", counts.delayed.into(), None),
            ("slowest", "s", counts.longest.as_secs_f64(), Some(MAX_DELAY_SECONDS)),
        ] {
            let row = Row::single(format!("{what}, {name}: {outcome}"), unit, value);
            rows.push(match limit {
                Some(limit) if target.ip() == OURS => row.at_most(limit),
                _ => row,
            });
        }
    }
    Ok(rows)
}

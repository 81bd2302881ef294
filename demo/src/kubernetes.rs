//! The Kubernetes demo: a three-Pod Service survives a Pod replacement, and the loss of the API server and then of
//! its VIP's owner.

use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use lab::{Burst, Client, Pod, Report, Services, eventually};
use serde_json::Value;

use crate::loss::{self, connected_elsewhere};
use crate::paint::Paint;
use crate::story::watch;

const SERVICE: &str = "web";
const NODES: [&str; 3] = ["n1", "n2", "n3"];

/// Short Lease timings let the Lease expire within the demo. They do not affect the failover.
const SETTINGS: [(&str, &str); 4] = [
    ("vip_leaseduration", "3"),
    ("vip_renewdeadline", "2"),
    ("vip_retryperiod", "1"),
    ("pools_enable", "true"),
];

/// Where Services get their addresses from.
const POOL: &str = "10.77.0.110-10.77.0.119";

/// Length of the timeline after the failure.
const AFTER: Duration = Duration::from_millis(1300);

/// How long the API server is stopped before the owner fails: twice the Lease's duration.
const OUTAGE: Duration = Duration::from_secs(6);

/// Termination grace period of a Pod.
const GRACE: Duration = Duration::from_secs(1);

const TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) fn run(connections: usize) -> Result<()> {
    lab::program()?;
    let paint = Paint::new();
    let cluster = start(&paint)?;
    let files = cluster.lab.directory().to_owned();
    cluster.explain(|cluster| {
        let address = serve(&paint, cluster)?;
        spread(&paint, cluster, address, connections)?;
        replace(&paint, cluster, address)?;
        stop_api_server(&paint, cluster, address)?;
        lose_owner(&paint, cluster, address)?;
        let owner = cluster.lab.owner_of(address)?;
        paint.title(&format!("kube-vip status on {owner}"));
        cluster.agent(&owner).cli(&["status"])?.lines().for_each(|line| paint.line(line));
        Ok(())
    })?;
    paint.title("Cleanup");
    ensure!(!files.exists(), "{} is still there", files.display());
    paint.line("Removed the cluster.");
    Ok(())
}

fn start(paint: &Paint) -> Result<Services> {
    paint.title("Three nodes with an agent each, an API server, and a client, on one bridge");
    let began = Instant::now();
    let cluster = Services::start(&SETTINGS)?;
    for host in cluster.lab.hosts() {
        let what = match host.name() {
            "c1" => "the client".to_owned(),
            "x1" => "the API server and its controllers".to_owned(),
            _ => format!("an agent, and Pods in {}", host.pod_ranges()[0]),
        };
        paint.line(&format!("{:>4} {:12} {what}", host.name(), host.v4().to_string()));
    }
    let took = began.elapsed().as_secs_f64();
    paint.line(&paint.dim(&format!("ready after {took:.1} s, mostly API server startup")));
    Ok(cluster)
}

/// Creates the Service and its Pods, and returns the VIP.
fn serve(paint: &Paint, cluster: &mut Services) -> Result<IpAddr> {
    paint.title("A Service of type LoadBalancer, and a Pod for it on each node");
    NODES.iter().try_for_each(|node| cluster.run_pod(node, SERVICE).map(drop))?;
    cluster.admin.apply(&format!(
        "{{apiVersion: v1, kind: ConfigMap, metadata: {{name: kubevip, namespace: kube-system}}, \
         data: {{range-global: {POOL}}}}}"
    ))?;
    let began = Instant::now();
    cluster.serve_with(SERVICE, SERVICE, "labels: {}", "externalTrafficPolicy: Local")?;
    let (address, owner) = eventually(TIMEOUT, "a reachable VIP", || {
        let service = cluster.service(SERVICE)?;
        let reported = &service["status"]["loadBalancer"]["ingress"][0]["ip"];
        let address: IpAddr = reported.as_str().context("no address yet")?.parse()?;
        Ok((address, cluster.lab.owner_of(address)?))
    })?;
    let took = began.elapsed().as_secs_f64();
    let service = cluster.service(SERVICE)?;
    let host = service["metadata"]["annotations"]["kube-vip.io/vipHost"].as_str();
    paint.line(&format!(
        "{SERVICE} got {} from pool {POOL}, announced by {} {}",
        paint.bold(&address.to_string()),
        paint.bold(&owner),
        paint.dim(&format!("after {took:.2} s (vipHost annotation: {})", host.unwrap_or("?"))),
    ));
    Ok(address)
}

/// Shows that connections reach all Pods with the client IP preserved.
fn spread(paint: &Paint, cluster: &Services, address: IpAddr, connections: usize) -> Result<()> {
    let target = SocketAddr::new(address, 80);
    paint.title(&format!("{connections} TCP connections to {target}"));
    let names: Vec<&str> = cluster.pods().iter().map(Pod::name).collect();
    let report = watch(paint, &names, connections, |burst| cluster.client.connect(burst(target)))?;
    let client = cluster.client.host().address_like(address);
    report.expect_client(client)?;
    paint.line(&format!(
        "Pods saw {client} {} times, {}",
        report.answers(),
        paint.good("client IP preserved")
    ));
    paint.line(&times(paint, &report));
    Ok(())
}

fn times(paint: &Paint, report: &Report) -> String {
    paint.dim(&format!(
        "0 failed, latency p50 {:.2} ms, p99 {:.2} ms",
        report.answer_time(0.5).as_secs_f64() * 1000.0,
        report.answer_time(0.99).as_secs_f64() * 1000.0,
    ))
}

/// A Pod is replaced as a Deployment does it, and no connection fails.
fn replace(paint: &Paint, cluster: &mut Services, address: IpAddr) -> Result<()> {
    let old = cluster.pods().iter().find(|pod| pod.node().name() == "n2");
    let old = old.context("no Pod on n2")?.name().to_owned();
    paint.title(&format!("Replacing Pod {old} under load"));
    let client = Client::start(cluster.lab.host("c1"))?;
    let target = SocketAddr::new(address, 80);
    let done = AtomicBool::new(false);
    let (all, new) = std::thread::scope(|scope| {
        let comes = scope.spawn(|| -> Result<usize> {
            let mut all = 0;
            while !done.load(Ordering::Relaxed) {
                let report = client.connect(Burst::new(target, 100).at_once(4))?;
                report.expect_all(100)?;
                all += 100;
            }
            Ok(all)
        });
        let mut change = || -> Result<String> {
            let new = cluster.run_pod("n2", SERVICE)?;
            cluster.set_ready(&old, false)?;
            std::thread::sleep(GRACE);
            cluster.end_pod(&old)?;
            Ok(new)
        };
        let new = change();
        std::thread::sleep(GRACE);
        done.store(true, Ordering::Relaxed);
        let all = comes.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        new.and_then(|new| Ok((all?, new)))
    })?;
    cluster.expect_all_pods(address)?;
    paint.line(&format!(
        "{new} has taken over: {} of {all} connections failed meanwhile",
        paint.good("0")
    ));
    Ok(())
}

/// New clients are served although the Lease expires.
fn stop_api_server(paint: &Paint, cluster: &mut Services, address: IpAddr) -> Result<()> {
    cluster.expect_rule(&NODES, "link")?;
    paint.title("Stopping the API server");
    cluster.server.process().kill()?;
    let (stopped, mut clients) = (Instant::now(), 0);
    while stopped.elapsed() < OUTAGE {
        cluster.expect_new_client(address, TIMEOUT)?;
        clients += 1;
        std::thread::sleep(Duration::from_millis(100));
    }
    paint.line(&format!(
        "the Lease has expired; {} of {clients} clients with an empty ARP cache failed",
        paint.good("0")
    ));
    let owner = cluster.lab.owner_of(address)?;
    let status = cluster.agent(&owner).cli(&["status"])?;
    let line = status.lines().find(|line| line.starts_with("running without"));
    paint.line(&paint.dim(&format!("{owner}: {}", line.context("the status shows no outage")?)));
    Ok(())
}

/// The owner's cable is pulled, while a transfer from a Pod on another node goes on.
fn lose_owner(paint: &Paint, cluster: &mut Services, address: IpAddr) -> Result<()> {
    let lab = &cluster.lab;
    let owner = lab.owner_of(address)?;
    paint.title(&format!("Unplugging {owner}, the owner of {address}"));
    let (connection, through) = connected_elsewhere(lab, address, &owner)?;
    let transfer = loss::Transfer::start(connection);
    let next = loss::shown(paint, lab, address, &owner, AFTER, || lab.unplug(&owner))?;
    let (megabytes, pause) = transfer.finish()?;
    paint.line(&format!(
        "a download from {through} {}: {megabytes} MB verified, longest stall {:.1} s",
        paint.good("survived"),
        pause.as_secs_f64(),
    ));
    lab.plug_in(&owner)?;
    cluster.server.restart()?;
    eventually(TIMEOUT, "the Service's status", || {
        let service = cluster.service(SERVICE)?;
        let host: &Value = &service["metadata"]["annotations"]["kube-vip.io/vipHost"];
        ensure!(*host == *next, "{host} instead of {next}");
        Ok(())
    })?;
    paint.line(&format!("{owner} and the API server are back; {next} keeps the address"));
    Ok(())
}

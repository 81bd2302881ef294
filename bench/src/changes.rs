//! Measures the latency from an EndpointSlice update to the data plane, among many Services.

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use lab::{Burst, Services, eventually};

use crate::failover::{milliseconds, quantile};
use crate::measure::Samples;
use crate::progress;
use crate::report::Row;
use crate::services::object;

const TIMEOUT: Duration = Duration::from_secs(120);
const ADDRESS: &str = "10.77.0.110";

/// Target in milliseconds, from the API server's response to the new Pod's first reply.
const LATENCY_TARGET: f64 = 10.0;

/// Repeatedly replaces one Service's Pod beside `services` unchanged Services. The old Pod is marked as terminating
/// but still serving.
pub(crate) fn measure(services: usize, changes: usize) -> Result<Vec<Row>> {
    let mut cluster = Services::start(&[])?;
    let pods = [cluster.run_pod("n1", "a")?, cluster.run_pod("n2", "b")?];
    progress(&format!("making {services} Services"));
    let others: Vec<String> = (0..services).flat_map(object).collect();
    cluster.admin.apply(&others.join("\n---\n"))?;
    // The Service has no selector, so no controller touches its EndpointSlice.
    cluster.admin.apply(&format!(
        "{{apiVersion: v1, kind: Service, metadata: {{name: web, namespace: default, annotations: \
         {{kube-vip.io/loadbalancerIPs: {ADDRESS}}}}}, spec: {{type: LoadBalancer, ports: [{{port: 80}}]}}}}"
    ))?;
    let lead_to = |cluster: &Services, name: &str| {
        let endpoint = |pod: &lab::Pod| {
            let is_new = pod.name() == name;
            let (address, node) = (pod.host().v4(), pod.node().name());
            format!(
                "{{addresses: [{address}], nodeName: {node}, conditions: {{ready: {is_new}, serving: true, \
                 terminating: {}}}}}",
                !is_new
            )
        };
        let endpoints: Vec<String> = cluster.pods().iter().map(endpoint).collect();
        cluster.admin.apply(&format!(
            "{{apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, metadata: {{name: web, namespace: \
             default, labels: {{kubernetes.io/service-name: web}}}}, addressType: IPv4, ports: [{{name: '', \
             port: 8080, protocol: TCP}}], endpoints: [{}]}}",
            endpoints.join(", ")
        ))
    };
    lead_to(&cluster, &pods[0])?;
    let target = SocketAddr::new(ADDRESS.parse::<IpAddr>()?, 80);
    let is_there = |name: &str| {
        let report = cluster.client.connect(Burst::new(target, 1))?;
        Ok::<_, anyhow::Error>(report.by_host.contains_key(name))
    };
    eventually(TIMEOUT, "all Services", || {
        let status = cluster.status_of("n1")?;
        let frontends = status["frontends"].as_array().map_or(0, Vec::len);
        ensure!(frontends > services, "{frontends} ports");
        ensure!(is_there(&pods[0])?, "nobody serves it yet");
        Ok(())
    })?;
    std::thread::sleep(Duration::from_secs(5));

    progress(&format!("{changes} changes"));
    let (mut followed, mut connects) = (Samples::default(), Samples::default());
    for number in 1..=changes {
        let name = &pods[number % 2];
        lead_to(&cluster, name)?;
        let from = Instant::now();
        let mut asked = from;
        while !is_there(name)? {
            ensure!(from.elapsed() < TIMEOUT, "timed out waiting for traffic to reach {name}");
            asked = Instant::now();
        }
        followed.add(milliseconds(from.elapsed()));
        connects.add(milliseconds(asked.elapsed()));
        std::thread::sleep(Duration::from_millis(50));
    }
    let what = format!("{services} Services: an EndpointSlice is followed");
    Ok(vec![
        quantile(&what, &followed, 0.5, None),
        quantile(&what, &followed, 0.99, Some(LATENCY_TARGET)),
        quantile("of that, the connection that got there", &connects, 0.5, None),
    ])
}

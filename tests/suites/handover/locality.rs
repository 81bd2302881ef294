//! Without BPF, the owner of a Service with policy Local follows its only Pod.

use anyhow::Result;
use lab::{Burst, Launch, ROUTED_VIPS, Routed, Services, eventually, kube_proxy};

use super::{ADDRESSES, NODES, TIMEOUT, cluster};

fn serve(cluster: &Services, address: &str) -> Result<()> {
    let metadata = format!("annotations: {{kube-vip.io/loadbalancerIPs: {address}}}");
    cluster.serve_with("web", "web", &metadata, "externalTrafficPolicy: Local")
}

fn move_pod(cluster: &mut Services, node: &str, address: &str) -> Result<()> {
    let old = cluster.pods().first().map(|pod| pod.name().to_owned());
    cluster.run_pod(node, "web")?;
    old.iter().try_for_each(|pod| cluster.end_pod(pod))?;
    let target = (address.parse::<std::net::IpAddr>()?, 80);
    eventually(TIMEOUT, &format!("connections to the Pod on {node}"), || {
        cluster.client.connect(Burst::new(target, 20).timeout(TIMEOUT / 60))?.expect_all(20)
    })
}

#[test]
fn with_arp() -> Result<()> {
    let cluster = cluster(Launch::without_programs)?;
    let _proxies = cluster
        .lab
        .nodes()
        .map(|node| kube_proxy(&cluster.server, node))
        .collect::<Result<Vec<_>>>()?;
    cluster.explain(|cluster| {
        serve(cluster, ADDRESSES[0])?;
        NODES.iter().try_for_each(|node| move_pod(cluster, node, ADDRESSES[0]))
    })
}

#[test]
fn with_bgp() -> Result<()> {
    let launch = |launch: Launch| launch.without_programs().environment("svc_election", "true");
    Routed::with_kube_proxy(3, launch)?.explain(|routed| {
        let address = ROUTED_VIPS[0].to_string();
        serve(&routed.cluster, &address)?;
        NODES.iter().try_for_each(|node| {
            move_pod(&mut routed.cluster, node, &address)?;
            routed.expect_paths(&ROUTED_VIPS[..1], &[node])
        })
    })
}

//! Checks that connections can reach the Pods on this node.
//!
//! Pods elsewhere are left to their own node, because a NetworkPolicy may reject this one.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::SocketAddr;

use futures_util::future::join_all;

use super::Subject;
use super::network::{MAX_TARGETS, connect, truncation};
use crate::config::{LoadBalancer, Protocol};
use crate::publish::{Finding, Topic};

/// The ready endpoints on this node, each with one of its Service ports.
fn local_pods(subject: &Subject) -> impl Iterator<Item = (SocketAddr, &LoadBalancer)> {
    let node = subject.config.local_peer.id.as_str();
    let ports = subject.running.iter().flat_map(|running| running.ports.iter());
    ports.flat_map(move |((vip, ..), port)| {
        let pods = port.backends.iter().filter(move |pod| {
            pod.weight > 0
                && pod.node.as_deref() == Some(node)
                && pod.address.is_ipv4() == vip.is_ipv4()
        });
        pods.map(move |pod| (SocketAddr::new(pod.address, pod.port), port.as_ref()))
    })
}

pub(super) async fn listeners(subject: &Subject) -> Vec<Finding> {
    let pods: BTreeMap<_, _> =
        local_pods(subject).filter(|(_, port)| port.protocol == Protocol::Tcp).collect();
    let attempts: Vec<_> =
        pods.iter().take(MAX_TARGETS).map(|(pod, port)| listener(*pod, &port.name)).collect();
    let found = join_all(attempts).await.into_iter().flatten();
    found.chain(truncation(Topic::Backend, pods.len())).collect()
}

async fn listener(pod: SocketAddr, service: &str) -> Option<Finding> {
    let error = connect(pod).await.err()?;
    let (address, port) = (pod.ip(), pod.port());
    Some(match error.kind() {
        ErrorKind::ConnectionRefused => Topic::Backend.error(
            format!("Pod {address} of {service} refuses port {port}"),
            "set targetPort to the port that the Pod listens on, and give the Pod a readiness probe",
        ),
        _ => Topic::Backend.error(
            format!("failed to connect to port {port} of Pod {address} of {service}: {error}"),
            format!("check the Pod and the network plugin: ip route get {address}"),
        ),
    })
}

/// The kernel routes a balanced packet from the uplink to its Pod.
pub(super) fn forwarding(subject: &Subject) -> Vec<Finding> {
    let own = &subject.config.local_peer.addresses;
    let has_pods =
        |v4| local_pods(subject).any(|(pod, _)| pod.is_ipv4() == v4 && !own.contains(&pod.ip()));
    let is_on = |path: &str| {
        std::fs::read_to_string(format!("/proc/sys/net/{path}")).is_ok_and(|it| it.trim() != "0")
    };
    let mut found = Vec::new();
    for name in subject.config.interfaces().filter(|name| subject.links.contains_key(*name)) {
        let v4 = match is_on("ipv4/ip_forward") {
            true => format!("net/ipv4/conf/{name}/forwarding"),
            false => "net.ipv4.ip_forward".to_owned(),
        };
        let lacks_v4 = !is_on(&format!("ipv4/conf/{name}/forwarding")) && has_pods(true);
        let lacks_v6 = !is_on("ipv6/conf/all/forwarding")
            && !is_on(&format!("ipv6/conf/{name}/force_forwarding"))
            && has_pods(false);
        for (is_off, sysctl) in [(lacks_v4, &*v4), (lacks_v6, "net.ipv6.conf.all.forwarding")] {
            let evidence = format!("{sysctl} is 0, so no client reaches the Pods on this node");
            found.extend(
                is_off.then(|| Topic::Kernel.error(evidence, format!("sysctl -w {sysctl}=1"))),
            );
        }
    }
    found
}

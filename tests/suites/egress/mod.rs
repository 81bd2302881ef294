//! Pods connect from their Service's address. The outside server runs on c1.

mod annotations;
mod differential;
mod isolation;
mod leaks;
mod paths;
mod restart;
mod traffic;

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::Result;
use lab::{Host, Lab, Server, Services, Topology, eventually, without_bpf};

pub(crate) use self::traffic::while_downloading;

const TIMEOUT: Duration = Duration::from_secs(60);
const NODES: [&str; 3] = ["n1", "n2", "n3"];
const PORT: u16 = 9000;
const OTHER_PORT: u16 = 9001;

#[test]
fn pods_connect_from_the_vip() -> Result<()> {
    let lab = Lab::new(&Topology::bridge(3, 2)?.and("x1")?.and("x2")?.untouched())?;
    let _servers =
        [Server::on_port(lab.host("c1"), PORT)?, Server::on_port(lab.host("c1"), OTHER_PORT)?];
    let settings =
        [("enable_service_security", "true"), ("KUBERNETES_SERVICE_HOST", "10.77.0.202")];
    Services::start_in(lab, &settings)?.cases(&[
        ("protocols", traffic::protocols),
        ("owner and non-owner", differential::compare),
        ("fixed source ports", traffic::fixed_ports),
        ("a restarting agent", leaks::restart),
        ("a Pod that is not reported yet", leaks::unreported_pod),
        ("egress-strict", leaks::strict),
        ("annotations", annotations::filters),
        ("the documented Service", annotations::documented),
        ("hand-written slices", isolation::slices),
        ("a reused address", isolation::reused_address),
        ("scaling, restart and failover", traffic::survival),
    ])
}

#[test]
fn pods_connect_from_the_vip_with_gos_manifest() -> Result<()> {
    without_bpf(pods_connect_from_the_vip)
}

/// The addresses with this number on the nodes' link.
fn vips(number: u8) -> [IpAddr; 2] {
    [[10, 77, 0, number].into(), [0xfd77, 0, 0, 0, 0, 0, 1, u16::from(number)].into()]
}

/// Creates a Service with egress for the app of the same name.
fn serve(cluster: &Services, name: &str, [v4, v6]: [IpAddr; 2], policy: &str) -> Result<()> {
    let metadata = format!(
        "annotations: {{kube-vip.io/loadbalancerIPs: '{v4},{v6}', \
         kube-vip.io/egress: 'true', kube-vip.io/egress-ipv6: 'true'}}"
    );
    cluster.serve_with(
        name,
        name,
        &metadata,
        &format!("ipFamilyPolicy: PreferDualStack, externalTrafficPolicy: {policy}"),
    )
}

fn run_pod(cluster: &mut Services, node: &str, app: &str) -> Result<Host> {
    let name = cluster.run_pod(node, app)?;
    cluster.pod_host(&name)
}

fn server(cluster: &Services, like: IpAddr) -> SocketAddr {
    (cluster.lab.host("c1").address_like(like), PORT).into()
}

/// The nodes, with the VIP's owner first.
fn by_role(cluster: &Services, vip: IpAddr) -> Result<[&'static str; 3]> {
    let owner = eventually(TIMEOUT, "an owner", || cluster.lab.owner_of(vip))?;
    let mut nodes = NODES;
    nodes.sort_by_key(|it| *it != owner);
    Ok(nodes)
}

//! What clients of the hub reach.

use std::fs;
use std::net::{IpAddr, UdpSocket};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::{Admin, Agent, ApiServer, Burst, Connection, Pod, Server, User, eventually, has_bpf};
use serde_json::json;

use super::{READ_SECRETS, SETTINGS, Site, TIMEOUT, VIPS};

pub(super) fn balancing(site: &mut Site) -> Result<()> {
    let ([owner, _], cluster) = (site.expect_served()?, &site.cluster);
    cluster.expect_ingress("web", &["10.77.0.80", "fd77::80"])?;
    expect_all_pods(site, false)?;
    for vip in VIPS {
        for pod in cluster.pods() {
            let mut connection = eventually(TIMEOUT, "a connection to each Pod", || {
                let mut connection = site.connect(vip)?;
                ensure!(connection.who()?.host == pod.name(), "another Pod answered");
                Ok(connection)
            })?;
            connection.upload(3_000_000)?;
            connection.download(3_000_000)?;
            Connection::open(pod.node(), (vip, 80).into())?.echo("from a node")?;
        }
        // Each Pod must first learn the path MTU.
        eventually(TIMEOUT, "fragmented datagrams", || {
            (0..8).try_for_each(|_| large_datagram(site, vip))
        })?;
        cluster.lab.host("c1").shell(&format!("ping -c1 -W5 {vip}"))?;
    }
    let (status, node) = (cluster.status_of(owner)?, cluster.lab.host(owner));
    ensure!(node.has_balancer("wg0")? == has_bpf() && status["ready"] == true, "{status}");
    node.shell("ip rule | grep '^100:.*fwmark 0x20/0xffffbfff lookup 51820' && ping -c1 -W5 10.77.0.1 && ping -c1 -W5 fd77::1")?;
    println!("{}", site.cluster.agent(owner).cli(&["status", "-o", "wide"])?);
    Ok(())
}

fn large_datagram(site: &Site, vip: IpAddr) -> Result<()> {
    let client = site.cluster.lab.host("c1");
    let socket = client.in_net(|| Ok(UdpSocket::bind((client.address_like(vip), 0))?))?;
    let (request, mut reply) = (format!("echo {}", "x".repeat(2000)), [0; 4096]);
    socket.connect((vip, 80))?;
    socket.set_read_timeout(Some(Duration::from_millis(500)))?;
    socket.send(request.as_bytes())?;
    let length = socket.recv(&mut reply).with_context(|| format!("no reply from {vip}"))?;
    ensure!(reply[..length] == *request.as_bytes());
    Ok(())
}

fn expect_all_pods(site: &Site, sees_client: bool) -> Result<()> {
    let client = &site.cluster.client;
    let pods: Vec<_> = site.cluster.pods().iter().map(Pod::name).collect();
    eventually(TIMEOUT, "TCP and UDP to all Pods", || {
        for vip in VIPS {
            let burst = || Burst::new((vip, 80), 100).at_once(20).timeout(Duration::from_secs(2));
            for report in [client.connect(burst())?, client.send(burst())?] {
                report.expect_all(100)?;
                report.expect_even(&pods, 0.5)?;
                if sees_client {
                    report.expect_client(client.host().address_like(vip))?;
                }
            }
        }
        Ok(())
    })
}

pub(super) fn policy_local(site: &mut Site) -> Result<()> {
    let [owner, other] = site.expect_served()?;
    site.serve("Local", "")?;
    site.cluster.end_pods(owner)?;
    eventually(TIMEOUT, "the tunnels on the Pod's node", || site.check_serves(other))?;
    site.cluster.run_pod(other, "web")?;
    expect_all_pods(site, true)?;
    let hub = ([10, 77, 0, 1], 9000).into();
    let _server = Server::start(&site.hub.host, &[hub])?;
    // The network plugin masquerades any Pod that connects to the VIP's network.
    site.cluster.pods()[0].host().expect_source(hub, VIPS[0])?;
    site.serve("Local", "kube-vip.io/egress: 'true'")?;
    site.cluster.pods()[0].host().expect_source(hub, VIPS[0])?.download(200_000)?;
    let [node, beside, behind] = [other, "x1", "c1"].map(|name| site.cluster.lab.host(name));
    let _servers = [Server::on_port(beside, 9000)?, Server::on_port(behind, 9000)?];
    let pod = site.cluster.pods()[0].host();
    pod.expect_source((beside.v4(), 9000).into(), node.v4().into())?;
    site.serve(
        "Local",
        "kube-vip.io/egress: 'true', kube-vip.io/egress-allowed-networks: 10.77.3.0/24",
    )?;
    pod.expect_source((behind.v4(), 9000).into(), VIPS[0])?.download(200_000)?;
    site.serve("Cluster", "")
}

/// Two Services with policy Local have their Pods on different nodes.
pub(super) fn shared_tunnel(site: &mut Site) -> Result<()> {
    let [owner, other] = site.expect_served()?;
    site.serve("Local", "")?;
    site.cluster.run_pod(other, "mail")?;
    site.cluster.admin.apply(&format!(
        "{{apiVersion: v1, kind: Service, metadata: {{name: mail, namespace: default}}, \
         spec: {{type: LoadBalancer, loadBalancerIP: {}, externalTrafficPolicy: Local, \
         selector: {{app: mail}}, ports: [{{port: 25, targetPort: 8080}}]}}}}",
        VIPS[0]
    ))?;
    let cause = "shared with default/web";
    site.cluster
        .agent(owner)
        .wait_until(cause, |status| status["services"].to_string().contains(cause))?;
    site.cluster.expect_event("mail", "NoLocalEndpoints", cause)?;
    crate::dhcp::delete(&site.cluster, "mail")?;
    site.serve("Cluster", "")
}

pub(super) fn announce_only(site: &mut Site) -> Result<()> {
    site.serve("Cluster", "kube-vip.io/announce-only: 'true'")?;
    let [owner, _] = site.expect_served()?;
    site.cluster.agent(owner).wait_until(
        "all new connections for the service proxy",
        |status| {
            let frontend = &status["frontends"][0];
            let mut backends = frontend["backends"].as_array().into_iter().flatten();
            backends
                .all(|backend| backend["address"] == frontend["address"] || backend["share"] == 0.0)
        },
    )?;
    expect_all_pods(site, false)?;
    site.serve("Cluster", "")
}

/// Its API server runs on no node, so only the EndpointSlice names it.
pub(super) fn second_cluster(site: &mut Site) -> Result<()> {
    let lab = &site.cluster.lab;
    let (server, node) = (ApiServer::start(lab.host("x3"))?, lab.host("x4"));
    let admin = Admin::new(&server, server.host())?;
    node.sysctl(&[("net.ipv4.ip_forward", "1")])?;
    server.register(node, true)?;
    admin.set_tunnels(&json!({ "wg0": site.hub.add_peer("10.77.0.100/24", 51820)? }))?;
    admin.apply(&format!(
        "{{apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, metadata: {{name: kubernetes, namespace: default}}, \
         addressType: IPv4, endpoints: [{{addresses: [{}]}}], ports: [{{name: https, port: 6443}}]}}",
        server.address().ip()
    ))?;
    let user = if has_bpf() {
        admin.apply(&node.shell(&format!(
            "{} manifest rbac --wireguard --controlplane",
            lab::program()?.display()
        ))?)?;
        let path = node.directory().join("token");
        fs::write(&path, admin.token("kube-system", "kube-vip")?)?;
        User::Token(path)
    } else {
        admin.apply(READ_SECRETS)?;
        lab::go_account(&server, &admin)?
    };
    let kubeconfig = server.credentials().kubeconfig("agent.conf", server.address(), &user)?;
    let more = [("svc_enable", "false"), ("address", ""), ("vip_address", "10.77.0.100")];
    let _device = node.wireguard_go("wg0")?;
    let agent = Agent::start_as(
        node,
        "",
        &lab::managing(node, &kubeconfig, &[&SETTINGS[..], &more].concat()),
    )?;
    eventually(TIMEOUT, "the API through the hub", || server.answers(lab.host("c1"), lab::VIPS[0]))
        .with_context(|| agent.log())?;
    // The clusters also reach each other.
    let [owner, _] = site.expect_served()?;
    server.answers(lab.host(owner), lab::VIPS[0])?;
    Connection::open(node, (VIPS[0], 80).into())?.download(100_000)
}

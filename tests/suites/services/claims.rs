//! A tenant who can edit Services cannot take addresses or ports that are already in use.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::{Agent, Burst, Lab, Report, Services, Topology, eventually, managing, who_has};

const TIMEOUT: Duration = Duration::from_secs(60);

const NODES: [&str; 3] = ["n1", "n2", "n3"];

const WEB: &str = "10.77.0.110";

/// The control-plane VIP.
const CONTROL_PLANE_VIP: &str = "10.77.0.200";

fn annotated(address: &str) -> String {
    format!("annotations: {{kube-vip.io/loadbalancerIPs: \"{address}\"}}")
}

fn ip(text: &str) -> IpAddr {
    text.parse().expect("an address")
}

/// Opens `count` connections to `address`.
fn visit(cluster: &Services, address: &str, count: usize) -> Result<Report> {
    let target = SocketAddr::new(ip(address), 80);
    let report = cluster.client.connect(Burst::new(target, count).timeout(TIMEOUT / 30))?;
    report.expect_all(count)?;
    Ok(report)
}

#[test]
fn a_service_gets_no_address_in_use() -> Result<()> {
    let lab = Lab::new(&Topology::bridge(3, 2)?.and("x1")?)?;
    Services::start_in(lab, &[])?.explain(|cluster| {
        let node = cluster.lab.host("n2").clone();
        let settings = [
            ("svc_enable", "false"),
            ("address", CONTROL_PLANE_VIP),
            ("prometheus_server", ":2114"),
            ("vip_peerport", "10005"),
        ];
        let launch = managing(&node, &cluster.server.kubeconfig(), &settings);
        let plane = Agent::start_as(&node, "", &launch.instance("control-plane"))?;
        eventually(TIMEOUT, "an owner of the control plane's address", || {
            let owner = cluster.lab.owner_of(ip(CONTROL_PLANE_VIP))?;
            ensure!(owner == "n2", "{owner}");
            Ok(())
        })
        .with_context(|| plane.log())?;

        cluster.run_pod("n1", "web")?;
        let router = cluster.lab.host("c2").clone();
        let (address, mac) = (router.v4().to_string(), router.mac().to_string());
        for (name, request, note) in [
            ("node", "10.77.0.12", "is the address of node n2"),
            ("mapped", "::ffff:10.77.0.12", "10.77.0.12 is the address of node n2"),
            ("dns", "10.96.0.10", "the cluster's Service CIDR"),
            ("pod", "10.244.12.9", "the Pod CIDR of node n2"),
            ("ends", "10.77.0.255", "is the broadcast address"),
            ("begins", "10.77.0.0", "is the network address"),
            ("all", "255.255.255.255", "is a broadcast address"),
            ("plane", CONTROL_PLANE_VIP, "is the control plane's virtual IP"),
            ("router", &*address, &*mac),
        ] {
            cluster.serve(name, "web", &annotated(request))?;
            cluster.expect_event(name, "AddressRefused", note)?;
            ensure!(cluster.ingress(name)?.is_empty(), "{name} has an address in its status");
        }
        // The interface that a Service names hides no neighbour, and a next hop need not answer.
        cluster.serve("hidden", "web", &annotated(&address).replace('}', ", kube-vip.io/serviceInterface: cni0}"))?;
        cluster.expect_event("hidden", "AddressRefused", &mac)?;
        for node in cluster.lab.nodes() {
            node.shell(
                "ip route add 198.51.100.0/24 via 192.0.2.1 dev eth0 onlink && \
                 ip route add 2001:db8::/64 nexthop via fd77::98 nexthop via fd77::99",
            )?;
        }
        // The agents read the routes at most twice a second.
        std::thread::sleep(Duration::from_secs(2));
        for (name, next_hop) in [("onlink", "192.0.2.1"), ("multipath", "fd77::99")] {
            cluster.serve(name, "web", &annotated(next_hop))?;
            cluster.expect_event(name, "AddressRefused", "is a router of the nodes")?;
        }

        // A Service with a free address is unaffected.
        cluster.serve("web", "web", &annotated(WEB))?;
        cluster.expect_ingress("web", &[WEB])?;
        visit(cluster, WEB, 50)?;
        for (address, owner) in
            [(CONTROL_PLANE_VIP, &node), ("10.77.0.12", &node), (&*address, &router)]
        {
            let answers = who_has(cluster.lab.host("c1"), ip(address))?;
            ensure!(answers == [owner.mac()].into(), "{address}: {answers:?}");
        }

        // A neighbour that appears later still gets answers to its requests.
        let owner = cluster.lab.owner_of(ip(WEB))?;
        let standby = cluster.lab.nodes().find(|node| node.name() != owner).context("no standby")?;
        router.shell(&format!("ip neigh flush all; ip address add {WEB}/32 dev eth0; ping -c1 -W1 -I {WEB} {} || true", standby.v4()))?;
        let neighbours = router.shell(&format!("ip neigh show {}", standby.v4()))?;
        ensure!(neighbours.contains("lladdr"), "its ARP was dropped: {neighbours}");

        // The owner writes the statuses, but only the standby has this router and this subnet.
        standby.shell("ip address add 10.79.0.12/24 dev eth0; ip route add 10.94.0.0/24 via 192.0.2.2 dev eth0 onlink")?;
        router.shell("ip address add 10.79.0.2/24 dev eth0")?;
        let node = format!("/api/v1/nodes/{}", standby.name());
        eventually(TIMEOUT, "the standby's annotation", || {
            let annotations = cluster.admin.get(&node)?["metadata"]["annotations"].to_string();
            ensure!(annotations.contains("192.0.2.2/32"), "{annotations}");
            Ok(())
        })?;
        cluster.serve("far-neighbour", "web", &annotated("10.79.0.2"))?;
        cluster.serve("far-router", "web", &annotated("192.0.2.2"))?;
        cluster.expect_event("far-router", "AddressRefused", "is a router of the nodes")?;
        for name in ["far-neighbour", "far-router"] {
            ensure!(cluster.ingress(name)?.is_empty(), "{name} has an address in its status");
        }
        Ok(())
    })
}

#[test]
fn a_service_cannot_take_the_control_plane_vip() -> Result<()> {
    Services::start(&[("cp_enable", "true"), ("address", CONTROL_PLANE_VIP)])?.explain(|cluster| {
        cluster.run_pod("n1", "web")?;
        cluster.serve("plane", "web", &annotated(CONTROL_PLANE_VIP))?;
        cluster.expect_event("plane", "AddressRefused", "is the control plane's virtual IP")?;
        ensure!(cluster.ingress("plane")?.is_empty(), "the Service has an address in its status");
        Ok(())
    })
}

#[test]
fn an_older_service_cannot_take_a_served_port() -> Result<()> {
    const OTHER: &str = "10.77.0.111";
    Services::start(&[])?.explain(|cluster| {
        cluster.run_pod("n1", "older")?;
        let pod = cluster.run_pod("n2", "younger")?;
        cluster.serve("a-older", "older", &annotated(OTHER))?;
        cluster.expect_ingress("a-older", &[OTHER])?;
        cluster.serve("b-younger", "younger", &annotated(WEB))?;
        cluster.expect_ingress("b-younger", &[WEB])?;
        visit(cluster, WEB, 50)?;
        let target = SocketAddr::new(ip(WEB), 80);
        let mut held = cluster.client.connect(Burst::new(target, 100).hold())?;
        held.expect_all(100)?;

        cluster.serve("a-older", "older", &annotated(WEB))?;
        let note = format!("TCP port 80 of {WEB} is used by default/b-younger");
        cluster.expect_event("a-older", "PortTaken", &note)?;
        let is_kept = |cluster: &Services| {
            let report = visit(cluster, WEB, 100)?;
            ensure!(report.by_host.keys().eq([&pod]), "{:?} instead of {pod}", report.by_host);
            Ok(())
        };
        is_kept(cluster)?;
        // Restart each agent, so that ownership moves and in-memory state is lost.
        for node in NODES {
            ensure!(cluster.agent(node).stop()?.success(), "{node} exited with an error");
            cluster.agent(node).restart()?;
            cluster.agent(node).wait_until("ready", |status| status["ready"] == true)?;
            eventually(TIMEOUT, "an owner", || cluster.lab.owner_of(ip(WEB)))?;
            is_kept(cluster).with_context(|| format!("after {node} has started again"))?;
        }
        for (who, connection) in &mut held.held {
            ensure!(connection.who()?.host == who.host, "a connection has another end");
        }

        // The older Service gets the port once it is free.
        cluster.end_pod(&pod)?;
        cluster.admin.delete("/api/v1/namespaces/default/services/b-younger")?;
        cluster.expect_ingress("a-older", &[WEB])
    })
}

#[test]
fn local_traffic_policy_preserves_the_client_ip_or_skips_the_pod() -> Result<()> {
    Services::start(&[])?.explain(|cluster| {
        let pods = NODES.map(|node| cluster.run_pod(node, "web"));
        let [first, second, third] = pods;
        let (mut seen, lost) = ([first?, second?], third?);
        seen.sort();
        let local = "externalTrafficPolicy: Local";
        cluster.serve_with("web", "web", &annotated(WEB), local)?;
        cluster.expect_all_pods(ip(WEB))?;
        ensure!(cluster.agent("n3").stop()?.success(), "n3 exited with an error");
        // Its programs would go on serving the Pod.
        cluster.agent("n3").cli(&["cleanup", "--all"])?;

        let client = cluster.lab.host("c1").address_like(ip(WEB));
        eventually(TIMEOUT, "only Pods that see clients", || {
            let report = visit(cluster, WEB, 200)?;
            report.expect_client(client)?;
            ensure!(report.by_host.keys().eq(&seen), "{:?}, and {lost} is without", report.by_host);
            Ok(())
        })?;
        // With policy Cluster the third Pod is reached through NAT.
        cluster.serve_with("web", "web", &annotated(WEB), "externalTrafficPolicy: Cluster")?;
        eventually(TIMEOUT, "all Pods", || {
            let report = visit(cluster, WEB, 200)?;
            ensure!(report.by_host.len() == 3, "{:?}", report.by_host);
            Ok(())
        })
    })
}

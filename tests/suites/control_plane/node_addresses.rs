//! Node addresses that are on a separate link, change, appear late, or were left by another program.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use lab::{
    Admin, Agent, ApiServer, Burst, Cluster, Host, Kubernetes, Lab, SIDE_VIP, Setup, Topology,
    VIPS, by_quorum, container, eventually, managing, program, web, who_has,
};
use serde_json::json;

const TIMEOUT: Duration = Duration::from_secs(60);

const LEASE: &str = "plndr-cp-lock";

/// Waits until 20 consecutive requests through `vip` reach the API server.
fn expect_answers(cluster: &Kubernetes, from: &str, vip: IpAddr) -> Result<()> {
    let from = cluster.lab.host(from);
    eventually(TIMEOUT, "twenty answers through the address", || {
        (0..20).try_for_each(|_| cluster.server.answers(from, vip))
    })
}

#[test]
fn clients_on_another_link_than_the_nodes_own_are_served_by_each_owner() -> Result<()> {
    let lab = Lab::new(&Topology::bridge(2, 2)?)?;
    lab.side_network(&["n1", "n2", "c2"])?;
    let client = lab.host("c2");
    client.run(&["ip", "link", "set", "eth0", "down"])?;
    // The client ignores ARP requests whose sender is in another subnet.
    client.sysctl(&[("net.ipv4.conf.eth1.arp_ignore", "2")])?;
    let address = SIDE_VIP.to_string();
    let settings = [("vip_interface", "eth1"), ("address", &address), ("lb_enable", "true")];
    Kubernetes::start(lab, &settings)?.explain(|nodes| {
        let first = nodes.holder()?;
        expect_answers(nodes, "c2", SIDE_VIP)?;
        ensure!(nodes.agent(&first).stop()?.success(), "{first} exited with an error");
        eventually(TIMEOUT, "another owner", || {
            ensure!(nodes.holder()? != first, "still {first}");
            Ok(())
        })?;
        expect_answers(nodes, "c2", SIDE_VIP)?;
        for agent in &nodes.agents {
            let log = agent.log();
            ensure!(
                !log.contains("address conflict"),
                "a peer was reported as an address conflict"
            );
        }
        Ok(())
    })
}

#[test]
fn a_node_with_a_changed_address_stays_eligible() -> Result<()> {
    let lab = Lab::bridge(2, 1)?;
    Kubernetes::start(lab, &[("lb_enable", "true")])?.explain(|nodes| {
        nodes.holder()?;
        nodes.agent("n2").wait_ready()?;
        let node = nodes.lab.host("n2").clone();
        node.shell("ip addr add 10.77.0.99/24 dev eth0; ip addr del 10.77.0.12/24 dev eth0")?;
        // Deleting a primary address also deletes its secondaries.
        node.shell("ip addr replace 10.77.0.99/24 dev eth0")?;
        let addresses = json!({ "addresses": [
            { "type": "InternalIP", "address": "10.77.0.99" },
            { "type": "InternalIP", "address": node.v6() },
        ] });
        Admin::new(&nodes.server, nodes.server.host())?
            .set_status("/api/v1/nodes/n2", &addresses)?;
        nodes.agent("n2").wait_until("its new address", |status| {
            status["peers"].is_array() && status.to_string().contains("10.77.0.99")
        })?;
        ensure!(nodes.agent("n1").stop()?.success(), "n1 exited with an error");
        eventually(TIMEOUT, "another owner", || {
            ensure!(nodes.holder()? == "n2", "still n1");
            Ok(())
        })?;
        expect_answers(nodes, "c1", VIPS[0])
    })
}

#[test]
fn an_address_that_another_program_has_left_is_taken_over() -> Result<()> {
    let lab = Lab::bridge(2, 1)?;
    for node in lab.nodes() {
        node.shell("ip addr add 10.77.0.100/32 dev eth0")?;
    }
    Kubernetes::start(lab, &[("lb_enable", "true")])?.explain(|nodes| {
        let owner = nodes.holder()?;
        let other = if owner == "n1" { "n2" } else { "n1" };
        nodes.agent(other).wait_ready()?;
        let held =
            |node: &Host| node.run(&["ip", "address", "show", "dev", "eth0", "to", "10.77.0.100"]);
        eventually(TIMEOUT, "the address on one node alone", || {
            ensure!(held(nodes.lab.host(other))?.is_empty(), "{other} has it too");
            ensure!(!held(nodes.lab.host(&owner))?.is_empty(), "{owner} has not got it");
            Ok(())
        })?;
        expect_answers(nodes, other, VIPS[0])?;
        ensure!(nodes.agent(other).stop()?.success(), "{other} exited with an error");
        let answers = who_has(nodes.lab.host("c1"), VIPS[0])?;
        ensure!(answers.len() == 1, "{answers:?}");
        ensure!(nodes.agent(&owner).stop()?.success(), "{owner} exited with an error");
        ensure!(held(nodes.lab.host(&owner))?.is_empty(), "{owner} keeps it");
        Ok(())
    })
}

#[test]
fn an_interface_may_use_an_altname_and_get_its_address_late() -> Result<()> {
    let lab = Lab::bridge(1, 1)?;
    let node = lab.host("n1").clone();
    let server = ApiServer::start(lab.host("c1"))?;
    server.register(&node, true)?;
    node.shell("ip link property add dev eth0 altname lan-of-the-second-floor")?;
    node.shell("ip addr flush dev eth0")?;
    let settings = |name| [("vip_interface", name), ("svc_enable", "false")];
    let start = |name| {
        let launch = managing(&node, &server.kubeconfig(), &settings(name));
        Agent::start_as(&node, "", &launch.instance("control-plane"))
    };
    let mut wrong = start("eth9")?;
    let ended = eventually(TIMEOUT, "the end of an agent with a wrong name", || {
        wrong.process().ended()?.context("it runs")
    })?;
    ensure!(!ended.success(), "it ended well");
    let log = wrong.log();
    ensure!(
        log.contains("vip_interface: interface \"eth9\" does not exist; this host has eth0"),
        "{log}"
    );
    let mut agent = start("lan-of-the-second-floor")?;
    eventually(TIMEOUT, "the missing address in the log", || {
        let log = agent.log();
        ensure!(log.contains("waiting for eth0 (vip_interface)"), "{log}");
        Ok(())
    })?;
    node.shell("ip addr add 10.77.0.11/24 dev eth0; ip addr add fd77::11/64 dev eth0 nodad")?;
    agent.wait_ready()?;
    eventually(TIMEOUT, "an answer", || match who_has(lab.host("c1"), VIPS[0])?.len() {
        1 => Ok(()),
        number => bail!("{number} answer"),
    })
    .with_context(|| agent.log())
}

/// Peers are configured with IPv4 addresses only, while the backends include their IPv6 addresses.
#[test]
fn peers_configured_by_ipv4_also_serve_ipv6() -> Result<()> {
    let lab = Lab::bridge(3, 1)?;
    let balancers = web(&lab);
    let adapt = |config: &mut lab::Config| {
        by_quorum(config);
        let peers = std::iter::once(&mut config.local).chain(&mut config.remotes);
        peers.for_each(|peer| peer.addresses.retain(IpAddr::is_ipv4));
    };
    let setup = Setup { adapt, ..Setup::default() };
    Cluster::start_as(lab, &balancers, setup)?.explain(|cluster| {
        for vip in VIPS {
            eventually(TIMEOUT, "all hosts behind the address", || {
                let report = cluster.client.connect(Burst::new((vip, 80), 300))?;
                report.expect_all(300)?;
                report.expect_even(&["n1", "n2", "n3"], 0.5)?;
                // Backends see the client's address, so no NAT is involved.
                report.expect_client(cluster.host("c1").address_like(vip))
            })?;
        }
        Ok(())
    })
}

#[test]
fn an_address_in_use_is_taken_only_after_its_user_leaves() -> Result<()> {
    let lab = Lab::bridge(2, 2)?;
    let stranger = lab.host("c2").clone();
    stranger.run(&["ip", "addr", "add", "10.77.0.100/32", "dev", "eth0"])?;
    Kubernetes::start(lab, &[("lb_enable", "true")])?.explain(|nodes| {
        let owner = nodes.holder()?;
        let taken = format!("10.77.0.100 is already in use by {}", stranger.mac());
        eventually(TIMEOUT, "the conflict in the status", || {
            let status = nodes.agent(&owner).cli(&["status", "-o", "wide"])?;
            ensure!(status.contains(&taken), "{status}");
            Ok(())
        })?;
        let client = nodes.lab.host("c1").clone();
        for _ in 0..10 {
            let answers = who_has(&client, VIPS[0])?;
            ensure!(answers.iter().eq([&stranger.mac()]), "{answers:?} answer");
        }
        // The IPv6 VIP has no conflict.
        expect_answers(nodes, "c1", VIPS[1])?;
        stranger.run(&["ip", "addr", "del", "10.77.0.100/32", "dev", "eth0"])?;
        expect_answers(nodes, "c1", VIPS[0])
    })
}

#[test]
fn an_environment_proxy_is_bypassed_for_a_nearby_api_server() -> Result<()> {
    let lab = Lab::bridge(1, 1)?;
    let server = ApiServer::start(lab.host("c1"))?;
    let node = lab.host("n1");
    server.register(node, true)?;
    let launch = managing(node, &server.kubeconfig(), &[("svc_enable", "false")])
        .environment("HTTPS_PROXY", "http://10.77.0.250:3128")
        .environment("NO_PROXY", "*");
    let mut agent = Agent::start_as(node, "", &launch.instance("control-plane"))?;
    agent.wait_ready()?;
    eventually(TIMEOUT, "an owner", || server.holder(LEASE)?.context("no holder"))?;
    Ok(())
}

/// Startup blocks like this when RBAC permissions are missing or the API server is down.
#[test]
fn waiting_for_the_api_server_is_reported() -> Result<()> {
    let lab = Lab::bridge(1, 1)?;
    let mut server = ApiServer::start(lab.host("c1"))?;
    let node = lab.host("n1");
    server.process().kill()?;
    let launch = managing(node, &server.kubeconfig(), &[("cp_enable", "false")]);
    let agent = Agent::start_as(node, "", &launch)?;
    eventually(TIMEOUT, "the startup status", || {
        let reported = agent.cli(&["status"]).err().context("it answers")?.to_string();
        ensure!(reported.contains("waiting for the API server"), "{reported}");
        Ok(())
    })?;
    agent.cli(&["status", "--alive"])?;
    Ok(())
}

#[test]
fn forbidden_endpoint_slices_are_reported() -> Result<()> {
    let lab = Lab::bridge(1, 0)?;
    let (node, program) = (lab.host("n1"), program()?.display().to_string());
    let server = ApiServer::start(node)?;
    server.register(node, true)?;
    let admin = Admin::new(&server, node)?;
    let print = |words: &str| node.shell(&format!("{program} manifest {words}"));
    admin.apply(&print("rbac")?.replace("endpointslices", "nothing"))?;
    let manifest = print("daemonset --services --inCluster --arp --interface eth0")?;
    let agent = Agent::start_as(node, "", &container(&manifest, node, &server, &admin)?)?;
    eventually(TIMEOUT, "the startup status", || {
        let reported = agent.cli(&["status"]).err().context("it answers")?.to_string();
        ensure!(reported.contains("waiting for the API server; see its log"), "{reported}");
        ensure!(agent.log().contains("cannot list resource \"endpointslices\""), "not in the log");
        Ok(())
    })
    .with_context(|| agent.log())
}

#[test]
fn arp_on_lo_uses_the_interface_with_the_node_address() -> Result<()> {
    let settings =
        [("vip_interface", "lo"), ("vip_servicesinterface", "lo"), ("lb_enable", "true")];
    Kubernetes::start(Lab::bridge(2, 1)?, &settings)?.explain(|nodes| {
        expect_answers(nodes, "c1", VIPS[0])?;
        let log = nodes.agent("n1").log();
        ensure!(log.matches("using eth0 for VIPs").count() == 1, "it is not said once");
        ensure!(log.contains("using eth0 for Services"), "nothing is said of Services");
        Ok(())
    })
}

#[test]
fn nodes_without_ipv6_hold_an_ipv4_address() -> Result<()> {
    let lab = Lab::bridge(2, 1)?;
    lab.nodes().try_for_each(|node| node.sysctl(&[("net.ipv6.conf.all.disable_ipv6", "1")]))?;
    let server = ApiServer::start(lab.host("n1"))?;
    lab.nodes().try_for_each(|node| server.register_at(node, &[node.v4().into()], true))?;
    let (kubeconfig, settings) = (server.kubeconfig(), [("address", "10.77.0.100")]);
    Kubernetes::new(lab, server)?
        .launch(|_, node| Ok(managing(node, &kubeconfig, &settings)))?
        .explain(|nodes| {
            eventually(TIMEOUT, "an owner", || nodes.lab.owner_of(VIPS[0]))?;
            for name in ["n1", "n2"] {
                nodes.agent(name).wait_ready()?;
                ensure!(!nodes.agent(name).log().contains("ERROR"), "{name} logs an error");
            }
            Ok(())
        })
}

/// Kubelets and network plugins take an interface's first address for the node's.
#[test]
fn a_restored_node_address_is_primary_again() -> Result<()> {
    Cluster::run(1, web, |cluster| {
        let node = cluster.host("n1");
        let expect = |wanted: [&str; 2]| {
            eventually(TIMEOUT, "the addresses in their order", || {
                let shown = node.shell("ip -4 -o addr show dev eth0")?;
                let found = shown.lines().filter_map(|line| line.split_whitespace().nth(3));
                ensure!(found.eq(wanted), "{shown}");
                Ok(())
            })
        };
        expect(["10.77.0.11/24", "10.77.0.100/32"])?;
        node.shell("ip addr del 10.77.0.11/24 dev eth0; ip addr add 10.77.0.11/24 dev eth0")?;
        expect(["10.77.0.11/24", "10.77.0.100/32"])?;
        node.shell("ip -4 addr flush dev eth0; sleep 1; ip addr add 10.77.0.11/24 dev eth0")?;
        expect(["10.77.0.11/24", "10.77.0.100/32"])
    })
}

#[test]
fn a_node_with_a_long_name_has_events_and_a_plain_status_finds_its_agent() -> Result<()> {
    let lab = Lab::bridge(1, 0)?;
    let node = lab.host("n1");
    let server = ApiServer::start(node)?;
    let (admin, name) = (Admin::new(&server, node)?, vec!["n".repeat(50); 4].join("."));
    admin.apply(&format!("{{apiVersion: v1, kind: Node, metadata: {{name: {name}}}}}"))?;
    let settings = [("vip_nodename", name.as_str()), ("svc_enable", "false")];
    let launch = managing(node, &server.kubeconfig(), &settings).instance("control-plane");
    let mut agent = Agent::start_as(node, "", &launch)?;
    agent.wait_ready()?;
    let status = agent.cli(&["status"])?;
    ensure!(status.contains("10.77.0.100"), "{status}");
    eventually(TIMEOUT, "an event", || {
        let events = admin.get("/api/v1/events?fieldSelector=reason%3DVirtualIPTaken")?;
        ensure!(events["items"][0]["involvedObject"]["name"] == *name, "{events}");
        Ok(())
    })
    .with_context(|| agent.log())
}

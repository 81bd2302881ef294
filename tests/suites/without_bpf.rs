//! Settings of Go kube-vip's users, with its capabilities and RBAC permissions, beside kube-proxy.
//!
//! Other suites repeat their own scenarios this way, in tests whose names end in `without_bpf`.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::{
    Agent, ApiServer, Attempt, Connection, Host, Lab, OwnerPoller, Routed, Server, Services, VIPS,
    eventually, managing, without_bpf,
};
use serde_json::json;

const TIMEOUT: Duration = Duration::from_secs(60);
const WEB: [&str; 2] = ["10.77.0.110", "fd77::110"];
const LABEL: &str = "service-provided.kube-vip.io/";

fn at(addresses: &str) -> String {
    format!("annotations: {{kube-vip.io/loadbalancerIPs: '{addresses}'}}")
}

fn listen(node: &Host, port: u16) -> Result<Server> {
    Server::start(
        node,
        &[(Ipv4Addr::UNSPECIFIED, port).into(), (Ipv6Addr::UNSPECIFIED, port).into()],
    )
}

#[test]
fn services_are_guarded_labelled_and_fail_over() -> Result<()> {
    let settings = ["svc_election", "enable_service_security", "enable_node_labeling"];
    without_bpf(|| {
        Services::start(&settings.map(|name| (name, "true")))?.cases(&[
            ("only Service ports are open", service_security),
            ("a leftover address stays fenced", leftover_address),
            ("labels follow the owner", labels_and_failover),
        ])
    })
}

fn service_security(cluster: &mut Services) -> Result<()> {
    cluster.run_pod("n1", "web")?;
    cluster.serve("web", "web", &at(&WEB.join(",")))?;
    let ssh = |node| listen(node, 22);
    let _servers = cluster.lab.nodes().map(ssh).collect::<Result<Vec<_>>>()?;
    let node_port = cluster.service("web")?["spec"]["ports"][0]["nodePort"].take();
    let node_port: u16 = serde_json::from_value(node_port)?;
    let client = cluster.lab.host("c1");
    for address in WEB {
        let vip: IpAddr = address.parse()?;
        cluster.expect_all_pods(vip)?;
        let owner = cluster.lab.host(&cluster.lab.owner_of(vip)?);
        for port in [22, node_port] {
            let attempt = Attempt::to(client, (vip, port).into(), Duration::from_millis(500))?;
            ensure!(attempt == Attempt::Silence, "port {port} of {vip}: {attempt:?}");
            Connection::open(client, (owner.address_like(vip), port).into())?;
        }
        client.run(&["ping", "-c1", "-W5", address])?;
        Connection::open(owner, (vip, 22).into()).context("from the owner")?;
    }
    let exempt = at(WEB[0]).replace('}', ", kube-vip.io/ignore-service-security: 'true'}");
    cluster.serve("web", "web", &exempt)?;
    let target = (WEB[0].parse::<IpAddr>()?, 22).into();
    eventually(TIMEOUT, "an exempt address", || Connection::open(client, target).map(drop))
}

/// A killed owner's agent restarts and no longer knows the address, which is still on its interface.
fn leftover_address(cluster: &mut Services) -> Result<()> {
    let vip: IpAddr = "10.77.0.114".parse()?;
    cluster.run_pod("n1", "web")?;
    cluster.serve("gone", "web", &at(&vip.to_string()))?;
    cluster.expect_all_pods(vip)?;
    let owner = cluster.lab.owner_of(vip)?;
    cluster.agent(&owner).process().kill()?;
    cluster.admin.delete("/api/v1/namespaces/default/services/gone")?;
    eventually(TIMEOUT, "the fence's deadline", || {
        ensure!(lab::who_has(cluster.lab.host("c1"), vip)?.is_empty(), "there is an answer");
        Ok(())
    })?;
    let poller = OwnerPoller::start(cluster.lab.host("c1"), vip)?;
    cluster.agent(&owner).restart()?;
    cluster.agent(&owner).wait_ready()?;
    let answers = poller.finish()?.iter().filter(|probe| !probe.answered.is_empty()).count();
    ensure!(answers == 0, "{owner} answered {answers} requests without a Lease");
    Ok(())
}

/// Waits until the Service labels of all nodes are exactly these, as `NODE NAME.NAMESPACE=VALUE`.
fn expect_labels(cluster: &Services, expected: &[&str]) -> Result<()> {
    eventually(TIMEOUT, "node labels", || {
        let mut found = Vec::new();
        for node in cluster.lab.nodes().map(Host::name) {
            let object = cluster.admin.get(&format!("/api/v1/nodes/{node}"))?;
            let labels = object["metadata"]["labels"].as_object().into_iter().flatten();
            found.extend(labels.filter_map(|(key, value)| {
                Some(format!("{node} {}={}", key.strip_prefix(LABEL)?, value.as_str()?))
            }));
        }
        ensure!(found == expected, "{found:?} instead of {expected:?}");
        Ok(())
    })
}

fn labels_and_failover(cluster: &mut Services) -> Result<()> {
    let vip = "10.77.0.112".parse()?;
    let questions = OwnerPoller::start(cluster.lab.host("c1"), vip)?;
    cluster.run_pod("n2", "web")?;
    // Too long for a label, which must not block the others.
    cluster.serve(&"x".repeat(56), "web", &at("10.77.0.113"))?;
    cluster.serve("shop", "web", &at("fd77::112,10.77.0.112"))?;
    let owner_after = |cluster: &Services, old: &str| -> Result<String> {
        let owner = cluster.lab.owner_other_than(old, vip)?;
        expect_labels(cluster, &[&format!("{owner} shop.default={vip}")])?;
        cluster.expect_all_pods(vip).map(|()| owner)
    };
    let first = owner_after(cluster, "")?;
    cluster.agent(&first).process().kill()?;
    let second = owner_after(cluster, &first)?;
    ensure!(cluster.agent(&second).stop()?.success());
    let tables = cluster.lab.host(&second).run(&["nft", "list", "tables"])?;
    ensure!(!tables.contains("kube-vip"), "left after SIGTERM: {tables}");
    owner_after(cluster, &second)?;

    // A starting agent removes the label of a deleted Service, but not that of another instance's.
    cluster.serve_with("other", "web", "labels: {}", "loadBalancerClass: example.com/other")?;
    let labels =
        json!({ format!("{LABEL}gone.default"): "a", format!("{LABEL}other.default"): "b" });
    let patch = json!({ "metadata": { "labels": labels } });
    cluster.admin.merge(&format!("/api/v1/nodes/{first}"), &patch)?;
    cluster.agent(&first).restart()?;
    cluster.admin.delete("/api/v1/namespaces/default/services/shop")?;
    expect_labels(cluster, &[&format!("{first} other.default=b")])?;
    questions.finish().map(drop)
}

#[test]
fn services_that_kube_proxy_cannot_serve_are_reported() -> Result<()> {
    let test = |cluster: &mut Services| {
        let owner = eventually(TIMEOUT, "a holder", || {
            cluster.server.holder("plndr-svcs-lock")?.context("none")
        })?;
        cluster.run_pod(if owner == "n1" { "n2" } else { "n1" }, "web")?;
        cluster.serve_with("web", "web", &at(WEB[0]), "externalTrafficPolicy: Local")?;
        let warns = |status: &serde_json::Value| {
            status["services"].to_string().contains("NoLocalEndpoints")
        };
        cluster.agent(&owner).wait_until("a warning", warns)?;
        cluster.run_pod(&owner, "web")?;
        cluster.agent(&owner).wait_until("no warning", |it| !warns(it))?;

        let metadata = "annotations: {kube-vip.io/loadbalancerIPs: 10.77.0.119, \
                        kube-vip.io/allow-reconcile-without-endpoints: 'true'}";
        cluster.serve("empty", "nothing", metadata)?;
        eventually(TIMEOUT, "a finding", || {
            let result = cluster.agent(&owner).cli(&["doctor", "default/empty"]);
            let text = result.unwrap_or_else(|error| format!("{error:#}"));
            ensure!(text.contains("no endpoint is ready"), "{text}");
            Ok(())
        })
    };
    without_bpf(|| Services::start(&[])?.explain(test))
}

#[test]
fn bgp_routes_and_labels_follow_endpoints_and_agents() -> Result<()> {
    let test = |routed: &mut Routed| {
        let expect = |routed: &Routed, nodes: &[&str]| {
            routed.expect_paths(&lab::ROUTED_VIPS, nodes)?;
            let labels: Vec<_> =
                nodes.iter().map(|it| format!("{it} web.default=10.99.0.1")).collect();
            expect_labels(&routed.cluster, &labels.iter().map(String::as_str).collect::<Vec<_>>())?;
            lab::ROUTED_VIPS.iter().try_for_each(|vip| routed.cluster.expect_all_pods(*vip))
        };
        let serve = |routed: &Routed, policy: &str| {
            let spec = format!("ipFamilyPolicy: PreferDualStack, externalTrafficPolicy: {policy}");
            routed.cluster.serve_with("web", "web", &at("10.99.0.1,fd99::1"), &spec)
        };
        routed.cluster.run_pod("n1", "web")?;
        serve(routed, "Local")?;
        expect(routed, &["n1"])?;
        routed.cluster.run_pod("n2", "web")?;
        routed.cluster.end_pods("n1")?;
        expect(routed, &["n2"])?;
        serve(routed, "Cluster")?;
        expect(routed, &["n1", "n2"])?;
        ensure!(routed.cluster.agent("n2").stop()?.success());
        expect(routed, &["n1"])
    };
    without_bpf(|| Routed::start(2, &[("enable_node_labeling", "true")])?.explain(test))
}

/// The `microk8s` values name the API server's port in `lb_port` only, and its nodes have no control-plane label.
#[test]
fn a_local_listener_is_reached_while_no_backend_accepts_connections() -> Result<()> {
    let lab = Lab::bridge(1, 1)?;
    let (node, client) = (lab.host("n1"), lab.host("c1"));
    let server = ApiServer::start(client)?;
    server.register(node, true)?;
    let patch = json!({ "metadata": { "labels": null } });
    lab::Admin::new(&server, client)?.merge("/api/v1/nodes/n1", &patch)?;
    let _listener = listen(node, 16443)?;
    let is_local = |vip: &IpAddr| Connection::open(client, (*vip, 16443).into())?.who().map(drop);
    let test = || {
        let settings = [("lb_enable", "true"), ("lb_port", "16443")];
        let mut agent =
            Agent::start_as(node, "", &managing(node, &server.kubeconfig(), &settings))?;
        let since = std::time::Instant::now();
        eventually(TIMEOUT, "the local listener", || VIPS.iter().try_for_each(is_local))
            .with_context(|| agent.log())?;
        println!("reached after {:?}", since.elapsed());
        agent.wait_until("a notice", |it| it["notices"].to_string().contains("not balanced"))?;
        let backend = lab::Relay::start(node, (node.v4(), 6443).into(), server.address())?;
        agent.wait_until("balancing", |it| it["frontends"][0]["port"] == 16443)?;
        ensure!(is_local(&VIPS[0]).is_err(), "the backend gets no connections");
        drop(backend);
        eventually(TIMEOUT, "the local listener again", || is_local(&VIPS[0]))?;
        agent.stop().map(drop)
    };
    without_bpf(test).context("without BPF")?;
    test().context("with BPF")
}

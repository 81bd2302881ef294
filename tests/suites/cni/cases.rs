//! Test cases that run on every Pod network.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::{Attempt, BackendReply, Burst, Connection, Host, Server, eventually};

use super::cluster::Balancer::{KubeProxy, KubeVip};
use super::cluster::{AGENTS, Case, Cluster, Service, TIMEOUT};
use super::network::POD_RANGES;

const CLUSTER: &str = "externalTrafficPolicy: Cluster";
const LOCAL: &str = "externalTrafficPolicy: Local";

/// The last three cases change the agents' settings.
pub(super) const ALL: [Case; 12] = [
    ("Pods on nodes with agents", pods_beside_agents),
    ("a worker behind a router", worker_behind_router),
    ("policy Local on a worker", local_policy_on_worker),
    ("a NetworkPolicy", network_policy),
    ("source ranges", source_ranges),
    ("connections while the balancer changes", changing_balancer),
    ("the announce-only annotation", announce_only_annotation),
    ("failover", failover),
    ("egress", super::egress::egress),
    ("agents that disagree", disagreement),
    ("the announce-only setting with service security", announce_only_setting),
    ("no ingress hook", no_ingress_hook),
];

fn pods_beside_agents(cluster: &mut Cluster) -> Result<()> {
    for service in
        [cluster.serve("web", &AGENTS, CLUSTER)?, cluster.serve("ingress", &AGENTS, LOCAL)?]
    {
        cluster.expect_outside(&service, KubeVip)?;
        cluster.expect_inside(&service)?;
    }
    Ok(())
}

fn worker_behind_router(cluster: &mut Cluster) -> Result<()> {
    let mut service = cluster.serve("routed", &["n4"], CLUSTER)?;
    cluster.expect_outside(&service, KubeProxy)?;
    cluster.expect_delegation("n4")?;
    service.pods.insert(cluster.run_pod("n1", service.name)?);
    cluster.expect_outside(&service, KubeProxy).context("with one reachable Pod")?;
    cluster.expect_inside(&service)?;

    let (client, target) =
        (format!("{}:4000", cluster.host("c1").v4()), service.targets[0].to_string());
    let explanation = cluster.services.agent("n1").cli(&["explain", "tcp", &client, &target])?;
    ensure!(explanation.contains("this node's service proxy"), "{explanation}");
    Ok(())
}

fn local_policy_on_worker(cluster: &mut Cluster) -> Result<()> {
    cluster.run_pod("n2", "client")?;
    let mut service = cluster.serve("local", &["n3"], LOCAL)?;
    cluster.services.expect_owner(&service.targets[0].ip().to_string())?;
    cluster.expect_inside(&service)?;
    cluster.expect_delegation("n3")?;
    // kube-proxy would drop outside clients, because the owner has no Pod.
    let [_, follower] = roles(cluster, &service)?;
    service.pods = [cluster.run_pod(follower, service.name)?].into();
    cluster.expect_outside(&service, KubeVip)
}

fn network_policy(cluster: &mut Cluster) -> Result<()> {
    let delegated = cluster.serve("behind-policy", &["n3"], CLUSTER)?;
    let direct = cluster.serve("sees-clients", &["n2"], CLUSTER)?;
    let stranger = cluster.host("x1");
    let pod = SocketAddr::from((cluster.services.pods()[0].host().v4(), 8080));
    stranger.shell(&format!("ip route add {} via {}", pod.ip(), cluster.host("n3").v4()))?;
    let targets = [pod, direct.targets[0]];
    targets.iter().try_for_each(|target| expect_access(stranger, *target, true))?;

    let hosts = cluster.services.lab.nodes().chain([cluster.host("c1")]);
    let mut sources: Vec<_> = hosts.map(|host| format!("{}/32", host.v4())).collect();
    sources.push(POD_RANGES[0].to_owned());
    for service in [&delegated, &direct] {
        cluster.network.restrict(&cluster.services, service.name, &sources)?;
    }
    targets.iter().try_for_each(|target| expect_access(stranger, *target, false))?;
    for (service, balancer) in [(&delegated, KubeProxy), (&direct, KubeVip)] {
        cluster.expect_outside(service, balancer)?;
        cluster.expect_inside(service)?;
    }
    Ok(())
}

fn source_ranges(cluster: &mut Cluster) -> Result<()> {
    let spec = format!("loadBalancerSourceRanges: [{}/32]", cluster.host("c1").v4());
    let service = cluster.serve("restricted", &["n4"], &spec)?;
    cluster.expect_outside(&service, KubeProxy)?;
    expect_access(cluster.host("x1"), service.targets[0], false)
}

fn changing_balancer(cluster: &mut Cluster) -> Result<()> {
    let mut service = cluster.serve("changing", &AGENTS, CLUSTER)?;
    cluster.expect_outside(&service, KubeVip)?;
    let mut open = hold(cluster, &service)?;

    let on_worker = cluster.run_pod("n3", service.name)?;
    service.pods.insert(on_worker.clone());
    cluster.expect_outside(&service, KubeProxy)?;
    open.extend(hold(cluster, &service)?);
    expect_alive(&mut open).context("after a Pod started on a worker")?;

    cluster.services.start_agent("n3", &[("vip_keeponexit", "false")])?;
    cluster.expect_outside(&service, KubeVip)?;
    // Connections that an agent delivers end when its programs are removed.
    open.extend(hold(cluster, &service)?.into_iter().filter(|(who, _)| who.host != on_worker));
    expect_alive(&mut open).context("after the worker got an agent")?;

    // kube-proxy would hide all clients' addresses, so the other nodes' Pods take over.
    cluster.services.agent("n3").stop()?;
    service.pods.remove(&on_worker);
    cluster.expect_outside(&service, KubeVip)?;
    expect_alive(&mut open).context("after the worker's agent stopped")?;

    let [_, follower] = roles(cluster, &service)?;
    cluster.services.start_agent(follower, &[])?;
    cluster.expect_outside(&service, KubeVip).context("after a peer's agent restarted")?;
    expect_alive(&mut open).context("after a peer's agent restarted")
}

fn announce_only_annotation(cluster: &mut Cluster) -> Result<()> {
    let service = cluster.serve("announced", &AGENTS, CLUSTER)?;
    let other = cluster.serve("mistyped", &["n2"], CLUSTER)?;
    cluster.set_announce_only(&service, "true")?;
    cluster.set_announce_only(&other, "maybe")?;
    cluster.expect_outside(&service, KubeProxy)?;
    cluster.expect_inside(&service)?;
    cluster.expect_delegation("announce-only")?;
    cluster.expect_outside(&other, KubeVip)?;
    cluster.services.expect_event(other.name, "AnnotationUnclear", "announce-only")?;
    cluster.set_announce_only(&service, "false")?;
    cluster.expect_outside(&service, KubeVip)
}

fn failover(cluster: &mut Cluster) -> Result<()> {
    let delegated = cluster.serve("on-workers", &["n3", "n4"], CLUSTER)?;
    cluster.expect_outside(&delegated, KubeProxy)?;
    let [owner, follower] = roles(cluster, &delegated)?;
    let direct = cluster.serve("on-follower", &[follower], LOCAL)?;
    cluster.expect_outside(&direct, KubeVip)?;
    let mut open = hold(cluster, &direct)?;

    cluster.services.lab.unplug(owner)?;
    let result = cluster
        .expect_outside(&delegated, KubeProxy)
        .and_then(|()| cluster.expect_outside(&direct, KubeVip))
        .and_then(|()| expect_alive(&mut open));
    cluster.services.lab.plug_in(owner)?;
    result
}

/// During a rolling update the owner forwards to a node that already leaves the port to the proxy.
fn disagreement(cluster: &mut Cluster) -> Result<()> {
    let service = cluster.serve("rolling", &AGENTS, CLUSTER)?;
    cluster.expect_outside(&service, KubeVip)?;
    let mut open = hold(cluster, &service)?;
    let [_, follower] = roles(cluster, &service)?;
    cluster.services.start_agent(follower, &[("svc_announce_only", "true")])?;
    let client = IpAddr::from(cluster.host("c1").v4());
    eventually(TIMEOUT, "connections through both balancers", || {
        let report = cluster.services.client.connect(Burst::new(service.targets[0], 60))?;
        let seen = &report.by_client;
        ensure!(seen.contains_key(&client) && seen.len() > 1, "Pods saw {seen:?}");
        report.expect_all(60)
    })?;
    expect_alive(&mut open)
}

fn announce_only_setting(cluster: &mut Cluster) -> Result<()> {
    cluster.start_agents(&[("svc_announce_only", "true"), ("enable_service_security", "true")])?;
    let announced = cluster.serve("guarded", &AGENTS, CLUSTER)?;
    let delegated = cluster.serve("guarded-worker", &["n4"], CLUSTER)?;
    cluster.set_announce_only(&delegated, "false")?;
    cluster.expect_delegation("n4")?;
    for service in [&announced, &delegated] {
        cluster.expect_outside(service, KubeProxy)?;
    }
    cluster.expect_inside(&announced)?;

    let owner = cluster.host(roles(cluster, &announced)?[0]);
    let _sshd = Server::start(owner, &[([0; 4], 22).into()])?;
    expect_access(cluster.host("c1"), (owner.v4(), 22).into(), true)?;
    expect_access(cluster.host("c1"), (announced.targets[0].ip(), 22).into(), false)
}

fn no_ingress_hook(cluster: &mut Cluster) -> Result<()> {
    cluster.start_agents(&[("vip_xdpmode", "none")])?;
    let service = cluster.serve("unhooked", &AGENTS, CLUSTER)?;
    cluster.expect_outside(&service, KubeProxy)?;
    cluster.expect_inside(&service)
}

/// The owner of a Service's address, and the other agent's node.
fn roles(cluster: &Cluster, service: &Service) -> Result<[&'static str; 2]> {
    let owner =
        eventually(TIMEOUT, "an owner", || cluster.services.lab.owner_of(service.targets[0].ip()))?;
    let [first, second] = AGENTS;
    Ok(if owner == first { [first, second] } else { [second, first] })
}

fn expect_access(client: &Host, target: SocketAddr, allowed: bool) -> Result<()> {
    eventually(TIMEOUT, &format!("access from {} to {target}: {allowed}", client.name()), || {
        let attempt = Attempt::to(client, target, Duration::from_secs(1))?;
        ensure!((attempt == Attempt::Accepted) == allowed, "{attempt:?}");
        Ok(())
    })
}

fn hold(cluster: &Cluster, service: &Service) -> Result<Vec<(BackendReply, Connection)>> {
    const COUNT: usize = 20;
    let mut open = Vec::new();
    for target in &service.targets {
        let report = cluster.services.client.connect(Burst::new(*target, COUNT).hold())?;
        report.expect_all(COUNT)?;
        open.extend(report.held);
    }
    Ok(open)
}

fn expect_alive(open: &mut [(BackendReply, Connection)]) -> Result<()> {
    open.iter_mut().try_for_each(|(who, connection)| {
        connection.echo("alive").with_context(|| format!("{who:?}"))
    })
}

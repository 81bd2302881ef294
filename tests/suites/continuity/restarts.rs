//! An agent that is killed, or stays away, refuses no traffic for an address that does not move.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::clients::Clients;
use lab::{
    Agent, Burst, Client, Kubernetes, Lab, OwnerPoller, Server, Services, VIPS, ask_by_datagram,
    eventually, expect_one_answer,
};
use serde_json::json;

use super::{
    LONG_LEASE, SETTLE_TIME, SinglePod, TIMEOUT, annotation, expect_served, leave_to_proxy,
    other_node, patch, serve_on_all_nodes, serve_single_pod, web,
};
use crate::services::sessions::Sessions;

pub(super) const PORT: u16 = 8080;

#[test]
fn a_killed_owner_of_the_control_plane_keeps_its_connections() -> Result<()> {
    // With no API server at this port, the agents prefer no node.
    let settings = [&LONG_LEASE[..], &[("svc_enable", "false"), ("port", "6444")]].concat();
    let cluster = Kubernetes::without_agents(Lab::bridge(2, 1)?)?.launch(|cluster, node| {
        Ok(lab::managing(node, &cluster.server.kubeconfig(), &settings).instance("control-plane"))
    })?;
    cluster.explain(|cluster| {
        let owner = cluster.owner()?;
        let _server = Server::start(cluster.lab.host(&owner), &wildcards())?;
        let client = Client::start(cluster.lab.host("c1"))?;
        kill_repeatedly(cluster.agent(&owner), &client, &VIPS, PORT)?;
        ensure!(cluster.owner()? == owner, "the address has moved");
        Ok(())
    })
}

#[test]
fn a_killed_owner_of_the_control_plane_keeps_its_connections_without_bpf() -> Result<()> {
    lab::without_bpf(a_killed_owner_of_the_control_plane_keeps_its_connections)
}

#[test]
fn a_killed_plain_host_that_is_elected_again_keeps_its_connections() -> Result<()> {
    let lab = Lab::bridge(1, 1)?;
    let node = lab.host("n1");
    let mut config = lab::Config::of(&lab, node, &[]);
    config.extra = "election: vrrp\nvrrp:\n\
                    - {id: 1, vip: 10.77.0.100, version: 3, interval: 200ms}\n\
                    - {id: 1, vip: 'fd77::100', version: 3, interval: 200ms}\n"
        .to_owned();
    let mut agent = Agent::start(node, &config)?;
    wait_until_owner(&mut agent)?;

    let _server = Server::start(node, &wildcards())?;
    let client = Client::start(lab.host("c1"))?;
    kill_repeatedly(&mut agent, &client, &VIPS, PORT).with_context(|| agent.log())
}

pub(super) fn owner_of_proxied_port(cluster: &mut Services) -> Result<()> {
    let owner = serve_on_all_nodes(cluster)?;
    patch(cluster, &annotation("flush-conntrack", "true"))?;
    leave_to_proxy(cluster)?;

    let client = Client::start(cluster.lab.host("c1"))?;
    kill_repeatedly(cluster.agent(&owner), &client, &web(), 80)
}

pub(super) fn stopped_owner_of_proxied_port(cluster: &mut Services) -> Result<()> {
    let owner = serve_on_all_nodes(cluster)?;
    leave_to_proxy(cluster)?;
    let clients = Clients::start(&cluster.client, &web(), 80)?;
    let poller = OwnerPoller::start(cluster.lab.host("c1"), web()[0])?;

    cluster.agent(&owner).stop()?;
    cluster.agent(&owner).restart()?;
    wait_until_owner(cluster.agent(&owner))?;
    clients.expect_unbroken()?;

    // An agent that stays away loses the address after the failover delay, long before its Lease would expire.
    cluster.agent(&owner).stop()?;
    eventually(Duration::from_secs(20), "a new owner", || {
        ensure!(cluster.lab.owner_of(web()[0])? != owner);
        Ok(())
    })?;
    expect_one_answer(&poller.finish()?)?;

    cluster.agent(&owner).restart()?;
    cluster.agent(&owner).wait_ready().map(drop)
}

/// The owner has only the addresses and kube-proxy, as under Go kube-vip, until its agent starts.
pub(super) fn start_over_kube_proxy(cluster: &mut Services) -> Result<()> {
    let owner = serve_on_all_nodes(cluster)?;
    let [v4, v6] = web();
    cluster.agent(&owner).process().kill()?;
    cluster.agent(&owner).cli(&["cleanup", "--all"])?;
    let assign =
        format!("ip address add {v4} dev eth0; ip address add {v6} dev eth0 nodad preferred_lft 0");
    cluster.lab.host(&owner).shell(&assign)?;
    for vip in web() {
        cluster.expect_new_client(vip, TIMEOUT)?;
    }

    let clients = Clients::start(&cluster.client, &web(), 80)?;
    let sessions = Sessions::open(cluster.lab.host("c1"), &web().map(|vip| (vip, 80).into()))?;

    // Go kube-vip removes its addresses when it exits, unless it is killed.
    cluster.lab.host(&owner).shell(&format!("ip address del {v4}/32 dev eth0"))?;
    cluster.agent(&owner).restart()?;
    wait_until_owner(cluster.agent(&owner))?;
    expect_served(cluster)?;
    sleep(SETTLE_TIME);

    clients.expect_unbroken()?;
    sessions.expect_kept()?;

    // kube-proxy's sessions end with their Pods, and their source ports are balanced like any other.
    let old_pods: Vec<_> = cluster.pods().iter().map(|pod| pod.name().to_owned()).collect();
    for node in cluster.node_names() {
        cluster.run_pod(&node, "web")?;
    }
    expect_served(cluster)?;
    for pod in old_pods {
        cluster.end_pod(&pod)?;
    }
    expect_served(cluster)?;

    for (port, target) in sessions.close()? {
        let client = cluster.lab.host("c1");
        let seen = ask_by_datagram(client, target, port)?.client.ip();
        ensure!(seen == client.address_like(target.ip()), "port {port} is masqueraded as {seen}");
    }
    Ok(())
}

pub(super) fn changes_during_start(cluster: &mut Services) -> Result<()> {
    let node = other_node(&serve_on_all_nodes(cluster)?);
    let logged = cluster.agent(node).log().len();

    // As after an upgrade, there are no programs to reuse.
    cluster.lab.host(node).shell("rm -r /sys/fs/bpf/kube-vip/*/v1/object/*/*")?;
    cluster.agent(node).restart()?;
    eventually(TIMEOUT, "the first list", || {
        ensure!(cluster.agent(node).log()[logged..].contains("has listed Services"));
        Ok(())
    })?;

    // The verifier takes longer than these edits. The agent warns of the mistake that it applies.
    sleep(Duration::from_millis(300));
    for value in ["first", "second", "third"] {
        patch(cluster, &annotation("table-size", value))?;
        sleep(Duration::from_millis(100));
    }

    cluster.agent(node).wait_ready()?;
    let log = cluster.agent(node).log();
    let (start, _) = log[logged..].split_once("ready instance").context("not ready")?;
    ensure!(start.contains("third"), "the first plan is outdated: {start}");
    Ok(())
}

pub(super) fn absent_agent(cluster: &mut Services) -> Result<()> {
    let owner = serve_on_all_nodes(cluster)?;
    let node = other_node(&owner);
    let before = Clients::start(&cluster.client, &web(), 80)?;

    cluster.agent(node).stop()?;
    sleep(Duration::from_secs(30));
    let new_pod = cluster.run_pod(node, "web")?;
    sleep(SETTLE_TIME);
    for address in web() {
        for report in [
            cluster.client.connect(Burst::new((address, 80), 40))?,
            cluster.client.send(Burst::new((address, 80), 40))?,
        ] {
            report.expect_all(40)?;
            report.expect_client(cluster.client.host().address_like(address))?;
            ensure!(!report.by_host.contains_key(&new_pod), "{report}");
        }
    }
    let meanwhile = Clients::start(&cluster.client, &web(), 80)?;

    cluster.agent(&owner).restart()?;
    wait_until_owner(cluster.agent(&owner))?;
    sleep(SETTLE_TIME);

    cluster.agent(node).restart()?;
    expect_served(cluster)?;
    sleep(SETTLE_TIME);
    before.expect_unbroken().context("opened before the agent left")?;
    meanwhile.expect_unbroken().context("opened while it was away")
}

pub(super) fn replaced_pod_without_agent(cluster: &mut Services) -> Result<()> {
    let SinglePod { node, pod, .. } = serve_single_pod(cluster)?;
    let sessions = Sessions::open(cluster.lab.host("c1"), &web().map(|vip| (vip, 80).into()))?;
    // By then the sessions are reported to the owner.
    sleep(SETTLE_TIME);
    sessions.expect_kept()?;

    cluster.agent(&node).stop()?;
    sleep(SETTLE_TIME);
    let successor = cluster.run_pod(&node, "web")?;
    sleep(SETTLE_TIME);
    sessions.expect_kept().context("while the old Pod runs")?;

    cluster.end_pod(&pod)?;
    let result = sessions.expect_at(&successor);

    cluster.agent(&node).restart()?;
    result?;
    expect_served(cluster)
}

pub(super) fn owner_beside_node_without_programs(cluster: &mut Services) -> Result<()> {
    // Segments visit a slot's previous hosts in the order of their names, so this one comes before the Pod's node.
    let owner = serve_on_all_nodes(cluster)?;
    let next = cluster.node_names().into_iter().find(|name| *name > owner);
    let third = next.unwrap_or_else(|| "n1".to_owned());
    cluster.end_pods(&owner)?;
    cluster.end_pods(&third)?;
    expect_served(cluster)?;
    let clients = Clients::start(&cluster.client, &web(), 80)?;

    // With programs, this node would get half of the slots.
    cluster.agent(&third).stop()?;
    cluster.agent(&third).cli(&["cleanup", "--all"])?;
    sleep(2 * SETTLE_TIME);

    // The owner gets no report of the connections before its tables change.
    cluster.agent(&owner).process().kill()?;
    cluster.run_pod(&third, "web")?;
    cluster.agent(&owner).restart()?;
    wait_until_owner(cluster.agent(&owner))?;
    cluster.agent(&third).restart()?;
    expect_served(cluster)?;
    clients.expect_unbroken()
}

/// As in the step from Go's manifest to eBPF. Needs a Lease for each Service.
pub(super) fn only_local_pod_on_node_without_programs(cluster: &mut Services) -> Result<()> {
    let SinglePod { node, .. } = serve_single_pod(cluster)?;
    patch(cluster, &json!({ "spec": { "externalTrafficPolicy": "Local" } }))?;
    cluster.agent(&node).stop()?;
    cluster.agent(&node).cli(&["cleanup", "--all"])?;
    sleep(2 * SETTLE_TIME);

    // Any other owner would drop all clients.
    let result = eventually(TIMEOUT, "an address without an owner", || {
        let responders = lab::responders(cluster.client.host(), web()[0])?;
        ensure!(responders.is_empty(), "{responders:?} answer");
        Ok(())
    });

    cluster.agent(&node).restart()?;
    result?;
    expect_served(cluster)
}

pub(super) fn changes_without_agent(cluster: &mut Services) -> Result<()> {
    let SinglePod { node, .. } = serve_single_pod(cluster)?;
    patch(cluster, &json!({ "spec": { "externalTrafficPolicy": "Local" } }))?;
    let client = cluster.lab.host("c1").clone();
    let local = SocketAddr::new(web()[0], 80);
    let new: SocketAddr = "10.77.0.111:80".parse()?;

    // The agent applies this change just before it freezes, so its peers must not count it as missed.
    cluster.run_pod(&node, "web")?;
    expect_served(cluster)?;

    // A new Service on that node works through kube-proxy, long before peers give the node up.
    cluster.agent(&node).process().freeze()?;
    let pod = cluster.run_pod(&node, "new")?;
    cluster.serve("new", "new", "annotations: {kube-vip.io/loadbalancerIPs: 10.77.0.111}")?;
    eventually(Duration::from_secs(15), "the new Service", || ask_by_datagram(&client, new, 0))?;

    // Its changes do not disturb the other Service.
    cluster.end_pod(&pod)?;
    sleep(SETTLE_TIME);
    ask_by_datagram(&client, local, 0).context("the unchanged Service")?;

    // After a change of its own, kube-proxy drops that one's datagrams. Their flow recovers with the agent.
    cluster.run_pod(&node, "web")?;
    sleep(SETTLE_TIME);
    let _ = ask_by_datagram(&client, local, 40_000);
    cluster.agent(&node).process().thaw()?;
    eventually(Duration::from_secs(20), "the dropped flow", || {
        ask_by_datagram(&client, local, 40_000)
    })?;
    Ok(())
}

fn kill_repeatedly(
    agent: &mut Agent,
    client: &Client,
    addresses: &[IpAddr],
    port: u16,
) -> Result<()> {
    let clients = Clients::start(client, addresses, port)?;
    let poller = OwnerPoller::start(client.host(), addresses[0])?;
    for _ in 0..3 {
        agent.restart()?;
        wait_until_owner(agent)?;
    }
    expect_one_answer(&poller.finish()?)?;
    clients.expect_unbroken()
}

fn wait_until_owner(agent: &mut Agent) -> Result<()> {
    agent.wait_until("ownership", |status| {
        let vips = &status["vips"];
        [&vips[0], &vips[1]].iter().all(|vip| vip["owned"] == true && vip["held"] == true)
    })?;
    Ok(())
}

pub(super) fn wildcards() -> [SocketAddr; 2] {
    [(Ipv4Addr::UNSPECIFIED, PORT).into(), (Ipv6Addr::UNSPECIFIED, PORT).into()]
}

/// A node boots and takes the address while the node of a draining Pod is silent, so it has no report from there.
pub(super) fn boot_beside_silent_node(cluster: &mut Services) -> Result<()> {
    let SinglePod { owner, node, pod } = serve_single_pod(cluster)?;
    let mut held = lab::clients::hold(&cluster.client, &web()[..1], 80)?;
    cluster.set_ready(&pod, false)?;
    sleep(SETTLE_TIME);

    cluster.lab.isolate(&node)?;
    cluster.agent(&owner).process().kill()?;
    cluster.agent(&owner).cli(&["cleanup", "--all"])?;
    cluster.agent(&owner).restart()?;
    wait_until_owner(cluster.agent(&owner))?;
    sleep(SETTLE_TIME);

    let (backend, connection) = &mut held[0];
    let reply = std::thread::scope(|scope| {
        let request = scope.spawn(|| connection.who());
        sleep(Duration::from_secs(1));
        cluster.lab.heal()?;
        request.join().expect("the client has panicked")
    })?;
    ensure!(reply == *backend, "{reply:?} instead of {backend:?}");
    Ok(())
}

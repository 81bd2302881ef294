//! The connections of a silent host stall, and are reset only once it counts as dead.

use std::fmt::Write as _;
use std::io::{ErrorKind, Write as _};
use std::net::TcpStream;
use std::thread::{self, sleep};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::clients::{self, Clients};
use lab::{Client, Cluster, ControlPlane, Lab, Server, Services, VIPS, eventually};

use super::{
    SETTLE_TIME, SinglePod, TIMEOUT, expect_served, other_node, serve_on_all_nodes,
    serve_single_pod, web,
};

/// Long enough for probes and neighbour entries to fail, and for a retransmission after that.
const LONG_SILENCE: Duration = Duration::from_secs(8);

const RESET_TIME: Duration = Duration::from_millis(15_500);

pub(super) fn only_pod(cluster: &mut Services) -> Result<()> {
    let SinglePod { node, .. } = serve_single_pod(cluster)?;
    let clients = Clients::start(&cluster.client, &web(), 80)?;
    for millis in [700, 1500] {
        silence(&cluster.lab, &node)?;
        sleep(Duration::from_millis(millis));
        cluster.lab.heal()?;
        sleep(Duration::from_secs(2));
    }
    clients.expect_unbroken()?;
    expect_no_reset_after_death(cluster, &node)
}

/// No other Pod could take the clients, so neither old nor new ones are turned away.
fn expect_no_reset_after_death(cluster: &Services, node: &str) -> Result<()> {
    let held = clients::hold(&cluster.client, &web(), 80)?;
    silence(&cluster.lab, node)?;
    sleep(RESET_TIME + SETTLE_TIME);

    thread::scope(|scope| {
        let mut requests = Vec::new();
        for (_, mut connection) in held {
            requests.push(scope.spawn(move || connection.who().map(drop)));
        }
        requests.push(scope.spawn(|| clients::hold(&cluster.client, &web(), 80).map(drop)));

        sleep(Duration::from_millis(500));
        cluster.lab.heal()?;
        requests.into_iter().try_for_each(|request| request.join().expect("a client has panicked"))
    })
}

pub(super) fn diagnosis_of_only_pod(cluster: &mut Services) -> Result<()> {
    let SinglePod { owner, node, .. } = serve_single_pod(cluster)?;
    silence(&cluster.lab, &node)?;

    let finding = format!("all its Pods are on nodes that do not answer: {node}");
    let agent = cluster.agent(&owner);
    let result = eventually(TIMEOUT, "a diagnosis", || {
        let report = agent.cli(&["doctor"]).err().context("doctor finds no error")?;
        ensure!(format!("{report:#}").contains(&finding), "{report:#}");
        Ok(())
    });
    cluster.lab.heal()?;
    result
}

fn expect_reset_after_death(cluster: &Services, node: &str) -> Result<()> {
    let held = clients::hold(&cluster.client, &web(), 80)?;
    silence(&cluster.lab, node)?;
    sleep(RESET_TIME);
    let result = clients::expect_reset(held, node);
    cluster.lab.heal()?;
    result
}

pub(super) fn several_pods(cluster: &mut Services) -> Result<()> {
    let owner = serve_on_all_nodes(cluster)?;
    let before = Clients::start(&cluster.client, &web(), 80)?;

    silence(&cluster.lab, other_node(&owner))?;
    sleep(LONG_SILENCE / 2);
    let meanwhile = Clients::start(&cluster.client, &web(), 80);
    sleep(LONG_SILENCE / 2);
    cluster.lab.heal()?;
    let meanwhile = meanwhile.context("connecting during the silence")?;

    expect_served(cluster)?;
    before.expect_unbroken().context("opened before the silence")?;
    meanwhile.expect_unbroken().context("opened during the silence")?;
    expect_reset_after_death(cluster, other_node(&owner))
}

/// kube-proxy has the port, and would keep using the dead node's Pod.
pub(super) fn death_beside_absent_agent(cluster: &mut Services) -> Result<()> {
    let owner = serve_on_all_nodes(cluster)?;
    let absent = other_node(&owner);
    let dead = cluster.node_names().into_iter().find(|node| *node != owner && node != absent);

    cluster.agent(absent).stop()?;
    cluster.agent(absent).cli(&["cleanup"])?;
    // An owner that has never seen an agent there leaves the port to the proxy.
    cluster.agent(&owner).restart()?;
    super::expect_proxied(cluster)?;
    let clients = Clients::start(&cluster.client, &web(), 80)?;

    silence(&cluster.lab, &dead.context("no third node")?)?;
    let result = eventually(LONG_SILENCE, "new connections", || {
        cluster.expect_new_client(web()[0], Duration::from_secs(1))
    });
    cluster.lab.heal()?;

    cluster.agent(absent).restart()?;
    expect_served(cluster)?;
    result?;
    clients.expect_unbroken()
}

/// The node returns before its probes have timed out, and its kernel would reset whatever is forwarded to it.
pub(super) fn quick_reboot(cluster: &mut Services) -> Result<()> {
    let owner = serve_on_all_nodes(cluster)?;
    let node = other_node(&owner);

    cluster.agent(node).process().kill()?;
    silence(&cluster.lab, node)?;
    // This detaches the programs sooner than `cleanup` would.
    cluster.lab.host(node).shell("rm -r /sys/fs/bpf/kube-vip")?;
    sleep(Duration::from_millis(700));
    let meanwhile = Clients::start(&cluster.client, &web(), 80);
    cluster.lab.heal()?;
    sleep(SETTLE_TIME);

    cluster.agent(node).restart()?;
    expect_served(cluster)?;
    meanwhile?.expect_unbroken()
}

pub(super) fn reboot_without_api(cluster: &mut Services) -> Result<()> {
    let owner = serve_on_all_nodes(cluster)?;
    let node = other_node(&owner);
    let held = clients::hold(&cluster.client, &web(), 80)?;

    cluster.server.process().kill()?;
    cluster.power_off(node)?;
    sleep(Duration::from_secs(2));
    cluster.power_on(node)?;
    sleep(Duration::from_secs(6));

    let result = clients::expect_reset(held, node);
    cluster.server.restart()?;
    result
}

/// Only the previous agent has seen the node go, and kube-proxy still has its Pod.
pub(super) fn restart_after_reboot_without_api(cluster: &mut Services) -> Result<()> {
    let owner = serve_on_all_nodes(cluster)?;
    let node = other_node(&owner);
    let pod = cluster.pods().iter().find(|pod| pod.node().name() == node).context("no Pod")?;
    let pod = pod.name().to_owned();

    cluster.server.process().kill()?;
    cluster.power_off(node)?;
    cluster.set_listening(&pod, false)?;
    sleep(Duration::from_secs(2));
    cluster.power_on(node)?;
    sleep(SETTLE_TIME);

    cluster.agent(&owner).restart()?;
    sleep(2 * SETTLE_TIME);
    let result = clients::hold(&cluster.client, &web(), 80);
    cluster.server.restart()?;
    result.map(drop)
}

#[test]
fn a_plain_host_keeps_its_connections_for_fifteen_seconds() -> Result<()> {
    Cluster::run(3, lab::web, |cluster| {
        let clients = Clients::start(&cluster.client, &VIPS, 80)?;
        let held = clients::hold(&cluster.client, &VIPS, 80)?;
        let mut late = clients::hold(&cluster.client, &VIPS, 80)?;

        silence(&cluster.lab, "n2")?;
        sleep(LONG_SILENCE + Duration::from_secs(1));
        let requests = thread::spawn(move || {
            late.iter_mut().try_for_each(|(_, connection)| connection.who().map(drop))
        });
        sleep(Duration::from_secs(1));
        cluster.lab.heal()?;
        requests.join().expect("a client has panicked")?;
        clients.expect_unbroken()?;

        // Plain hosts notice a silence up to 2 s later.
        silence(&cluster.lab, "n2")?;
        sleep(RESET_TIME + Duration::from_secs(2));
        clients::expect_reset(held, "n2")
    })
}

#[test]
fn clients_of_a_silent_api_server_are_reset_within_seconds() -> Result<()> {
    let settings = [("lb_enable", "true"), ("lb_port", "6443"), ("svc_enable", "false")];
    ControlPlane::start(&settings)?.explain(|plane| {
        let node = other_node(&plane.owner()?);
        silence_api_server(plane, node)
    })
}

#[test]
fn pods_beside_a_silent_api_server_keep_their_connections() -> Result<()> {
    ControlPlane::start(&[("lb_enable", "true"), ("lb_port", "6443")])?.explain(|plane| {
        let vip = web()[0];
        let mut servers = Vec::new();
        let mut endpoints = Vec::new();
        for node in plane.lab.nodes() {
            let address = node.address_like(vip);
            servers.push(Server::start(node, &[(address, 8080).into()])?);
            endpoints.push(format!("{{addresses: [{address}], nodeName: {}}}", node.name()));
        }
        plane.admin.apply(&format!(
            "{{apiVersion: v1, kind: Service, metadata: {{name: web, namespace: default}}, \
             spec: {{type: LoadBalancer, loadBalancerIP: {vip}, ports: [{{port: 80}}]}}}}"
        ))?;
        plane.admin.apply(&format!(
            "{{apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, addressType: IPv4, \
             metadata: {{name: web, namespace: default, labels: {{kubernetes.io/service-name: web}}}}, \
             ports: [{{port: 8080}}], endpoints: [{}]}}",
            endpoints.join(", ")
        ))?;

        let client = Client::start(plane.lab.host("c1"))?;
        eventually(TIMEOUT, "the Service", || clients::hold(&client, &[vip], 80))?;
        let owners = [plane.owner()?, plane.lab.owner_of(vip)?];
        let node = plane.others(&owners[0]).into_iter().find(|node| *node != owners[1]);
        let node = node.context("all nodes own an address")?;
        let clients = Clients::start(&client, &[vip], 80)?;

        silence_api_server(plane, &node)?;
        sleep(Duration::from_secs(2));
        plane.lab.heal()?;
        clients.expect_unbroken()
    })
}

/// Silences a node, and checks that the clients of its API server are reset.
fn silence_api_server(plane: &ControlPlane, node: &str) -> Result<()> {
    const TLS_HANDSHAKE: u8 = 22;

    eventually(TIMEOUT, "all API servers", || {
        ensure!(plane.reached()?.len() == 3, "some get no connections");
        Ok(())
    })?;
    let mut streams = Vec::new();
    for _ in 0..40 {
        streams.push(plane.lab.host("c1").in_net(|| Ok(TcpStream::connect((VIPS[0], 6443))?))?);
    }

    silence(&plane.lab, node)?;
    sleep(Duration::from_secs(4));
    for stream in &mut streams {
        stream.write_all(&[TLS_HANDSHAKE])?;
    }
    sleep(Duration::from_secs(2));

    let errors = streams.iter().filter_map(|stream| stream.take_error().ok()?);
    let resets = errors.filter(|error| error.kind() == ErrorKind::ConnectionReset).count();
    ensure!(0 < resets && resets < streams.len(), "{resets} connections were reset");
    Ok(())
}

/// Drops all frames to and from a host, whose carrier stays up, until [`Lab::heal`].
pub(super) fn silence(lab: &Lab, node: &str) -> Result<()> {
    // One transaction, because a host that still hears some others would take the address over.
    let mut rules = "add table netdev faults\n".to_owned();
    for hook in ["ingress", "egress"] {
        let chain = format!("netdev faults {hook}_{node}");
        writeln!(
            rules,
            "add chain {chain} {{ type filter hook {hook} device {node} priority 0; }}"
        )?;
        writeln!(rules, "add rule {chain} drop")?;
    }
    lab.wire().feed(&["nft", "-f", "-"], &rules)
}

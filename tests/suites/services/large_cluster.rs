//! Clusters with more nodes than a slot can name, and with more agents than probe each other at the usual pace.

use std::net::SocketAddr;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use kube_vip_kubernetes::annotation::{PEER, SERVICES_PEER};
use kube_vip_kubernetes::lease::Group;
use kube_vip_quorum::transport::Keys;
use lab::{Burst, Lab, Server, Services, Topology, eventually};
use serde_json::{Value, json};

use super::{NODES, TIMEOUT, WEB, addresses, annotated, visit};

const MORE_NODES: usize = 300;

#[test]
fn three_hundred_further_nodes_disturb_no_service() -> Result<()> {
    Services::start(&[])?.explain(|cluster| {
        for node in NODES {
            cluster.run_pod(node, "web")?;
        }
        cluster.serve("web", "web", &annotated(&WEB[..1]))?;
        cluster.expect_all_pods(addresses()[0])?;
        keeping_connections(cluster, |cluster| {
            add_nodes(cluster)?;
            expect_dead_node_warning(cluster)?;
            add_silent_agents(cluster)
        })?;
        restart_with_far_indices(cluster)?;
        keeping_connections(cluster, |cluster| cluster.run_pod("n1", "web").map(drop))?;
        expect_egress(cluster)
    })
}

/// Also checks that all Pods are served afterwards.
fn keeping_connections(
    cluster: &mut Services,
    change: impl FnOnce(&mut Services) -> Result<()>,
) -> Result<()> {
    let report = cluster.client.connect(Burst::new((addresses()[0], 80), 60).hold())?;
    report.expect_all(60)?;
    change(cluster)?;
    cluster.expect_all_pods(addresses()[0])?;
    report.held.into_iter().try_for_each(|(_, mut connection)| connection.echo("still open"))
}

/// Nodes without an agent are no peers. Their names come first, and so will their indices.
fn add_nodes(cluster: &Services) -> Result<()> {
    let address = |number: usize| format!("10.99.{}.{}", number / 200, number % 200 + 1);
    // Permanent entries do not count against the machine's neighbour table.
    let neighbours = (0..MORE_NODES).map(|number| {
        let ([.., high, low], address) = (number.to_be_bytes(), address(number));
        format!("neigh add {address} lladdr 02:99:0:0:{high:x}:{low:x} dev eth0 nud permanent\n")
    });
    let batch = "route add 10.99.0.0/16 dev eth0\n".to_owned() + &neighbours.collect::<String>();
    cluster.lab.nodes().try_for_each(|node| node.feed(&["ip", "-batch", "-"], &batch))?;
    for number in 0..MORE_NODES {
        cluster.admin.apply(&format!(
            "{{apiVersion: v1, kind: Node, metadata: {{name: a{number}}}, \
             status: {{addresses: [{{type: InternalIP, address: {}}}]}}}}",
            address(number)
        ))?;
    }
    expect_peers(cluster, 0)
}

fn expect_dead_node_warning(cluster: &Services) -> Result<()> {
    cluster.admin.apply(
        "{apiVersion: v1, kind: Node, metadata: {name: dead}, \
         status: {addresses: [{type: InternalIP, address: 10.99.9.9}]}}\n---\n\
         {apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, addressType: IPv4, \
         metadata: {name: dead, namespace: default, labels: {kubernetes.io/service-name: web}}, \
         ports: [{name: web, port: 8080}], endpoints: [{addresses: [10.99.9.9], nodeName: dead}]}",
    )?;
    eventually(TIMEOUT, "a warning", || {
        let status = cluster.status_of("n1")?;
        let (warnings, notices) = (status["warnings"].to_string(), status["notices"].to_string());
        ensure!(warnings.contains("down or unreachable: dead;"), "{warnings}");
        ensure!(notices.contains(&format!("as peers: {}", MORE_NODES + 1)), "{notices}");
        Ok(())
    })?;
    cluster.admin.delete("/apis/discovery.k8s.io/v1/namespaces/default/endpointslices/dead")?;
    cluster.admin.delete("/api/v1/nodes/dead")
}

fn add_silent_agents(cluster: &Services) -> Result<()> {
    let metadata = cluster.admin.get("/api/v1/nodes/n1")?["metadata"].take();
    let card = metadata["annotations"][SERVICES_PEER].as_str().context("no annotation")?;
    let mut card: Value = serde_json::from_str(card)?;
    card["addresses"] = json!([]);
    // The control plane's annotation keeps them out of the election for Services.
    let patch = json!({ "metadata": { "annotations": { PEER: card.to_string() } } });
    (0..MORE_NODES)
        .try_for_each(|number| cluster.admin.merge(&format!("/api/v1/nodes/a{number}"), &patch))?;
    expect_peers(cluster, MORE_NODES)
}

/// Waits until each agent is ready, and lists this many of the further nodes as peers.
fn expect_peers(cluster: &Services, count: usize) -> Result<()> {
    NODES.iter().try_for_each(|node| {
        eventually(TIMEOUT, "the peers", || {
            let status = cluster.status_of(node)?;
            let peers = status["peers"].as_array().context("no peers")?.iter();
            let further =
                peers.filter(|it| it["id"].as_str().is_some_and(|id| id.starts_with('a')));
            let (found, warnings) = (further.count(), &status["warnings"]);
            ensure!(found == count && status["ready"] == true, "{node} has {found}: {warnings}");
            ensure!(!warnings.to_string().contains("limit"), "{node}: {warnings}");
            Ok(())
        })
    })
}

fn restart_with_far_indices(cluster: &mut Services) -> Result<()> {
    for agent in &mut cluster.agents {
        agent.stop()?;
        agent.cli(&["cleanup"])?;
    }
    NODES.iter().try_for_each(|node| cluster.start_agent(node, &[]))?;
    cluster.expect_all_pods(addresses()[0])?;
    // Of three Pods with two ports each, at least one has one of the first three ids.
    let lookup = "for id in 1 2 3; do \
        bpftool -j map lookup pinned /sys/fs/bpf/kube-vip/default/v1/FAR_NODES key $id 0 0 0; done";
    let entries = cluster.lab.host(&cluster.lab.owner_of(addresses()[0])?).shell(lookup)?;
    let entries = serde_json::Deserializer::from_str(&entries).into_iter::<Value>();
    let nodes =
        entries.map(|it| Ok(it?["formatted"]["value"].as_u64())).collect::<Result<Vec<_>>>()?;
    ensure!(nodes.iter().any(|node| *node > Some(MORE_NODES as u64)), "the indices are {nodes:?}");
    Ok(())
}

fn expect_egress(cluster: &mut Services) -> Result<()> {
    let outside = cluster.lab.host("c1").clone();
    let _server = Server::on_port(&outside, 9000)?;
    cluster.annotate("web", &[("egress", "true")])?;
    let target = SocketAddr::from((outside.v4(), 9000));
    cluster
        .pods()
        .iter()
        .try_for_each(|pod| pod.host().expect_source(target, addresses()[0]).map(drop))
}

/// Adds more peers than a host tells of each UDP session. The real nodes remain delegates.
pub(super) fn add_replicas(cluster: &Services, owner: &str) -> Result<()> {
    const REPLICAS: usize = 70;

    let metadata = cluster.admin.get("/api/v1/nodes/n1")?["metadata"].take();
    let card = metadata["annotations"][SERVICES_PEER].as_str().context("no annotation")?;
    let mut card: Value = serde_json::from_str(card)?;
    card["addresses"] = json!([]);
    card["claims"] = json!(format!("{}=", "A".repeat(43)));

    let names = (0..).map(|number| format!("b{number}"));
    for name in names.filter(|name| NODES.iter().all(|node| precedes(node, name))).take(REPLICAS) {
        card["key"] = json!(Keys::random()?.public().to_string());
        let node = json!({
            "apiVersion": "v1", "kind": "Node",
            "metadata": {"name": name, "annotations": {SERVICES_PEER: card.to_string()}},
        });
        cluster.admin.apply(&node.to_string())?;
    }

    eventually(TIMEOUT, "the owner's peers for replication", || {
        let hosts = cluster.status_of(owner)?["replication"]["hosts"].take();
        ensure!(hosts.as_array().is_some_and(|it| it.len() > REPLICAS), "{owner} has {hosts}");
        Ok(())
    })
}

#[test]
fn rarely_probed_nodes_learn_of_a_death_and_can_take_over() -> Result<()> {
    const AGENTS: usize = 14;
    let vip = addresses()[0];
    Services::start_in(Lab::new(&Topology::bridge(AGENTS, 1)?.and("x1")?)?, &[])?.explain(
        |cluster| {
            cluster.serve("web", "web", &annotated(&WEB[..1]))?;
            let pod = cluster.run_pod("n1", "web")?;
            let owner = eventually(TIMEOUT, "an owner", || cluster.lab.owner_of(vip))?;
            let others = (1..=AGENTS).map(|number| format!("n{number}")).filter(|it| *it != owner);
            let [dead, bystander, first, second] =
                [0, 1, 2, 3].map(|n| others.clone().nth(n).unwrap_or_default());
            for node in [&dead, &first, &second] {
                cluster.run_pod(node, "web")?;
            }
            cluster.end_pod(&pod)?;
            cluster.expect_all_pods(vip)?;

            cluster.lab.unplug(&dead)?;
            let start = Instant::now();
            eventually(TIMEOUT, "the bystander's verdict", || {
                let log = cluster.agent(&bystander).log();
                ensure!(
                    log.lines().any(|it| it.contains("has stopped answering")
                        && it.ends_with(&format!("={dead}")))
                );
                Ok(())
            })?;
            println!("a node that owns nothing noticed after {:?}", start.elapsed());
            eventually(TIMEOUT, "local clients", || {
                visit(cluster.lab.host(&bystander), "tcp", vip, 30)
            })?;
            keeping_connections(cluster, |cluster| cluster.lab.plug_in(&dead))?;

            keeping_connections(cluster, |cluster| {
                cluster.lab.unplug(&owner)?;
                let start = Instant::now();
                eventually(TIMEOUT, "a successor", || cluster.lab.owner_of(vip))?;
                println!("the failover took at most {:?}", start.elapsed());
                Ok(())
            })
        },
    )
}

/// Whether a node becomes a delegate before another.
fn precedes(node: &str, other: &str) -> bool {
    let mut group = Group::with_delegates(node.to_owned(), 1);
    group.set_members([(other.to_owned(), true)].into());
    group.is_delegate()
}

/// Adds Nodes whose agents never speak, so that all real ones from `first_quiet` on are no delegates.
fn add_delegates(cluster: &Services, first_quiet: &str) -> Result<()> {
    let metadata = cluster.admin.get("/api/v1/nodes/n1")?["metadata"].take();
    let card = metadata["annotations"][SERVICES_PEER].as_str().context("no annotation")?;
    let mut card: Value = serde_json::from_str(card)?;
    (card["addresses"], card["claims"]) = (json!([]), json!(format!("{}=", "A".repeat(43))));
    let names = || (0..).map(|number| format!("a{number}"));
    let delegates = names().filter(|name| precedes(name, first_quiet)).take(62);
    let quiet = names().filter(|name| !precedes(name, first_quiet)).take(100);
    delegates.chain(quiet).try_for_each(|name| {
        let node = json!({
            "apiVersion": "v1", "kind": "Node",
            "metadata": {"name": name, "annotations": {SERVICES_PEER: card.to_string()}},
            "status": {"conditions": [{"type": "Ready", "status": "True"}]},
        });
        cluster.admin.apply(&node.to_string())
    })
}

#[test]
fn a_delegate_tells_the_only_eligible_node_that_the_owner_has_died() -> Result<()> {
    let (vip, mut nodes) = (addresses()[0], NODES);
    nodes.sort_by_key(|node| NODES.iter().filter(|it| it != &node && precedes(it, node)).count());
    let [_, quiet @ ..] = nodes;

    // Otherwise the Lease can expire before a busy successor has had its turn.
    let settings = [("vip_leaseduration", "30"), ("vip_renewdeadline", "20")];
    Services::start_in(Lab::new(&Topology::bridge(3, 1)?.and("x1")?)?, &settings)?.explain(
        |cluster| {
            for node in quiet {
                let label = json!({"metadata": {"labels": {"edge": "true"}}});
                cluster.admin.merge(&format!("/api/v1/nodes/{node}"), &label)?;
            }
            add_delegates(cluster, quiet[0])?;
            cluster.run_pod(nodes[0], "web")?;
            let annotations =
                format!("kube-vip.io/loadbalancerIPs: {vip}, kube-vip.io/nodes: edge");
            cluster.serve("web", "web", &format!("annotations: {{{annotations}}}"))?;
            cluster.expect_all_pods(vip)?;
            let owner = cluster.lab.owner_of(vip)?;
            let successor = quiet.into_iter().find(|it| *it != owner).context("no successor")?;
            keeping_connections(cluster, |cluster| {
                cluster.lab.unplug(&owner)?;
                eventually(TIMEOUT, "a successor", || cluster.lab.owner_of(vip)).map(drop)
            })?;
            let log = cluster.agent(successor).log();
            let decision = format!("taking over from {owner}, whose host has stopped answering");
            let takeovers: Vec<_> =
                log.lines().filter(|line| line.contains("taking over")).collect();
            ensure!(
                log.contains(&decision),
                "{successor} did not learn of the death: {takeovers:?}"
            );
            Ok(())
        },
    )
}

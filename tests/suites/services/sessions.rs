//! A UDP session keeps its Pod for as long as that serves its Service, and no longer.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::{Burst, Host, Services, ask_by_datagram, eventually};
use serde_json::json;

use super::workloads::{By, at, expect_hosts};
use super::{NODES, TIMEOUT, annotated, http3, large_cluster};

#[test]
fn sessions_keep_their_pods() -> Result<()> {
    Services::start(&[])?.cases(&[
        ("scaling and draining", scaling_and_draining),
        ("a changed hash", changed_hash),
        ("reports of closed connections", reports_end),
        ("a changed selector", changed_selector),
        ("a reused Pod address", reused_address),
        ("a silent node", silent_node),
        ("HTTP/3 downloads", http3::downloads_survive),
    ])
}

#[test]
fn sessions_outlast_a_silent_owner_of_a_large_cluster() -> Result<()> {
    Services::start(&[])?.explain(silent_owner_of_a_large_cluster)
}

#[test]
fn sessions_that_begin_on_a_node_without_its_agent_keep_their_pods() -> Result<()> {
    Services::start(&[])?.explain(|cluster| {
        let (targets, pods) = deploy(cluster, 110, &NODES)?;
        let local = json!({ "spec": { "externalTrafficPolicy": "Local" } });
        cluster.admin.merge("/api/v1/namespaces/default/services/game", &local)?;

        let [node, ..] = nodes_by_role(cluster, targets[0].ip())?;
        cluster.agent(node).process().kill()?;
        let sessions = Sessions::open(cluster.lab.host("c1"), &targets)?;
        ensure!(sessions.0.iter().any(|(_, pod)| pod.starts_with(node)), "no session on {node}");

        // With policy Local, nothing else reaches the node's Pod, so it stays beyond the usual 30 s.
        thread::sleep(Duration::from_secs(35));
        expect_pods(cluster, &targets, &pods)?;

        // A change that the node misses takes it out of the tables, and the usual visits end 30 s later.
        cluster.run_pod(node, "game")?;
        for _ in 0..40 {
            thread::sleep(Duration::from_secs(1));
            sessions.expect_kept()?;
        }

        cluster.agent(node).restart()?;
        cluster.agent(node).wait_ready()?;
        sessions.expect_kept()
    })
}

#[test]
#[ignore = "needs an earlier release's agent in KUBE_VIP_RELEASED"]
fn a_downgrade_and_an_upgrade_keep_sessions_and_connections() -> Result<()> {
    let released =
        PathBuf::from(std::env::var_os("KUBE_VIP_RELEASED").context("set KUBE_VIP_RELEASED")?);
    Services::start(&[])?.explain(|cluster| {
        let (targets, pods) = deploy(cluster, 110, &NODES)?;
        let sessions = Sessions::open(cluster.lab.host("c1"), &targets)?;
        let mut connections = cluster.client.connect(Burst::new(targets[0], 30).hold())?;
        connections.expect_all(30)?;

        for program in [released, lab::program()?] {
            for node in NODES {
                cluster.agent(node).stop()?;
                cluster.agent(node).replace_program(&program);
                cluster.agent(node).restart()?;
                cluster.agent(node).wait_ready()?;
                expect_pods(cluster, &targets, &pods)?;

                cluster.client.send(Burst::new(targets[0], 300))?.expect_all(300)?;

                sessions.expect_kept()?;
                for (_, connection) in &mut connections.held {
                    connection.echo("still open")?;
                }
            }
        }
        Ok(())
    })
}

/// UDP sockets, each with the backend that answered it first.
pub(crate) struct Sessions(Vec<(UdpSocket, String)>);

impl Sessions {
    const PER_TARGET: usize = 20;

    pub(crate) fn open(client: &Host, targets: &[SocketAddr]) -> Result<Self> {
        let mut sessions = Self(Vec::new());
        for target in targets.repeat(Self::PER_TARGET) {
            let any = if target.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
            let socket = client.in_net(|| Ok(UdpSocket::bind(any)?))?;
            socket.connect(target)?;
            socket.set_read_timeout(Some(Duration::from_millis(500)))?;
            let backend = ask(&socket)?;
            sessions.0.push((socket, backend));
        }
        sessions.expect_kept()?;
        Ok(sessions)
    }

    pub(crate) fn expect_kept(&self) -> Result<()> {
        for (socket, first) in &self.0 {
            let backend = ask(socket)?;
            ensure!(backend == *first, "the session {socket:?} moved from {first} to {backend}");
        }
        Ok(())
    }

    /// Returns each session's source port and target.
    pub(crate) fn close(self) -> Result<Vec<(u16, SocketAddr)>> {
        let mut ends = Vec::new();
        for (socket, _) in self.0 {
            ends.push((socket.local_addr()?.port(), socket.peer_addr()?));
        }
        Ok(ends)
    }

    pub(crate) fn expect_at(&self, pod: &str) -> Result<()> {
        for (socket, _) in &self.0 {
            let backend = ask(socket)?;
            ensure!(backend == pod, "the session {socket:?} reached {backend} instead of {pod}");
        }
        Ok(())
    }
}

/// The name of the backend that answers. The question is repeated if it is lost.
fn ask(socket: &UdpSocket) -> Result<String> {
    eventually(TIMEOUT / 6, "an answer", || {
        socket.send(b"who")?;
        let mut buffer = [0; 128];
        let length = socket.recv(&mut buffer)?;
        let (name, _) = str::from_utf8(&buffer[..length])?.split_once(' ').context("no name")?;
        Ok(name.to_owned())
    })
}

/// Repeats `check` while `change` runs, and once afterwards.
pub(crate) fn during(
    change: impl FnOnce() -> Result<()>,
    check: impl Fn() -> Result<()> + Sync,
) -> Result<()> {
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        let checker = scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                check()?;
                thread::sleep(Duration::from_millis(20));
            }
            check()
        });

        let result = change();
        is_done.store(true, Ordering::Relaxed);
        checker.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)).and(result)
    })
}

/// Creates the Service `game` with a Pod on each of `nodes`. Returns its two frontends and the Pods.
fn deploy(
    cluster: &mut Services,
    number: u8,
    nodes: &[&str],
) -> Result<([SocketAddr; 2], Vec<String>)> {
    let pods =
        nodes.iter().map(|node| cluster.run_pod(node, "game")).collect::<Result<Vec<_>>>()?;
    let vips = [format!("10.77.0.{number}"), format!("fd77::{number}")];
    cluster.serve("game", "game", &annotated(&[&vips[0], &vips[1]]))?;

    // The first IPv6 Service makes each agent reload its programs, and not all finish together.
    for node in NODES {
        cluster.agent(node).wait_until("IPv6 on all nodes", |status| {
            let mut peers = status["peers"].as_array().into_iter().flatten();
            status["vips"].to_string().contains(&vips[1])
                && peers.all(|peer| peer["answered_ms"].is_u64() && peer["reason"].is_null())
        })?;
    }

    let targets = vips.map(|vip| at(&vip, 80));
    expect_pods(cluster, &targets, &pods)?;
    Ok((targets, pods))
}

/// Waits until new connections reach exactly these Pods.
fn expect_pods(cluster: &Services, targets: &[SocketAddr], pods: &[String]) -> Result<()> {
    let mut pods: Vec<_> = pods.iter().map(String::as_str).collect();
    pods.sort_unstable();
    targets.iter().try_for_each(|target| expect_hosts(cluster, By::Tcp, *target, &pods))
}

/// The two nodes that do not own `vip`, and then its owner.
pub(super) fn nodes_by_role(cluster: &Services, vip: IpAddr) -> Result<[&'static str; 3]> {
    let owner = cluster.lab.owner_of(vip)?;
    let mut nodes = NODES;
    nodes.sort_by_key(|node| *node == owner);
    Ok(nodes)
}

fn scaling_and_draining(cluster: &mut Services) -> Result<()> {
    let (targets, mut pods) = deploy(cluster, 110, &["n1"])?;
    let client = cluster.lab.host("c1").clone();

    let mut all = Vec::new();
    for node in ["n2", "n3", "n1"] {
        all.push(Sessions::open(&client, &targets)?);
        during(
            || {
                pods.push(cluster.run_pod(node, "game")?);
                expect_pods(cluster, &targets, &pods)?;
                cluster.drain_pod(&pods.remove(0))?;
                expect_pods(cluster, &targets, &pods)
            },
            || {
                for target in targets.repeat(10) {
                    ask_by_datagram(&client, target, 0).context("a single request was lost")?;
                }
                all.iter().try_for_each(Sessions::expect_kept)
            },
        )?;
    }

    // From now on, only the agents' reports lead to the sessions.
    thread::sleep(Duration::from_secs(35));
    all.iter().try_for_each(Sessions::expect_kept)
}

fn changed_hash(cluster: &mut Services) -> Result<()> {
    let (targets, _) = deploy(cluster, 111, &NODES)?;
    let sessions = Sessions::open(cluster.lab.host("c1"), &targets)?;
    let mut connections = cluster.client.connect(Burst::new(targets[0], 30).hold())?;
    connections.expect_all(30)?;

    for edit in [
        json!({ "metadata": { "annotations": { "kube-vip.io/table-size": "251" } } }),
        json!({ "spec": { "sessionAffinity": "ClientIP" } }),
        json!({ "spec": { "sessionAffinity": "None" } }),
    ] {
        during(
            || {
                cluster.admin.merge("/api/v1/namespaces/default/services/game", &edit)?;
                // Until then, the segments of unknown connections are dropped instead of reset.
                thread::sleep(Duration::from_secs(4));
                connections
                    .held
                    .iter_mut()
                    .try_for_each(|(_, connection)| connection.echo("still open"))
            },
            || sessions.expect_kept(),
        )
        .with_context(|| edit.to_string())?;
    }
    Ok(())
}

fn reports_end(cluster: &mut Services) -> Result<()> {
    let (targets, mut pods) = deploy(cluster, 118, &["n2"])?;
    let mut all = Vec::new();
    for target in targets {
        let mut connections = cluster.client.connect(Burst::new(target, 20).hold())?;
        connections.expect_all(20)?;
        all.append(&mut connections.held);
    }

    // All slots move to n3.
    pods.push(cluster.run_pod("n3", "game")?);
    cluster.drain_pod(&pods.remove(0))?;
    expect_pods(cluster, &targets, &pods)?;
    let node = cluster.lab.host("n3");
    expect_reports(node, targets, 20)?;

    let mut open: Vec<_> = all.into_iter().step_by(4).collect();
    expect_reports(node, targets, 5)?;
    open.iter_mut().try_for_each(|(_, connection)| connection.echo("still open"))
}

/// Waits until the node has this many reports of flows to each target.
fn expect_reports(node: &Host, targets: [SocketAddr; 2], count: usize) -> Result<()> {
    for (target, table) in targets.into_iter().zip(["STRAYS4", "STRAYS6"]) {
        let octets = match target.ip() {
            IpAddr::V4(address) => address.octets().to_vec(),
            IpAddr::V6(address) => address.octets().to_vec(),
        };
        let bytes: Vec<String> = octets.iter().map(|byte| format!(r#""{byte:#04x}""#)).collect();

        let dump = format!("bpftool -j map dump pinned /sys/fs/bpf/kube-vip/default/v1/{table}");
        eventually(TIMEOUT * 2, "the reports", || {
            let found = node.shell(&dump)?.matches(&bytes.join(",")).count();
            ensure!(found == count, "{table} has {found} instead of {count}");
            Ok(())
        })?;
    }
    Ok(())
}

fn changed_selector(cluster: &mut Services) -> Result<()> {
    let (targets, blue) = deploy(cluster, 112, &["n2"])?;
    cluster.serve("other", "game", &annotated(&["10.77.0.113", "fd77::113"]))?;
    expect_pods(cluster, &[at("fd77::113", 80)], &blue)?;
    let sessions = Sessions::open(cluster.lab.host("c1"), &targets)?;
    let others = Sessions::open(cluster.lab.host("c1"), &[at("fd77::113", 80)])?;

    let green = cluster.run_pod("n2", "green")?;
    cluster.serve("game", "green", &annotated(&["10.77.0.112", "fd77::112"]))?;
    eventually(TIMEOUT / 4, "all sessions at the green Pod", || sessions.expect_at(&green))?;
    others.expect_kept()
}

fn reused_address(cluster: &mut Services) -> Result<()> {
    let (targets, pods) = deploy(cluster, 114, &["n2"])?;
    let sessions = Sessions::open(cluster.lab.host("c1"), &targets)?;
    let successor = [cluster.run_pod("n2", "game")?];

    // To the agents, a Pod that changes its labels is another Pod with the same address.
    relabel(cluster, &pods[0], "foreign")?;
    expect_pods(cluster, &targets, &successor)?;
    cluster.serve("foreign", "foreign", &annotated(&["10.77.0.115", "fd77::115"]))?;
    expect_pods(cluster, &[at("10.77.0.115", 80), at("fd77::115", 80)], &pods)?;

    sessions.expect_at(&successor[0])
}

pub(super) fn relabel(cluster: &Services, pod: &str, app: &str) -> Result<()> {
    let labels = json!({ "metadata": { "labels": { "app": app } } });
    cluster.admin.merge(&format!("/api/v1/namespaces/default/pods/{pod}"), &labels)
}

fn silent_node(cluster: &mut Services) -> Result<()> {
    let (targets, pods) = deploy(cluster, 116, &NODES)?;
    let [silent, other, owner] = nodes_by_role(cluster, targets[0].ip())?;
    let sessions = Sessions::open(cluster.lab.host("c1"), &targets)?;
    // Sessions are reported once a second, or less often on a busy machine.
    thread::sleep(Duration::from_secs(5));

    during(
        || {
            cluster.lab.partition(&[silent], &[other, owner, "c1", "x1"])?;
            thread::sleep(Duration::from_secs(2));
            cluster.lab.heal()?;
            expect_pods(cluster, &targets, &pods)
        },
        || sessions.expect_kept(),
    )
}

/// Not all nodes are told of a session. Those on the owner must outlast its silence, although a node that was not told
/// gets its address and their slots.
fn silent_owner_of_a_large_cluster(cluster: &mut Services) -> Result<()> {
    let ([target, _], _) = deploy(cluster, 117, &["n1"])?;
    let [standby, successor, owner] = nodes_by_role(cluster, target.ip())?;
    large_cluster::add_replicas(cluster, owner)?;

    let labels = json!({ "node.kubernetes.io/exclude-from-external-load-balancers": "" });
    let exclusion = json!({ "metadata": { "labels": labels } });
    cluster.admin.merge(&format!("/api/v1/nodes/{standby}"), &exclusion)?;

    // One Service has a Pod only on the owner, and the other also on the standby.
    let mut targets = Vec::new();
    let mut pods = Vec::new();
    for (app, vip, nodes) in
        [("one", "10.77.0.119", &[owner][..]), ("two", "10.77.0.120", &[owner, standby])]
    {
        pods.clear();
        for node in nodes {
            pods.push(cluster.run_pod(node, app)?);
        }
        cluster.serve(app, app, &annotated(&[vip]))?;
        expect_pods(cluster, &[at(vip, 80)], &pods)?;
        targets.push(at(vip, 80));
    }

    let mut sessions = Sessions::open(cluster.lab.host("c1"), &targets)?;
    sessions.0.retain(|(_, pod)| pod.starts_with(owner));
    thread::sleep(Duration::from_secs(5));

    during(
        || {
            cluster.lab.partition(&[owner], &[standby, successor, "c1", "x1"])?;
            expect_pods(cluster, &targets[1..], &pods[1..])?;
            thread::sleep(Duration::from_secs(1));

            let new = [cluster.run_pod(successor, "one")?, cluster.run_pod(successor, "two")?];
            cluster.end_pod(&pods[1])?;
            expect_pods(cluster, &targets[..1], &new[..1])?;
            expect_pods(cluster, &targets[1..], &new[1..])?;

            // The standby is visited for 2 s more.
            thread::sleep(Duration::from_secs(3));
            cluster.lab.heal()
        },
        || sessions.expect_kept(),
    )
}

//! Local processes reach the VIPs, and their sockets report the VIP as the peer address.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::net::{IpAddr, SocketAddr};
use std::process::{Child, Stdio};
use std::thread;

use anyhow::{Context, Result, bail, ensure};
use lab::{
    BACKEND_PORT, Balancer, Burst, Client, Cluster, Config, Host, Lab, Setup, Transport, VIPS,
    backends, brief_or, web,
};
use serde_json::Value;

const NODES: [&str; 3] = ["n1", "n2", "n3"];
const VISITOR: &str = env!("CARGO_BIN_EXE_visitor");
const KINDS: [(&str, u16); 3] = [("tcp", 80), ("udp", 53), ("sendto", 53)];

fn both(lab: &Lab) -> Vec<Balancer> {
    let everywhere = || backends(lab.nodes(), BACKEND_PORT);
    vec![
        Balancer::new("web", Transport::Tcp, 80, everywhere()),
        Balancer::new("dns", Transport::Udp, 53, everywhere()),
    ]
}

/// The VIPs, plus the IPv4 VIP in IPv4-mapped IPv6 form.
fn names() -> [IpAddr; 3] {
    let IpAddr::V4(v4) = VIPS[0] else { unreachable!("the first is IPv4") };
    [VIPS[0], VIPS[1], v4.to_ipv6_mapped().into()]
}

/// Answers by host, and errors by kind.
type Visits = BTreeMap<String, usize>;

/// Parses a line of `visitor` output. Fails if the socket's peer was not `target`.
fn read(line: &str, target: SocketAddr) -> Result<String> {
    match line.split(' ').collect::<Vec<_>>()[..] {
        ["ok", host, peer] => {
            let peer = peer.parse::<SocketAddr>()?;
            ensure!(peer == target, "{host} is shown as {peer}, not as {target}");
            Ok(host.to_owned())
        }
        ["error", kind] => Ok(kind.to_owned()),
        _ => bail!("{line:?} is no answer"),
    }
}

/// Runs `visitor` on the host; `through` is a command prefix that enters another namespace.
fn visit_through(
    host: &Host,
    through: &[&str],
    kind: &str,
    target: SocketAddr,
    count: usize,
) -> Result<Visits> {
    let (name, number) = (target.to_string(), count.to_string());
    let line = [through, &[VISITOR, kind, name.as_str(), number.as_str()]].concat();
    let mut visits = Visits::new();
    for line in host.run(&line)?.lines() {
        *visits.entry(read(line, target)?).or_default() += 1;
    }
    ensure!(visits.values().sum::<usize>() == count, "{visits:?} are not {count}");
    Ok(visits)
}

fn visit(host: &Host, kind: &str, target: impl Into<SocketAddr>, count: usize) -> Result<Visits> {
    let target = target.into();
    let visits = visit_through(host, &[], kind, target, count);
    visits.with_context(|| format!("{kind} from {} to {target}", host.name()))
}

/// Every backend had its share, and nothing failed.
fn expect_even(visits: &Visits) -> Result<()> {
    let total = visits.values().sum::<usize>();
    let even = NODES.iter().all(|node| visits.get(*node).is_some_and(|n| n * 15 > total));
    ensure!(even && visits.len() == NODES.len(), "not even: {visits:?}");
    Ok(())
}

fn counter(status: &Value, name: &str) -> u64 {
    status["counters"][name].as_u64().unwrap_or(0)
}

#[test]
fn every_host_reaches_every_backend_and_sees_the_virtual_address() -> Result<()> {
    const COUNT: usize = 60;
    Cluster::run(3, both, |cluster| {
        for (kind, port) in KINDS {
            for name in names() {
                let mut all = Visits::new();
                for node in NODES {
                    for (host, count) in visit(cluster.host(node), kind, (name, port), COUNT)? {
                        *all.entry(host).or_default() += count;
                    }
                }
                println!("{kind} to {name}: {all:?}");
                expect_even(&all).with_context(|| format!("{kind} to {name}"))?;
            }
        }
        for node in NODES {
            let status = cluster.agents.on(node).status()?;
            let clients = &status["clients"];
            ensure!(clients["way"] == "led" && clients["reason"].is_null(), "{clients}");
            ensure!(clients["cgroup"] == "/sys/fs/cgroup", "{clients}");
            // Hook calls per visit: one for TCP, two for connected UDP, three for unconnected UDP.
            let expected = (COUNT * 3 * (1 + 2 + 3)) as u64;
            let found = counter(&status, "client_balanced");
            ensure!(found == expected, "{node} led {found} calls, not {expected}");
            let table = cluster.agents.on(node).cli(&["status"])?;
            ensure!(table.contains("\nclients on this host: redirected to backends\n"), "{table}");
        }
        // The backends saw the hosts' own addresses, this one's included.
        let seen = cluster.server("n1")?.tcp_clients();
        for node in NODES {
            let host = cluster.host(node);
            for own in [IpAddr::from(host.v4()), host.v6().into()] {
                ensure!(seen.iter().any(|client| client.ip() == own), "{own} is not in {seen:?}");
            }
        }
        Ok(())
    })
}

#[test]
fn local_clients_with_affinity_get_the_same_backend_as_via_the_owner() -> Result<()> {
    let lab = Lab::bridge(3, 1)?;
    let balancers = both(&lab);
    let adapt = |config: &mut Config| {
        // `extra` is appended to the last load balancer in the file, so put the TCP one last.
        config.balancers.reverse();
        config.extra = "  sessionAffinity: ClientIP\n".to_owned();
    };
    Cluster::start_as(lab, &balancers, Setup { adapt, ..Setup::default() })?.explain(|cluster| {
        let mut compared = 0;
        for node in NODES {
            let host = cluster.host(node);
            for name in names() {
                let visits = visit(host, "tcp", (name, 80), 30)?;
                let found = visits.keys().cloned().collect::<Vec<_>>();
                let [chosen] = found.as_slice() else { bail!("{node} to {name}: {visits:?}") };
                println!("{node} to {name}: {chosen}");
                // A thread of the test is in none of the hosts' cgroups.
                if VIPS.contains(&name) && node != "n1" && chosen != node {
                    let report = Client::start(host)?.connect(Burst::new((name, 80), 5))?;
                    report.expect_all(5)?;
                    report.expect_even(&[chosen.as_str()], 0.0)?;
                    compared += 1;
                }
            }
        }
        println!("{compared} compared with the owner's choice");
        Ok(())
    })
}

/// Gives a host a Pod: a network namespace behind a veth.
fn add_pod(cluster: &Cluster, node: &str) -> Result<()> {
    let host = cluster.host(node);
    host.sysctl(&[("net.ipv4.ip_forward", "1")])?;
    host.shell(
        "ip netns add pod
        ip link add pod0 type veth peer name eth0 netns pod
        ip address add 10.88.0.1/24 dev pod0
        ip link set pod0 up
        ip -n pod address add 10.88.0.2/24 dev eth0
        ip -n pod link set lo up
        ip -n pod link set eth0 up
        ip -n pod route add default via 10.88.0.1",
    )?;
    for other in NODES.iter().filter(|name| **name != node) {
        let via = host.v4().to_string();
        cluster.host(other).run(&["ip", "route", "add", "10.88.0.0/24", "via", &via])?;
    }
    Ok(())
}

#[test]
fn other_network_namespaces_are_redirected_only_on_request() -> Result<()> {
    const POD: [&str; 2] = ["nsenter", "--net=/run/netns/pod"];
    Cluster::run(3, both, |cluster| {
        add_pod(cluster, "n1")?;
        cluster.agents.on("n1").wait_until("programs on the Pod's device", |status| {
            status["reply_devices"].to_string().contains("pod0")
        })?;

        let pod = |cluster: &Cluster, kind, port, count| {
            visit_through(cluster.host("n1"), &POD, kind, (VIPS[0], port).into(), count)
        };
        // Without redirection, its packets are balanced as they enter the host.
        for (kind, port) in KINDS {
            expect_even(&pod(cluster, kind, port, 60)?)?;
        }
        let status = cluster.agents.on("n1").status()?;
        ensure!(counter(&status, "client_balanced") == 0, "{status}");

        let mut config = Config::of(&cluster.lab, cluster.host("n1"), &both(&cluster.lab));
        config.local_clients = "all";
        let agent = cluster.agents.on("n1");
        agent.rewrite(&config)?;
        agent.wait_until("all", |status| status["clients"]["processes"] == "all")?;
        for (kind, port) in KINDS {
            let visits = pod(cluster, kind, port, 60)?;
            println!("{kind} from a Pod with `all`: {visits:?}");
            expect_even(&visits)?;
            expect_even(&visit(cluster.host("n1"), kind, (VIPS[0], port), 60)?)?;
        }
        Ok(())
    })
}

/// Connections that stay open in a process of the host.
struct Held {
    child: Child,
    lines: std::io::Lines<BufReader<std::process::ChildStdout>>,
    target: SocketAddr,
    count: usize,
}

impl Held {
    fn open(host: &Host, target: SocketAddr, count: usize) -> Result<Self> {
        let mut command = host.command(VISITOR);
        command.args(["hold", &target.to_string(), &count.to_string()]);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let lines = BufReader::new(child.stdout.take().context("no output")?).lines();
        Ok(Self { child, lines, target, count })
    }

    /// Reads the backend host of each connection.
    fn hosts(&mut self) -> Result<Vec<String>> {
        let hosts = (0..self.count).map(|_| {
            let line = self.lines.next().context("the visitor has ended")??;
            read(&line, self.target)
        });
        hosts.collect()
    }

    fn ask(&mut self) -> Result<Vec<String>> {
        self.child.stdin.as_mut().context("no input")?.write_all(b"\n")?;
        self.hosts()
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Names of the programs that are attached to the host's cgroup.
fn attached(host: &Host) -> Result<Vec<String>> {
    let text = host.run(&["bpftool", "-j", "cgroup", "show", "/sys/fs/cgroup"])?;
    let programs: Value = if text.trim().is_empty() { Value::Null } else { text.parse()? };
    let names = programs.as_array().into_iter().flatten();
    let mut names: Vec<String> =
        names.filter_map(|program| Some(program["name"].as_str()?.to_owned())).collect();
    names.sort_unstable();
    Ok(names)
}

const PROGRAMS: [&str; 8] = [
    "connect4",
    "connect6",
    "getpeername4",
    "getpeername6",
    "recvmsg4",
    "recvmsg6",
    "sendmsg4",
    "sendmsg6",
];

#[test]
fn hooks_survive_sigkill_are_adopted_and_are_removed_on_sigterm() -> Result<()> {
    let lab = Lab::bridge(3, 1)?;
    let before = NODES.map(|node| lab.host(node).snapshot());
    let balancers = both(&lab);
    Cluster::start(lab, &balancers)?.explain(|cluster| {
        for (node, before) in NODES.into_iter().zip(before).take(brief_or(2, NODES.len())) {
            let host = cluster.lab.host(node).clone();
            ensure!(attached(&host)? == PROGRAMS, "{:?}", attached(&host)?);
            let mut held = Held::open(&host, (VIPS[0], 80).into(), 30)?;
            let first = held.hosts()?;
            cluster.agents.on(node).process().kill()?;
            ensure!(attached(&host)? == PROGRAMS, "{:?}", attached(&host)?);
            for (kind, port) in KINDS {
                expect_even(&visit(&host, kind, (VIPS[1], port), 60)?).context("killed")?;
            }
            ensure!(held.ask()? == first, "the agent's death moved a connection");
            // Restart now: the hooks stop redirecting after a timeout without an agent, which this test could exceed.
            cluster.agents.on(node).restart()?;
            cluster.agents.on(node).wait_ready()?;
            // Keep connecting while the next agent takes over.
            let visits = thread::scope(|scope| {
                let visits = scope.spawn(|| visit(&host, "tcp", (VIPS[0], 80), 6000));
                let agent = cluster.agents.on(node);
                agent.restart()?;
                agent.wait_ready()?;
                visits.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
            })?;
            println!("{node}, while taken over: {visits:?}");
            expect_even(&visits)?;
            let agent = cluster.agents.on(node);
            ensure!(agent.log().contains("taking over"), "{}", agent.log());
            agent.wait_until("led", |status| status["clients"]["way"] == "led")?;
            ensure!(attached(&host)? == PROGRAMS, "{:?}", attached(&host)?);
            ensure!(held.ask()? == first, "the takeover moved a connection");
            expect_even(&visit(&host, "sendto", (VIPS[0], 53), 60)?).context("taken over")?;
            drop(held);
            ensure!(agent.stop()?.success());
            ensure!(attached(&host)?.is_empty(), "{:?}", attached(&host)?);
            before?.expect_same(&host.snapshot()?)?;
        }
        Ok(())
    })
}

#[test]
fn without_a_ready_backend_a_process_is_refused_at_once() -> Result<()> {
    let balancers = |lab: &Lab| {
        let mut all = both(lab);
        for balancer in &mut all {
            // Leave the IPv6 VIP without backends: it only uses those of its own family.
            balancer.backends.retain(SocketAddr::is_ipv4);
        }
        all
    };
    Cluster::run(2, balancers, |cluster| {
        for node in ["n1", "n2"] {
            for (kind, port) in KINDS {
                let visits = visit(cluster.host(node), kind, (VIPS[1], port), 10)?;
                let expected = Visits::from([("ConnectionRefused".to_owned(), 10)]);
                ensure!(visits == expected, "{kind} on {node}: {visits:?}");
            }
            let status = cluster.agents.on(node).status()?;
            ensure!(counter(&status, "client_refused") == 30, "{status}");
        }
        Ok(())
    })
}

#[test]
fn a_socket_hook_failure_is_reported_and_packets_use_the_owner() -> Result<()> {
    Cluster::run(3, web, |cluster| {
        let host = cluster.host("n2").clone();
        let config = Config::of(&cluster.lab, &host, &web(&cluster.lab)).to_string();
        let here = "localClients: host\ncgroupRoot: /sys/fs/cgroup\n";
        ensure!(config.contains(here), "{config}");
        for (keys, reason) in [
            ("localClients: none\n", "localClients: none"),
            ("cgroupRoot: /proc\n", "cgroupRoot: /proc is not a cgroup2 directory"),
            // Like a container, a lab host sees only its own cgroup subtree.
            ("", "/sys/fs/cgroup is only a subtree of the cgroup hierarchy"),
        ] {
            let agent = cluster.agents.on("n2");
            agent.rewrite_with(&config.replace(here, keys))?;
            let output = |status: &Value| {
                let found = status["clients"]["reason"].as_str();
                found.is_some_and(|found| found.starts_with(reason))
            };
            let status = agent.wait_until(reason, output)?;
            ensure!(status["clients"]["way"] == "owner" && status["ready"] == true, "{status}");
            let table = agent.cli(&["status"])?;
            ensure!(table.contains("\nclients on this host: through the owner ("), "{table}");
            ensure!(attached(&host)?.is_empty(), "{:?}", attached(&host)?);
            // Traffic now goes through the owner, like an external client's. The local backend is not tested here.
            let visits = visit(&host, "tcp", (VIPS[0], 80), 8)?;
            ensure!(visits.contains_key("n1") || visits.contains_key("n3"), "{visits:?}");
            // Restore the configuration.
            agent.rewrite_with(&config)?;
            agent
                .wait_until("redirection to resume", |status| status["clients"]["way"] == "led")?;
            ensure!(attached(&host)? == PROGRAMS, "{:?}", attached(&host)?);
            expect_even(&visit(&host, "tcp", (VIPS[0], 80), 60)?)?;
        }
        Ok(())
    })
}

/// In a container without the host's cgroups, connections would otherwise hit a closed port on the local VIP.
#[test]
fn an_owner_without_socket_hooks_reaches_its_own_vip() -> Result<()> {
    Cluster::run(3, both, |cluster| {
        let host = cluster.host("n1").clone();
        add_pod(cluster, "n1")?;
        let config = Config::of(&cluster.lab, &host, &both(&cluster.lab)).to_string();
        let unseen = config.replace("cgroupRoot: /sys/fs/cgroup\n", "");
        let agent = cluster.agents.on("n1");
        agent.rewrite_with(&unseen)?;
        agent.wait_until("redirection to stop", |status| status["clients"]["way"] == "owner")?;
        let here = Visits::from([("n1".to_owned(), 20)]);
        for name in names() {
            for (kind, port) in KINDS.into_iter().filter(|(kind, _)| *kind != "sendto") {
                let visits = visit(&host, kind, (name, port), 20)?;
                ensure!(visits == here, "{kind} from the owner to {name}: {visits:?}");
            }
        }
        let pod = ["nsenter", "--net=/run/netns/pod"];
        expect_even(&visit_through(&host, &pod, "tcp", (VIPS[0], 80).into(), 60)?)?;
        // External clients still reach all hosts.
        let report = cluster.client.connect(Burst::new((VIPS[0], 80), 120))?;
        report.expect_all(120)?;
        report.expect_even(&NODES, 0.5)?;

        let agent = cluster.agents.on("n1");
        agent.rewrite_with(&config)?;
        agent.wait_until("redirection to resume", |status| status["clients"]["way"] == "led")?;
        let tables = host.run(&["nft", "list", "tables"])?;
        ensure!(!tables.contains("kube-vip"), "{tables}");
        expect_even(&visit(&host, "tcp", (VIPS[0], 80), 60)?)
    })
}

//! Flow replication: connections survive failovers and changes of the backend tables.

use std::net::SocketAddr;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use lab::{
    BACKEND_PORT, BackendReply, Balancer, Burst, Cluster, Config, Connection, Host, Lab, SeededRng,
    Server, Setup, Topology, Transport, VIPS, Worker, backends, brief_or, by_quorum, eventually,
    owner,
};
use nix::sys::signal::Signal;

/// Timeout with margin for a loaded machine.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(5);

type Held = (BackendReply, Connection);

/// Three hosts with agents; all backends are on two hosts without.
struct NatCluster {
    cluster: Cluster,
    _servers: Vec<Server>,
}

impl NatCluster {
    fn start() -> Result<Self> {
        let lab = Lab::new(&Topology::bridge(3, 1)?.and("x1")?.and("x2")?)?;
        let hosts = ["x1", "x2"].map(|name| lab.host(name));
        let servers = hosts.map(|host| Server::on_port(host, BACKEND_PORT));
        let servers = servers.into_iter().collect::<Result<_>>()?;
        let to = backends(hosts, BACKEND_PORT);
        let balancers = [
            Balancer::new("plain", Transport::Tcp, 80, to.clone()),
            Balancer::new("plain-udp", Transport::Udp, 53, to),
        ];
        let setup = Setup { adapt: by_quorum, ..Setup::default() };
        let cluster = Cluster::start_as(lab, &balancers, setup)?;
        for vip in VIPS {
            eventually(4 * SETTLE_TIMEOUT, "an owner", || owner(cluster.host("c1"), vip))?;
        }
        Ok(Self { cluster, _servers: servers })
    }
}

/// Waits until `host` has replicated all flows to its peers.
fn wait_for_replication(cluster: &mut Cluster, host: &str) -> Result<()> {
    let status = cluster.agents.on(host).wait_until("replication to catch up", |status| {
        let hosts = status["replication"]["hosts"].as_array().cloned().unwrap_or_default();
        let knows = |host: &serde_json::Value| {
            host["reached"] == true && host["behind"] == 0 && host["sweeping"] == false
        };
        hosts.len() == 2 && hosts.iter().all(knows)
    })?;
    println!("{host}: {}", status["replication"]);
    Ok(())
}

/// Sends a request, and returns a description if it fails or reaches another backend.
fn broken((who, connection): &mut Held) -> Option<String> {
    match connection.who() {
        Ok(now) if now == *who => None,
        Ok(now) => Some(format!("{who:?} became {now:?}")),
        Err(error) => Some(format!("{who:?}: {error:#}")),
    }
}

fn expect_connections_alive(held: &mut [Held]) -> Result<()> {
    let failed: Vec<_> = held.iter_mut().filter_map(broken).collect();
    let first = failed.first();
    ensure!(failed.is_empty(), "{} of {} broke: {first:?}", failed.len(), held.len());
    Ok(())
}

/// Disrupts the owner of the IPv4 VIP, and asserts that idle connections and active transfers survive.
fn through(
    cluster: &mut Cluster,
    count: usize,
    lose: impl FnOnce(&mut Cluster, &str) -> Result<()>,
) -> Result<()> {
    let mut held = Vec::new();
    let mut transfers = Vec::new();
    for vip in VIPS {
        let report = cluster.client.connect(Burst::new((vip, 80), count).hold())?;
        report.expect_all(count)?;
        report.expect_client(vip)?;
        held.extend(report.held);
        for _ in 0..4 {
            transfers.push(Connection::open(cluster.host("c1"), (vip, 80).into())?);
        }
    }
    let lost = cluster.lab.owner_of(VIPS[0])?;
    for vip in VIPS {
        let owner = cluster.lab.owner_of(vip)?;
        wait_for_replication(cluster, &owner)?;
    }
    let began = Instant::now();
    let transferring = |(number, mut connection): (usize, Connection)| {
        thread::spawn(move || -> Result<Connection> {
            // Upload and download until well after the failover.
            while began.elapsed() < Duration::from_secs(4) {
                match number % 2 {
                    0 => connection.download(2_000_000)?,
                    _ => connection.upload(2_000_000)?,
                }
            }
            Ok(connection)
        })
    };
    let transfers: Vec<_> = transfers.into_iter().enumerate().map(transferring).collect();
    thread::sleep(Duration::from_millis(700));
    lose(cluster, &lost)?;
    for transfer in transfers {
        let ended = transfer.join().map_err(|_| anyhow::anyhow!("a transfer panicked"))?;
        ended.context("a transfer broke")?.echo("and still a connection")?;
    }
    // On a loaded machine the VIP may be moving again.
    let next = eventually(SETTLE_TIMEOUT, "an owner", || cluster.lab.owner_of(VIPS[0]))?;
    ensure!(next != lost, "{lost} still answers");
    expect_connections_alive(&mut held)?;
    println!("{} connections through {lost} went on through {next}", held.len());
    // New connections must not reuse the NAT ports of replicated flows.
    for vip in VIPS {
        cluster.client.connect(Burst::new((vip, 80), count))?.expect_all(count)?;
    }
    expect_connections_alive(&mut held)
}

#[test]
fn translated_connections_outlive_a_cut_owner() -> Result<()> {
    NatCluster::start()?.cluster.explain(|cluster| {
        through(cluster, 1000, |cluster, lost| {
            cluster.host(lost).run(&["ip", "link", "set", "eth0", "down"]).map(drop)
        })
    })
}

#[test]
fn translated_connections_outlive_a_lost_owner() -> Result<()> {
    NatCluster::start()?.cluster.explain(|cluster| {
        through(cluster, 1000, |cluster, lost| {
            cluster.agents.on(lost).process().kill()?;
            // The pinned eBPF programs would keep forwarding.
            cluster.host(lost).run(&["ip", "link", "set", "eth0", "down"]).map(drop)
        })
    })
}

#[test]
fn no_translated_connection_is_lost_by_a_handover() -> Result<()> {
    const FRESH: usize = 3000;
    NatCluster::start()?.cluster.explain(|cluster| {
        through(cluster, 1000, |cluster, ending| {
            // Open new connections throughout the handover.
            let Cluster { client, agents, .. } = cluster;
            let process = agents.on(ending).process();
            thread::scope(|scope| {
                let fresh =
                    scope.spawn(|| client.connect(Burst::new((VIPS[0], 80), FRESH).at_once(8)));
                thread::sleep(Duration::from_millis(200));
                let ended = process.terminate(2 * SETTLE_TIMEOUT)?;
                ensure!(ended.success(), "{ending} ended with {ended}");
                let report = fresh.join().map_err(|_| anyhow::anyhow!("a client panicked"))??;
                println!("{report}");
                report.expect_all(FRESH)
            })
        })
    })
}

#[test]
fn a_udp_flow_keeps_its_source_port_after_failover() -> Result<()> {
    NatCluster::start()?.cluster.explain(|cluster| {
        let ask = |cluster: &Cluster, vip, port| {
            lab::ask_by_datagram(cluster.host("c1"), (vip, 53).into(), port)
        };
        let lost = cluster.lab.owner_of(VIPS[0])?;
        let ports = 5000..5100;
        let before: Vec<_> =
            ports.clone().map(|port| ask(cluster, VIPS[0], port)).collect::<Result<_>>()?;
        wait_for_replication(cluster, &lost)?;
        cluster.host(&lost).run(&["ip", "link", "set", "eth0", "down"])?;
        cluster.lab.owner_other_than(&lost, VIPS[0])?;
        for (port, before) in ports.zip(before) {
            let now = ask(cluster, VIPS[0], port)?;
            ensure!(now == before, "port {port}: {before:?} has become {now:?}");
        }
        Ok(())
    })
}

#[test]
fn a_fresh_owner_receives_the_previous_owners_nat_flows() -> Result<()> {
    const COUNT: usize = 500;
    // Stalled agents let the grant lapse, so a single request may go unanswered.
    let current_owner = |cluster: &Cluster| {
        eventually(4 * SETTLE_TIMEOUT, "an owner", || cluster.lab.owner_of(VIPS[0]))
    };
    NatCluster::start()?.cluster.explain(|cluster| {
        let report = cluster.client.connect(Burst::new((VIPS[0], 80), COUNT).hold())?;
        report.expect_all(COUNT)?;
        let mut held = report.held;
        // Each host loses its maps in turn, so the flows survive only through resynchronization.
        for round in 0..4 {
            let owner = current_owner(cluster)?;
            let status = cluster.agents.on(&owner).stop()?;
            ensure!(status.success(), "{owner} ended with {status}");
            expect_connections_alive(&mut held)
                .with_context(|| format!("round {round}, after {owner} ended"))?;
            let agent = cluster.agents.on(&owner);
            agent.restart()?;
            agent.wait_until("replicated flows", |status| {
                status["replication"]["translations"].as_u64().unwrap_or(0) >= COUNT as u64
            })?;
            let next = current_owner(cluster)?;
            wait_for_replication(cluster, &next)?;
        }
        Ok(())
    })
}

const HOSTS: usize = 6;
const BACKENDS: usize = 20;
const CONNECTIONS: usize = 10_000;
/// Time between two changes: the tables of six hosts are not all swapped at once.
const CHANGE_INTERVAL: Duration = Duration::from_millis(250);
/// Connections used between two changes. Most must stay idle while tables change.
const SAMPLE: usize = 20;

/// Number of backend changes; override with `KUBE_VIP_STRAY_CHANGES`.
fn changes() -> usize {
    let changes = std::env::var("KUBE_VIP_STRAY_CHANGES");
    changes.map_or(brief_or(30, 60), |changes| {
        changes.parse().expect("KUBE_VIP_STRAY_CHANGES: a number")
    })
}

/// Where the backends of a host listen: three on most, one more on two of them.
fn on(host: &Host) -> Vec<SocketAddr> {
    let more = u16::from(["n1", "n2"].contains(&host.name()));
    (9001..9004 + more).map(|port| (host.v4(), port).into()).collect()
}

fn web(backends: Vec<SocketAddr>) -> Vec<Balancer> {
    vec![Balancer::new("web", Transport::Tcp, 80, backends)]
}

/// Adds or removes a random backend, keeping at least half of them.
fn change(serving: &mut Vec<SocketAddr>, all: &[SocketAddr], dice: &mut SeededRng) {
    let pick = all[dice.below(all.len())];
    if !serving.contains(&pick) {
        serving.push(pick);
    } else if serving.len() > BACKENDS / 2 {
        serving.retain(|other| *other != pick);
    }
}

fn counter(cluster: &mut Cluster, name: &str) -> Result<u64> {
    let of = |agent: &mut lab::Agent| Ok(agent.status()?["counters"][name].as_u64().unwrap_or(0));
    cluster.agents.all().iter_mut().map(of).sum()
}

#[test]
fn only_the_host_that_loses_its_maps_breaks_connections_during_table_changes() -> Result<()> {
    Worker::allow_descriptors()?;
    let lab = Lab::bridge(HOSTS, 1)?;
    let _workers =
        lab.nodes().map(|node| Worker::serve(node, &on(node))).collect::<Result<Vec<_>>>()?;
    let all: Vec<SocketAddr> = lab.nodes().flat_map(on).collect();
    ensure!(all.len() == BACKENDS);
    let setup = Setup { adapt: by_quorum, ..Setup::default() };
    Cluster::start_as(lab, &web(all.clone()), setup)?.explain(|cluster| {
        eventually(4 * SETTLE_TIMEOUT, "an owner", || owner(cluster.host("c1"), VIPS[0]))?;
        let report = cluster.client.connect(Burst::new((VIPS[0], 80), CONNECTIONS).hold())?;
        report.expect_all(CONNECTIONS)?;
        let mut held = report.held;
        println!("{CONNECTIONS} connections open: {:?}", report.by_host);

        let mut dice = SeededRng::new(0);
        let mut serving = all.clone();
        let forgets = "n4";
        let changes = changes();
        for number in 0..changes {
            let until = Instant::now() + CHANGE_INTERVAL;
            if number == changes / 2 {
                let agent = cluster.agents.on(forgets);
                agent.process().kill()?;
                let removed = agent.cli(&["cleanup"])?;
                ensure!(removed.contains("removed"), "nothing to forget: {removed}");
                agent.restart()?;
                agent.wait_ready()?;
                // Connections to the wiped host are expected to break.
                held.retain(|(who, _)| who.host != forgets);
            }
            change(&mut serving, &all, &mut dice);
            let now = web(serving.clone());
            for agent in cluster.agents.all() {
                let mut config = Config::of(&cluster.lab, agent.host(), &now);
                by_quorum(&mut config);
                agent.rewrite(&config)?;
                agent.process().signal(Signal::SIGHUP)?;
            }
            for _ in 0..SAMPLE {
                let at = dice.below(held.len());
                if let Some(text) = broken(&mut held[at]) {
                    bail!("after change {number}: {text}");
                }
            }
            thread::sleep(until.saturating_duration_since(Instant::now()));
        }
        expect_connections_alive(&mut held)?;
        let (led, chances) = (counter(cluster, "stray_led")?, counter(cluster, "second_chance")?);
        println!(
            "{changes} changes, {forgets} lost its maps: all {} others went on; {led} segments redirected, \
             {chances} second chances",
            held.len()
        );
        ensure!(led > 0, "no displaced flow was redirected");
        Ok(())
    })
}

#[test]
fn unreplicated_nat_connections_are_reset_promptly_by_a_new_owner() -> Result<()> {
    lab::electing(3)?.explain(|cluster| {
        let vip = VIPS[0];
        let keeper = cluster.lab.owner_of(vip)?;
        let other = ["n1", "n2", "n3"].into_iter().find(|name| *name != keeper).unwrap_or("n1");
        // Without a data plane on that host, the owner uses NAT for its backend.
        ensure!(cluster.agents.on(other).stop()?.success(), "the agent exited with an error");
        let translated = |(who, _): &Held| who.host == other && VIPS.contains(&who.client.ip());
        let held = eventually(2 * SETTLE_TIMEOUT, "connections that are translated", || {
            let report = cluster.client.connect(Burst::new((vip, 80), 100).hold())?;
            report.expect_all(100)?;
            ensure!(report.held.iter().any(translated), "no connection uses NAT");
            Ok(report.held)
        })?;
        let (mut translated, mut others): (Vec<_>, _) = held.into_iter().partition(translated);
        let agent = cluster.agents.on(other);
        agent.restart()?;
        agent.wait_ready()?;
        expect_connections_alive(&mut translated)?;
        wait_for_replication(cluster, &keeper)?;

        cluster.agents.on(other).cli(&["move", &vip.to_string(), other])?;
        eventually(SETTLE_TIMEOUT, "the move", || {
            ensure!(cluster.lab.owner_of(vip)? == other);
            Ok(())
        })?;
        expect_connections_alive(&mut others)?;
        let began = Instant::now();
        for held in &mut translated {
            let error = broken(held).context("its server answers its own host")?;
            ensure!(error.contains("reset"), "{error}");
        }
        println!("{} have ended after {:?}", translated.len(), began.elapsed());
        ensure!(began.elapsed() < 2 * SETTLE_TIMEOUT, "after {:?}", began.elapsed());
        Ok(())
    })
}

#[test]
fn a_reused_client_port_is_not_mistaken_for_its_old_connection() -> Result<()> {
    const COUNT: usize = 200;
    lab::electing(3)?.explain(|cluster| {
        let vip = VIPS[0];
        let keeper = cluster.lab.owner_of(vip)?;
        let other = ["n1", "n2", "n3"].into_iter().find(|name| *name != keeper).unwrap_or("n1");
        // Stay below the ephemeral range, where other connections leave ports in TIME-WAIT.
        let burst = || Burst::new((vip, 80), COUNT).ports(5000..=5199).hold();
        let report = cluster.client.connect(burst())?;
        report.expect_all(COUNT)?;
        ensure!(report.by_host.contains_key(other), "{report}");
        report.held.into_iter().try_for_each(|(_, connection)| connection.vanish())?;

        // Remove that host from the tables while its servers still hold the old connections.
        let serving = cluster.lab.nodes().filter(|node| node.name() != other);
        let now = web(backends(serving, BACKEND_PORT));
        for agent in cluster.agents.all() {
            let mut config = Config::of(&cluster.lab, agent.host(), &now);
            by_quorum(&mut config);
            agent.rewrite(&config)?;
            agent.process().signal(Signal::SIGHUP)?;
        }
        eventually(SETTLE_TIMEOUT, "other tables", || {
            let report = cluster.client.connect(Burst::new((vip, 80), 100))?;
            ensure!(!report.by_host.contains_key(other), "{report}");
            Ok(())
        })?;
        // Real clients do not reuse a port sooner than this.
        thread::sleep(SETTLE_TIMEOUT);
        let report = cluster.client.connect(burst())?;
        report.expect_all(COUNT)?;
        let mut held = report.held;

        cluster.agents.on(other).cli(&["move", &vip.to_string(), other])?;
        eventually(SETTLE_TIMEOUT, "the move", || {
            ensure!(cluster.lab.owner_of(vip)? == other);
            Ok(())
        })?;
        expect_connections_alive(&mut held)
    })
}

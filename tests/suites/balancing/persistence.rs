//! Connections outlive changes of the set of backends.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use lab::{
    Agent, BackendReply, Balancer, Burst, Cluster, Config, Connection, Host, Lab, SeededRng,
    Transport, VIPS, Worker, brief_or,
};
use nix::sys::signal::Signal;

/// Backends of each host listen here.
const PORTS: [u16; 2] = [9001, 9002];
const HOSTS: usize = 5;
const CONNECTIONS: usize = 10_000;
/// Time between two changes: the tables of five hosts are not all swapped at once.
const CHANGE_INTERVAL: Duration = Duration::from_millis(200);
/// Connections that are used between two changes.
const SAMPLE: usize = 100;
/// Size of each burst of new connections between changes. They close gracefully, so TIME-WAIT prevents port reuse.
const FRESH: usize = 5;

type Held = (BackendReply, Connection);

fn on(host: &Host) -> [SocketAddr; 2] {
    PORTS.map(|port| (host.v4(), port).into())
}

fn balancer(backends: Vec<SocketAddr>, draining: &[SocketAddr]) -> Vec<Balancer> {
    let mut balancer = Balancer::new("web", Transport::Tcp, 80, backends);
    balancer.draining = draining.to_vec();
    vec![balancer]
}

/// Sends a request, and returns a description if it fails or reaches another backend.
fn broken((who, connection): &mut Held) -> Option<String> {
    match connection.who() {
        Ok(now) if now == *who => None,
        Ok(now) => Some(format!("{who:?} became {now:?}")),
        Err(error) => Some(format!("{who:?}: {error:#}")),
    }
}

/// The serving and draining subsets of all backends.
struct Backends {
    all: Vec<SocketAddr>,
    serving: Vec<SocketAddr>,
    draining: Vec<SocketAddr>,
}

const KINDS: [&str; 4] = ["added", "resumed", "drained", "removed"];

impl Backends {
    /// Changes a random backend, and returns the index into `KINDS`.
    fn change(&mut self, dice: &mut SeededRng) -> usize {
        let pick = self.all[dice.below(self.all.len())];
        let (here, drains) = (self.serving.contains(&pick), self.draining.contains(&pick));
        let active = self.serving.len() - self.draining.len();
        let kind = match (here, drains) {
            (false, _) => 0,
            (true, true) => [1, 3][dice.below(2)],
            // Keep at least one active backend.
            (true, false) if active == 1 => return self.change(dice),
            (true, false) => [2, 3][dice.below(2)],
        };
        self.draining.retain(|other| *other != pick);
        match kind {
            0 => self.serving.push(pick),
            2 => self.draining.push(pick),
            3 => self.serving.retain(|other| *other != pick),
            _ => {}
        }
        kind
    }
}

fn second_chances(agents: &mut [Agent]) -> Result<u64> {
    let count =
        |agent: &mut Agent| Ok(agent.status()?["counters"]["second_chance"].as_u64().unwrap_or(0));
    agents.iter_mut().map(count).sum()
}

#[test]
fn no_connection_breaks_while_backends_change_or_drain() -> Result<()> {
    Worker::allow_descriptors()?;
    let lab = Lab::bridge(HOSTS, 1)?;
    let mut workers =
        lab.nodes().map(|node| Worker::serve(node, &on(node))).collect::<Result<Vec<_>>>()?;
    let all: Vec<SocketAddr> = lab.nodes().flat_map(on).collect();
    let balancers = balancer(all.clone(), &[]);
    Cluster::start(lab, &balancers)?.explain(|cluster| {
        let began = Instant::now();
        let report = cluster.client.connect(Burst::new((VIPS[0], 80), CONNECTIONS).hold())?;
        report.expect_all(CONNECTIONS)?;
        let mut held = report.held;
        println!("{CONNECTIONS} connections open after {:?}", began.elapsed());

        let (mut dice, changes) = (SeededRng::new(0), brief_or(40, 200));
        let mut backends = Backends { serving: all.clone(), draining: vec![], all };
        let (mut used, mut kinds) = (0, [0; KINDS.len()]);
        let began = Instant::now();
        for change in 0..changes {
            let until = Instant::now() + CHANGE_INTERVAL;
            kinds[backends.change(&mut dice)] += 1;
            let now = balancer(backends.serving.clone(), &backends.draining);
            for agent in cluster.agents.all() {
                agent.rewrite(&Config::of(&cluster.lab, agent.host(), &now))?;
                agent.process().signal(Signal::SIGHUP)?;
            }
            while Instant::now() < until {
                for _ in 0..SAMPLE {
                    let at = dice.below(held.len());
                    if let Some(text) = broken(&mut held[at]) {
                        bail!("after change {change} and {used} uses: {text}");
                    }
                    used += 1;
                }
                // Open new connections while the hosts' tables differ.
                let fresh = Burst::new((VIPS[0], 80), FRESH);
                let report = cluster.client.connect(fresh)?;
                report.expect_all(FRESH).with_context(|| format!("after change {change}"))?;
            }
        }
        let took = began.elapsed();
        for connection in &mut held {
            if let Some(text) = broken(connection) {
                bail!("in the end: {text}");
            }
        }
        println!(
            "{changes} changes in {took:?}, {kinds:?} of {KINDS:?}: {used} uses of held connections, \
             then all of them, none lost"
        );
        let chances = second_chances(cluster.agents.all())?;
        println!("{chances} segments were given a second chance");
        ensure!(chances > 0, "nothing was tested");

        // Stopping a host's servers breaks only the connections to that host.
        let gone = cluster.lab.nodes().last().context("a host")?.name().to_owned();
        workers.pop();
        let (mut theirs, mut others) = (0, 0);
        for connection in &mut held {
            match (connection.0.host == gone, broken(connection)) {
                (true, Some(_)) => theirs += 1,
                (false, None) => others += 1,
                (true, None) => bail!("{:?} outlived its server", connection.0),
                (false, Some(text)) => bail!("broke with {gone}: {text}"),
            }
        }
        println!("{theirs} connections ended with {gone}, {others} others went on");
        ensure!(theirs > CONNECTIONS / 10, "{theirs} only");
        Ok(())
    })
}

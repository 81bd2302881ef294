//! Measures Services at scale: time until their VIPs answer, and load on the agents and the API server.

use std::collections::BTreeSet;
use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use lab::{
    Admin, Agent, ApiServer, Container, Host, Lab, Mac, Sweep, eventually, first_answers, managing,
    sweep,
};

use crate::failover::milliseconds;
use crate::report::Row;
use crate::{background, churn, large_cluster, overflow, plan, progress, seed, turnover};

const TIMEOUT: Duration = Duration::from_secs(180);

/// Time for the API server to settle after all objects are created.
const SETTLE_TIME: Duration = Duration::from_secs(3);

/// Timeout for re-probing VIPs that have answered before; a few of thousands of replies get lost.
const REPROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// An agent releases its startup allocations after a minute.
pub(crate) const WARM_UP: Duration = Duration::from_secs(65);

/// Window for counting API requests.
const REST: Duration = Duration::from_secs(10);

/// Seconds that a Lease holds without being renewed.
const LEASE: u32 = 15;

/// Endpoints per Service; no real Pods back them.
const PODS: usize = 10;

/// In seconds.
const DAY: f64 = 24.0 * 3600.0;

/// An election configuration and its targets.
struct Round {
    name: &'static str,
    election: &'static str,
    leases: &'static str,
    nodes: usize,
    services: usize,
    /// Milliseconds from startup until all VIPs are held. `None` if too many agents share two cores with the API
    /// server for a target to be meaningful.
    started: Option<f64>,
    /// Milliseconds until all VIPs are held after the owner's graceful shutdown.
    moved: f64,
    /// Milliseconds until all VIPs are held after a killed owner's Leases expire.
    lost: f64,
    /// Mebibytes of the largest agent.
    resident: f64,
    /// Writes to the API by one node in a second.
    writes: Option<f64>,
    /// Milliseconds from the initial list until all tables are installed on an otherwise idle node, and their kernel
    /// memory in MiB.
    synced: Option<(f64, f64)>,
}

/// Go kube-vip needed 2.8 s and 151 MiB for the first, and more than two minutes and 92 MiB for the last,
/// with 42.5 writes per second and node.
const ROUNDS: [Round; 4] = [
    Round {
        name: "one owner, 1000 Services",
        election: "false",
        leases: "1",
        nodes: 3,
        services: 1000,
        started: Some(1500.0),
        moved: 1500.0,
        lost: 500.0,
        resident: 24.0,
        writes: Some(0.5),
        synced: None,
    },
    Round {
        name: "eight Leases on five nodes, 1000 Services",
        election: "false",
        leases: "8",
        nodes: 5,
        services: 1000,
        started: None,
        moved: 1500.0,
        lost: 500.0,
        resident: 24.0,
        writes: Some(0.5),
        synced: None,
    },
    Round {
        name: "one owner, 10000 Services",
        election: "false",
        leases: "1",
        nodes: 3,
        services: 10_000,
        started: Some(4000.0),
        moved: 1000.0,
        lost: 3000.0,
        resident: 64.0,
        writes: Some(0.5),
        synced: Some((3000.0, 16.0)),
    },
    Round {
        name: "an owner each, 300 Services",
        election: "true",
        leases: "1",
        nodes: 3,
        services: 300,
        started: Some(5000.0),
        moved: 5000.0,
        lost: 5000.0,
        resident: 24.0,
        writes: None,
        synced: None,
    },
];

struct Cluster {
    agents: Vec<Agent>,
    admin: Admin,
    _server: ApiServer,
    lab: Lab,
    addresses: Vec<Ipv4Addr>,
}

/// Runs the rounds whose name contains `only`, and repeats each with the `peer` program.
pub(crate) fn measure(only: Option<&str>, peer: Option<&Path>) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    if only.is_none_or(|only| plan::NAME.contains(only)) {
        progress(plan::NAME);
        rows.push(Row::single(plan::NAME, "ms", plan::measure()?.quantile(0.99)).at_most(2.0));
    }
    // The round of 10,000 Services takes minutes, so it runs only when named.
    let is_wanted = |round: &&Round| match only {
        Some(only) => round.name.contains(only),
        None => round.services < 10_000,
    };
    for round in ROUNDS.iter().filter(is_wanted) {
        for program in std::iter::once(None).chain(peer.map(Some)) {
            match round.measure(program) {
                Ok(measured) => rows.extend(measured),
                Err(error) => progress(&format!("{}: not measured: {error:#}", round.name)),
            }
        }
    }
    if only.is_some_and(|only| overflow::NAME.contains(only)) {
        rows.extend(overflow::measure()?);
    }
    if only == Some(large_cluster::NAME) {
        rows.extend(large_cluster::measure()?);
    }
    if only == Some(turnover::NAME) {
        rows.extend(turnover::measure()?);
    }
    if only == Some(background::NAME) {
        rows.extend(background::measure()?);
    }
    ensure!(!rows.is_empty(), "nothing was held in time");
    Ok(rows)
}

impl Round {
    fn measure(&self, peer: Option<&Path>) -> Result<Vec<Row>> {
        let name = match peer {
            None => self.name.to_owned(),
            Some(peer) => format!("{} by {}", self.name, peer.display()),
        };
        let containers = (0..self.nodes).map(|_| Container::new()).collect::<Result<Vec<_>>>()?;
        let lab = Lab::bridge(self.nodes, 1)?;
        let server = ApiServer::start(lab.host("n1"))?;
        lab.nodes().try_for_each(|node| server.register(node, true))?;
        let admin = Admin::new(&server, lab.host("n1"))?;
        progress(&format!("{name}: making them"));
        let nodes = |_| (0..PODS).map(|pod| format!("n{}", pod % 3 + 1)).collect();
        seed::services(lab.host("n1"), &admin, 0..self.services, &nodes)?;
        let settings = [
            ("cp_enable", "false"),
            ("svc_election", self.election),
            ("svc_leases", self.leases),
            ("vip_leaseduration", &LEASE.to_string()),
            ("vip_renewdeadline", "10"),
            ("vip_retryperiod", "2"),
        ];
        // The API server is still processing the writes, and shares its cores with the agents.
        std::thread::sleep(SETTLE_TIME);
        let mut alone = Vec::new();
        if let (None, Some((longest, most))) = (peer, self.synced) {
            progress(&format!("{name}: one agent starts"));
            let launch = managing(lab.host("n1"), &server.kubeconfig(), &settings);
            let mut agent = Agent::start_as(lab.host("n1"), "", &launch)?;
            let took = synced(&mut agent)?;
            let size = tables(lab.host("n1"))?;
            let told = Instant::now();
            agent.stop()?;
            let ended = told.elapsed();
            let row = |what, unit, value| Row::single(format!("{name}: {what}"), unit, value);
            let took = row("tables after the lists, one agent alone", "ms", milliseconds(took));
            let size = row("the kernel's memory for tables", "MiB", size);
            let ended = row("its end, told so right then", "ms", milliseconds(ended));
            alone = vec![took.at_most(longest), size.at_most(most), ended];
        }
        progress(&format!("{name}: {} agents start", self.nodes));
        let from = Instant::now();
        let home = home(&server.kubeconfig())?;
        let start = |(node, container): (_, &Container)| {
            let launch = managing(node, &server.kubeconfig(), &settings);
            let launch = match peer {
                Some(peer) => launch.program(peer).environment("HOME", &home),
                None => launch,
            };
            Agent::start_as(node, "", &container.enter(launch))
        };
        let agents = lab.nodes().zip(&containers).map(start).collect::<Result<Vec<_>>>()?;
        let addresses = (0..self.services).map(|number| address(number).parse());
        let addresses = addresses.collect::<Result<_, _>>()?;
        let mut cluster = Cluster { agents, admin, _server: server, lab, addresses };
        let started = cluster.held(from, None)?;

        progress(&format!("{name}: at rest"));
        // Wait until statuses are written and each node has its share. An owner of thousands of VIPs may pause for
        // seconds between batches of status updates.
        let each = if self.election == "true" { self.services as f64 + 3.0 } else { 4.0 };
        eventually(TIMEOUT, "quiet", || {
            let before = cluster.admin.writes()?;
            std::thread::sleep(REST);
            let written = cluster.admin.writes()? - before;
            ensure!(written <= each * REST.as_secs_f64(), "{written} requests");
            ensure!(self.leases == "1" || !cluster.owned()?.contains(&0), "a node owns nothing");
            Ok(())
        })?;
        let (began, before) = (Instant::now(), cluster.admin.writes()?);
        std::thread::sleep(REST);
        let time = began.elapsed().as_secs_f64();
        let written = (cluster.admin.writes()? - before) / time / self.nodes as f64;
        std::thread::sleep(WARM_UP.saturating_sub(from.elapsed()));
        let resident = cluster.resident()?;
        let working_set =
            containers.iter().try_fold(0.0, |most, it| anyhow::Ok(it.working_set()?.max(most)))?;
        let has_one_owner = (self.election, self.leases) == ("false", "1");
        let churn = match has_one_owner {
            true => churn::measure(&name, &cluster.admin, &mut cluster.agents, self.services)?,
            false => Vec::new(),
        };

        progress(&format!("{name}: an owner ends"));
        let busiest = cluster.busiest()?;
        let from = Instant::now();
        let mut ending = cluster.agents.remove(busiest);
        let mac = ending.host().mac();
        // Stop in the background: cleanup continues long after the VIPs are released.
        let ending = std::thread::spawn(move || ending.stop());
        let moved = cluster.held(from, Some(mac));
        ending.join().map_err(|_| anyhow::anyhow!("a panic, see above"))??;
        progress(&format!("{name}: an owner is killed"));
        let lost = cluster.lose_owner();
        let taken = |when: &str, took: Result<Duration>, most| match (took, peer) {
            (Ok(took), _) => {
                let what = format!("{name}: all held after {when}");
                Ok(Some(Row::single(what, "ms", milliseconds(took)).at_most(most)))
            }
            // If the peer program fails here, still report its other results.
            (Err(error), Some(_)) => {
                progress(&format!("{name}: after {when}: {error:#}"));
                Ok(None)
            }
            (Err(error), None) => Err(error),
        };
        let moved = taken("an owner's end", moved, self.moved)?;
        let lost = taken("the Leases of a killed one", lost, self.lost)?;
        let row = |what: &str, unit, value| Row::single(format!("{name}: {what}"), unit, value);
        let limited = |row: Row, most: Option<f64>| match most {
            Some(most) => row.at_most(most),
            None => row,
        };
        let started = row("all held after the start", "ms", milliseconds(started));
        let rows = [
            row("resident memory", "MiB", resident).at_most(self.resident),
            row("container's working set", "MiB", working_set),
            limited(row("writes to the API per node", "/s", written), self.writes),
        ];
        let started = limited(started, self.started);
        Ok(alone
            .into_iter()
            .chain([started])
            .chain(moved)
            .chain(lost)
            .chain(rows)
            .chain(churn)
            .collect())
    }
}

impl Cluster {
    /// Waits until each VIP has exactly one owner other than `ending`. Returns the time since `from`.
    fn held(&self, from: Instant, ending: Option<Mac>) -> Result<Duration> {
        let client = self.lab.host("c1");
        let mut missing = self.addresses.clone();
        let took = eventually(TIMEOUT, "answers for all", || {
            // Probe one VIP at first: thousands of early ARP requests would slow the agents down.
            let is_first = missing.len() == self.addresses.len();
            let asked = if is_first { &missing[..1] } else { &missing };
            let Sweep { owners, heard } = first_answers(client, asked)?;
            let is_new = |owners: &BTreeSet<Mac>| owners.iter().any(|mac| Some(*mac) != ending);
            missing.retain(|address| !owners.get(address).is_some_and(is_new));
            ensure!(missing.is_empty(), "{} have no owner", missing.len());
            Ok(heard - from)
        })?;
        let Sweep { owners, .. } = sweep(client, &self.addresses)?;
        let is_silent = |owners: &BTreeSet<Mac>| owners.is_empty();
        let silent = owners.iter().filter(|(_, owners)| is_silent(owners));
        let mut silent: Vec<Ipv4Addr> = silent.map(|(address, _)| *address).collect();
        eventually(REPROBE_TIMEOUT, "answers for all once more", || {
            let Sweep { owners, .. } = first_answers(client, &silent)?;
            silent.retain(|address| is_silent(&owners[address]));
            ensure!(silent.is_empty(), "{} have no owner any more", silent.len());
            Ok(())
        })?;
        let several = owners.iter().find(|(_, owners)| owners.len() > 1);
        ensure!(several.is_none(), "one question, two answers: {several:?}");
        Ok(took)
    }

    /// How many addresses each agent owns.
    fn owned(&self) -> Result<Vec<usize>> {
        let Sweep { owners, .. } = sweep(self.lab.host("c1"), &self.addresses)?;
        let of = |agent: &Agent| {
            owners.values().filter(|owners| owners.contains(&agent.host().mac())).count()
        };
        Ok(self.agents.iter().map(of).collect())
    }

    fn busiest(&self) -> Result<usize> {
        let owned = self.owned()?;
        let most = owned.iter().enumerate().max_by_key(|(_, owned)| **owned);
        Ok(most.context("no agents")?.0)
    }

    /// Kills the agent with the most VIPs. Returns the time from its last Lease's expiry until all VIPs answer.
    fn lose_owner(&mut self) -> Result<Duration> {
        let busiest = self.busiest()?;
        let mut lost = self.agents.remove(busiest);
        lost.process().kill()?;
        let from = Instant::now();
        let now = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs_f64();
        let leases = self.admin.get("/apis/coordination.k8s.io/v1/leases")?;
        let leases = leases["items"].as_array().context("no Leases")?.iter();
        let its = leases.filter(|it| it["spec"]["holderIdentity"] == lost.host().name());
        // Skip node heartbeat Leases.
        let its = its.filter(|it| it["metadata"]["namespace"] != "kube-node-lease");
        let renewed = its.filter_map(|it| it["spec"]["renewTime"].as_str()).map(second_of_day);
        let last = renewed.collect::<Result<Vec<_>>>()?.into_iter().reduce(f64::max);
        let expires = last.context("it held no Lease")? + f64::from(LEASE) - now % DAY;
        let took = self.held(from, Some(lost.host().mac()))?;
        Ok(took.saturating_sub(Duration::from_secs_f64(expires.rem_euclid(DAY))))
    }

    /// The highest RSS among the agents, in MiB.
    fn resident(&mut self) -> Result<f64> {
        let mut most = 0;
        for agent in &mut self.agents {
            most = most.max(agent.process().resident()?);
        }
        Ok(most as f64 / f64::from(1 << 20))
    }
}

/// Reads from the agent's log the time from listing Services to installing their tables.
fn synced(agent: &mut Agent) -> Result<Duration> {
    let at = |log: &str, what: &str| {
        second_of_day(log.lines().find(|line| line.contains(what)).context("not yet")?)
    };
    let seconds = eventually(TIMEOUT, "tables", || {
        let log = agent.log();
        Ok(at(&log, "data plane changed")? - at(&log, "has listed Services")?)
    })?;
    Ok(Duration::from_secs_f64(seconds.rem_euclid(DAY)))
}

/// Parses the time of day from a leading timestamp such as `2026-12-21T18:15:12.16Z`.
fn second_of_day(text: &str) -> Result<f64> {
    let time = text.split(['T', 'Z']).nth(1).context("no time")?;
    let parts = time.split(':').map(str::parse::<f64>).collect::<Result<Vec<_>, _>>()?;
    Ok(parts.iter().fold(0.0, |sum, part| sum * 60.0 + part))
}

/// Total memlock size of the backend tables, in MiB.
fn tables(host: &Host) -> Result<f64> {
    let maps: Vec<serde_json::Value> =
        serde_json::from_str(&host.run(&["bpftool", "-j", "map", "show"])?)?;
    let tables = maps.iter().filter(|map| map["name"] == "TABLE" || map["name"] == "POOL_CHUNK");
    let bytes = tables.map(|map| map["bytes_memlock"].as_u64().context("a table without size"));
    Ok(bytes.sum::<Result<u64>>()? as f64 / f64::from(1 << 20))
}

/// Creates a home directory with this kubeconfig, where Go kube-vip looks for it.
pub(crate) fn home(kubeconfig: &Path) -> Result<String> {
    let home = kubeconfig.with_extension("home");
    fs::create_dir_all(home.join(".kube"))?;
    fs::copy(kubeconfig, home.join(".kube/config"))?;
    Ok(home.display().to_string())
}

pub(crate) fn address(number: usize) -> String {
    format!("10.78.{}.{}", number / 250, number % 250 + 1)
}

/// A Service and its Pods' addresses.
pub(crate) fn object(number: usize) -> [String; 2] {
    let (address, [high, low]) = (address(number), [number / 250, number % 250 + 1]);
    let endpoint = |pod: usize| {
        let node = pod % 3 + 1;
        format!("{{addresses: [10.{}.{high}.{low}], nodeName: n{node}}}", 100 + pod)
    };
    let endpoints: Vec<String> = (0..PODS).map(endpoint).collect();
    [
        format!(
            "{{apiVersion: v1, kind: Service, metadata: {{name: s{number}, namespace: default, \
             annotations: {{kube-vip.io/loadbalancerIPs: {address}}}}}, spec: {{type: \
             LoadBalancer, allocateLoadBalancerNodePorts: false, ports: [{{port: 80}}]}}}}"
        ),
        format!(
            "{{apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, metadata: {{name: s{number}, \
             namespace: default, labels: {{kubernetes.io/service-name: s{number}}}}}, addressType: \
             IPv4, ports: [{{name: '', port: 8080, protocol: TCP}}], endpoints: [{}]}}",
            endpoints.join(", ")
        ),
    ]
}

//! A cluster behind a BGP router, for testing that connections survive node churn.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use nix::sys::signal::Signal;

use crate::{
    BackendReply, Burst, Connection, Host, Lab, Launch, Process, Router, SeededRng, Services,
    Topology, eventually, kube_proxy,
};

/// Addresses that are in none of the lab's networks.
pub const ROUTED_VIPS: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(10, 99, 0, 1)),
    IpAddr::V6(Ipv6Addr::new(0xfd99, 0, 0, 0, 0, 0, 0, 1)),
];

/// The settings of `kube-vip manifest daemonset --bgp`, beside the lab's usual ones. The router is [`frr_for_nodes`].
pub const BY_BGP: [(&str, &str); 6] = [
    ("vip_arp", "false"),
    ("vip_leaderelection", "false"),
    ("vip_interface", "lo"),
    ("bgp_enable", "true"),
    ("bgp_as", "65001"),
    ("bgp_peers", "10.77.1.1:65100:s3cret:false:::true;;;"),
];

const TIMEOUT: Duration = Duration::from_secs(60);

/// Starts FRR on `core`, accepting sessions from the first subnet. `more` extends its `router bgp` section.
pub fn frr_for_nodes(lab: &Lab, more: &str) -> Result<Router> {
    let config = format!(
        "router bgp 65100
          bgp router-id 10.77.1.1
          no bgp ebgp-requires-policy
          bgp bestpath as-path multipath-relax
          neighbor nodes peer-group
          neighbor nodes remote-as external
          neighbor nodes password s3cret
          neighbor nodes bfd
          bgp listen range 10.77.1.0/24 peer-group nodes
          bgp listen range fd77:0:0:1::/64 peer-group nodes
          {more}
          address-family ipv6 unicast
           neighbor nodes activate
         "
    );
    Router::frr(lab.host("core"), "", &config)
}

/// BIRD on `core`, with a session for each node; its filter honours `GRACEFUL_SHUTDOWN` (RFC 8326).
pub fn bird_for_nodes(lab: &Lab) -> Result<Router> {
    let common = "protocol bfd { }
        protocol kernel { merge paths; ipv4 { export all; }; }
        filter nodes { if (65535, 0) ~ bgp_community then bgp_local_pref = 0; accept; }
        template bgp node { local as 65100; password \"s3cret\"; passive; bfd; error wait time 1, 1;
                            ipv4 { import filter nodes; export none; }; }"
        .to_owned();
    let session = |node: &Host| {
        format!("protocol bgp {} from node {{ neighbor {} as 65001; }}", node.name(), node.v4())
    };
    let config: Vec<String> = [common].into_iter().chain(lab.nodes().map(session)).collect();
    Router::bird(lab.host("core"), &config.join("\n"))
}

/// Nodes and their API server on one side of the router, and the client c1 on the other.
#[derive(Debug)]
pub struct Routed {
    /// FRR by default.
    pub router: Router,
    proxies: Vec<Process>,
    pub cluster: Services,
}

/// A temporary node fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Disturbance {
    /// The node is deleted along with its data plane, and rejoins as a new one.
    Replaced,
    /// `kube-vip drain`.
    Drained,
    /// SIGTERM to its agent.
    Stopped,
    /// Its cable is pulled.
    CutOff,
    /// SIGKILL to its agent.
    Killed,
}

/// The results for long-lived connections under churn.
#[derive(Debug, Default)]
pub struct Survival {
    /// The number of successful requests.
    pub requests: usize,
    /// The phase and error of each broken connection.
    pub broken: Vec<String>,
    pub disturbances: BTreeMap<Disturbance, usize>,
}

impl Routed {
    /// Starts nodes that advertise Services over BGP. `more` adds environment variables for the agents.
    pub fn start(nodes: usize, more: &[(&str, &str)]) -> Result<Self> {
        Self::behind(|lab| frr_for_nodes(lab, ""), nodes, more)
    }

    /// Like `start`, with a custom router.
    pub fn behind(
        router: impl FnOnce(&Lab) -> Result<Router>,
        nodes: usize,
        more: &[(&str, &str)],
    ) -> Result<Self> {
        let lab = Self::lab(nodes)?;
        let router = router(&lab)?;
        Ok(Self {
            router,
            proxies: Vec::new(),
            cluster: Services::start_in(lab, &[&BY_BGP[..], more].concat())?,
        })
    }

    /// Like `start`, but agents only advertise routes and kube-proxy does the balancing.
    pub fn with_kube_proxy(nodes: usize, launch: impl Fn(Launch) -> Launch) -> Result<Self> {
        let lab = Self::lab(nodes)?;
        let router = frr_for_nodes(&lab, "")?;
        let cluster = Services::launch(lab, &BY_BGP, launch)?;
        let proxies = cluster
            .lab
            .nodes()
            .map(|node| kube_proxy(&cluster.server, node))
            .collect::<Result<_>>()?;
        Ok(Self { router, proxies, cluster })
    }

    /// Builds the topology without starting any daemon.
    pub fn lab(nodes: usize) -> Result<Lab> {
        let names: Vec<String> = (1..=nodes).map(|number| format!("n{number}")).collect();
        let inside: Vec<&str> = names.iter().map(String::as_str).chain(["x1"]).collect();
        Lab::new(&Topology::routed(&[&inside, &["c1"]])?)
    }

    /// Runs a test, attaching agent and router diagnostics to any error.
    pub fn explain(mut self, test: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        test(&mut self).map_err(|error| {
            anyhow!("{:#}\n== router ==\n{}", self.cluster.explanation(&error), self.router.log())
        })
    }

    /// Waits until the router's next hops for these addresses are exactly `nodes`.
    pub fn expect_paths(&self, addresses: &[IpAddr], nodes: &[&str]) -> Result<()> {
        let hosts = || nodes.iter().map(|name| self.cluster.lab.host(name));
        addresses.iter().try_for_each(|address| self.router.expect_paths(*address, hosts()))
    }

    /// Keeps `count` connections busy through `rounds` node faults while Pods are added. All nodes but the last have
    /// Pods. Connections to an unplugged node's Pods stay idle during that fault.
    pub fn reshuffle(&mut self, count: usize, rounds: usize) -> Result<Survival> {
        use Disturbance::{CutOff, Drained, Killed, Replaced, Stopped};
        let names: Vec<String> = self.cluster.lab.nodes().map(|it| it.name().to_owned()).collect();
        let all: Vec<&str> = names.iter().map(String::as_str).collect();
        let (spare, hosts) = all.split_last().context("no nodes")?;
        // The lab's kube-proxy serves IPv4 alone.
        let vips = &ROUTED_VIPS[..if self.proxies.is_empty() { 2 } else { 1 }];
        hosts.iter().try_for_each(|node| self.cluster.run_large_pod(node, "web"))?;
        let requested: Vec<String> = vips.iter().map(ToString::to_string).collect();
        self.cluster.serve(
            "web",
            "web",
            &format!("annotations: {{kube-vip.io/loadbalancerIPs: '{}'}}", requested.join(",")),
        )?;
        self.expect_paths(vips, &all)?;
        // A SYN that comes before kube-proxy's rules leaves a conntrack entry that spoils its port for minutes.
        for node in self.cluster.lab.nodes().filter(|_| !self.proxies.is_empty()) {
            eventually(TIMEOUT, "kube-proxy's rules", || {
                ensure!(node.run(&["nft", "list", "ruleset"])?.contains(&requested[0]));
                Ok(())
            })?;
        }
        let mut held = Vec::new();
        for vip in vips {
            eventually(TIMEOUT, "all Pods", || {
                let report = self
                    .cluster
                    .client
                    .connect(Burst::new((*vip, 80), 100).timeout(TIMEOUT / 30))?;
                report.expect_all(100)?;
                ensure!(report.by_host.len() == hosts.len(), "{report}");
                if self.proxies.is_empty() {
                    report.expect_client(self.cluster.client.host().address_like(*vip))
                } else {
                    Ok(())
                }
            })?;
            let report =
                self.cluster.client.connect(Burst::new((*vip, 80), count / vips.len()).hold())?;
            report.expect_all(count / vips.len())?;
            held.extend(report.held.into_iter().map(Some));
        }
        let (mut survival, mut dice) = (Survival::default(), SeededRng::new(30));
        for (round, what) in [Drained, Killed, CutOff, Stopped, Replaced]
            .into_iter()
            .cycle()
            .take(rounds)
            .enumerate()
        {
            let node = if what == Replaced { *spare } else { *dice.pick(&all) };
            let others: Vec<&str> = all.iter().copied().filter(|it| *it != node).collect();
            // A new Pod takes slots from the others, whose connections become strays.
            if round % 5 == 1 {
                self.cluster.run_pod(hosts[round % hosts.len()], "web")?;
            }
            let resting = (what == CutOff).then_some(node);
            let label = format!("round {round}, {node} {what:?}");
            survival.keep_busy(&mut held, resting, &label, || {
                self.disturb(node, what)?;
                self.expect_paths(vips, &others)
            })?;
            survival.keep_busy(&mut held, resting, &format!("{label}, back"), || {
                self.undo(node, what)?;
                self.expect_paths(vips, &all)
            })?;
            *survival.disturbances.entry(what).or_default() += 1;
        }
        survival.keep_busy(&mut held, None, "at the end", || Ok(()))?;
        Ok(survival)
    }

    pub fn disturb(&mut self, node: &str, what: Disturbance) -> Result<()> {
        let cluster = &mut self.cluster;
        match what {
            Disturbance::Drained => cluster.agent(node).cli(&["drain"]).map(drop),
            Disturbance::Stopped => cluster.agent(node).process().signal(Signal::SIGTERM),
            Disturbance::Killed => cluster.agent(node).process().kill(),
            Disturbance::CutOff => {
                // Without BFD the router would wait for the hold timer.
                eventually(TIMEOUT, "BFD", || {
                    let status = cluster.agent(node).status()?;
                    ensure!(status["routing"]["routers"][0]["bfd"] == "up", "{status}");
                    Ok(())
                })?;
                cluster.lab.unplug(node)
            }
            Disturbance::Replaced => {
                // Unlike SIGTERM, SIGINT removes the data plane.
                cluster.agent(node).process().signal(Signal::SIGINT)?;
                cluster.agent(node).process().wait(TIMEOUT)?.context("the agent did not exit")?;
                cluster.server.forget(cluster.lab.host(node))
            }
        }
    }

    /// Brings the node back.
    pub fn undo(&mut self, node: &str, what: Disturbance) -> Result<()> {
        let cluster = &mut self.cluster;
        match what {
            Disturbance::Drained => return cluster.agent(node).cli(&["drain", "--undo"]).map(drop),
            Disturbance::CutOff => return cluster.lab.plug_in(node),
            Disturbance::Replaced => cluster.server.register(cluster.lab.host(node), true)?,
            Disturbance::Stopped | Disturbance::Killed => {}
        }
        cluster.agent(node).process().wait(TIMEOUT)?.context("the agent did not exit")?;
        cluster.agent(node).restart()
    }
}

impl Survival {
    /// Sends requests on every connection while `happens` runs, and once more afterwards.
    fn keep_busy(
        &mut self,
        held: &mut [Option<(BackendReply, Connection)>],
        resting: Option<&str>,
        label: &str,
        happens: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        const THREADS: usize = 4;
        /// The pause between a thread's requests, which leaves CPU time for the agents and the router.
        const PAUSE: Duration = Duration::from_micros(500);
        let is_over = AtomicBool::new(false);
        let ask = |some: &mut [Option<(BackendReply, Connection)>]| {
            let (mut requests, mut broken, mut left) = (0, Vec::new(), some.len());
            for index in (0..some.len()).cycle() {
                if is_over.load(Ordering::Relaxed) {
                    let Some(fewer) = left.checked_sub(1) else { break };
                    left = fewer;
                } else {
                    thread::sleep(PAUSE);
                }
                let is_busy = |(who, _): &&mut (BackendReply, _)| {
                    resting.is_none_or(|node| !who.host.starts_with(node))
                };
                let Some((who, connection)) = some[index].as_mut().filter(is_busy) else {
                    continue;
                };
                match connection.who() {
                    Ok(now) if now == *who => requests += 1,
                    other => {
                        broken.push(format!(
                            "{label}: {who:?}: {:?}",
                            other.map_err(|it| format!("{it:#}"))
                        ));
                        some[index] = None;
                    }
                }
            }
            (requests, broken)
        };
        thread::scope(|scope| {
            let parts = held.chunks_mut(held.len().div_ceil(THREADS));
            let askers: Vec<_> = parts.map(|some| scope.spawn(|| ask(some))).collect();
            let happened = happens();
            is_over.store(true, Ordering::Relaxed);
            for prober in askers {
                let (requests, broken) =
                    prober.join().map_err(|_| anyhow!("a panic, see above"))?;
                self.requests += requests;
                self.broken.extend(broken);
            }
            happened.with_context(|| label.to_owned())
        })
    }
}

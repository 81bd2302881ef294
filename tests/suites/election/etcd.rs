//! Election through etcd keeps a single owner when the owner or etcd fails.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use lab::{
    Agent, Etcd, Host, Intervals, Lab, Launch, OwnerPoller, VIPS, eventually, expect_one_answer,
    expect_one_owner, outage,
};

const TIMEOUT: Duration = Duration::from_secs(60);

/// TTL of the etcd lease.
const LEASE: Duration = Duration::from_secs(5);

/// Go kube-vip's etcd flags, with short lease timings.
fn launch(etcd: &Etcd, node: &Host) -> Launch {
    let usual = [
        ("vip_arp", "true"),
        ("vip_nodename", node.name()),
        ("vip_interface", "eth0"),
        ("cp_enable", "true"),
        ("svc_enable", "true"),
        ("vip_leaseduration", "5"),
        ("vip_renewdeadline", "3"),
        ("vip_retryperiod", "1"),
        ("address", "10.77.0.100"),
    ];
    let flags = ["--leaderElectionType", "etcd", "--etcdEndpoints", &etcd.url()];
    let launch = Launch::default().manager().flags(&flags);
    usual.iter().fold(launch, |launch, (name, it)| launch.environment(name, it))
}

struct Nodes {
    agents: Vec<Agent>,
    etcd: Etcd,
    lab: Lab,
}

impl Nodes {
    fn start() -> Result<Self> {
        let lab = Lab::bridge(3, 2)?;
        let etcd = Etcd::start(lab.host("c2"))?;
        let agents = lab.nodes().map(|node| Agent::start_as(node, "", &launch(&etcd, node)));
        Ok(Self { agents: agents.collect::<Result<_>>()?, etcd, lab })
    }

    fn owner(&self) -> Result<String> {
        eventually(TIMEOUT, "an owner", || self.lab.owner_of(VIPS[0]))
    }

    /// Disrupts and later restores the owner. Returns the outage duration.
    fn lose_owner(&mut self, lose: impl FnOnce(&mut Agent) -> Result<()>) -> Result<Duration> {
        let old = self.owner()?;
        let questions = OwnerPoller::start(self.lab.host("c1"), VIPS[0])?;
        std::thread::sleep(Duration::from_millis(300));
        let from = Instant::now();
        let agent = self.agents.iter_mut().find(|agent| agent.host().name() == old);
        let agent = agent.expect("the owner is a node");
        lose(agent)?;
        self.lab.owner_other_than(&old, VIPS[0])?;
        let to = Instant::now();
        std::thread::sleep(Duration::from_millis(500));
        let questions = questions.finish()?;
        expect_one_answer(&questions)?;
        agent.restart()?;
        agent.wait_ready()?;
        outage(&questions, from, to)
    }

    /// Runs a test, and fails if two nodes ever own the address at once.
    fn explain(mut self, test: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        let intervals = Intervals::start(&self.lab)?;
        let result = test(&mut self).and_then(|()| expect_one_owner(&intervals.finish()?));
        result.map_err(|error| {
            let logs = self.agents.iter();
            let logs = logs.map(|it| format!("== {} ==\n{}", it.host().name(), it.log()));
            anyhow::anyhow!("{error:#}\n{}", logs.collect::<Vec<_>>().join("\n"))
        })
    }
}

#[test]
fn a_stopped_frozen_or_killed_owner_is_replaced() -> Result<()> {
    Nodes::start()?.explain(|nodes| {
        let ended = nodes.lose_owner(|agent| {
            ensure!(agent.stop()?.success(), "the agent exited with an error");
            Ok(())
        })?;
        println!("ended: outage of {ended:?}");
        ensure!(ended < LEASE, "{ended:?}");
        let killed = nodes.lose_owner(|agent| agent.process().kill())?;
        println!("killed: outage of {killed:?}");
        let frozen = nodes.lose_owner(|agent| agent.process().freeze())?;
        println!("frozen: outage of {frozen:?}");
        Ok(())
    })
}

#[test]
fn the_address_recovers_with_etcd() -> Result<()> {
    Nodes::start()?.explain(|nodes| {
        nodes.owner()?;
        let questions = OwnerPoller::start(nodes.lab.host("c1"), VIPS[0])?;
        nodes.etcd.process().kill()?;
        std::thread::sleep(2 * LEASE);
        ensure!(
            lab::who_has(nodes.lab.host("c1"), VIPS[0])?.is_empty(),
            "the VIP is owned without etcd"
        );
        nodes.etcd.restart()?;
        nodes.owner()?;
        expect_one_answer(&questions.finish()?)
    })
}

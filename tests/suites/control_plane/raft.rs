//! `kube-vip manager` with Raft election, and a real API server that starts late, fails and loses its Nodes.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use lab::{
    Agent, ApiServer, Host, Intervals, Lab, Launch, OwnerPoller, SECRET, STATE_DIR, VIPS,
    eventually, expect_one_answer, expect_one_owner, outage,
};
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Longer than Go kube-vip's default lease duration.
const LONG_OUTAGE: Duration = Duration::from_secs(20);

/// Settings as printed by `kube-vip manifest pod`. The kubeconfig may appear after the agent starts.
fn launch(node: &Host, first: bool) -> Launch {
    let usual = [
        ("vip_arp", "true"),
        ("vip_nodename", node.name()),
        ("vip_interface", "eth0"),
        ("cp_enable", "true"),
        ("svc_enable", "true"),
        ("vip_leaderelection", "true"),
        ("vip_leaderelectiontype", "raft"),
        ("vip_startleader", if first { "true" } else { "false" }),
        ("vip_secret", SECRET),
        ("vip_statedir", STATE_DIR),
        ("address", "10.77.0.100,fd77::100"),
        ("k8s_config_file", KUBECONFIG),
    ];
    usual
        .iter()
        .fold(Launch::default().manager(), |launch, (name, it)| launch.environment(name, it))
}

/// Where the nodes look for their kubeconfig; each host has a /run of its own.
const KUBECONFIG: &str = "/run/admin.conf";

struct Nodes {
    agents: Vec<Agent>,
    server: Option<ApiServer>,
    lab: Lab,
}

impl Nodes {
    /// The first node, without an API server anywhere.
    fn first() -> Result<Self> {
        let lab = Lab::bridge(3, 1)?;
        let node = lab.host("n1");
        let agents = vec![Agent::start_as(node, "", &launch(node, true))?];
        Ok(Self { agents, server: None, lab })
    }

    /// Starts the API server on n1, and joins two more nodes.
    fn join(&mut self) -> Result<()> {
        let server = ApiServer::start(self.lab.host("n1"))?;
        for node in self.lab.nodes() {
            let path = server.kubeconfig();
            node.run(&["cp", path.to_str().context("a path that is text")?, KUBECONFIG])?;
            server.register(node, true)?;
        }
        self.server = Some(server);
        for name in ["n2", "n3"] {
            let node = self.lab.host(name);
            self.agents.push(Agent::start_as(node, "", &launch(node, false))?);
        }
        self.expect_voters(3)
    }

    fn all() -> Result<Self> {
        let mut nodes = Self::first()?;
        match nodes.join() {
            Ok(()) => Ok(nodes),
            Err(error) => nodes.explain(|_| Err(error)).map(|()| unreachable!()),
        }
    }

    fn server(&mut self) -> Result<&mut ApiServer> {
        self.server.as_mut().context("there is no API server yet")
    }

    fn agent(&mut self, name: &str) -> &mut Agent {
        let found = self.agents.iter_mut().find(|agent| agent.host().name() == name);
        found.unwrap_or_else(|| panic!("no agent on {name}"))
    }

    /// Waits until every node reports `count` voters.
    fn expect_voters(&self, count: usize) -> Result<()> {
        eventually(TIMEOUT, "all nodes to vote", || {
            for agent in &self.agents {
                let quorum: Value =
                    serde_json::from_str(&agent.cli(&["peers", "list", "-o", "json"])?)?;
                let votes = |host: &&Value| host["role"] == "voter" || host["role"] == "leader";
                let voters = quorum["hosts"].as_array().into_iter().flatten().filter(votes).count();
                ensure!(voters == count, "{}: {quorum}", agent.host().name());
            }
            Ok(())
        })
    }

    /// Kills and later restarts the owner. Returns the outage duration.
    fn lose_owner(&mut self) -> Result<Duration> {
        let old = self.lab.owner_of(VIPS[0])?;
        let questions = OwnerPoller::start(self.lab.host("c1"), VIPS[0])?;
        std::thread::sleep(Duration::from_millis(300));
        let from = Instant::now();
        self.agent(&old).process().kill()?;
        self.lab.owner_other_than(&old, VIPS[0])?;
        let to = Instant::now();
        std::thread::sleep(Duration::from_millis(500));
        let questions = questions.finish_answered()?;
        expect_one_answer(&questions)?;
        self.agent(&old).restart()?;
        // Without the API server, the agent reports its saved Nodes as a stale view.
        self.agent(&old).wait_until("ready, or running from saved state", |status| {
            status["ready"] == true || status["notices"].to_string().contains("state saved")
        })?;
        outage(&questions, from, to)
    }

    /// Runs a test, and fails if two nodes ever own an address at once.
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
fn the_first_node_owns_without_an_api_server_and_others_join() -> Result<()> {
    let began = Instant::now();
    Nodes::first()?.explain(|nodes| {
        eventually(TIMEOUT, "an owner", || nodes.lab.owner_of(VIPS[0]))?;
        println!("the first node answers {:?} after its start", began.elapsed());
        let questions = OwnerPoller::start(nodes.lab.host("c1"), VIPS[0])?;
        nodes.join()?;
        expect_one_answer(&questions.finish()?)?;
        eventually(TIMEOUT, "an answer through the address", || {
            nodes.server.as_ref().context("a server")?.answers(nodes.lab.host("c1"), VIPS[0])
        })
    })
}

#[test]
fn the_address_is_held_and_moves_while_the_api_server_is_away() -> Result<()> {
    Nodes::all()?.explain(|nodes| {
        println!("owner killed: outage of {:?}", nodes.lose_owner()?);
        nodes.server()?.process().kill()?;
        let questions = OwnerPoller::start(nodes.lab.host("c1"), VIPS[0])?;
        let from = Instant::now();
        std::thread::sleep(LONG_OUTAGE);
        let to = Instant::now();
        let questions = questions.finish_answered()?;
        expect_one_answer(&questions)?;
        let silence = outage(&questions, from, to)?;
        ensure!(silence < Duration::from_secs(1), "outage of {silence:?}");
        for _ in 0..3 {
            // Each agent restarts without peer discovery through the API server.
            println!("the same without API server: {:?}", nodes.lose_owner()?);
            nodes.expect_voters(3)?;
        }
        eventually(TIMEOUT, "an agent with the saved Nodes as backends", || {
            let statuses = ["n1", "n2", "n3"].map(|name| nodes.agent(name).status());
            let is_restored = |it: &Value| it["notices"].to_string().contains("nodes (state saved");
            let status = statuses.into_iter().flatten().find(is_restored).context("none")?;
            let backends = &status["frontends"][0]["backends"];
            ensure!(backends.as_array().map(Vec::len) == Some(3), "{backends}");
            Ok(())
        })
    })
}

#[test]
fn deleted_nodes_keep_voting() -> Result<()> {
    Nodes::all()?.explain(|nodes| {
        for name in ["n3", "n2", "n1"] {
            let node = nodes.lab.host(name).clone();
            nodes.server()?.forget(&node)?;
        }
        std::thread::sleep(Duration::from_secs(3));
        nodes.expect_voters(3)?;
        println!("owner killed: outage of {:?}", nodes.lose_owner()?);
        nodes.expect_voters(3)
    })
}

#[test]
fn a_reinstalled_first_node_bootstraps_no_second_cluster() -> Result<()> {
    Nodes::all()?.explain(|nodes| {
        // n1 is configured to bootstrap, and cannot discover its peers without the API server.
        nodes.server()?.process().kill()?;
        let agent = nodes.agent("n1");
        agent.process().kill()?;
        agent.host().run(&["rm", "-r", STATE_DIR])?;
        let questions = OwnerPoller::start(nodes.lab.host("c1"), VIPS[0])?;
        nodes.lab.owner_other_than("n1", VIPS[0])?;
        let agent = nodes.agent("n1");
        agent.restart()?;
        agent.wait_until("n1 sees that there is an owner", |status| {
            let error = status["quorum"]["trouble"].as_str().unwrap_or_default();
            error.contains("answers for")
        })?;
        std::thread::sleep(Duration::from_secs(3));
        nodes.server()?.restart()?;
        nodes.expect_voters(3)?;
        expect_one_answer(&questions.finish()?)
    })
}

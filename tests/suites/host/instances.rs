//! Two instances on each host, with virtual IPs of their own, share the hosts' interface.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::{
    Agent, BACKEND_PORT, BackendReply, Balancer, Burst, Client, Config, Connection, Host, Lab,
    Launch, Server, TIMEOUT, Transport, VIPS, backends, brief_or, eventually,
};

const NODES: [&str; 3] = ["n1", "n2", "n3"];

/// One instance across all nodes, such as that for the control plane or for Services.
struct Instance {
    name: &'static str,
    vips: [IpAddr; 2],
    agents: Vec<Agent>,
    held: Vec<(BackendReply, Connection)>,
}

impl Instance {
    /// `number` offsets the peer and backend ports, which instances cannot share.
    fn start(lab: &Lab, name: &'static str, vips: [IpAddr; 2], number: u16) -> Result<Self> {
        let backends = backends(lab.nodes(), BACKEND_PORT + number);
        let balancers = [Balancer::new("web", Transport::Tcp, 80, backends)];
        let start = |node| {
            let mut config = Config::of(lab, node, &balancers);
            config.vips = vips.to_vec();
            config.extra = format!("instance: {name}\n");
            let text =
                config.to_string().replace("port: 10000", &format!("port: {}", 10000 + number));
            Agent::start_as(node, &text, &Launch::default().instance(name))
        };
        let agents = lab.nodes().map(start).collect::<Result<Vec<_>>>()?;
        let mut started = Self { name, vips, agents, held: Vec::new() };
        for agent in &mut started.agents {
            agent.wait_for(&balancers)?;
        }
        Ok(started)
    }

    fn on(&mut self, node: &str) -> &mut Agent {
        let found = self.agents.iter_mut().find(|agent| agent.host().name() == node);
        found.unwrap_or_else(|| panic!("no agent on {node}"))
    }

    /// Waits until connections to the instance's VIPs are spread over all hosts.
    fn serves(&self, client: &Client) -> Result<()> {
        for vip in self.vips {
            eventually(TIMEOUT, "connections to all backends", || {
                let report = client.connect(Burst::new((vip, 80), 600))?;
                report.expect_all(600)?;
                report.expect_even(&NODES, 0.3)
            })
            .with_context(|| format!("{} at {vip}", self.name))?;
        }
        Ok(())
    }

    /// Opens directly forwarded connections. NAT connections to a host would break once its agent is detected.
    fn hold(&mut self, client: &Client, at: &Host) -> Result<()> {
        self.held.clear();
        for vip in self.vips {
            self.held.extend(eventually(TIMEOUT, "connections through agents alone", || {
                let report = client.connect(Burst::new((vip, 80), 300).hold())?;
                report.expect_all(300)?;
                let direct = |(who, _): &(BackendReply, _)| who.client.ip() == at.address_like(vip);
                ensure!(report.held.iter().all(direct), "some are translated");
                Ok(report.held)
            })?);
        }
        Ok(())
    }

    /// Asserts that held connections still reach their original backends.
    fn expect_connections_alive(&mut self) -> Result<()> {
        for (who, connection) in &mut self.held {
            let now = connection.who().with_context(|| format!("{}: {who:?}", self.name))?;
            ensure!(now == *who, "{}: {who:?} became {now:?}", self.name);
        }
        Ok(())
    }
}

#[test]
fn restarting_one_instance_does_not_affect_another() -> Result<()> {
    two_instances(&Lab::native(3, 1)?, "native")
}

#[test]
fn two_instances_share_an_interface_at_tc() -> Result<()> {
    two_instances(&Lab::bridge(3, 1)?, "tc")
}

fn two_instances(lab: &Lab, hook: &str) -> Result<()> {
    let serve = |node| Ok([0, 1].map(|number| Server::on_port(node, BACKEND_PORT + number)));
    let servers = lab.nodes().map(serve).collect::<Result<Vec<_>>>()?;
    let _servers = servers.into_iter().flatten().collect::<Result<Vec<_>>>()?;
    let found = lab.nodes().map(Host::snapshot).collect::<Result<Vec<_>>>()?;
    let client = Client::start(lab.host("c1"))?;
    let other = ["10.77.0.99", "fd77::99"].map(|vip| vip.parse().expect("an address"));
    let mut first = Instance::start(lab, "first", VIPS, 0)?;
    let mut second = Instance::start(lab, "second", other, 1)?;
    let test = |first: &mut Instance, second: &mut Instance| -> Result<()> {
        for node in NODES {
            let uplink = second.on(node).status()?["uplinks"][0].clone();
            ensure!(uplink["xdp"] == hook && uplink["egress"] == "tcx", "{node}: {uplink}");
        }
        first.serves(&client)?;
        second.serves(&client)?;
        // A restarted instance attaches behind the other one, so both orders are covered.
        for node in ["n1", "n2", "n1"].into_iter().take(brief_or(2, 3)) {
            for turn in 0..2 {
                let (goes, stays) = if turn == 0 {
                    (&mut *first, &mut *second)
                } else {
                    (&mut *second, &mut *first)
                };
                let what = format!("{} leaves {node}", goes.name);
                stays.hold(&client, lab.host("c1"))?;
                // Close the connections first; orphaned server sockets would collide with reused ports.
                goes.held.clear();
                std::thread::sleep(Duration::from_millis(200));
                ensure!(goes.on(node).stop()?.success(), "{what}: the agent failed");
                stays.expect_connections_alive().with_context(|| what.clone())?;
                stays.serves(&client).with_context(|| what.clone())?;
                goes.on(node).restart()?;
                goes.serves(&client).with_context(|| format!("{what}, and returns"))?;
                stays.expect_connections_alive().with_context(|| format!("{what}, and returns"))?;

                // A killed instance keeps its own connections too.
                goes.hold(&client, lab.host("c1"))?;
                goes.on(node).process().kill()?;
                goes.on(node).restart()?;
                goes.on(node).wait_ready()?;
                goes.expect_connections_alive()?;
                stays.expect_connections_alive()?;
                goes.serves(&client)?;
                stays.serves(&client)?;
            }
        }
        Ok(())
    };
    test(&mut first, &mut second).map_err(|error| {
        let logs = first.agents.iter().chain(&second.agents);
        let logs = logs.map(|it| {
            let counters = it.status().map(|status| status["counters"].to_string());
            format!("== {} ==\n{}\n{}", it.host().name(), counters.unwrap_or_default(), it.log())
        });
        anyhow::anyhow!("{error:#}\n{}", logs.collect::<Vec<_>>().join("\n"))
    })?;
    for agent in first.agents.iter_mut().chain(&mut second.agents) {
        ensure!(agent.stop()?.success());
    }
    for (node, before) in lab.nodes().zip(&found) {
        before.expect_same(&node.snapshot()?)?;
    }
    Ok(())
}

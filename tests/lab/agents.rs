//! Starts and reconfigures the agents of all lab nodes together.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use serde_json::Value;

use crate::agent::{Agent, Launch, TIMEOUT};
use crate::build::Lab;
use crate::config::{Balancer, Config};
use crate::host::Host;
use crate::wait::eventually;

#[derive(Debug)]
pub struct Agents {
    all: Vec<Agent>,
    setup: Setup,
}

/// Options that apply to all agents of a lab.
#[derive(Clone, Debug)]
pub struct Setup {
    /// Changes every configuration before it is written.
    pub adapt: fn(&mut Config),
    pub launch: Launch,
    /// Runs agents on only the first N nodes (default: all).
    pub hosts: Option<usize>,
}

impl Setup {
    fn config(&self, lab: &Lab, node: &Host, balancers: &[Balancer]) -> Config {
        let mut config = Config::of(lab, node, balancers);
        (self.adapt)(&mut config);
        config
    }
}

impl Default for Setup {
    fn default() -> Self {
        Self { adapt: |_| {}, launch: Launch::default(), hosts: None }
    }
}

impl Agents {
    /// Starts an agent on every node, n1 being the owner, and waits until all of them are ready
    /// with all backends.
    pub fn start(lab: &Lab, balancers: &[Balancer]) -> Result<Self> {
        Self::start_as(lab, balancers, Setup::default())
    }

    pub fn start_as(lab: &Lab, balancers: &[Balancer], setup: Setup) -> Result<Self> {
        let hosts = setup.hosts.unwrap_or(usize::MAX);
        let started = lab.nodes().take(hosts).map(|node| {
            Agent::start_as(node, &setup.config(lab, node, balancers).to_string(), &setup.launch)
        });
        let mut agents = Self { all: started.collect::<Result<_>>()?, setup };
        for agent in &mut agents.all {
            // An agent that started early saw its peers as down, and rebuilds its tables once they answer.
            agent.wait_until("all other hosts have answered", |status| {
                let mut peers = status["peers"].as_array().into_iter().flatten();
                // Only the eBPF data plane answers probes.
                status["data_plane"]["kind"] == "nftables"
                    || peers.all(|peer| peer["answered_ms"].is_u64() && peer["reason"].is_null())
            })?;
            agent.wait_for(balancers)?;
        }
        agents.wait_held()?;
        // The tables reflect a probe reply within one iteration of the main loop.
        std::thread::sleep(std::time::Duration::from_millis(300));
        Ok(agents)
    }

    /// Waits until every VIP has an owner.
    fn wait_held(&mut self) -> Result<()> {
        let held = |vip: &Value| vip["owned"] == true && vip["held"] == true;
        let vips = |status: &Value| status["vips"].as_array().cloned().unwrap_or_default();
        eventually(TIMEOUT, "the virtual addresses to be held", || {
            let statuses = self.all.iter().map(Agent::status).collect::<Result<Vec<_>>>()?;
            let all = statuses.iter().flat_map(vips);
            let names: BTreeSet<String> = all.map(|vip| vip["address"].to_string()).collect();
            let held = statuses.iter().flat_map(vips).filter(held);
            let held: BTreeSet<String> = held.map(|vip| vip["address"].to_string()).collect();
            ensure!(!names.is_empty() && held == names, "{held:?} of {names:?} are held");
            Ok(())
        })
    }

    /// Panics if `host` has no agent.
    #[track_caller]
    pub fn on(&mut self, host: &str) -> &mut Agent {
        let found = self.all.iter_mut().find(|agent| agent.host().name() == host);
        found.unwrap_or_else(|| panic!("no agent on {host}"))
    }

    pub fn all(&mut self) -> &mut [Agent] {
        &mut self.all
    }

    /// Replaces the balancers of every agent and waits until all have reloaded.
    pub fn rewrite(&mut self, lab: &Lab, balancers: &[Balancer]) -> Result<()> {
        for agent in &self.all {
            agent.rewrite(&self.setup.config(lab, agent.host(), balancers))?;
        }
        for agent in &mut self.all {
            agent.wait_for(balancers)?;
        }
        Ok(())
    }

    pub fn logs(&self) -> String {
        self.logs_since(&vec![0; self.all.len()])
    }

    /// The current length of each agent's log, in bytes.
    pub fn log_lengths(&self) -> Vec<usize> {
        self.all.iter().map(|agent| agent.log().len()).collect()
    }

    /// Each agent's log from the given offset on.
    pub fn logs_since(&self, lengths: &[usize]) -> String {
        let one = |(agent, lengths): (&Agent, &usize)| {
            let log = agent.log();
            format!("== {} ==\n{}", agent.host().name(), log.get(*lengths..).unwrap_or(&log))
        };
        self.all.iter().zip(lengths).map(one).collect::<Vec<_>>().join("\n")
    }
}

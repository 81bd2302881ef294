//! Power failures and API outages in a [`Services`] cluster, and what they cost a client.

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use crate::client::Burst;
use crate::owner_poll::{OwnerPoller, outage};
use crate::services::Services;
use crate::wait::eventually;

const TIMEOUT: Duration = Duration::from_secs(60);

impl Services {
    pub fn node_names(&self) -> Vec<String> {
        self.lab.nodes().map(|node| node.name().to_owned()).collect()
    }

    /// Cuts the power of a node, or of the API server's host.
    pub fn power_off(&mut self, host: &str) -> Result<()> {
        self.lab.unplug(host)?;
        match host == self.server.host().name() {
            true => self.server.process().kill(),
            false => self.agent(host).process().kill(),
        }
    }

    /// Boots a host after [`Self::power_off`]. A node has lost its data plane and its run directory.
    pub fn power_on(&mut self, host: &str) -> Result<()> {
        if host == self.server.host().name() {
            self.lab.plug_in(host)?;
            return self.server.restart();
        }
        self.agent(host).cli(&["cleanup", "--all"])?;
        self.lab.plug_in(host)?;
        self.agent(host).restart()
    }

    /// Waits until the agents on these nodes report this rule for API outages.
    pub fn expect_rule(&mut self, nodes: &[&str], rule: &str) -> Result<()> {
        nodes.iter().try_for_each(|node| {
            let applies =
                |status: &serde_json::Value| status["kubernetes"]["outage"]["rule"] == rule;
            self.agent(node).wait_until(rule, applies).map(drop)
        })
    }

    /// Waits until a node other than `old` answers for `address`, and returns its name.
    pub fn owner_other_than(&self, address: IpAddr, old: &str) -> Result<String> {
        eventually(TIMEOUT, "another owner", || {
            let owner = self.lab.owner_of(address)?;
            ensure!(owner != old, "still {old}");
            Ok(owner)
        })
    }

    /// The longest time for which ARP or ND for `address` goes unanswered during `event`. Two answers fail the test.
    pub fn unanswered(
        &mut self,
        address: IpAddr,
        event: impl FnOnce(&mut Self) -> Result<()>,
    ) -> Result<Duration> {
        let poller = OwnerPoller::start(self.lab.host("c1"), address)?;
        std::thread::sleep(Duration::from_millis(200));
        let from = Instant::now();
        event(self)?;
        let to = Instant::now();
        outage(&poller.finish_answered()?, from, to)
    }

    /// Opens connections from a client that has forgotten its neighbours. Each has `timeout`.
    pub fn expect_new_client(&self, address: IpAddr, timeout: Duration) -> Result<()> {
        const COUNT: usize = 30;
        self.lab.host("c1").run(&["ip", "neighbour", "flush", "all"])?;
        let burst = Burst::new(SocketAddr::new(address, 80), COUNT).timeout(timeout);
        self.client.connect(burst)?.expect_all(COUNT)
    }

    /// The time from `since` to the start of the first burst of connections that all succeed.
    pub fn recovery(&self, address: IpAddr, since: Instant) -> Result<Duration> {
        loop {
            let elapsed = since.elapsed();
            match self.expect_new_client(address, Duration::from_millis(100)) {
                Ok(()) => return Ok(elapsed),
                Err(error) if elapsed > TIMEOUT => return Err(error),
                Err(_) => {}
            }
        }
    }
}

//! Connects the group to the probes of the agents' hosts, on each of their links.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use kube_vip_base::cadence::rounds;
use tokio::time::Instant;
use tracing::{info, warn};

use super::super::directory::Card;
use super::super::link_check::LinkChecker;
use super::super::now;
use super::{Runner, address};
use crate::config::Config;
use crate::view::{DeadLinks, Hop};

/// An owner that has just released its Leases may have lost a link, which its probes are about to show.
const LINGER_TIME: Duration = rounds(2.0);

impl Runner {
    pub(super) fn monitor(&mut self) {
        let now = now();
        self.monitored.retain(|_, wanted| now < *wanted + LINGER_TIME);
        for node in self.shared.group.with(|group| group.monitored()) {
            self.monitored.insert(node, now);
        }

        let mut hosts = BTreeSet::new();
        {
            let (directory, config) = (self.shared.directory(), self.shared.config.borrow());
            for (node, wanted) in &self.monitored {
                let Some(agent) = directory.agents.get(node) else { continue };
                let by_link = self.addresses_by_link(node, &agent.card, &config);
                if *wanted == now || by_link.len() > 1 {
                    hosts.extend(address(&agent.card, &config));
                    hosts.extend(by_link.into_values());
                }
            }
        }

        if self.connections.heartbeats.borrow().for_election != hosts {
            self.connections.heartbeats.send_modify(|wanted| wanted.for_election = hosts);
            self.read_liveness();
        }
    }

    pub(super) fn read_liveness(&self) {
        let (directory, config) = (self.shared.directory(), self.shared.config.borrow());
        let results = self.connections.liveness.borrow();
        self.shared.group.with(|group| {
            for (node, agent) in &directory.agents {
                let liveness = address(&agent.card, &config).and_then(|it| results.get(&it));
                group.set_liveness(node, liveness.copied().unwrap_or_default());
            }
        });
    }

    /// Counts a message as a heartbeat. It came by UDP unless it has a `link`.
    pub(super) fn hear_peer(&mut self, node: &str, link: Option<u32>) {
        let (directory, config) = (self.shared.directory(), self.shared.config.borrow());
        let Some(agent) = directory.agents.get(node) else { return };
        let primary = address(&agent.card, &config);
        let link = link.or_else(|| self.link_to(&primary?));

        let on_link =
            link.and_then(|link| self.addresses_by_link(node, &agent.card, &config).remove(&link));
        if let Some(sender) = on_link.or(primary) {
            self.connections.messages.send_modify(|times| _ = times.insert(sender, Instant::now()));
        }
        if let Some(link) = link {
            self.link_watch.hear_peer(now(), node, link);
        }
    }

    /// Asks for any other host on the links that have lost all peers.
    pub(super) async fn search_links(&mut self, checker: &mut LinkChecker) {
        for index in self.link_watch.due_searches(now()) {
            self.read_answers(checker);

            let config = self.shared.config.borrow().clone();
            let primary = config.remote_peers.iter().flat_map(|peer| &peer.addresses);
            let peers: BTreeSet<_> =
                primary.chain(config.link_addresses.values().flatten()).collect();
            let is_excluded =
                |address: &IpAddr| config.vips.contains(address) || peers.contains(address);

            let mut links = self.links();
            links.retain(|link| link.index == index);
            let has_neighbours = checker.search(&links, is_excluded).await;
            self.link_watch.asked(now(), index, has_neighbours.unwrap_or(false));
            if has_neighbours.is_none() {
                // A search that could not run proves nothing.
                self.link_watch.hear_neighbour(index);
            }
        }
    }

    pub(super) fn judge_links(&mut self) {
        let mut watch = std::mem::take(&mut self.link_watch);
        let links = self.shared.interfaces.borrow().clone();
        let (directory, config) = (self.shared.directory(), self.shared.config.borrow());

        let verdict = watch.judge(now(), &links, |node| {
            let addresses =
                self.addresses_by_link(node, &directory.agents.get(node)?.card, &config);
            let results = self.connections.liveness.borrow();
            Some(
                addresses
                    .iter()
                    .filter_map(|(link, address)| Some((*link, *results.get(address)?)))
                    .collect(),
            )
        });
        drop((directory, config));

        if *verdict != *self.connections.dead_links.borrow() {
            self.log(verdict);
            let verdict = verdict.clone();
            self.shared.detection_time.send_replace(watch.detection_time());
            self.connections.dead_links.send_replace(verdict);
        }
        self.link_watch = watch;
    }

    fn log(&self, verdict: &DeadLinks) {
        if verdict.is_empty() {
            info!("all nodes are heard on all their links again");
        }
        for problem in verdict.problems(&self.connections.links.borrow()) {
            warn!("{problem}");
        }
    }

    /// An agent's primary address, and one on each further link that has addresses to serve.
    fn addresses_by_link(&self, node: &str, card: &Card, config: &Config) -> BTreeMap<u32, IpAddr> {
        let primary = address(card, config);
        let further = config.link_addresses.get(node).into_iter().flatten();

        let mut addresses = BTreeMap::new();
        for address in primary.iter().chain(&card.addresses).chain(further) {
            if let Some(link) = self.link_to(address)
                && !config.vips.contains(address)
                && (Some(*address) == primary || self.shared.interfaces.borrow().contains(&link))
            {
                addresses.entry(link).or_insert(*address);
            }
        }
        addresses
    }

    fn link_to(&self, address: &IpAddr) -> Option<u32> {
        match *self.connections.hops.borrow().get(address)? {
            Hop::Neighbour { interface, .. }
            | Hop::Unresolved { interface }
            | Hop::Routed { interface, .. } => Some(interface),
            Hop::Here | Hop::Unreachable => None,
        }
    }
}

//! Connects the group to the probes of the agents' hosts, on each of their links.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use kube_vip_base::cadence::rounds;
use tokio::time::Instant;
use tracing::{info, warn};

use super::super::directory::ContactInfo;
use super::super::link_check::LinkChecker;
use super::super::link_watch::Probes;
use super::super::now;
use super::{Runner, primary_address};
use crate::config::Config;
use crate::view::{DeadLinks, Hop};

/// An owner that has just released its Leases may have lost a link, which its probes are about to show.
const LINGER_TIME: Duration = rounds(2.0);

impl Runner {
    /// Tells the failure detector which nodes to probe for the election: those that the group asks for now, or did less
    /// than [`LINGER_TIME`] ago.
    pub(super) fn update_probed_nodes(&mut self) {
        let now = now();
        self.probed_nodes.retain(|_, requested_at| now < *requested_at + LINGER_TIME);
        for node in self.shared.group.with(|group| group.monitored()) {
            self.probed_nodes.insert(node, now);
        }

        let addresses = self.probed_addresses(now);
        if self.connections.heartbeats.borrow().for_election != addresses {
            self.connections.heartbeats.send_modify(|wanted| wanted.for_election = addresses);
            self.forward_probe_results();
        }
    }

    /// The addresses of the nodes that are probed for the election, one per link.
    ///
    /// The election stops monitoring a node that has released its Leases. Such a node is still included if it has
    /// several links: a failed link may have caused the release, and the probes are about to show that.
    fn probed_addresses(&self, now: Duration) -> BTreeSet<IpAddr> {
        let directory = self.shared.directory.lock();
        let config = self.shared.config.borrow();

        let mut addresses = BTreeSet::new();
        for (node, requested_at) in &self.probed_nodes {
            let Some(agent) = directory.agents.get(node) else { continue };
            let by_link = self.addresses_by_link(node, &agent.contact, &config);
            // The caller has just set the time of each node that is still requested to `now`.
            let is_still_requested = *requested_at == now;
            if is_still_requested || by_link.len() > 1 {
                addresses.extend(primary_address(&agent.contact, &config));
                addresses.extend(by_link.into_values());
            }
        }
        addresses
    }

    /// Passes the probe result for each agent's primary address to the group.
    pub(super) fn forward_probe_results(&self) {
        let directory = self.shared.directory.lock();
        let config = self.shared.config.borrow();
        let results = self.connections.liveness.borrow();

        self.shared.group.with(|group| {
            for (node, agent) in &directory.agents {
                let address = primary_address(&agent.contact, &config);
                let liveness = address.and_then(|address| results.get(&address));
                group.set_liveness(node, liveness.copied().unwrap_or_default());
            }
        });
    }

    /// Counts a message from `node` as a sign of life, for the failure detector and for the search for dead links.
    /// `link` is the interface of its frame, or `None` if it came by UDP.
    pub(super) fn hear_peer(&mut self, node: &str, link: Option<u32>) {
        let directory = self.shared.directory.lock();
        let config = self.shared.config.borrow();
        let Some(agent) = directory.agents.get(node) else { return };
        let primary = primary_address(&agent.contact, &config);

        // A UDP message is taken to have come over the link that leads to the agent's primary address.
        let link = match (link, primary) {
            (None, Some(primary)) => self.link_to(&primary),
            _ => link,
        };

        // The failure detector knows hosts by address, so credit the agent's address on that link.
        let address_on_link = link
            .and_then(|link| self.addresses_by_link(node, &agent.contact, &config).remove(&link));
        if let Some(sender) = address_on_link.or(primary) {
            self.connections.messages.send_modify(|times| {
                times.insert(sender, Instant::now());
            });
        }

        if let Some(link) = link {
            self.link_watch.hear_peer(now(), node, link);
        }
    }

    /// On each link where no peer is heard any more, asks other neighbours to answer. That tells whether this host's
    /// own connection to the link has failed, or those of the peers.
    pub(super) async fn probe_silent_links(&mut self, checker: &mut LinkChecker) {
        for index in self.link_watch.due_searches(now()) {
            // Count the answers to the previous request first.
            self.read_answers(checker);

            let config = self.shared.config.borrow().clone();
            let peers = peer_addresses(&config);
            let mut links = self.vip_links();
            links.retain(|link| link.index == index);

            // Ask only other hosts. The peers are known to be silent here, and a VIP is answered by a peer or by this
            // host.
            let is_excluded = |ip: &IpAddr| config.vips.contains(ip) || peers.contains(ip);
            let knows_neighbours = checker.probe_neighbours(&links, is_excluded).await;
            let has_failed_to_send = knows_neighbours.is_none();

            let has_neighbours = knows_neighbours == Some(true);
            self.link_watch.record_search(now(), index, has_neighbours);
            // Silence must not be blamed on this host's link if no request was sent. So count that as an answer.
            if has_failed_to_send {
                self.link_watch.hear_neighbour(index);
            }
        }
    }

    /// Decides which links, of this host or of its peers, have failed although their carrier is up. Logs the result and
    /// sends it to the rest of the agent if it has changed.
    pub(super) fn update_dead_links(&mut self) {
        // The link watch is moved out for a moment, because the closure below borrows `self`.
        let mut link_watch = std::mem::take(&mut self.link_watch);
        let links = self.shared.interfaces.borrow().clone();
        let known_agents = self.shared.directory.lock();
        let config = self.shared.config.borrow();

        let dead_links = link_watch.update_dead_links(now(), &links, |node| {
            let agent = known_agents.agents.get(node)?;
            Some(self.probe_results(node, &agent.contact, &config))
        });
        drop(known_agents);
        drop(config);

        if *dead_links != *self.connections.dead_links.borrow() {
            self.log_dead_links(dead_links);
            let dead_links = dead_links.clone();
            self.shared.detection_time.send_replace(link_watch.detection_time());
            self.connections.dead_links.send_replace(dead_links);
        }
        self.link_watch = link_watch;
    }

    /// The probe results of the agent on `node`, by the interface through which each of its addresses is reached.
    fn probe_results(&self, node: &str, contact: &ContactInfo, config: &Config) -> Probes {
        let addresses = self.addresses_by_link(node, contact, config);
        let results = self.connections.liveness.borrow();

        let mut probes = Probes::new();
        for (link, address) in addresses {
            if let Some(liveness) = results.get(&address) {
                probes.insert(link, *liveness);
            }
        }
        probes
    }

    fn log_dead_links(&self, dead_links: &DeadLinks) {
        if dead_links.is_empty() {
            info!("all nodes are heard on all their links again");
        }
        for problem in dead_links.problems(&self.connections.links.borrow()) {
            warn!("{problem}");
        }
    }

    /// One address of the agent on `node` for each local interface that leads to it. An interface is included if it
    /// carries VIPs, or if it leads to the agent's primary address.
    fn addresses_by_link(
        &self,
        node: &str,
        contact: &ContactInfo,
        config: &Config,
    ) -> BTreeMap<u32, IpAddr> {
        let primary = primary_address(contact, config);
        let additional = config.link_addresses.get(node).into_iter().flatten();

        let mut addresses = BTreeMap::new();
        for address in primary.iter().chain(&contact.addresses).chain(additional) {
            let Some(link) = self.link_to(address) else { continue };
            // A VIP can move, so it does not identify this node.
            if config.vips.contains(address) {
                continue;
            }
            if Some(*address) == primary || self.shared.interfaces.borrow().contains(&link) {
                addresses.entry(link).or_insert(*address);
            }
        }
        addresses
    }

    /// The index of the interface through which `address` is reached.
    fn link_to(&self, address: &IpAddr) -> Option<u32> {
        match *self.connections.hops.borrow().get(address)? {
            Hop::Neighbour { interface, .. }
            | Hop::Unresolved { interface }
            | Hop::Routed { interface, .. } => Some(interface),
            Hop::Here | Hop::Unreachable => None,
        }
    }
}

/// The addresses of all peers, on any link.
fn peer_addresses(config: &Config) -> BTreeSet<&IpAddr> {
    let primary = config.remote_peers.iter().flat_map(|peer| &peer.addresses);
    let additional = config.link_addresses.values().flatten();
    primary.chain(additional).collect()
}

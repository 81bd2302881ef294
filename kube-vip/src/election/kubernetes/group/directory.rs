//! The other agents' keys and addresses, and the authentication of their messages. No I/O.
//!
//! Agents that serve Services publish their key on their Node. The others may have no permission for Nodes, so they
//! list themselves on the control plane's Lease.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use kube_vip_kubernetes::annotation::{PEER, SERVICES_PEER};
use kube_vip_kubernetes::lease::{Group, Message};
use kube_vip_kubernetes::nodes::{Node, Nodes};
use serde::{Deserialize, Serialize};

use super::wire::{Envelope, Key, parse_key};
use crate::sources::peer_annotation::PeerAnnotation;
use crate::view::Mac;

/// A message arrives on the link and by UDP. A later copy is a replay.
const DUPLICATE_WINDOW: Duration = Duration::from_millis(200);

const MAX_MACS: usize = 64;

/// How to reach and authenticate an agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ContactInfo {
    pub(super) key: String,
    pub(super) port: u16,
    pub(super) addresses: Vec<IpAddr>,
}

/// Contacts by node name.
pub(super) type Contacts = BTreeMap<String, ContactInfo>;

pub(super) struct Agent {
    pub(super) contact: ContactInfo,
    pub(super) is_expected: bool,
    /// Its addresses on the Leases' links.
    pub(super) macs: BTreeSet<Mac>,
    key: Key,
    last_message: Option<LastMessage>,
}

struct LastMessage {
    sequence: u64,
    signature: [u8; 64],
    has_api: bool,
    at: Duration,
}

/// Why a datagram was dropped.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Rejection {
    /// It is malformed, old, or from another cluster.
    Irrelevant,
    Forged,
}

pub(super) struct Directory {
    node: String,
    own_key: String,
    has_services: bool,
    pub(super) agents: BTreeMap<String, Agent>,
    /// The API server has shown this agent's key, so the others know it.
    pub(super) is_own_key_published: bool,
    /// A node whose agent sends no claims.
    pub(super) node_without_key: Option<String>,
}

impl Directory {
    pub(super) fn new(node: String, own_key: String, has_services: bool) -> Self {
        let agents = BTreeMap::new();
        Self {
            node,
            own_key,
            has_services,
            agents,
            is_own_key_published: false,
            node_without_key: None,
        }
    }

    /// Adds or updates the agent on `node` from its `contact`, which has its public key, port and addresses.
    /// `is_expected` means that it should be running.
    ///
    /// This node's own contact info is not stored; it only shows that its key has been published.
    pub(super) fn insert(&mut self, node: &str, contact: ContactInfo, is_expected: bool) {
        if node == self.node {
            self.is_own_key_published |= contact.key == self.own_key;
            return;
        }
        let Some(key) = parse_key(&contact.key) else { return };

        let mut agent =
            Agent { contact, is_expected, macs: BTreeSet::new(), key, last_message: None };
        if let Some(previous) = self.agents.remove(node) {
            agent.macs = previous.macs;
            // Sequence numbers are comparable only under the same key.
            if previous.key == key {
                agent.last_message = previous.last_message;
            }
        }
        self.agents.insert(node.to_owned(), agent);
    }

    /// The Node annotation in which agents of this kind publish their key and port. Agents for Services have their own,
    /// because they may share a node with an agent for the control plane.
    fn annotation_name(&self) -> &'static str {
        if self.has_services { SERVICES_PEER } else { PEER }
    }

    /// Updates the known agents from the annotations of the Nodes.
    ///
    /// An agent is not forgotten just because its annotation is gone: it may have stopped, and start again during an
    /// API outage. It is forgotten when its Node is deleted, but not while it holds a Lease (`is_holder`), since its
    /// host is usually switched off next.
    pub(super) fn read_nodes(&mut self, nodes: &Nodes, is_holder: impl Fn(&str) -> bool) {
        // `read_node` sets this again if an agent still publishes no key.
        self.node_without_key = None;

        // The Nodes show which agents exist only if those serve Services. Other agents register on the main Lease.
        if self.has_services {
            self.agents.retain(|name, _| nodes.contains_key(name) || is_holder(name));
            // Reset the flag. `read_node` then sets it for each agent that should be running.
            for agent in self.agents.values_mut() {
                agent.is_expected = false;
            }
        }

        for (name, node) in nodes {
            self.read_node(name, node);
        }
    }

    /// Adds, updates or removes the agent of the Node `name`, according to the annotation that it has published there.
    /// Does nothing without a valid annotation.
    fn read_node(&mut self, name: &str, node: &Node) {
        let Some(text) = node.peers.get(self.annotation_name()) else { return };
        // The annotation's field `claims` holds the agent's public key.
        let Ok(PeerAnnotation { claims: public_key, port, .. }) = serde_json::from_str(text) else {
            return;
        };

        if let Some(key) = public_key {
            // Agents without Services publish their key on the main Lease instead.
            if self.has_services {
                let contact = ContactInfo { key, port, addresses: node.addresses.clone() };
                let should_be_running = node.ready;
                self.insert(name, contact, should_be_running);
            }
        } else if name != self.node {
            // An agent without a key sends no messages, so it is no member of the group.
            self.agents.remove(name);
            // Such an agent takes any expired Lease, so no other agent can keep a Lease without the API server. A Node
            // that is not ready is harmless, because it has lost the API server too.
            if node.ready && self.node_without_key.is_none() {
                self.node_without_key = Some(name.to_owned());
            }
        }
    }

    /// Updates the agents from the `contacts` on the main Lease, on which each agent publishes its key and addresses.
    pub(super) fn read_contacts(&mut self, contacts: &Contacts) {
        // A recreated Lease has no contacts yet, which does not mean that the agents are gone.
        if !contacts.is_empty() {
            self.agents.retain(|node, _| contacts.contains_key(node));
        }

        // Every listed agent should be running.
        let is_expected = true;
        for (node, contact) in contacts {
            self.insert(node, contact.clone(), is_expected);
        }
    }

    /// Passes the known agents to the election `group`. Also tells it of any obstacle to electing without the API
    /// server.
    pub(super) fn apply_to(&self, group: &mut Group) {
        let members = self.agents.iter().map(|(node, agent)| (node.clone(), agent.is_expected));
        group.set_members(members.collect());

        group.set_obstacle(self.obstacle());
    }

    /// Why the agents could not keep their VIPs while the API server is down; `None` if they can.
    fn obstacle(&self) -> Option<String> {
        // The agents coordinate through signed messages, so every one of them must have published a key.
        if let Some(node) = &self.node_without_key {
            let name = self.annotation_name();
            return Some(format!(
                "the agent on {node} has vip_strictlease; if none runs there, remove the \
                 Node's annotation {name}"
            ));
        }

        if self.is_own_key_published {
            return None;
        }

        let object = if self.has_services { "Node" } else { "Lease" };
        Some(format!("this agent's key is not on its {object} yet, so other agents cannot hear it"))
    }

    /// Verifies a received message against the known agents' keys, rejects replays, and returns the sender's name with
    /// the message.
    pub(super) fn authenticate(
        &mut self,
        now: Duration,
        bytes: &[u8],
    ) -> Result<(&str, Message), Rejection> {
        let envelope = Envelope::parse(bytes).ok_or(Rejection::Irrelevant)?;
        let sender = self.agents.iter_mut().find(|(_, agent)| agent.key == *envelope.key);
        let (node, agent) = sender.ok_or(Rejection::Irrelevant)?;

        if let Some(last_message) = &agent.last_message {
            let is_duplicate = last_message.signature == *envelope.signature
                && now < last_message.at + DUPLICATE_WINDOW;
            // Each message is sent both on the link and by UDP. The second copy shows that its path works, but its
            // claims were delivered with the first.
            if is_duplicate {
                let claims = Vec::new();
                return Ok((node, Message::new(last_message.has_api, claims)));
            }

            let is_replay = envelope.sequence <= last_message.sequence;
            if is_replay {
                return Err(Rejection::Irrelevant);
            }
        }

        let message = envelope.verify().ok_or(Rejection::Forged)?;
        let room = MAX_MACS.saturating_sub(agent.macs.len());
        agent.macs.extend(envelope.macs().into_iter().take(room));
        agent.last_message = Some(LastMessage {
            sequence: envelope.sequence,
            signature: *envelope.signature,
            has_api: message.has_api,
            at: now,
        });
        Ok((node, message))
    }
}

#[cfg(test)]
mod tests {
    use kube_vip_kubernetes::lease::{Claim, ClaimKind, LeaseId};

    use super::super::wire::Signer;
    use super::*;

    #[test]
    fn an_agent_is_known_by_the_mac_addresses_that_it_lists() {
        let own = BTreeSet::from([Mac([2; 6])]);
        let mut signer = Signer::new(&[1; 32]).unwrap();
        let mut directory = Directory::new("n1".into(), String::new(), false);
        directory.insert(
            "n2",
            ContactInfo { key: signer.public_key(), port: 1, addresses: Vec::new() },
            true,
        );

        let [first, second] = [(); 2].map(|()| signer.encode(&Message::default(), &own).remove(0));
        for bytes in [&first, &first, &second] {
            directory.authenticate(Duration::ZERO, bytes).unwrap();
        }
        assert_eq!(directory.agents["n2"].macs, own);
    }

    #[test]
    fn only_fresh_messages_of_listed_agents_are_accepted() {
        let [mut listed, mut stranger] = [1, 2].map(|seed| Signer::new(&[seed; 32]).unwrap());
        let mut directory = Directory::new("n1".into(), String::new(), false);
        let contact = ContactInfo { key: listed.public_key(), port: 1, addresses: Vec::new() };
        directory.read_contacts(&[("n2".to_owned(), contact)].into());
        let message =
            Message::new(true, vec![(LeaseId(1), Claim { kind: ClaimKind::Held, epoch: 1 })]);
        let [first, second, mut forged] =
            [(); 3].map(|()| listed.encode(&message, &BTreeSet::new()).remove(0));
        forged[50] ^= 1;
        let mut claims = |seconds, bytes: &[u8]| {
            let result = directory.authenticate(Duration::from_secs(seconds), bytes);
            result.map(|(node, message)| (node.to_owned(), message.claims.len()))
        };
        assert_eq!(
            claims(0, &stranger.encode(&message, &BTreeSet::new())[0]),
            Err(Rejection::Irrelevant)
        );
        assert_eq!(claims(0, &forged), Err(Rejection::Forged));
        assert_eq!(claims(0, &second), Ok(("n2".to_owned(), 1)));
        assert_eq!(claims(0, &second), Ok(("n2".to_owned(), 0)), "the copy by another path");
        assert_eq!(claims(0, &first), Err(Rejection::Irrelevant));
        assert_eq!(claims(1, &second), Err(Rejection::Irrelevant), "a replay");
    }
}

//! The other agents' keys and addresses, and the authentication of their messages. No I/O.
//!
//! Agents that serve Services publish their key on their Node. The others may have no permission for Nodes, so they
//! list themselves on the control plane's Lease.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use kube_vip_kubernetes::annotation::{PEER, SERVICES_PEER};
use kube_vip_kubernetes::lease::{Group, Message};
use kube_vip_kubernetes::nodes::Nodes;
use serde::{Deserialize, Serialize};

use super::wire::{Envelope, Key, parse_key};
use crate::sources::peer_annotation::PeerAnnotation;
use crate::view::Mac;

/// A message arrives on the link and by UDP. A later copy is a replay.
const DUPLICATE_WINDOW: Duration = Duration::from_millis(200);

const MAX_MACS: usize = 64;

/// How to reach and authenticate an agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Card {
    pub(super) key: String,
    pub(super) port: u16,
    pub(super) addresses: Vec<IpAddr>,
}

/// Cards by node name.
pub(super) type Cards = BTreeMap<String, Card>;

pub(super) struct Agent {
    pub(super) card: Card,
    pub(super) is_expected: bool,
    /// Its addresses on the Leases' links.
    pub(super) macs: BTreeSet<Mac>,
    key: Key,
    last: Option<LastMessage>,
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
    pub(super) is_published: bool,
    /// A node whose agent sends no claims.
    pub(super) strict_node: Option<String>,
}

impl Directory {
    pub(super) fn new(node: String, own_key: String, has_services: bool) -> Self {
        let agents = BTreeMap::new();
        Self { node, own_key, has_services, agents, is_published: false, strict_node: None }
    }

    pub(super) fn insert(&mut self, node: &str, card: Card, is_expected: bool) {
        let Some(key) = parse_key(&card.key).filter(|_| node != self.node) else {
            self.is_published |= node == self.node && card.key == self.own_key;
            return;
        };
        let before = self.agents.remove(node);
        let (macs, last) = before.map(|it| (it.macs, it.last.filter(|_| it.key == key))).unzip();
        let (macs, last) = (macs.unwrap_or_default(), last.flatten());
        self.agents.insert(node.to_owned(), Agent { card, is_expected, macs, key, last });
    }

    /// A stopping agent removes its annotation. Its key is retained, since it may start again during an API outage.
    /// So is that of a deleted Node while it holds a Lease, since its host is usually switched off next.
    pub(super) fn read_nodes(&mut self, nodes: &Nodes, is_holder: impl Fn(&str) -> bool) {
        let name = if self.has_services { SERVICES_PEER } else { PEER };
        self.strict_node = None;
        if self.has_services {
            self.agents.retain(|node, _| nodes.contains_key(node) || is_holder(node));
            self.agents.values_mut().for_each(|agent| agent.is_expected = false);
        }
        for (node, object) in nodes {
            let annotation = object.peers.get(name).and_then(|it| serde_json::from_str(it).ok());
            match annotation {
                Some(PeerAnnotation { claims: None, .. }) if *node != self.node => {
                    self.agents.remove(node);
                    // A node that is not ready has lost the API server too, so it takes no Lease.
                    self.strict_node =
                        self.strict_node.take().or(object.ready.then(|| node.clone()));
                }
                Some(PeerAnnotation { claims: Some(key), port, .. }) if self.has_services => {
                    let card = Card { key, port, addresses: object.addresses.clone() };
                    self.insert(node, card, object.ready);
                }
                _ => {}
            }
        }
    }

    pub(super) fn read_cards(&mut self, cards: &Cards) {
        // A recreated Lease has none.
        if !cards.is_empty() {
            self.agents.retain(|node, _| cards.contains_key(node));
        }
        cards.iter().for_each(|(node, card)| self.insert(node, card.clone(), true));
    }

    /// Passes the members on.
    pub(super) fn update(&self, group: &mut Group) {
        let members = self.agents.iter().map(|(node, agent)| (node.clone(), agent.is_expected));
        group.set_members(members.collect());
        let (object, name) =
            if self.has_services { ("Node", SERVICES_PEER) } else { ("Lease", PEER) };
        group.set_obstacle(match &self.strict_node {
            Some(node) => Some(format!(
                "the agent on {node} is an older release or has vip_strictlease; if none runs there, remove the \
                 Node's annotation {name}"
            )),
            None => (!self.is_published).then(|| {
                format!("this agent's key is not on its {object} yet, so other agents cannot hear it")
            }),
        });
    }

    /// Returns the sender's name and its message. `source` is the MAC address of a frame.
    pub(super) fn authenticate(
        &mut self,
        now: Duration,
        bytes: &[u8],
        source: Option<Mac>,
    ) -> Result<(&str, Message), Rejection> {
        let envelope = Envelope::parse(bytes).ok_or(Rejection::Irrelevant)?;
        let sender = self.agents.iter_mut().find(|(_, agent)| agent.key == *envelope.key);
        let (node, agent) = sender.ok_or(Rejection::Irrelevant)?;
        let message = match &agent.last {
            Some(last)
                if last.signature == *envelope.signature && now < last.at + DUPLICATE_WINDOW =>
            {
                Message::new(last.has_api, Vec::new())
            }
            Some(last) if envelope.sequence <= last.sequence => return Err(Rejection::Irrelevant),
            _ => {
                let message = envelope.open().ok_or(Rejection::Forged)?;

                // Any neighbour can repeat a message. Its frame's source counts only for an earlier release, and
                // only if the message is known to be new.
                let source = source.filter(|_| agent.last.is_some());
                let macs = envelope.macs().unwrap_or_else(|| source.into_iter().collect());
                let room = MAX_MACS.saturating_sub(agent.macs.len());
                agent.macs.extend(macs.into_iter().take(room));

                let (sequence, signature) = (envelope.sequence, *envelope.signature);
                agent.last =
                    Some(LastMessage { sequence, signature, has_api: message.has_api, at: now });
                message
            }
        };
        Ok((node, message))
    }
}

#[cfg(test)]
mod tests {
    use kube_vip_kubernetes::lease::{Claim, ClaimKind, LeaseId};

    use super::super::wire::Signer;
    use super::*;

    #[test]
    fn a_neighbour_that_repeats_a_message_is_not_taken_for_the_agent() {
        let own = BTreeSet::from([Mac([2; 6])]);
        let mut signer = Signer::new(&[1; 32]).unwrap();
        let mut directory = Directory::new("n1".into(), String::new(), false);
        directory.insert(
            "n2",
            Card { key: signer.public_key(), port: 1, addresses: Vec::new() },
            true,
        );

        let [first, second] = [(); 2].map(|()| signer.encode(&Message::default(), &own).remove(0));
        for bytes in [&first, &first, &second] {
            directory.authenticate(Duration::ZERO, bytes, Some(Mac([4; 6]))).unwrap();
        }
        assert_eq!(directory.agents["n2"].macs, own);
    }

    #[test]
    fn only_fresh_messages_of_listed_agents_are_accepted() {
        let [mut listed, mut stranger] = [1, 2].map(|seed| Signer::new(&[seed; 32]).unwrap());
        let mut directory = Directory::new("n1".into(), String::new(), false);
        let card = Card { key: listed.public_key(), port: 1, addresses: Vec::new() };
        directory.read_cards(&[("n2".to_owned(), card)].into());
        let message =
            Message::new(true, vec![(LeaseId(1), Claim { kind: ClaimKind::Held, epoch: 1 })]);
        let [first, second, mut forged] =
            [(); 3].map(|()| listed.encode(&message, &BTreeSet::new()).remove(0));
        forged[50] ^= 1;
        let mut claims = |seconds, bytes: &[u8]| {
            let result = directory.authenticate(Duration::from_secs(seconds), bytes, None);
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

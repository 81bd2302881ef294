//! The network and the firewalls that both labs have.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use anyhow::Result;

use super::sequence::{Client, Node, Place, Round, Scenario};
use crate::names::{name, parse};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub(crate) enum Surrounding {
    ConntrackBridge,
    SourceFilter,
    Ufw,
    Firewalld,
    Fail2ban,
    Rulesets,
    MissingRoute,
    FullQueue,
    Ipvs,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Surroundings(BTreeSet<Surrounding>);

impl Surroundings {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn has(&self, surrounding: Surrounding) -> bool {
        self.0.contains(&surrounding)
    }

    /// Whether a real firewall denies the client at [`Place::Banned`].
    pub(crate) fn has_ban(&self) -> bool {
        self.has(Surrounding::Ufw)
            || self.has(Surrounding::Firewalld)
            || self.has(Surrounding::Fail2ban)
    }

    /// Whether a firewall may deny the clients at this place.
    pub(crate) fn may_deny(&self, place: Place) -> bool {
        match place {
            Place::Banned => self.has(Surrounding::Rulesets) || self.has_ban(),
            Place::Routed => self.has(Surrounding::Rulesets),
            _ => false,
        }
    }

    /// Such a node only runs Pods: as an owner, it would fail with any load balancer.
    pub(crate) fn lacks_route(&self, node: Node) -> bool {
        node == Node::N3 && self.has(Surrounding::MissingRoute)
    }

    pub(crate) fn adapt(&self, round: &Round) -> Round {
        let mut round = round.clone();
        for scenario in &mut round.scenarios {
            self.add_clients(scenario);
        }

        if self.has(Surrounding::FullQueue) {
            for burst in round.faults.extract_if(.., |step| step.action.kind.is_burst()) {
                println!("skipped {}, which would take hours behind a full queue", burst.action);
            }
        }
        round
    }

    /// Adds the clients that the surroundings affect, and one that no firewall denies.
    fn add_clients(&self, scenario: &mut Scenario) {
        let mut places = Vec::new();
        if self.may_deny(Place::Banned) {
            places.extend([Place::Link, Place::Banned]);
        }
        if self.may_deny(Place::Routed) || self.has(Surrounding::MissingRoute) {
            places.push(Place::Routed);
        }

        for Client { family, .. } in scenario.clients.clone() {
            for &place in &places {
                let client = Client { place, family };
                if !scenario.clients.contains(&client) {
                    scenario.clients.push(client);
                }
            }
        }
    }
}

impl FromStr for Surroundings {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        Ok(Self(text.split(',').map(parse).collect::<Result<_>>()?))
    }
}

impl fmt::Display for Surroundings {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<String> = self.0.iter().map(name).collect();
        write!(out, "{}", names.join(","))
    }
}

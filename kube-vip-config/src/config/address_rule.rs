//! Limits on the nodes that hold an address, and on the routers that learn of it.

use std::net::IpAddr;
use std::time::Duration;

use kube_vip_bgp::Attributes;
use kube_vip_types::pools::{Labels, Selector};

use super::{Config, RouterAddress, Routing};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AddressRule {
    /// For an elected address.
    pub nodes: Option<NodeRule>,
    /// This node's routes. `None` leaves them to [`Vip::announce`](super::Vip::announce).
    pub routes: Option<Vec<Route>>,
    /// Only its own interface may answer for it.
    pub is_confined: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeRule {
    pub eligible: Selector,
    pub preferred: Vec<(u32, Selector)>,
    /// How long a node with a higher score must be available before the owner hands over; `None` is never.
    pub failback: Option<Duration>,
}

/// An address's route at one router.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Route {
    /// The router's address and port.
    pub router: (RouterAddress, u16),
    pub attributes: Attributes,
}

/// The node that should own the control plane's VIPs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PreferredNode {
    pub name: String,
    /// As in [`NodeRule::failback`].
    pub failback: Option<Duration>,
}

impl NodeRule {
    /// Rates a node as the owner of an address: the sum of the weights of the preferences that its labels match.
    ///
    /// Returns `None` if the node is not eligible. A node with unknown labels matches only an empty selector.
    pub fn score(&self, labels: Option<&Labels>) -> Option<u32> {
        let matches = |selector: &Selector| {
            selector.is_empty() || labels.is_some_and(|labels| selector.matches(labels))
        };
        if !matches(&self.eligible) {
            return None;
        }

        let preferences = self.preferred.iter().filter(|(_, selector)| matches(selector));
        Some(preferences.map(|(weight, _)| weight).sum())
    }
}

impl Config {
    /// The routes that an address's rule prescribes for this node. `None` if no rule does, so that the address is
    /// announced in the default way.
    pub fn routes_of(&self, address: &IpAddr) -> Option<&[Route]> {
        self.features.rules.get(address)?.routes.as_deref()
    }

    /// Whether this node may own an address. It may, unless the address has a node rule that this node's labels fail.
    pub fn may_own(&self, address: &IpAddr) -> bool {
        let Some(address_rule) = self.features.rules.get(address) else { return true };
        let Some(node_rule) = &address_rule.nodes else { return true };

        let labels = self.features.node_labels.get(&self.local_peer.id);
        // The rule gives a score only to a node whose labels make it eligible.
        node_rule.score(labels).is_some()
    }

    /// Whether this agent announces routes, and never answers on a link.
    pub fn is_only_routed(&self) -> bool {
        let may_also_answer_on_link = self.features.is_mixed;
        self.routing.is_some() && !may_also_answer_on_link
    }

    /// Whether the routers wait for this agent while it restarts, so that the VIPs must stay on this host.
    ///
    /// With BGP graceful restart, routers go on sending traffic here meanwhile. This applies only if all VIPs are
    /// routed: one that is announced by ARP or NDP must not outlast its agent, because another host takes it over.
    pub fn awaits_restart(&self) -> bool {
        self.routing.as_ref().is_some_and(Routing::restarts_gracefully)
            && self.vips.records().all(super::Vip::is_routed)
    }
}

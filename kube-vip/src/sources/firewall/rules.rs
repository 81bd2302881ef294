//! Lists the administrator's own firewall rules that name a destination.

use std::collections::BTreeMap;
use std::rc::Rc;

use crate::config::TransportAddr;
use crate::linux::netfilter::{Bounds, ConntrackUse, Destinations, Filter, NetfilterError};

/// Prefixes of the tables and chains of kube-vip, service proxies and network plugins.
const MANAGED_TABLES: [&str; 7] =
    ["kube-", "calico", "cilium", "flannel", "kindnet", "cni_", "ovn-kubernetes"];
const MANAGED_CHAINS: [&str; 8] =
    ["KUBE-", "cali-", "CILIUM", "FLANNEL", "CNI-", "WEAVE", "ANTREA", "OVN-"];

pub(crate) struct HostRule {
    /// Family, table and chain, as `nft` takes them.
    pub(crate) chain: String,
    family: &'static str,
    pub(super) handle: u64,
    pub(super) destinations: Destinations,
}

impl HostRule {
    /// Whether the rule matches a port, and does not merely apply to all addresses.
    pub(crate) fn names(&self, port: &TransportAddr) -> bool {
        self.matches(port) && !self.destinations.addresses().is_empty()
    }

    /// Why the rule needs netfilter to translate a port, if it does.
    pub(crate) fn needs_nat(&self, port: &TransportAddr) -> Option<String> {
        let effect = match self.destinations.conntrack_use? {
            ConntrackUse::Helper if self.matches(port) => "gives the port a conntrack helper",
            ConntrackUse::OriginalDestination if self.names(port) => {
                "matches the original destination"
            }
            _ => return None,
        };
        Some(format!("a rule in chain `{}` {effect}", self.chain))
    }

    fn matches(&self, &(address, port, protocol): &TransportAddr) -> bool {
        let other_family = if address.is_ipv4() { "ip6" } else { "ip" };
        self.family != other_family && self.destinations.matches(address, protocol as u8, port)
    }
}

fn has_prefix(name: &str, prefixes: &[&str]) -> bool {
    prefixes.iter().any(|prefix| name.starts_with(prefix))
}

/// Whether a chain belongs to kube-vip, a service proxy or a network plugin.
pub(crate) fn is_managed(table: &str, chain: &str) -> bool {
    has_prefix(table, &MANAGED_TABLES) || has_prefix(chain, &MANAGED_CHAINS)
}

/// With `with_original`, a match on conntrack's original destination counts too.
pub(crate) fn for_each_rule(
    filter: &Filter,
    with_original: bool,
    mut visit: impl FnMut(&HostRule),
) -> Result<(), NetfilterError> {
    // A netlink socket runs one dump at a time.
    let for_sets = Filter::open()?;
    let mut failure = None;

    for table in filter.tables()? {
        // `nat` has no filter rules, and nearly all of kube-proxy's in iptables mode.
        if table.name == "nat" || has_prefix(&table.name, &MANAGED_TABLES) {
            continue;
        }

        let mut sets: BTreeMap<String, Rc<[Bounds]>> = BTreeMap::new();
        let mut elements = |set: &str| {
            Rc::clone(sets.entry(set.to_owned()).or_insert_with(|| {
                let listed = for_sets.elements(&table, set).map_err(|error| failure = Some(error));
                listed.unwrap_or_default().into()
            }))
        };

        filter.rules(&table, |rule| {
            if has_prefix(rule.chain, &MANAGED_CHAINS) {
                return;
            }
            let destinations = Destinations::read(rule.expressions, with_original, &mut elements);
            if let Some(destinations) = destinations {
                let chain = format!("{} {} {}", table.family, table.name, rule.chain);
                visit(&HostRule { chain, family: table.family, handle: rule.handle, destinations });
            }
        })?;
    }
    failure.map_or(Ok(()), Err)
}

//! The host's firewall, as far as it matters who translates a VIP to a backend's address.
//!
//! The reading is coarse: a condition that is not understood matches every packet.

use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;

use kube_vip_config::settings::Datapath;

use super::View;
use crate::config::TransportAddr;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Firewall {
    pub rules: Vec<Rule>,
    pub has_kube_proxy: bool,
    /// An input chain may drop packets to any of the host's ports.
    pub drops_input: bool,
    /// Why the rules are incomplete.
    pub error: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rule {
    /// Family, table and chain.
    pub chain: Arc<str>,
    /// `None` for a policy, and in legacy iptables.
    pub handle: Option<u64>,
    /// `None` if it applies to both IP versions.
    pub is_ipv4: Option<bool>,
    pub position: Position,
    pub selector: Selector,
}

/// Which packets reach a rule.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    pub stage: Stage,
    /// An earlier rule that accepts translated connections.
    pub shortcut: Option<Shortcut>,
    /// Only some packets are sent to its chain.
    pub is_conditional: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    BeforeNat,
    /// In prerouting, after destination NAT.
    AfterNat,
    Input,
    Forward,
    #[default]
    Other,
    /// In a NAT chain of prerouting, ahead of kube-proxy's rules.
    Nat,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Shortcut {
    /// `ct status dnat accept`, as in firewalld.
    NatStatus,
    /// kube-proxy's chain `KUBE-FORWARD`, which accepts packets with its mark.
    ProxyMark,
}

/// What a rule tests, and what it does.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Selector {
    pub action: Action,
    /// A destination must be in one region of each list.
    pub destinations: Vec<Arc<[Region]>>,
    /// It applies to all addresses but those that it names.
    pub is_negated: bool,
    pub sources: Sources,
    /// It tests the destination in a way that `destinations` does not show, or that may change unnoticed.
    pub is_opaque: bool,
    /// What makes it opaque may be a test for the host's own addresses.
    pub may_mean_host: bool,
    /// It tests conntrack's original destination.
    pub reads_original: bool,
    pub reads_nat_status: bool,
    pub reads_source_mac: bool,
    /// It tests anything at all.
    pub is_conditional: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Action {
    /// At most, it counts or logs.
    #[default]
    None,
    Accept,
    Deny,
    /// A jump, a return or a verdict map.
    Branch,
    /// It changes the packet or its connection.
    Change,
    AssignHelper,
    DisableTracking,
}

/// The source addresses to which a rule applies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Sources {
    #[default]
    All,
    Listed,
    Unlisted,
}

/// A set of destinations. `None` matches everything.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Region {
    pub addresses: Option<RangeInclusive<IpAddr>>,
    pub ports: Option<RangeInclusive<u16>>,
    pub protocols: Option<RangeInclusive<u8>>,
}

impl Region {
    /// Whether a destination lies within this region's ranges. An absent range matches everything.
    fn contains(&self, (address, port, protocol): &TransportAddr) -> bool {
        self.addresses.as_ref().is_none_or(|range| range.contains(address))
            && self.ports.as_ref().is_none_or(|range| range.contains(port))
            && self.protocols.as_ref().is_none_or(|range| range.contains(&(*protocol as u8)))
    }
}

impl Selector {
    /// Yields the ranges of addresses, ports and protocols (regions) from all of the rule's tests of the destination.
    fn regions(&self) -> impl Iterator<Item = &Region> {
        self.destinations.iter().flat_map(|regions| regions.iter())
    }

    pub fn addresses(&self) -> impl Iterator<Item = &RangeInclusive<IpAddr>> {
        self.regions().filter_map(|region| region.addresses.as_ref())
    }

    pub fn ports(&self) -> impl Iterator<Item = &RangeInclusive<u16>> {
        self.regions().filter_map(|region| region.ports.as_ref())
    }

    pub fn names_address(&self) -> bool {
        self.addresses().next().is_some()
    }

    pub fn names_port(&self) -> bool {
        self.ports().next().is_some()
    }

    /// Whether `destination` passes all of the rule's tests of the destination, regardless of the rule's IP version.
    ///
    /// Each test lists alternatives, called regions: ranges of addresses, ports and protocols. One of them must match.
    pub fn matches(&self, destination: &TransportAddr) -> bool {
        let mut tests = self.destinations.iter();
        tests.all(|regions| regions.iter().any(|region| region.contains(destination)))
    }

    pub fn has_verdict(&self) -> bool {
        matches!(self.action, Action::Accept | Action::Deny | Action::Branch)
    }

    pub fn bans_clients(&self) -> bool {
        self.action == Action::Deny && self.sources != Sources::All
    }
}

impl Rule {
    pub fn has_family_of(&self, address: IpAddr) -> bool {
        self.is_ipv4.is_none_or(|is_ipv4| is_ipv4 == address.is_ipv4())
    }

    /// Whether the destination is among those that the rule names, even if only to exclude them.
    pub fn matches(&self, destination: &TransportAddr) -> bool {
        self.has_family_of(destination.0) && self.selector.matches(destination)
    }

    /// Whether this rule tests a packet's destination as it was before netfilter's NAT, when it was still the VIP. That
    /// is so if the rule runs before NAT, or reads conntrack's original destination.
    pub fn sees_vip(&self) -> bool {
        self.position.stage == Stage::BeforeNat || self.selector.reads_original
    }

    /// Whether this firewall rule is in a forward chain, and may let some clients of a Service pass and stop others
    /// when kube-proxy forwards their packets.
    pub(crate) fn filters_forwarded_clients(&self) -> bool {
        let selector = &self.selector;
        let tests_source = selector.sources != Sources::All;
        let selects_clients = match selector.action {
            Action::Deny => tests_source || selector.names_port(),
            // A jump that depends on the source may lead to a drop.
            Action::Branch => tests_source,
            // With a port, this is an allow list of clients. Without one, it admits a network such as the Pods'.
            Action::Accept => tests_source && selector.names_port(),
            _ => false,
        };

        let is_in_forward_chain = self.position.stage == Stage::Forward;
        // An earlier rule (a "shortcut") may accept all translated connections, which then never get here.
        let is_skipped = self.position.shortcut.is_some();
        selects_clients && is_in_forward_chain && !is_skipped
    }

    /// Whether this rule limits forwarding to the packets that have kube-proxy's mark. It does if it drops everything,
    /// and comes after kube-proxy's rule that accepts marked packets.
    pub fn closes_forwarding(&self) -> bool {
        // A shortcut is an earlier rule that lets some packets skip this one.
        let follows_proxy_rule = self.position.shortcut == Some(Shortcut::ProxyMark);
        let chain_gets_all_packets = !self.position.is_conditional;
        let denies_all = self.selector.action == Action::Deny && !self.selector.is_conditional;
        follows_proxy_rule && chain_gets_all_packets && denies_all
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct DropsInput(bool);

impl View {
    /// Whether an input chain of the host's firewall may drop packets to any of the host's ports. The agent records
    /// this outside Kubernetes too.
    pub fn drops_input(&self) -> bool {
        self.config.features.data.get::<DropsInput>() == Some(&DropsInput(true))
    }

    /// Records whether an input chain of the host's firewall may drop packets. An unchanged value is not stored again,
    /// because that would copy the configuration.
    pub fn set_drops_input(&mut self, drops_input: bool) {
        if drops_input != self.drops_input() {
            self.store_by_type(DropsInput(drops_input));
        }
    }

    /// The global setting for whether the eBPF programs or netfilter translate packets.
    pub fn datapath(&self) -> Datapath {
        self.config.features.data.get::<Datapath>().copied().unwrap_or_default()
    }

    pub fn set_datapath(&mut self, datapath: Datapath) {
        if datapath != self.datapath() {
            self.store_by_type(datapath);
        }
    }

    pub fn firewall(&self) -> Option<&Arc<Firewall>> {
        self.config.features.data.get::<Arc<Firewall>>()
    }

    /// Records the host's firewall rules.
    ///
    /// They are stored in the shared configuration, which must be copied for that. So a firewall that has neither rules
    /// nor an error is skipped, unless it must clear an earlier one.
    pub fn set_firewall(&mut self, firewall: &Arc<Firewall>) {
        let matters = !firewall.rules.is_empty() || firewall.error.is_some();
        if matters {
            self.store_by_type(Arc::clone(firewall));
        } else if self.firewall().is_some() {
            self.store_by_type(Arc::<Firewall>::default());
        }
    }
}

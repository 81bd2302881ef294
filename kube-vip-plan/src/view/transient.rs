//! What the agent remembers while it waits for evidence: of a peer's death, or of an address's owner.
//!
//! These observations travel in the [`FeatureData`](crate::config::FeatureData) of the view's configuration, because a
//! new field of [`View`] would break struct literals.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use super::{DeadLinks, Hop, Probe, Probes, View};
use crate::config::{FeatureValue, TransportAddr};

/// The peers that have stopped answering, by id.
pub type SilentHosts = BTreeMap<String, SilentHost>;

/// For each peer without an agent, the Service ports whose changes its data plane has missed.
pub type OutdatedPorts = BTreeMap<String, BTreeSet<TransportAddr>>;

/// For each UDP port, the peers without an agent that have none of the Pods left which their data plane knows.
pub type LostSessions = BTreeMap<TransportAddr, BTreeSet<String>>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SilentHost {
    pub silence: Silence,
    /// The clients of its API server are reset, even while its Pods keep their connections.
    pub has_lost_api_server: bool,
    /// Its kernel answers again, but its data plane has not yet.
    pub may_have_rebooted: bool,
    /// The next hops to its addresses before it fell silent.
    pub hops: BTreeMap<IpAddr, Hop>,
    /// Its probe results at that time, which chose between link and tunnel.
    pub probes: Probes,
}

/// What follows from a peer's silence so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Silence {
    /// It keeps its connections, and gets new ones if no other backend can.
    Brief,
    /// It keeps its connections.
    Prolonged,
    /// Its connections are reset.
    Dead,
    /// Its kernel answers again, but its data plane is gone, and with it the connections.
    Rebooted,
}

/// The addresses of the Services that named this node in `kube-vip.io/vipHost` when the agent started.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LastOwned(pub Arc<BTreeSet<IpAddr>>);

#[derive(Debug, Default, PartialEq, Eq)]
struct InheritedAddresses(BTreeSet<IpAddr>);

#[derive(Debug, Default, PartialEq, Eq)]
struct DepartedVips(BTreeSet<IpAddr>);

/// What this host knows of a peer that has, or recently had, Pods which this host has missed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lead {
    /// This host was cut off and has not caught up, so it may lack the peer's reports of UDP sessions.
    Unreported,
    /// The peer's reports lead to its UDP sessions. Only TCP connections must be looked for.
    Reported,
    /// The peer's agent stopped while this host was cut off, so it cannot say what it has applied.
    Unknown,
}

#[derive(Debug, Default, PartialEq, Eq)]
struct PeersAhead(BTreeMap<String, Lead>);

impl SilentHost {
    /// Starts the record of a host that has just stopped answering. It saves the next hops and probe results that
    /// `view` still has for the host's `addresses`.
    pub fn new<'a>(view: &View, addresses: impl IntoIterator<Item = &'a IpAddr>) -> Self {
        let mut host = Self {
            silence: Silence::Brief,
            has_lost_api_server: false,
            may_have_rebooted: false,
            hops: BTreeMap::new(),
            probes: BTreeMap::new(),
        };
        for address in addresses {
            if let Some(hop) = view.hops.get(address) {
                host.hops.insert(*address, hop.clone());
            }
            if let Some(probe) = view.probes.get(address) {
                host.probes.insert(*address, *probe);
            }
        }
        host
    }

    pub fn keeps_connections(&self) -> bool {
        matches!(self.silence, Silence::Brief | Silence::Prolonged)
    }

    /// Whether this peer's eBPF programs were answering probes before it fell silent. `self.probes` has the results
    /// from that time.
    pub fn had_data_plane(&self) -> bool {
        self.probes.values().any(|probe| matches!(probe, Probe::Answered(_)))
    }
}

impl View {
    pub fn silent_hosts(&self) -> &SilentHosts {
        static NONE: SilentHosts = SilentHosts::new();
        self.config.features.data.get::<SilentHosts>().unwrap_or(&NONE)
    }

    /// Records the peers that have stopped answering probes.
    pub fn set_silent_hosts(&mut self, hosts: SilentHosts) {
        if hosts != *self.silent_hosts() {
            self.store_by_type(hosts);
        }
    }

    /// The links on which this host or a peer has stopped receiving.
    pub fn dead_links(&self) -> &DeadLinks {
        static NONE: DeadLinks = DeadLinks { own: BTreeSet::new(), peers: BTreeMap::new() };
        self.config.features.data.get::<DeadLinks>().unwrap_or(&NONE)
    }

    /// Records the links on which this host or a peer has stopped receiving.
    pub fn set_dead_links(&mut self, links: DeadLinks) {
        if links != *self.dead_links() {
            self.store_by_type(links);
        }
    }

    pub fn outdated_ports(&self) -> &OutdatedPorts {
        static NONE: OutdatedPorts = OutdatedPorts::new();
        self.config.features.data.get::<OutdatedPorts>().unwrap_or(&NONE)
    }

    /// Records, for each peer whose agent is down, the Service ports whose changes its data plane has missed.
    pub fn set_outdated_ports(&mut self, ports: OutdatedPorts) {
        if ports != *self.outdated_ports() {
            self.store_by_type(ports);
        }
    }

    /// For each UDP port, the peers that have lost its sessions: their agent is down, and all Pods that they still
    /// forward to are gone.
    pub fn lost_sessions(&self) -> &LostSessions {
        static NONE: LostSessions = LostSessions::new();
        self.config.features.data.get::<LostSessions>().unwrap_or(&NONE)
    }

    /// Records, for each UDP port, the peers that have lost its sessions. Such a peer's agent is down, and all Pods
    /// that its data plane still forwards to are gone.
    pub fn set_lost_sessions(&mut self, sessions: LostSessions) {
        if sessions != *self.lost_sessions() {
            self.store_by_type(sessions);
        }
    }

    /// The peers that know of Pods which this host has missed.
    pub fn peers_ahead(&self) -> &BTreeMap<String, Lead> {
        static NONE: PeersAhead = PeersAhead(BTreeMap::new());
        let PeersAhead(peers) = self.config.features.data.get::<PeersAhead>().unwrap_or(&NONE);
        peers
    }

    /// Records the peers that have applied endpoint changes which this host has missed, as during a partition. Each has
    /// a [`Lead`], which says how much this host knows of that peer's connections.
    pub fn set_peers_ahead(&mut self, peers: BTreeMap<String, Lead>) {
        if peers != *self.peers_ahead() {
            self.store_by_type(PeersAhead(peers));
        }
    }

    /// The VIPs that this host has owned last, and whose owner the election has yet to name.
    pub fn inherited_addresses(&self) -> &BTreeSet<IpAddr> {
        static NONE: InheritedAddresses = InheritedAddresses(BTreeSet::new());
        let InheritedAddresses(addresses) =
            self.config.features.data.get::<InheritedAddresses>().unwrap_or(&NONE);
        addresses
    }

    /// Records the VIPs that this host has owned last, and whose next owner the election has yet to name.
    pub fn set_inherited_addresses(&mut self, addresses: BTreeSet<IpAddr>) {
        if addresses != *self.inherited_addresses() {
            self.store_by_type(InheritedAddresses(addresses));
        }
    }

    /// The addresses that have left the configuration, but that another agent still answers for.
    pub fn departed_vips(&self) -> &BTreeSet<IpAddr> {
        static NONE: DepartedVips = DepartedVips(BTreeSet::new());
        let DepartedVips(addresses) =
            self.config.features.data.get::<DepartedVips>().unwrap_or(&NONE);
        addresses
    }

    /// Records the addresses that have left the configuration, but that another agent still answers for.
    pub fn set_departed_vips(&mut self, addresses: BTreeSet<IpAddr>) {
        if addresses != *self.departed_vips() {
            self.store_by_type(DepartedVips(addresses));
        }
    }

    /// Stores something that the agent has observed, and replaces any earlier value of the same type.
    ///
    /// Observations are kept in the configuration's map of feature data, because a new field of [`View`] would break
    /// users' struct literals. Storing one copies the configuration if that is shared, so callers skip unchanged
    /// values.
    pub(super) fn store_by_type(&mut self, value: impl FeatureValue + Default + Eq) {
        let config = Arc::make_mut(&mut self.config);
        Arc::make_mut(&mut config.features).data.set(value);
    }
}

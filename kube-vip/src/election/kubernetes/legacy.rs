//! Detects owners that do not use the address registry, such as Go kube-vip, by their Leases and by ARP or ND.
//! Admission does not probe an address that is in a status, so this also protects other load balancers and devices.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use kube_vip_kubernetes::lease::LeaseName;
use kube_vip_kubernetes::ownership::Legacy;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tracing::warn;

use super::RegistrySettings;
use super::group::AgentGroup;
use crate::config::Config;
use crate::settings::Takeover;
use crate::sources::duplicates::{self, IPVS_DEVICE, Incumbents, Segment};
use crate::sources::kubernetes::balancers::TakenLeases;
use crate::sources::links::Links;
use crate::view::Mac;

pub(super) struct LegacyOwners {
    settings: RegistrySettings,
    config: watch::Receiver<Config>,
    links: watch::Receiver<Links>,
    group: Option<AgentGroup>,
    probe_history: Incumbents,
    /// The running probe for hosts that have returned.
    background_probe: JoinSet<BTreeMap<IpAddr, Mac>>,
}

impl LegacyOwners {
    pub(super) fn new(
        settings: RegistrySettings,
        config: watch::Receiver<Config>,
        links: watch::Receiver<Links>,
        group: Option<AgentGroup>,
    ) -> Self {
        Self {
            settings,
            config,
            links,
            group,
            probe_history: Incumbents::default(),
            background_probe: JoinSet::new(),
        }
    }

    /// Whether an agent that ignores the address registry, such as Go kube-vip, may own any Service's address just by
    /// holding the shared Services Lease.
    ///
    /// This is false where another load balancer may hold that Lease indefinitely, for Services that this agent does
    /// not serve.
    fn shared_lease_covers_all(&self) -> bool {
        let RegistrySettings { rules, services, .. } = &self.settings;
        let serves_classless_services = rules.class.serves(None);
        let serves_all_by_default = rules.namespace.is_none() && serves_classless_services;
        // Without a Lease per Service, this agent competes for the shared Lease itself.
        let has_lease_per_service = rules.elect_each;
        if !has_lease_per_service || !serves_all_by_default {
            return false;
        }

        let is_taken_by_other_balancer = TakenLeases::of(&self.config.borrow()).services;
        if is_taken_by_other_balancer {
            return false;
        }

        // No Service may have a class that belongs to another load balancer.
        match &*services.borrow() {
            Some(all) => all.values().all(|service| rules.class.serves(service.class.as_deref())),
            None => true,
        }
    }

    /// The network segment on which to probe for each address. Addresses that cannot be probed are left out, and so are
    /// all if conflict detection is off or this host has kube-proxy's IPVS device.
    fn network_segments(&self, addresses: &BTreeSet<IpAddr>) -> BTreeMap<IpAddr, Segment> {
        let config = self.config.borrow();
        let links = self.links.borrow();
        if !config.conflict_detection || links.contains_key(IPVS_DEVICE) {
            return BTreeMap::new();
        }

        let mut segments = BTreeMap::new();
        for &address in addresses {
            if let Some(segment) = segment_of(address, &config, &links) {
                segments.insert(address, segment);
            }
        }
        segments
    }

    /// Pairs each VIP in `segments` with the address, on that segment, of its last known owner: the node that its
    /// Service's `vipHost` annotation names.
    fn last_owners(&self, segments: &BTreeMap<IpAddr, Segment>) -> Vec<(IpAddr, IpAddr)> {
        let config = self.config.borrow();
        let objects = self.settings.services.borrow();
        let Some(objects) = objects.as_ref() else { return Vec::new() };

        let mut owners = Vec::new();
        for service in config.services.values() {
            for vip in &service.vips {
                let Some(segment) = segments.get(vip) else { continue };
                let Some(object) = objects.get(&service.name) else { continue };
                let Some(node) = object.annotations.get("vipHost") else { continue };
                if let Some(address) = node_address(&config, node, segment) {
                    owners.push((*vip, address));
                }
            }
        }
        owners
    }

    /// Removes from `in_use` each VIP that a kube-vip node has handed over, so that this host need not wait for it.
    ///
    /// `in_use` maps each VIP to the MAC address that last answered for it, and includes the `silent` VIPs, which no
    /// longer answer. One of these counts as handed over if that MAC address belongs to its last owner, the node in the
    /// Service's `vipHost` annotation.
    async fn release_handed_over(
        &mut self,
        silent: &BTreeMap<IpAddr, Segment>,
        in_use: &mut BTreeMap<IpAddr, Mac>,
    ) {
        let owners = self.last_owners(silent);

        // Probe the last owners' own addresses, to learn their MAC addresses.
        let node_segments =
            owners.iter().map(|(vip, node_address)| (*node_address, silent[vip])).collect();
        let node_macs = probe_for_other_hosts(node_segments, self.links.clone()).await;

        for (vip, node_address) in owners {
            let was_answered_by_node = node_macs.get(&node_address) == in_use.get(&vip);
            if was_answered_by_node {
                in_use.remove(&vip);
                self.probe_history.release(&vip);
            }
        }
    }
}

/// The network segment on which the VIP `address` is announced; `None` if it is routed or has no interface here.
fn segment_of(address: IpAddr, config: &Config, links: &Links) -> Option<Segment> {
    let vip = config.vips.get(&address)?;
    if vip.is_routed() {
        return None;
    }

    let interface = config.interface_for(vip)?;
    Segment::of(address, links.get(interface)?)
}

/// A node's address on a segment.
fn node_address(config: &Config, node: &str, segment: &Segment) -> Option<IpAddr> {
    let peers = config.remote_peers.iter().filter(|peer| peer.id == node);
    let primary = peers.flat_map(|peer| &peer.addresses);
    let further = config.link_addresses.get(node).into_iter().flatten();
    primary.chain(further).copied().find(|address| segment.network.contains(address))
}

impl Legacy for LegacyOwners {
    /// Pairs each address with the other Leases under which an agent that ignores the address registry, such as Go
    /// kube-vip, may own it.
    fn leases(&self, addresses: &BTreeSet<IpAddr>) -> Vec<(IpAddr, LeaseName)> {
        let shared_covers_all = self.shared_lease_covers_all();
        let config = self.config.borrow();

        let mut leases = Vec::new();
        for service in config.services.values() {
            for address in service.vips.iter().filter(|vip| addresses.contains(vip)) {
                let service_lease = LeaseName::of_service(&service.name);
                if config.vips.lease(address) != Some(&service_lease) {
                    leases.push((*address, service_lease));
                }
                if shared_covers_all {
                    leases.push((*address, self.settings.shared_lease.clone()));
                }
            }
        }
        leases
    }

    /// In a requested takeover, Go's Services get here only after its agents have gone.
    fn may_have_standbys(&self) -> bool {
        self.settings.takeover != Takeover::Requested
    }

    fn is_kept(&self, lease: &LeaseName, duration: Duration) -> bool {
        self.group.as_ref().is_some_and(|group| group.is_kept_elsewhere(lease, duration))
    }

    /// Probes the link, and returns the addresses that another host still uses, with its MAC address.
    async fn probe(&mut self, addresses: &BTreeSet<IpAddr>) -> BTreeMap<IpAddr, String> {
        let segments = self.network_segments(addresses);
        let answers = probe_for_other_hosts(segments.clone(), self.links.clone()).await;

        let now = Instant::now();
        let mut in_use = BTreeMap::new();
        let mut silent = BTreeMap::new();
        for (address, segment) in segments {
            let answer = answers.get(&address).copied();
            // A host that has answered earlier still counts as the user of the address for a while.
            if let Some(mac) = self.probe_history.record_probe(address, answer, now) {
                in_use.insert(address, mac);
                if answer.is_none() {
                    silent.insert(address, segment);
                }
            }
        }

        // Make an exception if the silent host is the kube-vip node that last owned the address: it has handed over.
        if !silent.is_empty() {
            self.release_handed_over(&silent, &mut in_use).await;
        }
        in_use.into_iter().map(|(address, mac)| (address, mac.to_string())).collect()
    }

    /// Finds the addresses whose earlier owner has returned: the registry has granted them to this node, but that host
    /// answers for them again. Each comes with the host's MAC address.
    ///
    /// The results are those of the last background probe. This call also starts the next probe if it is due.
    fn returned(&mut self, is_granted: impl Fn(&IpAddr) -> bool) -> BTreeMap<IpAddr, String> {
        let mut answers = match self.background_probe.try_join_next() {
            Some(Ok(answers)) => answers,
            Some(Err(_)) | None => BTreeMap::new(),
        };
        answers.retain(|address, _| is_granted(address));

        let is_probe_running = !self.background_probe.is_empty();
        if !is_probe_running {
            let mut due = self.probe_history.take_due(Instant::now());
            due.retain(|address| is_granted(address) && !answers.contains_key(address));
            if !due.is_empty() {
                let segments = self.network_segments(&due);
                self.background_probe.spawn(probe_for_other_hosts(segments, self.links.clone()));
            }
        }

        answers.into_iter().map(|(address, mac)| (address, mac.to_string())).collect()
    }
}

/// Probes for each address on its network segment, and returns those for which another host answers, with that host's
/// MAC address. If the probe fails, that is logged and none are returned.
async fn probe_for_other_hosts(
    segments: BTreeMap<IpAddr, Segment>,
    links: watch::Receiver<Links>,
) -> BTreeMap<IpAddr, Mac> {
    // Answers from the cluster's nodes count too, because they may run Go kube-vip.
    let ignored_nodes = BTreeSet::new();
    let mut answers = match duplicates::find_in_use(segments, ignored_nodes).await {
        Ok(answers) => answers,
        Err(error) => {
            warn!(%error, "failed to probe the link for other owners");
            return BTreeMap::new();
        }
    };

    let links = links.borrow();
    answers.retain(|_, mac| links.values().all(|link| link.mac != *mac));
    answers
}

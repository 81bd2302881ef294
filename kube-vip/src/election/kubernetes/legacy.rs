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
    /// Which other hosts have answered for each address, and when.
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
            // No other host ("incumbent") has answered a probe for an address yet.
            probe_history: Incumbents::default(),
            background_probe: JoinSet::new(),
        }
    }

    /// Whether the holder of the shared Services Lease must be treated as a possible owner of every Service address.
    /// That holder may be Go kube-vip, which does not record its addresses in the address registry.
    ///
    /// This is false where another load balancer may hold that Lease indefinitely, for Services that this agent does
    /// not serve.
    fn shared_lease_covers_all(&self) -> bool {
        let RegistrySettings { rules, services, .. } = &self.settings;
        let serves_classless_services = rules.class.serves(None);
        let serves_all_by_default = rules.namespace.is_none() && serves_classless_services;
        // Without a Lease per Service, the shared Lease is this agent's own election, not that of a rival.
        let has_lease_per_service = rules.elect_each;
        if !has_lease_per_service || !serves_all_by_default {
            return false;
        }

        let is_taken_by_other_balancer: bool = TakenLeases::of(&self.config.borrow()).services;
        if is_taken_by_other_balancer {
            return false;
        }

        // No Service may have a class that belongs to another load balancer.
        match &*services.borrow() {
            Some(all) => all.values().all(|service| rules.class.serves(service.class.as_deref())),
            None => true,
        }
    }

    /// The network segment on which to probe for each address. Addresses that cannot be probed are left out.
    ///
    /// The result is empty if conflict detection is off. It is also empty if kube-proxy runs in IPVS mode, because
    /// every node may then answer for Service addresses.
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

    /// Removes from `in_use` each VIP that its last owner has handed over, so that this host need not wait for it.
    ///
    /// `in_use` maps each VIP to the MAC address that last answered for it. The `silent` VIPs among them no longer
    /// answer; each comes with its interface and subnet. A silent VIP counts as handed over if the last answer came
    /// from the node in its Service's `vipHost` annotation, which kube-vip agents write.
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
    /// Lists the Leases through which Go kube-vip, in another election mode, could own each of the `addresses`. These
    /// are the Service's own Lease, unless this agent uses that one too, and possibly the shared Services Lease.
    fn leases(&self, addresses: &BTreeSet<IpAddr>) -> Vec<(IpAddr, LeaseName)> {
        let shared_lease_may_own_any = self.shared_lease_covers_all();
        let config = self.config.borrow();

        let mut leases = Vec::new();
        for service in config.services.values() {
            for address in service.vips.iter().filter(|vip| addresses.contains(vip)) {
                let service_lease = LeaseName::of_service(&service.name);
                if config.vips.lease(address) != Some(&service_lease) {
                    leases.push((*address, service_lease));
                }
                if shared_lease_may_own_any {
                    leases.push((*address, self.settings.shared_lease.clone()));
                }
            }
        }
        leases
    }

    /// Whether a Lease that one Go kube-vip agent has released may be about to pass to another. That cannot happen if
    /// the user has requested a takeover, because this agent then serves Go's Services only after all Go agents have
    /// gone.
    fn may_have_standbys(&self) -> bool {
        self.settings.takeover != Takeover::Requested
    }

    /// Whether another agent may still answer under `lease` without renewing it. `duration` is the Lease's duration.
    fn is_kept(&self, lease: &LeaseName, duration: Duration) -> bool {
        self.group.as_ref().is_some_and(|group| group.is_kept_elsewhere(lease, duration))
    }

    /// Probes the link, and returns the addresses that another host still uses, with its MAC address.
    async fn probe(&mut self, addresses: &BTreeSet<IpAddr>) -> BTreeMap<IpAddr, String> {
        let segments = self.network_segments(addresses);
        let answers = probe_for_other_hosts(segments.clone(), self.links.clone()).await;

        let now = Instant::now();
        let mut in_use = BTreeMap::new();
        let mut no_longer_answering = BTreeMap::new();
        for (address, segment) in segments {
            let answer = answers.get(&address).copied();
            // A host that has answered earlier still counts as the user of the address for a while.
            if let Some(mac) = self.probe_history.record_probe(address, answer, now) {
                in_use.insert(address, mac);
                if answer.is_none() {
                    no_longer_answering.insert(address, segment);
                }
            }
        }

        // A host that has stopped answering need not be waited for if it is the cluster node that last owned the
        // address: it has handed over.
        if !no_longer_answering.is_empty() {
            self.release_handed_over(&no_longer_answering, &mut in_use).await;
        }
        in_use.into_iter().map(|(address, mac)| (address, mac.to_string())).collect()
    }

    /// Finds the addresses that this node has taken over from a silent host, and for which another host answers again.
    /// Each comes with that host's MAC address. `is_granted` says whether this node owns an address.
    ///
    /// The results are those of the last background probe. This call also starts the next probe, for the addresses that
    /// are due for one.
    fn returned(&mut self, is_granted: impl Fn(&IpAddr) -> bool) -> BTreeMap<IpAddr, String> {
        let mut answers = match self.background_probe.try_join_next() {
            Some(Ok(answers)) => answers,
            Some(Err(_)) | None => BTreeMap::new(),
        };
        answers.retain(|address, _| is_granted(address));

        let is_probe_running = !self.background_probe.is_empty();
        if !is_probe_running {
            let mut due_addresses = self.probe_history.take_due(Instant::now());
            due_addresses.retain(|address| is_granted(address) && !answers.contains_key(address));
            if !due_addresses.is_empty() {
                let segments = self.network_segments(&due_addresses);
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

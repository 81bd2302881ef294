//! Detects owners that do not use the address registry, such as Go kube-vip, by their Leases and by ARP or ND.
//! Admission does not probe an address that is in a status, so this also protects other load balancers and devices.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use kube_vip_base::CowMap;
use kube_vip_kubernetes::lease::LeaseName;
use kube_vip_kubernetes::ownership::Legacy;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tracing::warn;

use super::RegistrySettings;
use super::group::AgentGroup;
use crate::config::Config;
use crate::sources::duplicates::{self, Incumbents, Segment};
use crate::sources::links::Links;
use crate::view::Mac;

/// In IPVS mode, kube-proxy puts Service addresses on this device, and without `strictARP` every node answers for them.
const IPVS_DEVICE: &str = "kube-ipvs0";

pub(super) struct LegacyOwners {
    settings: RegistrySettings,
    config: watch::Receiver<Config>,
    links: watch::Receiver<Links>,
    group: Option<AgentGroup>,
    incumbents: Incumbents,
    /// The running probe for hosts that have returned.
    check: JoinSet<BTreeMap<IpAddr, Mac>>,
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
            incumbents: Incumbents::default(),
            check: JoinSet::new(),
        }
    }

    /// False where the shared Lease may be in use for other Services indefinitely.
    fn shared_lease_covers_all(&self) -> bool {
        let RegistrySettings { rules, services, .. } = &self.settings;
        let services = services.borrow();
        let mut classes = services.iter().flat_map(CowMap::values).map(|it| it.class.as_deref());
        rules.elect_each
            && rules.namespace.is_none()
            && rules.class.serves(None)
            && classes.all(|it| rules.class.serves(it))
    }

    fn segments(&self, addresses: &BTreeSet<IpAddr>) -> BTreeMap<IpAddr, Segment> {
        let (config, links) = (self.config.borrow(), self.links.borrow());
        if !config.conflict_detection || links.contains_key(IPVS_DEVICE) {
            return BTreeMap::new();
        }
        let segment = |address: &IpAddr| {
            let vip = config.vips.get(address).filter(|vip| !vip.is_routed())?;
            Some((*address, Segment::of(*address, links.get(config.interface_for(vip)?)?)?))
        };
        addresses.iter().filter_map(segment).collect()
    }

    /// Each of these addresses, with the address on its segment of the node that `vipHost` names.
    fn last_owners(&self, segments: &BTreeMap<IpAddr, Segment>) -> Vec<(IpAddr, IpAddr)> {
        let (config, objects) = (self.config.borrow(), self.settings.services.borrow());
        let mut owners = Vec::new();
        for service in config.services.values() {
            for (vip, segment) in service.vips.iter().filter_map(|it| segments.get_key_value(it)) {
                let object = objects.as_ref().and_then(|all| all.get(&service.name));
                let Some(node) = object.and_then(|it| it.annotations.get("vipHost")) else {
                    continue;
                };
                let peer = config.remote_peers.iter().filter(|peer| peer.id == node);
                let further = config.link_addresses.get(node).into_iter().flatten();
                let mut addresses = peer.flat_map(|peer| &peer.addresses).chain(further);
                owners.extend(
                    addresses.find(|it| segment.network.contains(*it)).map(|it| (*vip, *it)),
                );
            }
        }
        owners
    }
}

impl Legacy for LegacyOwners {
    fn leases(&self, addresses: &BTreeSet<IpAddr>) -> Vec<(IpAddr, LeaseName)> {
        let shared = self.shared_lease_covers_all().then_some(&self.settings.shared_lease);
        let (config, mut leases) = (self.config.borrow(), Vec::new());
        for service in config.services.values() {
            for address in service.vips.iter().filter(|it| addresses.contains(it)) {
                let own = Some(LeaseName::of_service(&service.name))
                    .filter(|own| config.vips.lease(address) != Some(own));
                leases
                    .extend(own.into_iter().chain(shared.cloned()).map(|lease| (*address, lease)));
            }
        }
        leases
    }

    fn is_kept(&self, lease: &LeaseName, duration: Duration) -> bool {
        self.group.as_ref().is_some_and(|group| group.is_kept_elsewhere(lease, duration))
    }

    async fn probe(&mut self, addresses: &BTreeSet<IpAddr>) -> BTreeMap<IpAddr, String> {
        let mut segments = self.segments(addresses);
        let answers = foreign_answers(segments.clone(), self.links.clone()).await;
        let (mut in_use, now) = (BTreeMap::new(), Instant::now());
        for address in segments.keys() {
            let incumbent =
                self.incumbents.record_probe(*address, answers.get(address).copied(), now);
            in_use.extend(incumbent.map(|mac| (*address, mac)));
        }
        // A kube-vip agent that falls silent has handed over, so waiting for it would only prolong the outage.
        segments
            .retain(|address, _| in_use.contains_key(address) && !answers.contains_key(address));
        if !segments.is_empty() {
            let owners = self.last_owners(&segments);
            let nodes = owners.iter().map(|(vip, node)| (*node, segments[vip])).collect();
            let macs = foreign_answers(nodes, self.links.clone()).await;
            for (vip, node) in owners {
                if macs.get(&node) == in_use.get(&vip) {
                    in_use.remove(&vip);
                    self.incumbents.release(&vip);
                }
            }
        }
        in_use.into_iter().map(|(address, mac)| (address, mac.to_string())).collect()
    }

    fn returned(&mut self, is_granted: impl Fn(&IpAddr) -> bool) -> BTreeMap<IpAddr, String> {
        let mut answers = self.check.try_join_next().and_then(Result::ok).unwrap_or_default();
        answers.retain(|address, _| is_granted(address));
        if self.check.is_empty() {
            let mut due = self.incumbents.take_due(Instant::now());
            due.retain(|address| is_granted(address) && !answers.contains_key(address));
            if !due.is_empty() {
                let segments = self.segments(&due);
                self.check.spawn(foreign_answers(segments, self.links.clone()));
            }
        }
        answers.into_iter().map(|(address, mac)| (address, mac.to_string())).collect()
    }
}

/// The MAC addresses of other hosts that answer for these addresses.
async fn foreign_answers(
    segments: BTreeMap<IpAddr, Segment>,
    links: watch::Receiver<Links>,
) -> BTreeMap<IpAddr, Mac> {
    let mut answers =
        duplicates::find_in_use(segments, BTreeSet::new()).await.unwrap_or_else(|error| {
            warn!(%error, "failed to probe the link for other owners");
            BTreeMap::new()
        });
    let links = links.borrow();
    answers.retain(|_, mac| links.values().all(|link| link.mac != *mac));
    answers
}

//! Detects owners that do not use the address registry, such as Go kube-vip, by their Leases and by ARP or ND.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use kube_vip_base::CowMap;
use kube_vip_kubernetes::lease::LeaseName;
use kube_vip_kubernetes::ownership::Legacy;
use tokio::sync::watch;
use tracing::warn;

use super::RegistrySettings;
use crate::config::Config;
use crate::source::duplicates::{self, Segment};
use crate::source::links::Links;

/// In IPVS mode, kube-proxy puts Service addresses on this device, and without `strictARP` every node answers for them.
const IPVS_DEVICE: &str = "kube-ipvs0";

pub(super) struct LegacyOwners {
    pub(super) settings: RegistrySettings,
    pub(super) config: watch::Receiver<Config>,
    pub(super) links: watch::Receiver<Links>,
}

impl LegacyOwners {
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

    async fn probe(&mut self, addresses: &BTreeSet<IpAddr>) -> BTreeMap<IpAddr, String> {
        let answers = duplicates::ask(self.segments(addresses), BTreeSet::new())
            .await
            .unwrap_or_else(|error| {
                warn!(%error, "failed to probe the link for other owners");
                BTreeMap::new()
            });
        let links = self.links.borrow();
        let foreign =
            answers.into_iter().filter(|(_, mac)| links.values().all(|link| link.mac != *mac));
        foreign.map(|(address, mac)| (address, mac.to_string())).collect()
    }
}

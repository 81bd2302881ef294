//! Decides from the state of this host's interfaces for which Leases it campaigns.

use std::collections::BTreeMap;
use std::time::Duration;

use kube_vip_kubernetes::lease::LeaseName;
use tokio::time::Instant;

use super::Candidates;
use crate::config::{Config, Owner, Vip};
use crate::election::Eligibility;
use crate::election::kubernetes::group::AgentGroup;
use crate::sources::preflight::primary_name;
use crate::view::VipRole;

/// The interfaces of one Lease's addresses.
#[derive(Default)]
struct LeaseLinks<'a> {
    /// Whether each has a carrier.
    interfaces: BTreeMap<&'a str, bool>,
    /// Whether any has one; `None` if this host cannot serve the Lease at all.
    has_carrier: Option<bool>,
}

impl LeaseLinks<'_> {
    fn without_addresses(has_carrier: bool) -> Self {
        Self { interfaces: BTreeMap::new(), has_carrier: Some(has_carrier) }
    }

    /// Whether the Lease has several interfaces, and one of them is down.
    fn has_lost_link(&self) -> bool {
        self.interfaces.len() > 1 && self.interfaces.values().any(|is_up| !is_up)
    }

    /// The longest time for which one of the interfaces was dead before that was noticed.
    fn detection_time(
        &self,
        group: Option<&AgentGroup>,
        eligibility: &Eligibility<'_>,
    ) -> Duration {
        let Some(group) = group else { return Duration::ZERO };

        let mut longest = Duration::ZERO;
        for &name in self.interfaces.keys() {
            if let Some(link) = eligibility.links.get(name) {
                longest = longest.max(group.dead_port_detection_time(link.index));
            }
        }
        longest
    }
}

impl Candidates {
    /// Decides for each Lease whether this host may own it, from the carrier state of the interfaces that its VIPs use.
    pub(super) fn follow_carriers(&mut self, config: &Config, eligibility: &Eligibility<'_>) {
        let mut by_lease = self.links_by_lease(config, eligibility);
        let has_uplink = eligibility.has_carrier(&config.interface);
        let now = Instant::now();
        let has_live_peer = self.group().is_some_and(AgentGroup::is_any_peer_alive);
        let group = self.group().cloned();

        for (lease, candidate) in &mut self.candidates {
            let links = by_lease
                .remove(&lease.as_ref())
                .unwrap_or(LeaseLinks::without_addresses(has_uplink));
            let owns = candidate.owns();

            // If a move would end connections, a lost carrier is tolerated for the rest of the failover delay.
            let detection_time = links.detection_time(group.as_ref(), eligibility);
            let delay = if self.assignment.has_cost(lease) {
                self.failover_delay.saturating_sub(detection_time)
            } else {
                Duration::ZERO
            };
            // An owner holds on for that long. A standby whose carrier returns waits as long for the owner's.
            if owns {
                candidate.carrier.min_timeout = delay;
                candidate.carrier.return_delay = Duration::ZERO;
            } else {
                candidate.carrier.min_timeout = Duration::ZERO;
                candidate.carrier.return_delay = delay;
            }

            if let Some(group) = &group {
                // A handover gains nothing if all other hosts have lost a link too.
                let is_lost_everywhere =
                    group.share_lost_link(lease.as_ref(), links.has_lost_link());
                if owns && is_lost_everywhere {
                    candidate.carrier.postpone_handover(now);
                }
            }

            let has_other_owner = matches!(candidate.role(), VipRole::Follower { owner: Some(_) });
            let carrier = &mut candidate.carrier;
            let may_own = match links.has_carrier {
                Some(is_up) => carrier.update_eligibility(is_up, has_other_owner, now),
                None => false,
            };
            let has_successor = owns && has_live_peer;
            let hands_over = carrier.update_handover(&links.interfaces, has_successor, now);

            // A stopping agent is not eligible, but keeps the Leases that it leaves to its successor.
            let is_candidate = self.is_eligible || candidate.restart_time.is_some();
            candidate.set_eligible(is_candidate && may_own && !hands_over);
        }
    }

    /// The state of each Lease's interfaces. The main Lease has the key `None`.
    fn links_by_lease<'a>(
        &self,
        config: &'a Config,
        eligibility: &Eligibility<'_>,
    ) -> BTreeMap<Option<&'a LeaseName>, LeaseLinks<'a>> {
        let mut by_lease = BTreeMap::<_, LeaseLinks<'_>>::new();
        for vip in elected(config) {
            let links = by_lease.entry(vip.lease()).or_default();
            if let Some(name) = config.interface_for(vip) {
                let is_up = eligibility.has_carrier(name);
                links.interfaces.insert(name, is_up);
                links.has_carrier = Some(is_up || links.has_carrier == Some(true));
            }
        }

        // One VIP that this host cannot serve rules out its whole Lease.
        for vip in eligibility.unservable.iter().filter_map(|address| config.vips.get(address)) {
            by_lease.entry(vip.lease()).or_default().has_carrier = None;
        }

        // A Service that waits for DHCP needs a node with its interface. It must not block a shared Lease.
        for client in config.network.dhcp.values() {
            if let Some(lease) = &client.lease
                && let Some(name) = &client.interface
                && self.assignment.own.contains_key(lease)
            {
                let name = primary_name(name, eligibility.links).unwrap_or(name);
                let links = LeaseLinks::without_addresses(eligibility.has_carrier(name));
                by_lease.entry(Some(lease)).or_insert(links);
            }
        }
        by_lease
    }
}

/// Whether this host has an interface for one of the Lease's VIPs, or the Lease has no VIPs yet.
pub(super) fn has_local_interface(config: &Config, lease: Option<&LeaseName>) -> bool {
    let mut vips = elected(config).filter(|vip| vip.lease() == lease).peekable();
    vips.peek().is_none() || vips.any(|vip| config.interface_for(vip).is_some())
}

/// The records of VIPs that have one owner at a time.
fn elected(config: &Config) -> impl Iterator<Item = &Vip> {
    config.vips.records().filter(|vip| vip.owner != Owner::Everyone)
}

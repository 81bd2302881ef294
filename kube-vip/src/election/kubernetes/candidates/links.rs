//! Decides from the state of this host's interfaces for which Leases it campaigns.

use std::collections::BTreeMap;
use std::time::Duration;

use kube_vip_kubernetes::lease::LeaseName;
use tokio::time::Instant;

use super::Candidates;
use crate::config::{Config, Owner, Vip};
use crate::election::Eligibility;
use crate::election::kubernetes::candidate::Candidate;
use crate::election::kubernetes::group::AgentGroup;
use crate::sources::preflight::primary_name;
use crate::view::VipRole;

/// The interfaces of one Lease's addresses.
#[derive(Default)]
struct LeaseLinks<'a> {
    /// Whether each has a carrier.
    interfaces: BTreeMap<&'a str, bool>,
    /// Whether any has a carrier; `None` if this host cannot serve the Lease at all.
    carrier_if_servable: Option<bool>,
}

impl LeaseLinks<'_> {
    fn without_addresses(has_carrier: bool) -> Self {
        Self { interfaces: BTreeMap::new(), carrier_if_servable: Some(has_carrier) }
    }

    /// Whether the Lease has several interfaces, and one of them is down.
    fn has_lost_link(&self) -> bool {
        self.interfaces.len() > 1 && self.interfaces.values().any(|is_up| !is_up)
    }

    /// How long it took the agents to notice that one of these interfaces is dead although it has a carrier. Returns
    /// the longest such time, or zero if none is dead.
    fn detection_time(
        &self,
        group: Option<&AgentGroup>,
        eligibility: &Eligibility<'_>,
    ) -> Duration {
        let Some(group) = group else { return Duration::ZERO };

        let mut longest = Duration::ZERO;
        for &name in self.interfaces.keys() {
            if let Some(link) = eligibility.links.get(name) {
                longest = longest.max(group.dead_link_detection_time(link.index));
            }
        }
        longest
    }
}

impl Candidates {
    /// Decides for each Lease whether this host may own it, from the carrier state of the interfaces that its VIPs use.
    pub(super) fn update_lease_eligibility(
        &mut self,
        config: &Config,
        eligibility: &Eligibility<'_>,
    ) {
        let mut by_lease = self.links_by_lease(config, eligibility);
        let has_uplink = eligibility.has_carrier(&config.interface);
        let now = Instant::now();
        let has_live_peer = self.agent_group().is_some_and(AgentGroup::is_any_peer_alive);
        let group = self.agent_group().cloned();

        for (lease, candidate) in &mut self.candidates {
            let links = by_lease
                .remove(&lease.as_ref())
                .unwrap_or(LeaseLinks::without_addresses(has_uplink));
            let owns = candidate.owns();

            // If a move would end connections, a dead link is tolerated for the failover delay. The time that it took
            // to notice the failure counts toward that delay.
            let detection_time = links.detection_time(group.as_ref(), eligibility);
            let delay = if self.assignment.move_may_end_connections(lease) {
                self.failover_delay.saturating_sub(detection_time)
            } else {
                Duration::ZERO
            };
            candidate.carrier.set_failover_delay(delay, owns);

            // Tell the other agents whether a link is lost here. If each of them has lost one too, a handover gains
            // nothing.
            if let Some(group) = &group {
                let is_lost_everywhere =
                    group.report_and_compare_lost_link(lease.as_ref(), links.has_lost_link());
                if owns && is_lost_everywhere {
                    candidate.carrier.postpone_handover(now);
                }
            }

            // Only an owner has a Lease to hand over, and only to a peer that is alive.
            let has_successor = owns && has_live_peer;
            let links_allow_ownership =
                record_links_and_check(candidate, &links, has_successor, now);
            // A stopping agent is not eligible. It still keeps a Lease that is marked for its restart.
            let is_kept_for_restart = candidate.restart_grace.is_some();
            let is_competing = self.is_eligible || is_kept_for_restart;
            candidate.set_eligible(is_competing && links_allow_ownership);
        }
    }

    /// For each Lease, the interfaces of its VIPs and whether any has a carrier. The main Lease has the key `None`.
    fn links_by_lease<'a>(
        &self,
        config: &'a Config,
        eligibility: &Eligibility<'_>,
    ) -> BTreeMap<Option<&'a LeaseName>, LeaseLinks<'a>> {
        let mut by_lease = BTreeMap::<_, LeaseLinks<'_>>::new();
        for vip in elected_vips(config) {
            // A Lease starts as unservable (`None`), until this host has an interface for one of its VIPs.
            let links = by_lease.entry(vip.lease()).or_default();
            if let Some(name) = config.interface_for(vip) {
                let is_up = eligibility.has_carrier(name);
                links.interfaces.insert(name, is_up);
                let is_any_earlier_interface_up = links.carrier_if_servable == Some(true);
                links.carrier_if_servable = Some(is_up || is_any_earlier_interface_up);
            }
        }

        // One VIP that this host cannot serve makes its whole Lease unservable again.
        for vip in eligibility.unservable.iter().filter_map(|address| config.vips.get(address)) {
            by_lease.entry(vip.lease()).or_default().carrier_if_servable = None;
        }

        // A Service that waits for an address from DHCP has no VIP yet, but needs a node with its interface. That
        // applies only if it has a Lease of its own, because it must not block other Services that share its Lease.
        for client in config.network.dhcp.values() {
            if let Some(lease) = &client.lease
                && let Some(name) = &client.interface
                && self.assignment.dedicated_leases.contains_key(lease)
            {
                // The Service may name the interface by an altname.
                let name = primary_name(name, eligibility.links).unwrap_or(name);
                let links = LeaseLinks::without_addresses(eligibility.has_carrier(name));
                by_lease.entry(Some(lease)).or_insert(links);
            }
        }
        by_lease
    }
}

/// Records the state of a Lease's `links` in its `candidate`, and returns whether they let this host own the Lease.
///
/// They do not in these cases:
///
/// * This host cannot serve the Lease at all.
/// * All links have been down for the grace period, unless the policy allows an owner without a carrier.
/// * One link has just failed, and a successor is given time to take the Lease.
/// * This host is a standby whose carrier has just returned.
fn record_links_and_check(
    candidate: &mut Candidate,
    links: &LeaseLinks<'_>,
    has_successor: bool,
    now: Instant,
) -> bool {
    // A host without a carrier may be allowed to own a Lease that no other host has taken.
    let has_other_owner = matches!(candidate.role(), VipRole::Follower { owner: Some(_) });
    let carrier = &mut candidate.carrier;

    let is_eligible = match links.carrier_if_servable {
        Some(is_up) => carrier.update_eligibility(is_up, has_other_owner, now),
        None => false,
    };
    let is_handing_over = carrier.update_handover(&links.interfaces, has_successor, now);
    is_eligible && !is_handing_over
}

/// Whether this host has an interface for one of the Lease's VIPs, or the Lease has no VIPs yet.
pub(super) fn has_local_interface(config: &Config, lease: Option<&LeaseName>) -> bool {
    let mut vips = elected_vips(config).filter(|vip| vip.lease() == lease).peekable();
    vips.peek().is_none() || vips.any(|vip| config.interface_for(vip).is_some())
}

/// The records of VIPs that have one owner at a time.
fn elected_vips(config: &Config) -> impl Iterator<Item = &Vip> {
    config.vips.records().filter(|vip| vip.owner != Owner::Everyone)
}

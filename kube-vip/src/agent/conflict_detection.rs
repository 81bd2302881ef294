//! Duplicate address detection before a VIP's first use (RFC 5227 §2.1, RFC 4862 §5.4). Failovers skip it, so it does
//! not delay them.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::IpAddr;

use tokio::sync::watch;
use tracing::{error, info};

use super::sources::send_if_changed;
use crate::config::Config;
use crate::sources::duplicates::{self, ProbeResult, ProbeResults, ProbeTargets, Segment};
use crate::sources::links::Links;
use crate::view::{Mac, VipRole, VipRoles};

pub(super) struct ConflictDetector {
    targets: watch::Sender<ProbeTargets>,
    results: watch::Receiver<ProbeResults>,
    /// VIPs that need no more probes: found unused, or already owned by a peer.
    exempt_vips: BTreeSet<IpAddr>,
    /// Conflicting VIPs and the MAC address that answers for each.
    conflicts: BTreeMap<IpAddr, Mac>,
}

impl ConflictDetector {
    /// Starts duplicate address detection, which probes whether another host already answers for a configured VIP.
    pub(super) fn start(config: &Config, links: &Links) -> Self {
        // Do not probe the VIPs that a previous agent has left on the interface. This host may not own a VIP until its
        // probe ends, so the address would be removed meanwhile.
        let mut exempt_vips = BTreeSet::new();
        if let Some(link) = links.get(&config.interface) {
            let addresses = link.addresses.iter().map(ipnet::IpNet::addr);
            exempt_vips.extend(addresses.filter(|address| config.vips.contains(address)));
        }

        let targets = watch::Sender::default();
        let results = duplicates::follow(targets.subscribe());
        let detector = Self { targets, results, exempt_vips, conflicts: BTreeMap::new() };
        detector.update_probe_targets(config, links);
        detector
    }

    /// Tells the background prober which VIPs to check for conflicts, and which addresses belong to the hosts of the
    /// cluster. With conflict detection switched off, it gets no VIPs.
    pub(super) fn update_probe_targets(&self, config: &Config, links: &Links) {
        let mut targets = ProbeTargets::default();
        if config.conflict_detection {
            targets.addresses = self.addresses_to_probe(config, links);
        }

        targets.nodes.extend(config.remote_peers.iter().flat_map(|peer| &peer.addresses));
        targets.nodes.extend(config.link_addresses.values().flatten());
        send_if_changed(&self.targets, targets);
    }

    /// The VIPs that still need conflict detection, each with the network segment on which to probe.
    fn addresses_to_probe(&self, config: &Config, links: &Links) -> BTreeMap<IpAddr, Segment> {
        // The Kubernetes source has already probed Service addresses.
        let service_vips: HashSet<&IpAddr> =
            config.services.values().flat_map(|service| &service.vips).collect();

        let mut addresses = BTreeMap::new();
        for (address, vip) in config.vips.iter() {
            if vip.is_routed()
                || service_vips.contains(address)
                || self.exempt_vips.contains(address)
            {
                continue;
            }

            if let Some(interface) = config.interface_of(address)
                && let Some(link) = links.get(interface)
                && let Some(segment) = Segment::of(*address, link)
            {
                addresses.insert(*address, segment);
            }
        }
        addresses
    }

    /// Waits for a new probe result.
    pub(super) async fn changed(&mut self) {
        if self.results.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Keeps this host from using the VIPs that it has won in the election, but that have not passed conflict
    /// detection, by changing its role for them to follower. Stops probing the VIPs that have passed.
    ///
    /// `has_passed_on_any_host` tells whether a VIP has passed conflict detection before, or returns `None` if the
    /// election keeps no such record. `first_epoch` is the epoch of a VIP's very first owner.
    pub(super) fn withhold_unverified_vips(
        &mut self,
        roles: &mut VipRoles,
        first_epoch: u64,
        has_passed_on_any_host: impl Fn(&IpAddr) -> Option<bool>,
    ) {
        for vip in self.unverified() {
            // A VIP without an owner needs no decision yet.
            let Some(&role) = roles.get(&vip) else { continue };
            if matches!(role, VipRole::Follower { owner: None }) {
                continue;
            }

            // Without a record, only the first owner of a VIP must check it. All other hosts rely on that check.
            let is_first_owner = role == VipRole::Owner { epoch: first_epoch };
            let may_skip_check = has_passed_on_any_host(&vip).unwrap_or(!is_first_owner);
            let answer = self.results.borrow().get(&vip).cloned();

            if may_skip_check || matches!(answer, Some(ProbeResult::Nobody)) {
                self.mark_conflict_free(&vip);
            } else if matches!(role, VipRole::Owner { .. }) {
                roles.insert(vip, VipRole::Follower { owner: None });
                if let Some(ProbeResult::Somebody(mac)) = answer {
                    self.record_conflict(vip, mac);
                }
            }
        }
    }

    /// Records that the host with the address `mac` answers for `vip`, and logs that unless it was known already.
    fn record_conflict(&mut self, vip: IpAddr, mac: Mac) {
        let previous_mac = self.conflicts.insert(vip, mac);
        if previous_mac != Some(mac) {
            error!("{}", conflict_message(vip, mac));
        }
    }

    /// The addresses that have not passed conflict detection.
    pub(super) fn unverified(&self) -> BTreeSet<IpAddr> {
        self.targets.borrow().addresses.keys().copied().collect()
    }

    /// Describes the first address conflict, if any.
    pub(super) fn notice(&self) -> Option<String> {
        self.conflicts.first_key_value().map(|(vip, mac)| conflict_message(*vip, *mac))
    }

    /// Records that no other host uses `vip`, and stops probing it.
    fn mark_conflict_free(&mut self, vip: &IpAddr) {
        self.exempt_vips.insert(*vip);
        if self.conflicts.remove(vip).is_some() {
            info!(%vip, "VIP is no longer in use by another host");
        }
        self.targets.send_modify(|targets| {
            targets.addresses.remove(vip);
        });
    }
}

fn conflict_message(vip: IpAddr, mac: Mac) -> String {
    format!(
        "{vip} is already in use by {mac}; choose another address or remove it from that host \
         (conflictDetection: false skips this check)"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::link;

    const VIP: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 100));

    /// Returns whether this host owns the VIP and whether probing continues.
    fn evaluate(answer: Option<ProbeResult>, state: VipRole, epoch: u64) -> (bool, bool) {
        let text = "localPeer: {id: a, address: 10.0.0.1}\ninterface: eth0\nvip: 10.0.0.100\n";
        let config = Config::parse(text, "test", "a").unwrap();
        let links = Links::from([("eth0".to_owned(), link(2, &["10.0.0.1/24"]))]);
        let results = answer.map(|answer| (VIP, answer)).into_iter().collect();
        let mut conflict_detector = ConflictDetector {
            targets: watch::channel(ProbeTargets::default()).0,
            results: watch::channel(results).1,
            exempt_vips: BTreeSet::new(),
            conflicts: BTreeMap::new(),
        };
        conflict_detector.update_probe_targets(&config, &links);
        let mut roles: VipRoles = [(VIP, state)].into();
        conflict_detector.withhold_unverified_vips(&mut roles, epoch, |_| None);
        let owns = matches!(roles.get(&VIP), Some(VipRole::Owner { .. }));
        let asks = !conflict_detector.targets.borrow().addresses.is_empty();
        assert_eq!(conflict_detector.notice().is_some(), !conflict_detector.conflicts.is_empty());
        (owns, asks)
    }

    #[test]
    fn only_a_first_owner_checks_for_conflicts() {
        let owner = VipRole::Owner { epoch: 1 };
        let somebody = || Some(ProbeResult::Somebody(Mac([2, 0, 0, 0, 0, 9])));
        assert_eq!(evaluate(None, owner, 1), (false, true), "not known yet");
        assert_eq!(evaluate(Some(ProbeResult::Nobody), owner, 1), (true, false));
        assert_eq!(evaluate(somebody(), owner, 1), (false, true));
        assert_eq!(evaluate(somebody(), owner, 0), (true, false), "it was another host's");
        let follower = |owner: Option<&str>| VipRole::Follower { owner: owner.map(Into::into) };
        assert_eq!(evaluate(somebody(), follower(Some("b")), 1), (false, false));
        assert_eq!(evaluate(somebody(), follower(None), 1), (false, true));
    }
}

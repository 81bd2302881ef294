//! Duplicate address detection before a VIP's first use (RFC 5227 §2.1, RFC 4862 §5.4). Failovers skip it, so it does
//! not delay them.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::IpAddr;

use tokio::sync::watch;
use tracing::{error, info};

use super::sources::update;
use crate::config::Config;
use crate::sources::duplicates::{self, ProbeResult, ProbeResults, ProbeTargets, Segment};
use crate::sources::links::Links;
use crate::view::{Mac, VipRole, VipRoles};

pub(super) struct ConflictDetector {
    questions: watch::Sender<ProbeTargets>,
    answers: watch::Receiver<ProbeResults>,
    /// VIPs that need no more probes: found unused, or already owned by a peer.
    settled: BTreeSet<IpAddr>,
    /// Conflicting VIPs and the MAC address that answers for each.
    taken: BTreeMap<IpAddr, Mac>,
}

impl ConflictDetector {
    /// Starts probing the configured VIPs.
    pub(super) fn start(config: &Config, links: &Links) -> Self {
        let (questions, asked) = watch::channel(ProbeTargets::default());
        // Skip VIPs left on the interface by a previous agent: they would be removed while being probed.
        let addresses = links.get(&config.interface).into_iter().flat_map(|link| &link.addresses);
        let settled =
            addresses.map(ipnet::IpNet::addr).filter(|it| config.vips.contains(it)).collect();
        let taken = BTreeMap::new();
        let conflict_detector =
            Self { questions, answers: duplicates::follow(asked), settled, taken };
        conflict_detector.update_probe_targets(config, links);
        conflict_detector
    }

    /// Updates the set of probed VIPs from the configuration.
    pub(super) fn update_probe_targets(&self, config: &Config, links: &Links) {
        // The Kubernetes source has already probed Service addresses.
        let of_services: HashSet<&IpAddr> =
            config.services.values().flat_map(|it| &it.vips).collect();
        let on_link =
            config.vips.iter().filter(|(_, vip)| !vip.is_routed()).map(|(address, _)| address);
        let vips = on_link.filter(|vip| !of_services.contains(vip));
        let open = vips.filter(|vip| config.conflict_detection && !self.settled.contains(vip));
        let addresses: BTreeMap<IpAddr, Segment> = open
            .filter_map(|vip| {
                Some((*vip, Segment::of(*vip, links.get(config.interface_of(vip)?)?)?))
            })
            .collect();
        let further = config.link_addresses.values().flatten();
        let nodes = config.remote_peers.iter().flat_map(|peer| &peer.addresses).chain(further);
        let questions = ProbeTargets { addresses, nodes: nodes.copied().collect() };
        update(&self.questions, questions);
    }

    /// Waits for a new probe result.
    pub(super) async fn changed(&mut self) {
        if self.answers.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Withholds ownership of VIPs that conflict or are still being probed. If `is_verified` returns `None`, a VIP
    /// counts as new when its epoch is `first_epoch`.
    pub(super) fn withhold_conflicts(
        &mut self,
        roles: &mut VipRoles,
        first_epoch: u64,
        is_verified: impl Fn(&IpAddr) -> Option<bool>,
    ) {
        for vip in self.unverified() {
            let is_new = match roles.get(&vip) {
                Some(VipRole::Owner { epoch }) => *epoch == first_epoch,
                Some(VipRole::Follower { owner: Some(_) }) => false,
                Some(VipRole::Follower { owner: None }) | None => continue,
            };
            let is_new = is_verified(&vip).map_or(is_new, |is_verified| !is_verified);
            let owns = matches!(roles.get(&vip), Some(VipRole::Owner { .. }));
            let answer = self.answers.borrow().get(&vip).cloned();
            match answer {
                _ if !is_new => self.mark_conflict_free(&vip),
                Some(ProbeResult::Nobody) => self.mark_conflict_free(&vip),
                _ if !owns => {}
                Some(ProbeResult::Somebody(mac)) => {
                    roles.insert(vip, VipRole::Follower { owner: None });
                    if self.taken.insert(vip, mac) != Some(mac) {
                        error!("{}", conflict_message(vip, mac));
                    }
                }
                None => {
                    roles.insert(vip, VipRole::Follower { owner: None });
                }
            }
        }
    }

    /// The addresses that have not passed conflict detection.
    pub(super) fn unverified(&self) -> BTreeSet<IpAddr> {
        self.questions.borrow().addresses.keys().copied().collect()
    }

    /// Describes the first address conflict, if any.
    pub(super) fn notice(&self) -> Option<String> {
        self.taken.first_key_value().map(|(vip, mac)| conflict_message(*vip, *mac))
    }

    fn mark_conflict_free(&mut self, vip: &IpAddr) {
        self.settled.insert(*vip);
        if self.taken.remove(vip).is_some() {
            info!(%vip, "VIP is no longer in use by another host");
        }
        self.questions.send_modify(|asked| {
            asked.addresses.remove(vip);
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
        let answers = answer.map(|answer| (VIP, answer)).into_iter().collect();
        let mut conflict_detector = ConflictDetector {
            questions: watch::channel(ProbeTargets::default()).0,
            answers: watch::channel(answers).1,
            settled: BTreeSet::new(),
            taken: BTreeMap::new(),
        };
        conflict_detector.update_probe_targets(&config, &links);
        let mut roles: VipRoles = [(VIP, state)].into();
        conflict_detector.withhold_conflicts(&mut roles, epoch, |_| None);
        let owns = matches!(roles.get(&VIP), Some(VipRole::Owner { .. }));
        let asks = !conflict_detector.questions.borrow().addresses.is_empty();
        assert_eq!(conflict_detector.notice().is_some(), !conflict_detector.taken.is_empty());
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

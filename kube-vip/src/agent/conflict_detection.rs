//! Whether a virtual IP that no host has owned yet is somebody else's: the network is asked before this host answers
//! for it (RFC 5227 §2.1, RFC 4862 §5.4). What goes from host to host is not asked for, and loses no time.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::IpAddr;

use tokio::sync::watch;
use tracing::{error, info};

use super::sources::update;
use crate::config::Config;
use crate::source::duplicates::{self, Answer, Answers, Questions, Segment};
use crate::source::links::Links;
use crate::view::{Mac, Standing, Standings};

pub(super) struct Vacancy {
    questions: watch::Sender<Questions>,
    answers: watch::Receiver<Answers>,
    /// Those that were free, or that another host owns or has owned.
    settled: BTreeSet<IpAddr>,
    /// Who answers for the others.
    taken: BTreeMap<IpAddr, Mac>,
}

impl Vacancy {
    /// Begins to ask for all that a configuration has.
    pub(super) fn start(config: &Config, links: &Links) -> Self {
        let (questions, asked) = watch::channel(Questions::default());
        // Asking for one that an earlier agent has left here would take it away meanwhile.
        let addresses = links.get(&config.interface).into_iter().flat_map(|link| &link.addresses);
        let settled =
            addresses.map(ipnet::IpNet::addr).filter(|it| config.vips.contains(it)).collect();
        let taken = BTreeMap::new();
        let vacancy = Self { questions, answers: duplicates::follow(asked), settled, taken };
        vacancy.ask(config, links);
        vacancy
    }

    /// Asks for what is new in another configuration.
    pub(super) fn ask(&self, config: &Config, links: &Links) {
        // Those of Services were asked for before they got here.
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
        let questions = Questions { addresses, nodes: nodes.copied().collect() };
        update(&self.questions, questions);
    }

    /// Waits until more is known.
    pub(super) async fn changed(&mut self) {
        if self.answers.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Leaves out what this host is to own and somebody else has, or may have. `first_epoch` is that of a VIP's
    /// first owner; it decides where `is_verified` has no record.
    pub(super) fn judge(
        &mut self,
        standings: &mut Standings,
        first_epoch: u64,
        is_verified: impl Fn(&IpAddr) -> Option<bool>,
    ) {
        for vip in self.unverified() {
            let is_new = match standings.get(&vip) {
                Some(Standing::Owner { epoch }) => *epoch == first_epoch,
                Some(Standing::Follower { owner: Some(_) }) => false,
                Some(Standing::Follower { owner: None }) | None => continue,
            };
            let is_new = is_verified(&vip).map_or(is_new, |is_verified| !is_verified);
            let owns = matches!(standings.get(&vip), Some(Standing::Owner { .. }));
            let answer = self.answers.borrow().get(&vip).cloned();
            match answer {
                _ if !is_new => self.settle(&vip),
                Some(Answer::Nobody) => self.settle(&vip),
                _ if !owns => {}
                Some(Answer::Somebody(mac)) => {
                    standings.insert(vip, Standing::Follower { owner: None });
                    if self.taken.insert(vip, mac) != Some(mac) {
                        error!("{}", taken(vip, mac));
                    }
                }
                None => {
                    standings.insert(vip, Standing::Follower { owner: None });
                }
            }
        }
    }

    /// The addresses that have not passed conflict detection.
    pub(super) fn unverified(&self) -> BTreeSet<IpAddr> {
        self.questions.borrow().addresses.keys().copied().collect()
    }

    /// Why this host does not answer for a virtual IP.
    pub(super) fn notice(&self) -> Option<String> {
        self.taken.first_key_value().map(|(vip, mac)| taken(*vip, *mac))
    }

    fn settle(&mut self, vip: &IpAddr) {
        self.settled.insert(*vip);
        if self.taken.remove(vip).is_some() {
            info!("{vip} is free now");
        }
        self.questions.send_modify(|asked| {
            asked.addresses.remove(vip);
        });
    }
}

fn taken(vip: IpAddr, mac: Mac) -> String {
    format!(
        "{vip} is taken: {mac} answers for it; take another address, or end that one's part \
         (conflictDetection: false takes it all the same)"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::link;

    const VIP: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 100));

    /// Whether a host that the election names answers for the address, and whether it is asked for on.
    fn judged(answer: Option<Answer>, standing: Standing, epoch: u64) -> (bool, bool) {
        let text = "localPeer: {id: a, address: 10.0.0.1}\ninterface: eth0\nvip: 10.0.0.100\n";
        let config = Config::parse(text, "test", "a").unwrap();
        let links = Links::from([("eth0".to_owned(), link(2, &["10.0.0.1/24"]))]);
        let answers = answer.map(|answer| (VIP, answer)).into_iter().collect();
        let mut vacancy = Vacancy {
            questions: watch::channel(Questions::default()).0,
            answers: watch::channel(answers).1,
            settled: BTreeSet::new(),
            taken: BTreeMap::new(),
        };
        vacancy.ask(&config, &links);
        let mut standings: Standings = [(VIP, standing)].into();
        vacancy.judge(&mut standings, epoch, |_| None);
        let owns = matches!(standings.get(&VIP), Some(Standing::Owner { .. }));
        let asks = !vacancy.questions.borrow().addresses.is_empty();
        assert_eq!(vacancy.notice().is_some(), !vacancy.taken.is_empty());
        (owns, asks)
    }

    #[test]
    fn only_a_first_owner_minds_who_answers() {
        let owner = Standing::Owner { epoch: 1 };
        let somebody = || Some(Answer::Somebody(Mac([2, 0, 0, 0, 0, 9])));
        assert_eq!(judged(None, owner, 1), (false, true), "not known yet");
        assert_eq!(judged(Some(Answer::Nobody), owner, 1), (true, false));
        assert_eq!(judged(somebody(), owner, 1), (false, true));
        assert_eq!(judged(somebody(), owner, 0), (true, false), "it was another host's");
        let follower = |owner: Option<&str>| Standing::Follower { owner: owner.map(Into::into) };
        assert_eq!(judged(somebody(), follower(Some("b")), 1), (false, false));
        assert_eq!(judged(somebody(), follower(None), 1), (false, true));
    }
}

//! Who has an address on this node's links, without being on any list: routers, name servers, other machines. An address
//! that no Service's status has is asked for there before it is anybody's.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::IpAddr;
use std::sync::Arc;

use kube_vip_kubernetes::nodes::Nodes;
use kube_vip_kubernetes::services::{Ingress, Service, Services as Objects};

use crate::config::{Trouble, VipInterface, is_network};
use crate::settings::Services;
use crate::source::duplicates::{Answer, Answers, Questions, Segment};
use crate::source::kubernetes::link_addresses::Told;
use crate::source::links::Links;
use crate::view::Mac;

/// What others have, as far as it was asked for.
pub(super) struct Taken<'a> {
    rules: &'a Services,
    services: &'a Objects,
    answers: &'a Answers,
    links: &'a Links,
    /// The first uplink.
    interface: &'a str,
    /// Addresses that the status of any Service has: those are the agents' own.
    served: OnceCell<HashSet<IpAddr>>,
    asked: BTreeMap<IpAddr, Segment>,
    /// Addresses that need no probe.
    pub(super) exempt: BTreeSet<IpAddr>,
}

impl<'a> Taken<'a> {
    pub(super) fn new(
        rules: &'a Services,
        services: &'a Objects,
        answers: &'a Answers,
        (links, interface): (&'a Links, &'a str),
    ) -> Self {
        let (served, asked) = (OnceCell::new(), BTreeMap::new());
        Self { rules, services, answers, links, interface, served, asked, exempt: BTreeSet::new() }
    }

    /// What a Service may have of these addresses: all of it, or what is left while others are being asked for.
    pub(super) fn check(
        &mut self,
        service: &Arc<Service>,
        vips: &mut Vec<IpAddr>,
    ) -> Result<Arc<Service>, Trouble> {
        let told: Vec<IpAddr> = service.ingress.iter().filter_map(Ingress::address).collect();
        let mut pending = Vec::new();
        for vip in vips.iter().filter(|vip| !told.contains(vip)) {
            let Some(place) = self.place(service, *vip) else { continue };
            if self.exempt.contains(vip) || self.served().contains(vip) {
                continue;
            }
            self.asked.insert(*vip, place);
            match self.answers.get(vip) {
                None => pending.push(*vip),
                Some(Answer::Nobody) => {}
                Some(Answer::Somebody(mac)) => {
                    let why = format!(
                        "{vip} is taken: {mac} answers for it; write a free one (annotation \
                         kube-vip.io/loadbalancerIPs)"
                    );
                    return Err(Trouble::new("AddressRefused", why));
                }
            }
        }
        let Some(first) = pending.first() else { return Ok(Arc::clone(service)) };
        if pending.len() == vips.len() {
            let text = format!("whether anybody has {first} already is being asked");
            return Err(Trouble { reason: "AddressPending", text, waits: true });
        }
        vips.retain(|vip| !pending.contains(vip));
        let mut rest = Service::clone(service);
        let words: Vec<String> = vips.iter().map(ToString::to_string).collect();
        rest.annotations.extend([("loadbalancerIPs", &*words.join(","))]);
        Ok(rest.into())
    }

    /// Goes on asking what is asked for other Services.
    pub(super) fn keep(&mut self, asked: impl Iterator<Item = (IpAddr, Segment)>) {
        self.asked.extend(asked);
    }

    /// What there is to ask. Nodes are known by their own addresses: an agent there may have been faster.
    pub(super) fn questions(self, nodes: &Nodes, told: &Told) -> Questions {
        let addresses = self.asked;
        if addresses.is_empty() {
            return Questions::default();
        }
        let own = nodes.values().flat_map(|node| &node.addresses);
        Questions { addresses, nodes: own.chain(told.values().flatten()).copied().collect() }
    }

    fn served(&self) -> &HashSet<IpAddr> {
        self.served.get_or_init(|| {
            let told = self.services.values().flat_map(|service| &service.ingress);
            told.filter_map(Ingress::address).collect()
        })
    }

    /// Where others would answer for an address; nothing where it is behind a router, or nowhere.
    fn place(&self, service: &Service, vip: IpAddr) -> Option<Segment> {
        let own = service.annotations.get("serviceInterface").and_then(VipInterface::read);
        let wish = own.as_ref().or(self.rules.interface.as_ref());
        let mut links = self.links.iter().filter(|(name, _)| match wish {
            None => *name == self.interface,
            Some(VipInterface::Named(wish)) => *name == wish,
            Some(_) => true,
        });
        links.find_map(|(_, link)| {
            let mut networks = link.addresses.iter().filter(|it| is_network(it));
            let network = networks.find(|it| it.contains(&vip))?.trunc();
            let (interface, mac) = (link.index, link.mac);
            (mac != Mac::default()).then_some(Segment { interface, mac, network })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::resolve;
    use crate::testing::link;

    fn links() -> Links {
        let all = [
            ("eth0", link(2, &["10.0.0.1/24", "10.9.0.9/32"])),
            ("eth1", link(3, &["10.1.0.1/24"])),
        ];
        all.map(|(name, link)| (name.to_owned(), link)).into()
    }

    fn service(annotations: &[(&str, &str)], told: &[&str]) -> Arc<Service> {
        let entry = |it: &&str| Ingress { place: (*it).into(), ports: Vec::new() };
        let annotations = annotations.iter().copied().collect();
        let ingress = told.iter().map(entry).collect();
        Arc::new(Service { annotations, ingress, ..Service::default() })
    }

    /// What a Service may have of its addresses, and on which interfaces is asked for which.
    fn check(service: &Arc<Service>, vips: &[&str], answers: &Answers) -> (String, Vec<u32>) {
        let usual = [("vip_arp", "true"), ("svc_enable", "true"), ("vip_nodename", "n1")];
        let words = usual.iter().map(|(key, it)| ((*key).into(), (*it).into())).collect();
        let rules = resolve(&Vec::new(), &words, None).manager().unwrap().services.unwrap();
        let other = kube_vip_kubernetes::services::Name { namespace: "a".into(), name: "b".into() };
        let (services, links) = ([(other, self::service(&[], &["10.0.0.50"]))].into(), links());
        let mut taken = Taken::new(&rules, &services, answers, (&links, "eth0"));
        let mut vips: Vec<IpAddr> = vips.iter().map(|it| it.parse().unwrap()).collect();
        let found = match taken.check(service, &mut vips) {
            Ok(left) if Arc::ptr_eq(&left, service) => "all".to_owned(),
            Ok(left) => left.annotations.get("loadbalancerIPs").unwrap().to_owned(),
            Err(trouble) => trouble.reason.to_owned(),
        };
        (found, taken.asked.into_values().map(|it| it.interface).collect())
    }

    #[test]
    fn an_address_that_nobody_serves_yet_is_asked_for_where_it_will_be() {
        let none = Answers::new();
        let plain = service(&[], &["10.0.0.8"]);
        for (vips, expected, asked) in [
            (&["10.0.0.9"][..], "AddressPending", &[2][..]),
            (&["10.0.0.8"], "all", &[]),
            (&["10.0.0.8", "10.0.0.9"], "10.0.0.8", &[2]),
            // Another Service has it, and another port.
            (&["10.0.0.50"], "all", &[]),
            // Behind a router nobody would answer.
            (&["10.1.0.9"], "all", &[]),
            (&["10.9.0.9"], "all", &[]),
        ] {
            assert_eq!(
                check(&plain, vips, &none),
                (expected.to_owned(), asked.to_vec()),
                "{vips:?}"
            );
        }
        for interface in ["eth1", "auto"] {
            let far = service(&[("serviceInterface", interface)], &[]);
            assert_eq!(check(&far, &["10.1.0.9"], &none), ("AddressPending".to_owned(), vec![3]));
        }
        let vip = "10.0.0.9".parse().unwrap();
        assert_eq!(check(&plain, &["10.0.0.9"], &[(vip, Answer::Nobody)].into()).0, "all");
        let router = Answer::Somebody(Mac([2, 0, 0, 0, 0, 9]));
        assert_eq!(check(&plain, &["10.0.0.9"], &[(vip, router)].into()).0, "AddressRefused");
    }
}

//! Rejects Service addresses that hosts outside the cluster already use. An address that is in no Service's status
//! must pass duplicate address detection before it is assigned.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use kube_vip_kubernetes::nodes::Nodes;
use kube_vip_kubernetes::services::{Ingress, Service, Services as Objects};

use crate::config::ServiceCondition;
use crate::sources::duplicates::{ProbeResult, ProbeResults, ProbeTargets, Segment};
use crate::sources::kubernetes::addresses;
use crate::sources::kubernetes::link_addresses::{LinkAddresses, subnets};
use crate::sources::links::Links;

/// Checks addresses against the probe results, and collects the addresses to probe.
pub(super) struct ConflictCheck<'a> {
    services: &'a Objects,
    results: &'a ProbeResults,
    links: &'a Links,
    /// The subnets of all nodes.
    subnets: Vec<IpNet>,
    /// Addresses in any Service's status. Agents may answer for these, so only their owner probes them, before its
    /// first claim.
    addresses_in_statuses: OnceCell<HashSet<IpAddr>>,
    targets: BTreeMap<IpAddr, Segment>,
}

impl<'a> ConflictCheck<'a> {
    pub(super) fn new(
        services: &'a Objects,
        results: &'a ProbeResults,
        links: &'a Links,
        subnets: Vec<IpNet>,
    ) -> Self {
        let targets = BTreeMap::new();
        Self { services, results, links, subnets, addresses_in_statuses: OnceCell::new(), targets }
    }

    /// Applies duplicate address detection to the `unchecked` among a Service's `vips`. Those that are still being
    /// probed are removed from `vips` and from the returned Service, so that the others can be served already.
    ///
    /// Fails if another host uses one of the addresses, or if all are still being probed.
    pub(super) fn check(
        &mut self,
        service: &Arc<Service>,
        unchecked: &[IpAddr],
        vips: &mut Vec<IpAddr>,
    ) -> Result<Arc<Service>, ServiceCondition> {
        let pending = self.request_probes(service, unchecked)?;
        let Some(first) = pending.first() else { return Ok(Arc::clone(service)) };

        if pending.len() == vips.len() {
            // `waits` marks this as a normal delay, for which no warning is logged.
            let text = format!("waiting for duplicate address detection of {first}");
            return Err(ServiceCondition { reason: "AddressPending", text, waits: true });
        }

        vips.retain(|vip| !pending.contains(vip));
        let mut without_pending = Service::clone(service);
        // Overwrite the annotation from which later steps read the Service's addresses.
        without_pending.annotations.extend([("loadbalancerIPs", addresses::join(vips).as_str())]);
        Ok(Arc::new(without_pending))
    }

    /// Requests duplicate address detection for each of `vips` that is on-link and in no Service's status yet. Returns
    /// the addresses that have no result so far. Fails if another host answers for one.
    fn request_probes(
        &mut self,
        service: &Service,
        vips: &[IpAddr],
    ) -> Result<Vec<IpAddr>, ServiceCondition> {
        let own_status: Vec<IpAddr> = addresses::ips_in_status(service).collect();

        let mut pending = Vec::new();
        for vip in vips.iter().filter(|vip| !own_status.contains(vip)) {
            // The interface that the Service names is irrelevant: the kernel would stop using the most specific subnet.
            let segments = self.links.values().filter_map(|link| Segment::of(*vip, link));
            let segment = segments.max_by_key(|segment| segment.network.prefix_len());
            let is_local = || subnets(self.links).any(|subnet| subnet.contains(vip));
            let remote_subnet =
                self.subnets.iter().find(|subnet| subnet.contains(vip) && !is_local());
            // An agent may already answer for an address in another Service's status.
            if (segment.is_none() && remote_subnet.is_none())
                || self.addresses_in_statuses().contains(vip)
            {
                continue;
            }
            if let Some(subnet) = remote_subnet {
                let text = format!(
                    "waiting for a node on {subnet} to check that {vip} is free; if this lasts, select such nodes \
                     with the annotation kube-vip.io/nodes"
                );
                return Err(ServiceCondition { reason: "AddressPending", text, waits: true });
            }
            let Some(segment) = segment else { continue };

            self.targets.insert(*vip, segment);
            match self.results.get(vip) {
                None => pending.push(*vip),
                Some(ProbeResult::Nobody) => {}
                Some(ProbeResult::Somebody(mac)) => {
                    let why = format!(
                        "{vip} is taken: {mac} answers for it; set an unused address \
                         (annotation kube-vip.io/loadbalancerIPs)"
                    );
                    return Err(ServiceCondition::new("AddressRefused", why));
                }
            }
        }
        Ok(pending)
    }

    /// Keeps probing the `previous` targets that were not `evaluated` this time, because an incremental evaluation has
    /// seen only some of the Services.
    pub(super) fn carry_over_probes(
        &mut self,
        previous: &ProbeTargets,
        evaluated: &BTreeSet<IpAddr>,
    ) {
        for (address, segment) in &previous.addresses {
            if !evaluated.contains(address) {
                self.targets.insert(*address, *segment);
            }
        }
    }

    /// The addresses to probe, plus the node addresses needed to recognise replies from other agents.
    pub(super) fn probe_targets(self, nodes: &Nodes, published: &LinkAddresses) -> ProbeTargets {
        let addresses = self.targets;
        if addresses.is_empty() {
            return ProbeTargets::default();
        }

        let primary = nodes.values().flat_map(|node| &node.addresses);
        let additional = published.values().flatten();
        ProbeTargets { addresses, nodes: primary.chain(additional).copied().collect() }
    }

    /// Returns the addresses in the status of any Service. They are collected on first use.
    fn addresses_in_statuses(&self) -> &HashSet<IpAddr> {
        self.addresses_in_statuses.get_or_init(|| {
            let published = self.services.values().flat_map(|service| &service.ingress);
            published.filter_map(Ingress::address).collect()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::link;
    use crate::view::Mac;

    fn links() -> Links {
        let all = [
            ("eth0", link(2, &["10.0.0.1/24", "10.9.0.9/32"])),
            ("eth1", link(3, &["10.1.0.1/24"])),
        ];
        all.map(|(name, link)| (name.to_owned(), link)).into()
    }

    fn service(annotations: &[(&str, &str)], published: &[&str]) -> Arc<Service> {
        let entry = |it: &&str| Ingress { place: (*it).into(), ports: Vec::new() };
        let annotations = annotations.iter().copied().collect();
        let ingress = published.iter().map(entry).collect();
        Arc::new(Service { annotations, ingress, ..Service::default() })
    }

    /// Returns the admitted addresses or the error reason, and the indices of the probed interfaces.
    fn check(service: &Arc<Service>, vips: &[&str], results: &ProbeResults) -> (String, Vec<u32>) {
        let other = kube_vip_kubernetes::services::Name { namespace: "a".into(), name: "b".into() };
        let services = [(other, self::service(&[], &["10.0.0.50"]))].into();
        let links = links();
        let mut taken =
            ConflictCheck::new(&services, results, &links, vec!["10.2.0.0/24".parse().unwrap()]);
        let mut vips: Vec<IpAddr> = vips.iter().map(|it| it.parse().unwrap()).collect();
        let found = match taken.check(service, &vips.clone(), &mut vips) {
            Ok(left) if Arc::ptr_eq(&left, service) => "all".to_owned(),
            Ok(left) => left.annotations.get("loadbalancerIPs").unwrap().to_owned(),
            Err(condition) => condition.reason.to_owned(),
        };
        (found, taken.targets.into_values().map(|it| it.interface).collect())
    }

    #[test]
    fn a_new_address_is_probed_on_its_link() {
        let none = ProbeResults::new();
        let plain = service(&[], &["10.0.0.8"]);
        for (vips, expected, targets) in [
            (&["10.0.0.9"][..], "AddressPending", &[2][..]),
            (&["10.0.0.8"], "all", &[]),
            (&["10.0.0.8", "10.0.0.9"], "10.0.0.8", &[2]),
            // Shared with another Service.
            (&["10.0.0.50"], "all", &[]),
            (&["10.1.0.9"], "AddressPending", &[3]),
            // Only another node can probe this one.
            (&["10.2.0.9"], "AddressPending", &[]),
            // Off-link addresses are not probed.
            (&["10.9.0.9"], "all", &[]),
        ] {
            assert_eq!(
                check(&plain, vips, &none),
                (expected.to_owned(), targets.to_vec()),
                "{vips:?}"
            );
        }
        for interface in ["eth0", "eth1", "auto", "cni0"] {
            let far = service(&[("serviceInterface", interface)], &[]);
            assert_eq!(check(&far, &["10.1.0.9"], &none), ("AddressPending".to_owned(), vec![3]));
        }
        let vip = "10.0.0.9".parse().unwrap();
        assert_eq!(check(&plain, &["10.0.0.9"], &[(vip, ProbeResult::Nobody)].into()).0, "all");
        let router = ProbeResult::Somebody(Mac([2, 0, 0, 0, 0, 9]));
        assert_eq!(check(&plain, &["10.0.0.9"], &[(vip, router)].into()).0, "AddressRefused");
    }
}

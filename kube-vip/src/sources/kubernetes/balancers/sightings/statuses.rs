//! What the statuses of Services, and the answers for their addresses, show about other load balancers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use kube_vip_kubernetes::services::{Name, Service};

use super::super::balancer::{Balancer, State};
use super::Scene;
use crate::settings::Takeover;
use crate::sources::kubernetes::addresses::in_status;

impl Scene<'_> {
    /// The Services that others have given a status, and that these agents do not serve.
    pub(super) fn foreign_services(&self) -> BTreeMap<Balancer, Vec<(&Name, &Service)>> {
        let mut by_writer: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (name, service) in self.cluster.services.iter() {
            if let Some(writer) = self.identity.foreign_writer(service)
                && self.identity.selects(service)
                && !self.cluster.is_served(name, service)
                && !self.holds(service)
            {
                by_writer.entry(writer).or_default().push((name, &**service));
            }
        }
        by_writer
    }

    /// The addresses for which an answer would come from another load balancer.
    pub(super) fn foreign_addresses(&self, services: &[(&Name, &Service)]) -> Vec<IpAddr> {
        let of_nodes: BTreeSet<_> =
            self.cluster.nodes.values().flat_map(|node| &node.addresses).collect();

        let mut addresses: Vec<_> =
            services.iter().flat_map(|(_, service)| in_status(service)).collect();
        addresses.retain(|address| {
            !of_nodes.contains(address) && !self.survey.registered.contains_key(address)
        });
        addresses
    }

    /// Judges from the probes of its Services' addresses whether `balancer` runs. Returns its state
    /// and the evidence, or `None` without a sign of life.
    pub(super) fn seen_on_link(
        &self,
        balancer: &Balancer,
        services: &[(&Name, &Service)],
    ) -> Option<(State, String)> {
        // The answer may come from a Go agent that is about to be replaced.
        if balancer.is_kube_vip() && self.identity.takeover == Takeover::Implied {
            return None;
        }

        let addresses = self.foreign_addresses(services);
        let mut strongest_answer = None;
        for address in &addresses {
            if let Some(&state) = self.survey.answers.get(address) {
                strongest_answer = strongest_answer.max(Some((state, address)));
            }
        }
        if let Some((State::Running, address)) = strongest_answer {
            return Some((State::Running, format!("it answers for {address}")));
        }

        // A status that needed no change after a takeover still names the former kube-vip.
        let may_be_own = balancer.is_kube_vip()
            && self.created().is_some()
            && !self.cluster.known.contains(balancer);
        if may_be_own {
            return None;
        }

        let (name, service) = services.first()?;
        let has_only_dns_name = in_status(service).next().is_none();
        let is_unverifiable =
            !addresses.is_empty() || has_only_dns_name || *balancer == Balancer::Servicelb;
        let state = match strongest_answer {
            Some((State::Suspected, _)) => State::Suspected,
            None if is_unverifiable && self.presumes(balancer) => State::Running,
            _ => return None,
        };
        Some((state, format!("it has written the status of {name}")))
    }

    /// Whether a load balancer counts as running where no probe can tell.
    fn presumes(&self, balancer: &Balancer) -> bool {
        // Without pools, the other one may be this installation's allocator.
        let may_be_allocator = !self.identity.allocates() && !self.identity.is_named();
        let would_have_pods = matches!(balancer, Balancer::Metallb | Balancer::Servicelb);
        let is_disproved = would_have_pods && self.survey.pods.is_some();

        self.identity.takeover == Takeover::Never && !may_be_allocator && !is_disproved
    }
}

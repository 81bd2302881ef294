//! What the statuses of Services, and the answers for their addresses, show about other load balancers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use kube_vip_kubernetes::services::{Name, Service};

use super::super::balancer::{Balancer, State};
use super::SurveyAnalysis;
use crate::settings::Takeover;
use crate::sources::kubernetes::addresses::in_status;

impl SurveyAnalysis<'_> {
    /// Returns the Services whose status another load balancer has written, grouped by that writer. Includes only those
    /// that this installation would serve if it were alone, but does not serve now.
    pub(super) fn foreign_services(&self) -> BTreeMap<Balancer, Vec<(&Name, &Service)>> {
        let mut by_writer: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (name, service) in self.cluster.services.iter() {
            if let Some(writer) = self.identity.foreign_status_writer(service)
                && self.identity.selects(service)
                && !self.cluster.is_served(name, service)
                && !self.is_held_by_us(service)
            {
                by_writer.entry(writer).or_default().push((name, &**service));
            }
        }
        by_writer
    }

    /// Returns the addresses in the status of `services` for which only another load balancer can answer an ARP or NDP
    /// probe: those that belong neither to a node nor to this installation.
    pub(super) fn foreign_addresses(&self, services: &[(&Name, &Service)]) -> Vec<IpAddr> {
        let node_addresses: BTreeSet<_> =
            self.cluster.nodes.values().flat_map(|node| &node.addresses).collect();

        let mut addresses: Vec<_> =
            services.iter().flat_map(|(_, service)| in_status(service)).collect();
        addresses.retain(|address| {
            !node_addresses.contains(address) && !self.survey.registered.contains_key(address)
        });
        addresses
    }

    /// Decides whether another load `balancer` is running, from the replies to ARP or NDP probes for the addresses of
    /// its `services`. Returns its state and a description of the evidence, or `None` if there is no sign of life.
    pub(super) fn seen_on_link(
        &self,
        balancer: &Balancer,
        services: &[(&Name, &Service)],
    ) -> Option<(State, String)> {
        // While these agents may be replacing Go kube-vip, an answer can come from one of its remaining agents, and
        // does not indicate a separate load balancer.
        if balancer.is_kube_vip() && self.identity.may_have_go_manifest() {
            return None;
        }

        // States are ordered from `Stopped` through `Suspected` to `Running`.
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

        // If this installation has taken a Service over from another kube-vip, the status needed no change and still
        // names that one as its writer. It is then no evidence, unless that kube-vip has been seen running.
        let may_be_own = balancer.is_kube_vip()
            && self.installation_created_at().is_some()
            && !self.cluster.known.contains(balancer);
        if may_be_own {
            return None;
        }

        let (name, service) = services.first()?;
        let has_only_dns_name = in_status(service).next().is_none();
        // A status whose addresses all belong to nodes or to this installation is no sign of another load balancer,
        // except for ServiceLB, which always publishes the nodes' addresses.
        let has_foreign_address =
            !addresses.is_empty() || has_only_dns_name || *balancer == Balancer::Servicelb;
        let state = match strongest_answer {
            Some((State::Suspected, _)) => State::Suspected,
            // None of its addresses could be probed.
            None if has_foreign_address && self.is_presumed_running(balancer) => State::Running,
            _ => return None,
        };
        Some((state, format!("it has written the status of {name}")))
    }

    /// Whether a load balancer that has written statuses counts as running, although its addresses cannot be probed.
    fn is_presumed_running(&self, balancer: &Balancer) -> bool {
        // Agents that may take Services over need real evidence to hold back.
        if self.identity.takeover != Takeover::Never {
            return false;
        }

        // A default installation that allocates no addresses may rely on the other controller to do that.
        let may_be_our_allocator =
            !self.identity.allocates() && !self.identity.has_installation_name();
        if may_be_our_allocator {
            return false;
        }

        // MetalLB and ServiceLB are recognised by their Pods, so nothing is presumed if Pods could be listed.
        let is_recognised_by_pods = matches!(balancer, Balancer::Metallb | Balancer::Servicelb);
        let could_list_pods = self.survey.pods.is_some();
        !(is_recognised_by_pods && could_list_pods)
    }
}

//! What the statuses of Services, and the answers for their addresses, show about other load balancers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use kube_vip_kubernetes::services::{Name, Service};

use super::super::balancer::{Balancer, State};
use super::SurveyAnalysis;
use crate::settings::Takeover;
use crate::sources::kubernetes::addresses::ips_in_status;

impl SurveyAnalysis<'_> {
    /// Returns the Services whose status another load balancer has written, grouped by that writer. Includes only those
    /// that this installation would serve if it were alone, but does not serve now.
    pub(super) fn services_by_status_writer(&self) -> BTreeMap<Balancer, Vec<(&Name, &Service)>> {
        let mut by_writer: BTreeMap<_, Vec<_>> = BTreeMap::new();
        // A Service is ours already if this agent was serving it, or if any of our agents holds one of its addresses.
        for (name, service) in self.cluster.services.iter() {
            if let Some(writer) = self.identity.foreign_status_writer(service)
                && self.identity.selects(service)
                && !self.cluster.is_served(name, service)
                && !self.has_address_we_hold(service)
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
            services.iter().flat_map(|(_, service)| ips_in_status(service)).collect();
        addresses.retain(|address| {
            !node_addresses.contains(address) && !self.survey.our_registry.contains_key(address)
        });
        addresses
    }

    /// Decides whether another load `balancer` is running, from the replies to ARP or NDP probes for the addresses of
    /// its `services`, or failing that from their statuses. Returns its state and a description of the evidence, or
    /// `None` if there is no sign of life.
    pub(super) fn state_from_probes(
        &self,
        balancer: &Balancer,
        services: &[(&Name, &Service)],
    ) -> Option<(State, String)> {
        // While these agents may be replacing Go kube-vip, the older implementation, a reply can come from one of its
        // remaining agents, and does not indicate a separate load balancer.
        if balancer.is_kube_vip() && self.identity.may_replace_go_kube_vip() {
            return None;
        }

        let addresses = self.foreign_addresses(services);
        let best_result = self.best_probe_result(&addresses);
        if let Some((State::Running, address)) = best_result {
            return Some((State::Running, format!("it answers for {address}")));
        }

        // After a takeover, statuses can still name the previous load balancer as their writer, so they prove nothing.
        if self.may_have_taken_over_from(balancer) {
            return None;
        }

        // One Service serves as the example.
        let (name, service) = services.first()?;
        let has_only_dns_name = ips_in_status(service).next().is_none();
        // A status is a sign of another load balancer if it has only a DNS name, or an address that belongs to neither
        // a node nor this installation. ServiceLB is an exception, because it always publishes the nodes' addresses.
        let is_foreign_status =
            !addresses.is_empty() || has_only_dns_name || *balancer == Balancer::Servicelb;
        let state = match best_result {
            Some((State::Suspected, _)) => State::Suspected,
            // None of its addresses could be probed.
            None if is_foreign_status && self.is_presumed_running(balancer) => State::Running,
            _ => return None,
        };
        Some((state, format!("it has written the status of {name}")))
    }

    /// Returns the strongest sign of life that probing `addresses` has found, and the address that showed it. States
    /// are ordered from `Stopped` through `Suspected` to `Running`. Returns `None` if no address could be probed.
    fn best_probe_result(&self, addresses: &[IpAddr]) -> Option<(State, IpAddr)> {
        let mut best = None;
        for &address in addresses {
            if let Some(&state) = self.survey.probe_results.get(&address) {
                best = best.max(Some((state, address)));
            }
        }
        best
    }

    /// Whether this installation may have taken over the Services of `balancer`: another kube-vip that has never been
    /// seen running.
    ///
    /// A takeover leaves a correct status unchanged. So the status still names `balancer` as its writer, but is no
    /// evidence that it runs.
    fn may_have_taken_over_from(&self, balancer: &Balancer) -> bool {
        // We cannot have taken anything over before one of our election Leases exists.
        balancer.is_kube_vip()
            && self.installation_created_at().is_some()
            && !self.cluster.known_balancers.contains(balancer)
    }

    /// Whether a load balancer that has written statuses counts as a running competitor, although its addresses cannot
    /// be probed. These agents then leave its Services alone.
    fn is_presumed_running(&self, balancer: &Balancer) -> bool {
        // Agents that are allowed to take Services over leave them to another load balancer only on real evidence.
        if self.identity.takeover != Takeover::Never {
            return false;
        }

        // An installation with a name is meant to run beside other load balancers. One with neither a name nor address
        // pools may instead rely on `balancer` to allocate its addresses, and must then serve those Services.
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

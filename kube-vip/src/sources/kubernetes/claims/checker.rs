//! Checks the addresses, interface and Lease that each Service requests.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use kube_vip_kubernetes::lease::LeaseName;
use kube_vip_kubernetes::services::{Name, Service, Services, Slices};

use super::admission::{AddressSources, Admission};
use super::in_use::ConflictCheck;
use super::leases::{self, LeaseOwners};
use super::pool_rules::PoolRules;
use super::port_conflicts::ServiceRequest;
use super::{
    AdmissionInputs, ClusterState, Leased, interfaces, is_ours, refused_edits, server_address,
    unserved_service,
};
use crate::config::{self, Announce, ServiceCondition, is_network};
use crate::plan::features;
use crate::sources::duplicates::ProbeResults;
use crate::sources::kubernetes::link_addresses::LinkAddresses;
use crate::sources::kubernetes::ports::{awaits_endpoints, has_endpoints};
use crate::sources::kubernetes::{addresses, wireguard};
use crate::sources::peer_annotation;

static NO_ADDRESSES: LinkAddresses = LinkAddresses::new();

/// Checks Services one by one, and collects the probes and Lease lookups that they need.
pub(super) struct Checker<'a> {
    inputs: &'a AdmissionInputs<'a>,
    admission: Admission<'a>,
    lease_owners: &'a LeaseOwners,
    leased: &'a Leased,
    /// `None` if no pools are in use.
    pool_rules: Option<PoolRules<'a>>,
    /// The interfaces that Services may use; `None` allows any.
    pub(super) interfaces: Option<Arc<[String]>>,
    pub(super) named_leases: BTreeSet<LeaseName>,
    pub(super) duplicate_check: ConflictCheck<'a>,
}

#[derive(Default)]
pub(super) struct Checked<'a> {
    /// The Services that have passed, oldest first.
    pub(super) requests: Vec<ServiceRequest<'a>>,
    pub(super) refused: Vec<config::Service>,
    /// Why a Service has passed only without an edit, or only because it has its address already.
    pub(super) warnings: Vec<(&'a Name, ServiceCondition)>,
}

struct Admitted {
    /// Both lack the addresses whose duplicate address detection is still pending.
    service: Arc<Service>,
    vips: Vec<IpAddr>,
    warnings: Vec<ServiceCondition>,
}

#[derive(PartialEq)]
enum AddressKind {
    Virtual,
    Node,
}

impl<'a> Checker<'a> {
    /// Prepares to check whether Services may use the addresses, interfaces and Leases that they request.
    /// `probe_results` says which addresses hosts outside the cluster use.
    pub(super) fn new(
        services: &'a Services,
        inputs: &'a AdmissionInputs<'a>,
        cluster: &'a ClusterState,
        probe_results: &'a ProbeResults,
        leased: &'a Leased,
    ) -> Self {
        let AdmissionInputs { rules, nodes, links, interface, control_plane, .. } = *inputs;

        // Services may not use the addresses that nodes have published for their additional interfaces. That rule is
        // off in WireGuard mode. There, a tunnel device that Go kube-vip has left behind may still have a VIP, which
        // its node then publishes as its own address.
        let node_link_addresses =
            if inputs.wireguard.is_some() { &NO_ADDRESSES } else { inputs.node_link_addresses };
        let published: BTreeSet<_> = nodes.values().flat_map(peer_annotation::networks).collect();
        let (mut subnets, routers): (Vec<_>, _) = published.into_iter().partition(is_network);
        let mut next_hops = inputs.next_hops.clone();
        next_hops.all.extend(routers.iter().map(IpNet::addr));
        // Routes make an address work from any node, so no node on its subnet need ever be asked.
        if rules.announce != Announce::Link
            || inputs.pools.is_some_and(|pools| pools.policy.is_in_use())
        {
            subnets.clear();
        }

        let sources = AddressSources {
            nodes,
            node_link_addresses,
            links,
            next_hops,
            control_plane,
            other_control_planes: &cluster.control_planes,
            api_server: inputs.api_server_url.as_deref().and_then(server_address),
            service_networks: &cluster.service_networks,
            services,
            class: &rules.class,
        };

        Self {
            inputs,
            admission: Admission::new(&sources, rules.networks.as_deref(), &cluster.namespaces),
            lease_owners: &cluster.lease_owners,
            leased,
            pool_rules: None,
            interfaces: interfaces::allowed(rules, interface),
            named_leases: BTreeSet::new(),
            duplicate_check: ConflictCheck::new(services, probe_results, links, subnets),
        }
    }

    /// Checks whether each Service of this installation may use the addresses, interface and Lease that it requests,
    /// and sorts them into admitted and refused ones.
    ///
    /// If an edit to a Service that is already served is refused, the Service is checked again as it was before the
    /// edit, so that it can keep running.
    pub(super) fn check_all(&mut self, services: &'a Services, slices: &Slices) -> Checked<'a> {
        let AdmissionInputs { rules, dns_names, pools, wireguard, .. } = *self.inputs;

        let mut by_age: Vec<_> =
            services.iter().filter(|(_, service)| is_ours(service, rules)).collect();
        by_age.sort_by_key(|(name, service)| (&service.created, *name));

        // In WireGuard mode, the tunnels decide which addresses there are. Without statuses, a new request looks like
        // an address that must stay.
        if let Some(pools) = pools.filter(|pools| pools.policy.is_in_use())
            && wireguard.is_none()
            && rules.writes
        {
            let holders: Vec<_> =
                by_age.iter().map(|(name, service)| (*name, &***service)).collect();
            self.pool_rules = Some(PoolRules::new(pools.policy, &holders));
        }

        let mut checked = Checked::default();
        for (name, service) in by_age {
            let mut result = self.check(name, service);
            if let Err(refusal) = &result
                && let Some(reverted) = refused_edits::revert(service, refusal, dns_names)
                && let Ok(admitted) = self.check(name, &reverted)
            {
                checked.warnings.push((name, refusal.clone()));
                result = Ok(admitted);
            }

            match result {
                Ok(admitted) => {
                    if let Some(rules) = &mut self.pool_rules
                        && !features::is_placeholder(name)
                    {
                        rules.add_holder(name, service, admitted.vips.iter().copied());
                    }
                    checked
                        .warnings
                        .extend(admitted.warnings.into_iter().map(|warning| (name, warning)));
                    checked.requests.push(self.service_request(
                        name,
                        admitted.service,
                        admitted.vips,
                        slices,
                    ));
                }
                // Invalid addresses are reported later, by `services::add`.
                Err(_) if addresses::resolve(service, dns_names).is_err() => {}
                Err(condition) => checked.refused.push(unserved_service(name, service, condition)),
            }
        }
        checked
    }

    /// Describes an admitted Service and the state of its endpoints, for the resolution of port conflicts.
    fn service_request<'s>(
        &self,
        name: &'s Name,
        service: Arc<Service>,
        vips: Vec<IpAddr>,
        slices: &Slices,
    ) -> ServiceRequest<'s> {
        let has_pods = has_endpoints(&service, slices.of(name));

        // kube-vip forwards no new connections to a Service that must wait for endpoints. Nor does it to one at a
        // node's own address, which gets only a status.
        let gets_no_connections = awaits_endpoints(self.inputs.rules, &service, slices.of(name))
            || self.inputs.pools.is_some_and(|pools| pools.has_node_address(&vips));
        ServiceRequest { name, service, vips, has_pods, awaits_endpoints: gets_no_connections }
    }

    /// Checks that a Service may use the addresses, interface and Lease that it requests.
    fn check(&mut self, name: &Name, service: &Arc<Service>) -> Result<Admitted, ServiceCondition> {
        let (mut vips, _) = addresses::resolve(service, self.inputs.dns_names)?;
        let kind = self.check_addresses(&name.namespace, service, &vips)?;
        let mut warnings = Vec::new();
        // A node's own address is not announced, so the remaining checks do not apply to it.
        if kind == AddressKind::Node {
            return Ok(Admitted { service: Arc::clone(service), vips, warnings });
        }

        // The DHCP server has chosen a leased address, and its client has checked that it is free.
        let mut chosen = vips.clone();
        chosen.retain(|vip| !self.leased.contains(&(*vip, name.clone())));

        if let Some(rules) = &self.pool_rules
            && !features::is_placeholder(name)
        {
            let has_allowed_networks = self.admission.has_allowed_networks(&name.namespace);
            for vip in &chosen {
                warnings.extend(rules.check(name, service, *vip, has_allowed_networks)?);
            }
        }
        if let Some(tunnels) = self.inputs.wireguard {
            wireguard::check_has_tunnels(tunnels, vips.iter())?;
        }
        interfaces::check(service, self.interfaces.as_deref())?;
        leases::check(
            self.inputs.rules,
            (name, service),
            self.lease_owners,
            &mut self.named_leases,
        )?;

        let service = self.duplicate_check.check(service, &chosen, &mut vips)?;
        Ok(Admitted { service, vips, warnings })
    }

    /// Checks that a Service in `namespace` may use all `addresses`. Each must lie in the namespace's allowed networks.
    /// It must have no other use in the cluster, and must not be in another namespace's pool.
    ///
    /// Returns whether they are virtual IPs, or a node's own addresses that a pool hands out.
    fn check_addresses(
        &self,
        namespace: &str,
        service: &Service,
        addresses: &[IpAddr],
    ) -> Result<AddressKind, ServiceCondition> {
        let kind = match self.inputs.pools {
            Some(pools) if pools.check_node_addresses(service, addresses)?.is_some() => {
                AddressKind::Node
            }
            _ => AddressKind::Virtual,
        };

        for address in addresses {
            let refusal = match kind {
                AddressKind::Virtual => self.admission.refusal(namespace, *address),
                // A node's address is in use by definition, so only the namespace's allowed networks matter.
                AddressKind::Node => self.admission.allowed_networks_error(namespace, *address),
            };
            if let Some(why) = refusal {
                return Err(ServiceCondition::new("AddressRefused", why));
            }

            if let Some(pools) = self.inputs.pools {
                pools.admit(namespace, *address)?;
            }
        }
        Ok(kind)
    }
}

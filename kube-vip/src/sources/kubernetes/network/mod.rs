//! Handles Services that use DHCP or a VLAN.
//!
//! [`resolve`] rewrites them into Services with a fixed address and interface, so the usual admission applies to
//! leased addresses too. [`Resolved::apply`] then adds their requests to the configuration.

mod ddns;
mod dhcp;
mod identities;
pub(super) mod request;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use kube_vip_kubernetes::lease::LeaseName;
use kube_vip_kubernetes::nodes::Nodes;
use kube_vip_kubernetes::services::{Name, Service, Services};

pub(super) use self::ddns::control_plane_clients;
use self::dhcp::Clients;
pub(super) use self::request::may_use_dhcp_or_vlan;
use super::claims::{interfaces, is_ours, unserved_service};
use crate::config::{self, Config, DhcpBindings, Network, ServiceCondition, Vlan};
use crate::settings;

/// Half of the eBPF programs' uplink capacity.
const MAX_VLANS: usize = 32;

/// The inputs of [`resolve`], other than the Services.
#[derive(Clone, Copy)]
pub(super) struct Context<'a> {
    pub(super) rules: &'a settings::Services,
    pub(super) dhcp: settings::Dhcp,
    pub(super) nodes: &'a Nodes,
    /// The first uplink.
    pub(super) interface: &'a str,
    /// The Leases that addresses are spread over.
    pub(super) leases: &'a [Option<LeaseName>],
    /// `None` until the recorded leases have been read.
    pub(super) bindings: Option<&'a DhcpBindings>,
}

#[derive(Default)]
pub(super) struct Resolved {
    /// All Services, except those in `unserved`.
    pub(super) services: Services,
    unserved: Vec<config::Service>,
    pub(super) warnings: Vec<(Name, ServiceCondition)>,
    network: Network,
    /// The VLAN links that fit in the limit.
    admitted_vlans: BTreeSet<String>,
}

/// Rewrites the Services that use DHCP or a VLAN into ones with a fixed address and interface, so that the usual checks
/// apply to them. A Service for which that fails is set aside with the reason.
///
/// `candidates` is a subset of `all` that includes every such Service.
pub(super) fn resolve(all: &Services, candidates: &Services, context: Context<'_>) -> Resolved {
    let mut resolved = Resolved { services: all.clone(), ..Resolved::default() };

    let mut requesting: Vec<_> = candidates
        .iter()
        .filter(|(_, service)| may_use_dhcp_or_vlan(service) && is_ours(service, context.rules))
        .collect();
    requesting.sort_by_key(|(name, service)| (&service.created, *name));
    resolved.admitted_vlans = admit_vlans(&requesting, context);

    let mut clients = Clients::new(all, context);
    // Services that already have a DHCP lease come first. The sort is stable, so age still decides among equals.
    requesting.sort_by_cached_key(|(name, service)| clients.precedence(name, service));
    for (name, service) in requesting {
        match resolved.rewrite(name, Service::clone(service), &mut clients, context) {
            Ok(rewritten) => resolved.services.extend([(name.clone(), Arc::new(rewritten))]),
            Err(problem) => {
                resolved.services.remove(name);
                resolved.unserved.push(unserved_service(name, service, problem));
            }
        }
    }

    clients.finish(&mut resolved.network);
    resolved
}

/// Chooses which of the VLAN interfaces that the Services request are created, since only [`MAX_VLANS`] fit. Each
/// namespace gets its first before any gets its second, and so on. `by_age` has the oldest Service first.
fn admit_vlans(by_age: &[(&Name, &Arc<Service>)], context: Context<'_>) -> BTreeSet<String> {
    let allowed = interfaces::allowed(context.rules, context.interface);

    let mut by_namespace = BTreeMap::<_, BTreeSet<String>>::new();
    let mut ranked = Vec::new();
    for (name, service) in by_age {
        let Ok(Some((link, _))) = request::vlan(service) else { continue };
        let is_allowed = allowed.as_ref().is_none_or(|allowed| allowed.contains(&link));
        let links = by_namespace.entry(&name.namespace).or_default();
        if is_allowed && links.insert(link.clone()) {
            let rank_in_namespace = links.len();
            ranked.push((rank_in_namespace, link));
        }
    }

    ranked.sort_by_key(|(rank, _)| *rank);
    let mut admitted = BTreeSet::new();
    for (_, link) in ranked {
        if admitted.len() < MAX_VLANS {
            admitted.insert(link);
        }
    }
    admitted
}

impl Resolved {
    /// Returns `service` with its requested VLAN as its interface, and its DHCP leases as its addresses. Also registers
    /// the VLAN link and the DHCP clients that it needs, and notes any warnings. The error says why it cannot be
    /// served.
    fn rewrite(
        &mut self,
        name: &Name,
        mut service: Service,
        clients: &mut Clients<'_>,
        context: Context<'_>,
    ) -> Result<Service, ServiceCondition> {
        let vlan = request::vlan(&service)?;
        let dhcp = request::dhcp(name, &service)?;

        if let Some((link, _)) = &vlan {
            service.annotations.extend([("serviceInterface", link.as_str())]);
        }
        let allowed = interfaces::allowed(context.rules, context.interface);
        interfaces::check(&service, allowed.as_deref())?;

        if let Some((link, vlan)) = vlan {
            let vlan = self.add_vlan(link, vlan)?;
            vlan.services.push((name.clone(), Arc::clone(&service.uid)));
        }

        if let Some(request) = dhcp {
            if let Some(warning) = clients.add(name, &mut service, &request)? {
                self.warnings.push((name.clone(), warning));
            }
        } else if service.annotations.is_on("ddns") {
            let text = "kube-vip.io/ddns needs DHCP; put a DNS name, 0.0.0.0 or :: in \
                        kube-vip.io/loadbalancerIPs";
            let warning = ServiceCondition::new("AnnotationUnclear", text.to_owned());
            self.warnings.push((name.clone(), warning));
        }
        Ok(service)
    }

    /// Returns the entry for the VLAN interface `link`, which is created from `vlan` if it is new. Fails if the link is
    /// not among those that fit into [`MAX_VLANS`].
    fn add_vlan(&mut self, link: String, vlan: Vlan) -> Result<&mut Vlan, ServiceCondition> {
        if !self.admitted_vlans.contains(&link) {
            let text = format!(
                "cannot add {link}: Services already use {MAX_VLANS} VLANs, and namespaces that \
                 use fewer have priority"
            );
            return Err(ServiceCondition::new("TooMany", text));
        }

        Ok(self.network.vlans.entry(link).or_insert(vlan))
    }

    /// Returns each address that is leased by DHCP, with each Service for which it is.
    pub(super) fn leased(&self) -> BTreeSet<(IpAddr, Name)> {
        let mut leased = BTreeSet::new();
        for client in self.network.dhcp.values() {
            let Some(address) = client.address else { continue };
            leased.extend(client.services.iter().map(|(name, _)| (address, name.clone())));
        }
        leased
    }

    /// Adds the results of resolving DHCP and VLAN requests to `config`: the Services whose requests could not be met,
    /// the warnings, and the VLAN links and DHCP clients to create. All other Services must be in `config` already.
    pub(super) fn apply(self, config: &mut Config, context: Context<'_>) {
        let Self { unserved, warnings, mut network, .. } = self;

        for service in unserved {
            config.add_service(service);
        }
        for (name, warning) in warnings {
            if let Some(service) = config.services.get_mut(&name) {
                Arc::make_mut(service).troubles.push(warning);
            }
        }

        for vlan in network.vlans.values_mut() {
            vlan.subnets = vip_subnets(vlan, config, context.rules);
        }

        // Give each VIP from DHCP the interface, macvlan and Kubernetes Lease of its client.
        dhcp::place(&mut network, config, context.leases);
        config.network = Arc::new(network);
    }
}

/// Returns the subnets of the VIPs that the Services on `vlan` have in `config`.
fn vip_subnets(vlan: &Vlan, config: &Config, rules: &settings::Services) -> BTreeSet<IpNet> {
    let mut subnets = BTreeSet::new();
    for (name, _) in &vlan.services {
        if let Some(service) = config.services.get(name) {
            subnets.extend(service.vips.iter().filter_map(|vip| subnet(*vip, rules)));
        }
    }
    subnets
}

/// Returns the subnet of `vip`, using the prefix length that the settings give for its IP version. Returns `None` if
/// there is none, or if it does not make a real subnet, as with /32.
fn subnet(vip: IpAddr, rules: &settings::Services) -> Option<IpNet> {
    let [ipv4_prefix, ipv6_prefix] = rules.prefixes;
    let prefix = if vip.is_ipv4() { ipv4_prefix? } else { ipv6_prefix? };

    let subnet = IpNet::new(vip, prefix).ok()?;
    config::is_network(&subnet).then_some(subnet.trunc())
}

//! Where pools are in use, a Service gets only their addresses, and another namespace's only with its consent.
//!
//! Both rules apply to new requests. An address that is in a Service's status, which tenants cannot write, stays.

use std::collections::HashMap;
use std::net::IpAddr;

use kube_vip_kubernetes::pools::policy::Policy;
use kube_vip_kubernetes::services::{Name, Service};

use crate::config::ServiceCondition;
use crate::plan::features;
use crate::sources::kubernetes::addresses::ips_in_status;

pub(crate) const OUTSIDE_POOL: &str = "AddressOutsidePool";
pub(crate) const WITHOUT_CONSENT: &str = "SharedWithoutConsent";

pub(super) struct PoolRules<'a> {
    policy: &'a Policy,
    /// Those that have the address in their status come first, and otherwise the oldest.
    holders: HashMap<IpAddr, Vec<Holder<'a>>>,
}

struct Holder<'a> {
    name: &'a Name,
    sharing_key: Option<&'a str>,
}

impl<'a> Holder<'a> {
    fn new(name: &'a Name, service: &'a Service) -> Self {
        let sharing_key = service.annotations.get("allow-shared-ip").filter(|key| !key.is_empty());
        Self { name, sharing_key }
    }
}

impl<'a> PoolRules<'a> {
    /// `services` are this installation's, the oldest first.
    pub(super) fn new(policy: &'a Policy, services: &[(&'a Name, &'a Service)]) -> Self {
        let mut rules = Self { policy, holders: HashMap::new() };
        for (name, service) in services {
            rules.add_holder(name, service, held_addresses(service));
        }
        rules
    }

    pub(super) fn add_holder(
        &mut self,
        name: &'a Name,
        service: &'a Service,
        addresses: impl Iterator<Item = IpAddr>,
    ) {
        for address in addresses {
            let holders = self.holders.entry(address).or_default();
            if holders.iter().all(|holder| holder.name != name) {
                holders.push(Holder::new(name, service));
            }
        }
    }

    /// Fails if the Service may not have `address`. Returns a warning if it may only because it has it already.
    ///
    /// With `has_allowed_networks`, those decide instead of the pools which addresses there are.
    pub(super) fn check(
        &self,
        name: &Name,
        service: &Service,
        address: IpAddr,
        has_allowed_networks: bool,
    ) -> Result<Option<ServiceCondition>, ServiceCondition> {
        let is_offered = has_allowed_networks || self.policy.offers(&name.namespace, address);
        let (reason, cause, remedy) = if !is_offered {
            let cause = format!("{address} is in no pool of namespace {}", name.namespace);
            let remedy = "use an address from a pool, add this one to a pool, or allow it in \
                          svc_allowed_networks";
            (OUTSIDE_POOL, cause, remedy)
        } else if let Some(holder) = self.objector(&Holder::new(name, service), address) {
            let cause = format!("{address} belongs to Service {holder}");
            let remedy = "use another address, or give both Services the same annotation \
                          kube-vip.io/allow-shared-ip";
            (WITHOUT_CONSENT, cause, remedy)
        } else {
            return Ok(None);
        };

        if !held_addresses(service).any(|held| held == address) {
            return Err(ServiceCondition::new("AddressRefused", format!("{cause}; {remedy}")));
        }
        let text =
            format!("{cause}, so the Service would be refused if it were created again; {remedy}");
        Ok(Some(ServiceCondition::new(reason, text)))
    }

    /// A Service of another namespace that holds `address`, and has not agreed to share it with `guest`.
    fn objector(&self, guest: &Holder<'_>, address: IpAddr) -> Option<&'a Name> {
        let namespace = &guest.name.namespace;
        let holders = self.holders.get(&address)?;
        // The namespace that came first needs no consent from its guests.
        if holders.first()?.name.namespace == *namespace {
            return None;
        }

        let consents = |holder: &Holder<'_>| {
            holder.name.namespace == *namespace
                || (guest.sharing_key.is_some() && holder.sharing_key == guest.sharing_key)
                || (self.policy.allows_sharing(namespace)
                    && self.policy.allows_sharing(&holder.name.namespace))
        };
        holders.iter().find(|holder| !consents(holder)).map(|holder| holder.name)
    }
}

/// The VIPs in a Service's status.
fn held_addresses(service: &Service) -> impl Iterator<Item = IpAddr> {
    let gateway = features::external_address(service);
    let addresses = ips_in_status(service).filter(move |address| Some(*address) != gateway);
    addresses.map(|address| address.to_canonical())
}

//! Prevents Services from using another program's Lease through the `leaseName` annotation.

use std::collections::{BTreeMap, BTreeSet};

use kube_vip_kubernetes::lease::LeaseName;
use kube_vip_kubernetes::ownership::REGISTRY;
use kube_vip_kubernetes::services::{Name, Service};
use kube_vip_kubernetes::store::{DHCP_STORE, EGRESS_STORE, POOLS_STORE, SERVICE_STORES};

use super::super::pools::{POOL_INFIX, selects_nodes};
use crate::config::ServiceCondition;
use crate::settings::Services;

/// Go kube-vip's default name for the control-plane Lease.
const CONTROL_PLANE: &str = "plndr-cp-lock";

/// The owner of each Lease that Services name, phrased to follow "is". `None` if kube-vip may use the Lease.
pub(super) type LeaseOwners = BTreeMap<LeaseName, Option<String>>;

/// Checks that the Service may use the Lease that it names, and adds that Lease to `named` for lookup.
pub(super) fn check(
    rules: &Services,
    (name, service): (&Name, &Service),
    lease_owners: &LeaseOwners,
    named: &mut BTreeSet<LeaseName>,
) -> Result<(), ServiceCondition> {
    let Some(lease) = lease(rules, name, service) else { return Ok(()) };
    let store = SERVICE_STORES.iter().find(|(name, _)| lease.name == *name);
    let whose = match lease_owners.get(&lease) {
        _ if lease.name == CONTROL_PLANE => Some("the control plane's".to_owned()),
        _ if lease.name == REGISTRY => Some("the address registry".to_owned()),
        _ if lease.name == DHCP_STORE => Some("the record of DHCP leases".to_owned()),
        _ if lease.name == EGRESS_STORE => Some("the record of egress ports".to_owned()),
        _ if store.is_some() => store.map(|(_, content)| format!("the record of {content}")),
        _ if lease.name == POOLS_STORE => Some("the record of address pools".to_owned()),
        _ if lease.name.starts_with(&format!("{}{POOL_INFIX}", rules.lease.name)) => {
            Some("an address pool's".to_owned())
        }
        // A node rule binds all addresses of a Lease.
        _ if selects_nodes(service) && *lease.namespace != *name.namespace => {
            Some("beyond the reach of this namespace's node rules".to_owned())
        }
        Some(whose) => whose.clone(),
        None => {
            let text = format!("looking up the owner of Lease {lease}");
            named.insert(lease);
            return Err(ServiceCondition { reason: "LeasePending", text, waits: true });
        }
    };
    let refused = whose.map(|whose| {
        let why = format!(
            "Lease {lease} is {whose}, and cannot be taken over; choose another name \
             (annotation kube-vip.io/leaseName)"
        );
        ServiceCondition::new("LeaseRefused", why)
    });
    named.insert(lease);
    refused.map_or(Ok(()), Err)
}

/// The Lease in the Service's `leaseName` annotation, if per-Service election applies.
fn lease(rules: &Services, name: &Name, service: &Service) -> Option<LeaseName> {
    let annotation = |key: &str| service.annotations.get(key);
    let asks = rules.elect_on_demand && service.annotations.is_on("forcePerServiceElection");
    let given = annotation("leaseName").filter(|text| !text.is_empty())?;
    let given = LeaseName::new(given, None, &name.namespace).ok()?;
    (rules.elect_each || asks).then_some(given)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::resolve;

    #[test]
    fn every_spelling_of_an_on_demand_election_is_checked() {
        let variables = ["vip_arp", "svc_enable", "per_service_election_on_demand"]
            .map(|it| (it.to_owned(), "true".to_owned()));
        let rules =
            resolve(&Vec::new(), &variables.into(), None).manager().unwrap().services.unwrap();
        let name = Name { namespace: "shop".into(), name: "web".into() };
        for value in ["true", "True", "1"] {
            let annotations =
                [("forcePerServiceElection", value), ("leaseName", CONTROL_PLANE)].into();
            let service = Service { annotations, ..Service::default() };
            assert!(
                check(&rules, (&name, &service), &BTreeMap::new(), &mut BTreeSet::new()).is_err(),
                "{value}"
            );
        }
    }

    #[test]
    fn a_lease_that_another_program_has_made_is_refused() {
        let others = LeaseName { namespace: "kube-system".to_owned(), name: "other".to_owned() };
        let ours = LeaseName { namespace: "shop".to_owned(), name: "pair".to_owned() };
        let lease_owners = [(others, Some("other's".to_owned())), (ours, None)].into();
        let each = ("svc_election", "true");
        for (settings, annotation, expected, is_asked) in [
            (&[each][..], "kube-system/other", Some("LeaseRefused"), true),
            (&[each], "pair", None, true),
            (&[each], "shop/new", Some("LeasePending"), true),
            (&[each], "kube-system/plndr-cp-lock", Some("LeaseRefused"), true),
            (&[each], "", None, false),
            // The annotation is ignored without per-Service election.
            (&[], "kube-system/other", None, false),
        ] {
            let usual = [("vip_arp", "true"), ("svc_enable", "true"), ("vip_nodename", "n1")];
            let words = usual.iter().chain(settings).map(|(key, it)| ((*key).into(), (*it).into()));
            let rules =
                resolve(&Vec::new(), &words.collect(), None).manager().unwrap().services.unwrap();
            let name = Name { namespace: "shop".into(), name: "web".into() };
            let annotations = [("leaseName", annotation)].into();
            let service = Service { annotations, ..Service::default() };
            let mut named = BTreeSet::new();
            let found = check(&rules, (&name, &service), &lease_owners, &mut named);
            assert_eq!(found.err().map(|it| it.reason), expected, "{annotation}");
            assert_eq!(!named.is_empty(), is_asked, "{annotation}");
        }
    }
}

//! Prevents Services from using another program's Lease through the `leaseName` annotation.

use std::collections::{BTreeMap, BTreeSet};

use kube_vip_kubernetes::lease::LeaseName;
use kube_vip_kubernetes::ownership::REGISTRY;
use kube_vip_kubernetes::services::{Name, Service};
use kube_vip_kubernetes::store::{DHCP_STORE, EGRESS_STORE, POOLS_STORE, SERVICE_STORES};

use super::super::placement::{annotated_lease, has_own_election};
use super::super::pools::{POOL_INFIX, selects_nodes};
use crate::config::ServiceCondition;
use crate::settings::Services as ServiceSettings;

/// Go kube-vip's default name for the control-plane Lease.
const CONTROL_PLANE: &str = "plndr-cp-lock";

/// The owner of each Lease that Services name, phrased to follow "is". `None` if kube-vip may use the Lease.
pub(super) type LeaseOwners = BTreeMap<LeaseName, Option<String>>;

/// Checks that a Service may use the election Lease that its `leaseName` annotation names, so that a tenant cannot take
/// over a Lease of kube-vip or of another program.
///
/// Adds the Lease to `leases_to_look_up`. The Service waits until `lease_owners` has the result of that lookup.
pub(super) fn check(
    rules: &ServiceSettings,
    (name, service): (&Name, &Service),
    lease_owners: &LeaseOwners,
    leases_to_look_up: &mut BTreeSet<LeaseName>,
) -> Result<(), ServiceCondition> {
    if !has_own_election(rules, service) {
        return Ok(());
    }
    let Some(lease) = annotated_lease(name, service) else { return Ok(()) };
    leases_to_look_up.insert(lease.clone());

    if let Some(owner) = reserved_for(rules, &lease.name) {
        return Err(refused(&lease, &owner));
    }

    // A named kube-vip installation keeps its state in Leases of a certain form. A Service may use such a name only in
    // its own namespace, which its tenant controls anyway.
    let is_in_other_namespace = *lease.namespace != *name.namespace;
    if is_in_other_namespace && is_installation_lease_name(&lease.name) {
        return Err(refused(&lease, "reserved for a kube-vip installation"));
    }

    // A Service's node selectors (its "node rules") apply to all addresses under its Lease. With a Lease in another
    // namespace, they would move other tenants' addresses.
    if selects_nodes(service) && is_in_other_namespace {
        return Err(refused(&lease, "beyond the reach of this namespace's node rules"));
    }

    match lease_owners.get(&lease) {
        // The lookup has found no other owner.
        Some(None) => Ok(()),
        Some(Some(owner)) => Err(refused(&lease, owner)),
        None => {
            let text = format!("looking up the owner of Lease {lease}");
            Err(ServiceCondition { reason: "LeasePending", text, waits: true })
        }
    }
}

/// If kube-vip itself uses a Lease with this `name`, returns its purpose as words that complete the error message
/// "Lease X is ...".
fn reserved_for(rules: &ServiceSettings, name: &str) -> Option<String> {
    if let Some((_, content)) = SERVICE_STORES.iter().find(|(store, _)| *store == name) {
        return Some(format!("the record of {content}"));
    }

    let pool_prefix = format!("{}{POOL_INFIX}", rules.lease.name);
    let purpose = match name {
        CONTROL_PLANE => "the control plane's",
        REGISTRY => "the address registry",
        DHCP_STORE => "the record of DHCP leases",
        EGRESS_STORE => "the record of egress ports",
        POOLS_STORE => "the record of address pools",
        _ if name.starts_with(&pool_prefix) => "an address pool's",
        _ => return None,
    };
    Some(purpose.to_owned())
}

/// Whether `name` has the form `kube-vip-INSTALLATION-SUFFIX` of a Lease in which a named kube-vip installation stores
/// its state, or with which it elects its address allocator.
fn is_installation_lease_name(name: &str) -> bool {
    const SUFFIXES: [&str; 7] =
        ["addresses", "allocator", "balancers", "dhcp", "egress", "forwards", "pools"];

    let parts = name.strip_prefix("kube-vip-").and_then(|rest| rest.rsplit_once('-'));
    parts.is_some_and(|(_, suffix)| SUFFIXES.contains(&suffix))
}

/// Builds the error for a Lease that a Service may not use. `description` completes the sentence "The Lease is ...".
fn refused(lease: &LeaseName, description: &str) -> ServiceCondition {
    let why = format!(
        "Lease {lease} is {description}, and cannot be taken over; choose another name \
         (annotation kube-vip.io/leaseName)"
    );
    ServiceCondition::new("LeaseRefused", why)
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

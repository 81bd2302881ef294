//! The Leases that Services name: never one that another program has made.

use std::collections::{BTreeMap, BTreeSet};

use kube_vip_kubernetes::lease::LeaseName;
use kube_vip_kubernetes::ownership::REGISTRY;
use kube_vip_kubernetes::services::{Name, Service};
use kube_vip_kubernetes::store::{DHCP_STORE, EGRESS_STORE};

use crate::config::Trouble;
use crate::settings::Services;

/// What the Go program calls the control plane's Lease, where nobody says another name.
const CONTROL_PLANE: &str = "plndr-cp-lock";

/// Whose the Leases are that Services name: in words that go on after "is", or nobody's who would mind.
pub(super) type Makers = BTreeMap<LeaseName, Option<String>>;

/// Whether a Service can have the Lease that it names. That is added to `named`, to be looked at.
pub(super) fn check(
    rules: &Services,
    (name, service): (&Name, &Service),
    makers: &Makers,
    named: &mut BTreeSet<LeaseName>,
) -> Result<(), Trouble> {
    let Some(lease) = lease(rules, name, service) else { return Ok(()) };
    let whose = match makers.get(&lease) {
        _ if lease.name == CONTROL_PLANE => Some("the control plane's".to_owned()),
        _ if lease.name == REGISTRY => Some("the address registry".to_owned()),
        _ if lease.name == DHCP_STORE => Some("the record of DHCP leases".to_owned()),
        _ if lease.name == EGRESS_STORE => Some("the record of egress ports".to_owned()),
        Some(whose) => whose.clone(),
        None => {
            let text = format!("whose Lease {lease} is, is being asked");
            named.insert(lease);
            return Err(Trouble { reason: "LeasePending", text, waits: true });
        }
    };
    let refused = whose.map(|whose| {
        let why = format!(
            "Lease {lease} is {whose}, and its owner would lose it; name another (annotation \
             kube-vip.io/leaseName)"
        );
        Trouble::new("LeaseRefused", why)
    });
    named.insert(lease);
    refused.map_or(Ok(()), Err)
}

/// The Lease that a Service names, where that counts.
fn lease(rules: &Services, name: &Name, service: &Service) -> Option<LeaseName> {
    let annotation = |key: &str| service.annotations.get(key);
    let asks = rules.elect_on_demand && annotation("forcePerServiceElection") == Some("true");
    let given = annotation("leaseName").filter(|text| !text.is_empty())?;
    let given = LeaseName::new(given, None, &name.namespace).ok()?;
    (rules.elect_each || asks).then_some(given)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::resolve;

    #[test]
    fn a_lease_that_another_program_has_made_is_refused() {
        let others = LeaseName { namespace: "kube-system".to_owned(), name: "other".to_owned() };
        let ours = LeaseName { namespace: "shop".to_owned(), name: "pair".to_owned() };
        let makers = [(others, Some("other's".to_owned())), (ours, None)].into();
        let each = ("svc_election", "true");
        for (settings, annotation, expected, is_asked) in [
            (&[each][..], "kube-system/other", Some("LeaseRefused"), true),
            (&[each], "pair", None, true),
            (&[each], "shop/new", Some("LeasePending"), true),
            (&[each], "kube-system/plndr-cp-lock", Some("LeaseRefused"), true),
            (&[each], "", None, false),
            // It does not count.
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
            let found = check(&rules, (&name, &service), &makers, &mut named);
            assert_eq!(found.err().map(|it| it.reason), expected, "{annotation}");
            assert_eq!(!named.is_empty(), is_asked, "{annotation}");
        }
    }
}

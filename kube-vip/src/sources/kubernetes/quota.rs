//! Limits the addresses and DNS names that a Service may request, since nodes must announce or resolve each one.

use std::net::IpAddr;

use kube_vip_kubernetes::services::Service;

use crate::config::ServiceCondition;
use crate::text::{looks_like_a_name, words};

/// Maximum number of addresses and DNS names per Service.
const MAX_ENTRIES: usize = 64;

const MAX_NAMES_PER_SERVICE: usize = 8;

pub(super) const MAX_NAMES_PER_NAMESPACE: usize = 256;

/// All entries of the `loadbalancerIPs` annotation.
fn entries(service: &Service) -> impl Iterator<Item = &str> {
    words::list(service.annotations.get("loadbalancerIPs").unwrap_or_default())
}

/// Returns the entries of the Service's `loadbalancerIPs` annotation that are within the quota: the first
/// [`MAX_ENTRIES`], of which at most [`MAX_NAMES_PER_SERVICE`] may be DNS names.
pub(super) fn annotated_addresses(service: &Service) -> impl Iterator<Item = &str> {
    let mut dns_names_seen = 0;
    entries(service).take(MAX_ENTRIES).filter(move |word| {
        if !is_name(word) {
            return true;
        }
        dns_names_seen += 1;
        dns_names_seen <= MAX_NAMES_PER_SERVICE
    })
}

fn is_name(word: &str) -> bool {
    word.parse::<IpAddr>().is_err() && looks_like_a_name(word)
}

/// Returns a warning if a Service's `loadbalancerIPs` annotation has more entries or DNS names than are used.
pub(super) fn excess(service: &Service) -> Option<ServiceCondition> {
    // Fast path. The limit on names is the lower one, so a list that is no longer than that is within both limits.
    let is_short = entries(service).nth(MAX_NAMES_PER_SERVICE).is_none();
    if is_short {
        return None;
    }

    let entry_count = entries(service).count();
    let name_count = entries(service).filter(|word| is_name(word)).count();
    let counts_text = if entry_count > MAX_ENTRIES {
        format!("{MAX_ENTRIES} of {entry_count} addresses and names")
    } else if name_count > MAX_NAMES_PER_SERVICE {
        format!("{MAX_NAMES_PER_SERVICE} of {name_count} DNS names")
    } else {
        return None;
    };

    let why = format!(
        "only the first {counts_text} in the annotation kube-vip.io/loadbalancerIPs are used; \
         move the rest to other Services"
    );
    Some(ServiceCondition::new("TooMany", why))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_addresses_per_service_are_limited() {
        let names = |count| (0..count).map(|it| format!("a{it}.example")).collect::<Vec<_>>();
        let addresses = |count| (0..count).map(|it| format!("10.0.1.{it}")).collect::<Vec<_>>();
        for (requests, expected, excess) in [
            (vec![], 0, None),
            (names(8), 8, None),
            (names(9), 8, Some("8 of 9 DNS names")),
            (names(25_000), 8, Some("64 of 25000 addresses and names")),
            (addresses(64), 64, None),
            (addresses(65), 64, Some("64 of 65 addresses and names")),
            ([names(20), addresses(9)].concat(), 17, Some("8 of 20 DNS names")),
        ] {
            let annotation = requests.join(",");
            let annotations = [("loadbalancerIPs", &*annotation)].into();
            let service = Service { annotations, ..Service::default() };
            assert_eq!(annotated_addresses(&service).count(), expected);
            let found = super::excess(&service).map(|it| it.text);
            assert_eq!(found.is_some(), excess.is_some(), "{found:?}");
            assert!(found.unwrap_or_default().contains(excess.unwrap_or_default()));
        }
    }
}

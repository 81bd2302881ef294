//! How much of what a Service wishes for counts: nodes answer for each address, and look up each DNS name every few
//! seconds.

use std::net::IpAddr;

use kube_vip_kubernetes::services::Service;

use crate::config::Trouble;
use crate::text::{looks_like_a_name, words};

/// So many addresses and DNS names of a Service count.
const WISHES: usize = 64;

/// So many DNS names of a Service.
const NAMES: usize = 8;

/// So many DNS names of a namespace.
pub(super) const NAMES_OF_NAMESPACE: usize = 256;

/// All addresses and DNS names that its annotation says.
fn all(service: &Service) -> impl Iterator<Item = &str> {
    words::list(service.annotations.get("loadbalancerIPs").unwrap_or_default())
}

/// Those that count.
pub(super) fn counted(service: &Service) -> impl Iterator<Item = &str> {
    let mut names = 0;
    all(service).take(WISHES).filter(move |word| {
        names += usize::from(is_name(word));
        names <= NAMES || !is_name(word)
    })
}

fn is_name(word: &str) -> bool {
    word.parse::<IpAddr>().is_err() && looks_like_a_name(word)
}

/// What is wrong with an annotation that says more than counts.
pub(super) fn excess(service: &Service) -> Option<Trouble> {
    // Mostly it says one.
    all(service).nth(NAMES)?;
    let (wishes, names) = (all(service).count(), all(service).filter(|it| is_name(it)).count());
    let which = if wishes > WISHES {
        format!("{WISHES} of {wishes} addresses and names")
    } else if names > NAMES {
        format!("{NAMES} of {names} DNS names")
    } else {
        return None;
    };
    let why = format!(
        "only the first {which} count in the annotation kube-vip.io/loadbalancerIPs; other Services \
         may have more"
    );
    Some(Trouble::new("TooMany", why))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_has_a_few_names_and_some_addresses() {
        let names = |count| (0..count).map(|it| format!("a{it}.example")).collect::<Vec<_>>();
        let addresses = |count| (0..count).map(|it| format!("10.0.1.{it}")).collect::<Vec<_>>();
        for (wishes, expected, excess) in [
            (vec![], 0, None),
            (names(8), 8, None),
            (names(9), 8, Some("8 of 9 DNS names")),
            (names(25_000), 8, Some("64 of 25000 addresses and names")),
            (addresses(64), 64, None),
            (addresses(65), 64, Some("64 of 65 addresses and names")),
            ([names(20), addresses(9)].concat(), 17, Some("8 of 20 DNS names")),
        ] {
            let annotation = wishes.join(",");
            let annotations = [("loadbalancerIPs", &*annotation)].into();
            let service = Service { annotations, ..Service::default() };
            assert_eq!(counted(&service).count(), expected);
            let found = super::excess(&service).map(|it| it.text);
            assert_eq!(found.is_some(), excess.is_some(), "{found:?}");
            assert!(found.unwrap_or_default().contains(excess.unwrap_or_default()));
        }
    }
}

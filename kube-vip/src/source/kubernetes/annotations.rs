//! Annotations of Services that say nothing, though somebody has written them to say something.

use kube_vip_kubernetes::services::{Annotations, Service, boolean};

use crate::config::Trouble;
use crate::text::{nearest, quote};

/// Those that say yes or no.
const SWITCHES: [&str; 9] = [
    "allow-reconcile-without-endpoints",
    "announce-only",
    "ddns",
    "dhcp-broadcast",
    "flush-conntrack",
    "forcePerServiceElection",
    "forwardUPNP",
    "ignore",
    "ignore-service-security",
];

/// What the Go program does by these is not done here.
const GO: [&str; 11] = [
    "egress",
    "egress-allowed-networks",
    "egress-denied-networks",
    "egress-destination-ports",
    "egress-detect-api-server",
    "egress-internal",
    "egress-ipv6",
    "egress-no-internal-traffic",
    "egress-source-ports",
    "vip-address",
    "wireguard",
];

/// What is wrong with them.
pub(super) fn odd(service: &Service) -> impl Iterator<Item = Trouble> {
    let unknown = service.unknown.iter().map(|name| {
        let why = match nearest(name, Annotations::NAMES) {
            _ if GO.contains(&&**name) => "has no effect yet".to_owned(),
            Some(meant) => format!("is not known; did you mean kube-vip.io/{meant}?"),
            None => "is not known".to_owned(),
        };
        format!("the annotation kube-vip.io/{name} {why}")
    });
    let unclear = SWITCHES.iter().filter_map(|name| {
        let text = service.annotations.get(name).filter(|text| boolean(text).is_none())?;
        Some(format!(
            "the annotation kube-vip.io/{name} is {}, which is neither true nor false, so it is ignored",
            quote(text)
        ))
    });
    unknown.chain(unclear).map(|why| Trouble::new("AnnotationUnclear", why))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_written_in_vain_is_told() {
        let of = |unknown: &[&str], annotations: &[(&str, &str)]| {
            let service = Service {
                unknown: unknown.iter().map(|it| (*it).into()).collect(),
                annotations: annotations.iter().copied().collect(),
                ..Service::default()
            };
            odd(&service).map(|trouble| trouble.text).collect::<Vec<_>>()
        };
        assert_eq!(of(&[], &[("ignore", "True"), ("flush-conntrack", "0")]), [] as [&str; 0]);
        for (name, expected) in [
            ("loadBalancerIPs", "is not known; did you mean kube-vip.io/loadbalancerIPs?"),
            ("egress", "has no effect yet"),
            ("colour", "is not known"),
        ] {
            assert_eq!(of(&[name], &[]), [format!("the annotation kube-vip.io/{name} {expected}")]);
        }
        let said = of(&[], &[("ignore", "yes")]);
        assert!(said[0].contains("kube-vip.io/ignore is \"yes\", which is neither"), "{said:?}");
    }
}

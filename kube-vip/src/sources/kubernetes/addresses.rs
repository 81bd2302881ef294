//! Determines a Service's addresses from its annotation, spec and status.

use std::net::IpAddr;

use kube_vip_kubernetes::services::{Ingress, IngressPort, Service};

use super::quota::{MAX_NAMES_PER_NAMESPACE, counted as annotated};
use crate::config::{ServiceCondition, unfit_as_vip};
use crate::plan::features;
use crate::sources::dns::Names;
use crate::text::{looks_like_a_name, quote};

/// The DNS names in the Service's `loadbalancerIPs` annotation.
pub(super) fn names(service: &Service) -> impl Iterator<Item = &str> {
    annotated(service).filter(|word| word.parse::<IpAddr>().is_err() && looks_like_a_name(word))
}

/// The Service's addresses: from the annotation if present, otherwise from `spec.loadBalancerIP` and, for families
/// that it does not cover, the status. Empty if none has been allocated yet.
///
/// If a name does not resolve, the addresses in the status are used and the error is returned with them.
pub(super) fn of(
    service: &Service,
    names: &Names,
) -> Result<(Vec<IpAddr>, Option<ServiceCondition>), ServiceCondition> {
    let mut words: Vec<&str> = annotated(service).collect();
    let is_annotated = !words.is_empty();
    if !is_annotated {
        words.extend(service.address.as_deref());
    }
    let (mut vips, mut lost): (Vec<IpAddr>, _) = (Vec::new(), None);
    for word in words {
        let found = match word.parse::<IpAddr>() {
            // Normalise IPv4-mapped IPv6 addresses.
            Ok(vip) => vec![check(vip.to_canonical())?],
            Err(_) if is_annotated && looks_like_a_name(word) => {
                let place = names.get(word).cloned().unwrap_or_default();
                if place.addresses.is_empty() {
                    lost = Some(not_found(word, place.trouble));
                }
                place.addresses
            }
            Err(_) => {
                return Err(refused(format!(
                    "invalid address {}: expected an IP address or a DNS name",
                    quote(word)
                )));
            }
        };
        for vip in found {
            if !vips.contains(&vip) {
                vips.push(vip);
            }
        }
    }
    if !is_annotated || lost.is_some() {
        let in_status = service.ingress.iter().filter_map(Ingress::address);
        let in_status = in_status
            .filter(|it| Some(*it) != features::external_address(service))
            .map(|address| address.to_canonical());
        let given = vips.clone();
        vips.extend(in_status.filter(|it| !given.iter().any(|own| own.is_ipv4() == it.is_ipv4())));
    }
    vips.shrink_to_fit();
    Ok((vips, lost))
}

/// The status of an admitted Service that waits for endpoints. `None` if other Services hold all its ports.
pub(super) fn admitted_status(service: &Service, vips: &[IpAddr]) -> Option<Vec<Ingress>> {
    let ports = service.ports.iter().map(|it| IngressPort { port: it.port, protocol: it.protocol });
    let ports: Vec<IngressPort> = ports.collect();
    let entry = |vip: &IpAddr| Ingress { place: vip.to_string().into(), ports: ports.clone() };
    (!ports.is_empty()).then(|| vips.iter().map(entry).collect())
}

/// Whether the Service already has this status. Another load balancer's entries, which list no ports, count: it may
/// still be running, and would revert a change.
pub(super) fn is_published(service: &Service, status: &[Ingress]) -> bool {
    let matches = |(old, new): (&Ingress, &Ingress)| {
        old.place == new.place && (old.ports.is_empty() || old.ports == new.ports)
    };
    service.ingress.len() == status.len() && service.ingress.iter().zip(status).all(matches)
}

/// The status to write for a refused Service: only the addresses that are recorded nowhere else. `None` if nothing
/// would be removed, or if another controller wrote the status.
pub(super) fn corrected_status(service: &Service) -> Option<Vec<Ingress>> {
    // A Service that never had an owner has no `vipHost`, but unlike other load balancers, kube-vip lists ports.
    let lists_ports = |it: &Ingress| it.address().is_some() && !it.ports.is_empty();
    if service.annotations.get("vipHost").is_none() && !service.ingress.iter().all(lists_ports) {
        return None;
    }
    let is_annotated = annotated(service).next().is_some();
    let own = service.address.as_ref().and_then(|text| text.parse::<IpAddr>().ok());
    let own = own.map(|address| address.to_canonical());
    let is_only_here = |entry: &&Ingress| match (entry.address(), own) {
        (address @ Some(_), _) if address == features::external_address(service) => false,
        (Some(address), Some(own)) => address.is_ipv4() != own.is_ipv4(),
        _ => true,
    };
    let left = service.ingress.iter().filter(|entry| !is_annotated && is_only_here(entry));
    let left: Vec<Ingress> = left.cloned().collect();
    (left.len() < service.ingress.len()).then_some(left)
}

fn check(vip: IpAddr) -> Result<IpAddr, ServiceCondition> {
    if vip.is_unspecified() {
        return Err(refused(format!("{vip} has not been replaced by a leased address")));
    }
    let is_for_all = matches!(vip, IpAddr::V4(v4) if v4.is_broadcast());
    match unfit_as_vip(vip).or(is_for_all.then_some("broadcast")) {
        Some(kind) => Err(refused(format!("{vip} is a {kind} address, which no Service can have"))),
        None => Ok(vip),
    }
}

fn refused(why: String) -> ServiceCondition {
    ServiceCondition::new("AddressRefused", why)
}

fn not_found(name: &str, why: Option<String>) -> ServiceCondition {
    let waits = why.is_none();
    let none = || {
        format!("no answer yet; at most {MAX_NAMES_PER_NAMESPACE} names per namespace are resolved")
    };
    let why = why.unwrap_or_else(none);
    ServiceCondition {
        reason: "NameNotFound",
        text: format!("failed to resolve {name}: {why}"),
        waits,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sources::dns::Resolution;

    fn names(known: &[(&str, Result<&str, &str>)]) -> Names {
        let place = |led: &Result<&str, &str>| match led {
            Ok(address) => Resolution { addresses: vec![address.parse().unwrap()], trouble: None },
            Err(why) => Resolution { addresses: Vec::new(), trouble: Some((*why).to_owned()) },
        };
        known.iter().map(|(name, led)| ((*name).to_owned(), place(led))).collect()
    }

    fn service(annotation: &str, in_status: &[&str]) -> Service {
        let entry = |it: &&str| Ingress { place: (*it).into(), ports: Vec::new() };
        Service {
            annotations: [("loadbalancerIPs", annotation)].into(),
            ingress: in_status.iter().map(entry).collect(),
            ..Service::default()
        }
    }

    #[test]
    fn addresses_come_from_the_annotation_then_the_spec_then_the_status() {
        let of = |annotation: &str, own: Option<&str>, status: &[&str]| {
            let service =
                Service { address: own.map(str::to_owned), ..service(annotation, status) };
            let (found, lost) = of(&service, &Names::new()).unwrap();
            assert_eq!(lost, None);
            found.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ")
        };
        assert_eq!(of("fd00::9, 10.0.0.9", Some("10.0.0.1"), &["10.0.0.2"]), "fd00::9 10.0.0.9");
        assert_eq!(of("", Some("10.0.0.1"), &["10.0.0.2", "fd00::2"]), "10.0.0.1 fd00::2");
        assert_eq!(of("", None, &["10.0.0.2", "a.example"]), "10.0.0.2");
        // All IPv4-mapped spellings are normalised.
        let mapped = ["::ffff:10.0.0.2", "::ffff:a00:2", "0:0:0:0:0:FFFF:10.0.0.2"];
        for text in mapped {
            assert_eq!(of(text, None, &[]), "10.0.0.2");
            assert_eq!(of("", Some(text), &[]), "10.0.0.2");
            assert_eq!(of("", None, &[text]), "10.0.0.2");
        }
        assert_eq!(of(&mapped.join(","), None, &[]), "10.0.0.2");
        assert_eq!(of("", None, &[]), "");
    }

    #[test]
    fn a_status_keeps_an_unserved_address_only_if_it_is_the_only_record() {
        let left = |annotation: &str, own: Option<&str>, status: &[&str]| {
            let mut service = service(annotation, status);
            service.address = own.map(str::to_owned);
            assert_eq!(corrected_status(&service), None, "others have written it");
            service.annotations.extend([("vipHost", "n1")]);
            let left = corrected_status(&service)?;
            Some(left.iter().map(|it| &*it.place).collect::<Vec<_>>().join(" "))
        };
        let some = |text: &str| Some(text.to_owned());
        assert_eq!(left("10.0.0.9", None, &["10.0.0.9"]), some(""));
        assert_eq!(left("10.0.0.9", None, &["10.0.0.8", "fd00::9"]), some(""));
        assert_eq!(left("10.0.0.9", None, &[]), None);
        assert_eq!(left("", Some("10.0.0.9"), &["10.0.0.9", "fd00::9"]), some("fd00::9"));
        assert_eq!(left("", Some("10.0.0.9"), &["fd00::9"]), None);
        assert_eq!(left("", None, &["10.0.0.9", "fd00::9"]), None);
    }

    #[test]
    fn a_refused_address_leaves_a_status_that_was_written_without_an_owner() {
        let mut service = service("10.0.0.9", &["10.0.0.9"]);
        service.ingress[0].ports.push(IngressPort { port: 80, protocol: "TCP".into() });
        assert_eq!(corrected_status(&service), Some(Vec::new()));
    }

    #[test]
    fn dns_names_resolve_or_fall_back_to_the_status_address() {
        let names = names(&[("web.example", Ok("10.0.0.9")), ("lost.example", Err("gone"))]);
        let (known, lost) = ("web.example", "lost.example");
        for (annotation, in_status, expected, error) in [
            (known, &["10.0.0.5"][..], &["10.0.0.9"][..], None),
            ("10.0.0.9,web.example", &[], &["10.0.0.9"], None),
            ("fd00::9,web.example", &[], &["fd00::9", "10.0.0.9"], None),
            (lost, &["10.0.0.5"], &["10.0.0.5"], Some(false)),
            (lost, &[], &[], Some(false)),
            (
                "fd00::9,lost.example",
                &["fd00::5", "10.0.0.5"],
                &["fd00::9", "10.0.0.5"],
                Some(false),
            ),
            ("new.example", &[], &[], Some(true)),
        ] {
            let (found, why) = of(&service(annotation, in_status), &names).unwrap();
            let found: Vec<String> = found.iter().map(ToString::to_string).collect();
            assert_eq!(found, expected, "{annotation}");
            assert_eq!(why.map(|why| why.waits), error, "{annotation}");
        }
        for word in ["10.0.0.300", "a b", "127.0.0.1", "::ffff:127.0.0.1", "255.255.255.255"] {
            assert_eq!(of(&service(word, &[]), &names).unwrap_err().reason, "AddressRefused");
        }
    }
}

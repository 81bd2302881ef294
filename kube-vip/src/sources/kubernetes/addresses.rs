//! Determines a Service's addresses from its annotation, spec and status.

use std::net::{IpAddr, Ipv4Addr};

use kube_vip_kubernetes::services::{Ingress, IngressPort, Service};

use super::quota::{MAX_NAMES_PER_NAMESPACE, annotated_addresses};
use crate::config::{ServiceCondition, unfit_as_vip};
use crate::plan::features;
use crate::sources::dns::Names;
use crate::text::{looks_like_a_name, quote};

/// The DNS names in the Service's `loadbalancerIPs` annotation.
pub(super) fn names(service: &Service) -> impl Iterator<Item = &str> {
    annotated_addresses(service)
        .filter(|word| word.parse::<IpAddr>().is_err() && looks_like_a_name(word))
}

/// Returns the VIPs that a Service requests: those in its `loadbalancerIPs` annotation, with DNS names looked up in
/// `names`, or else `spec.loadBalancerIP`. Fails if an entry is invalid.
///
/// If there is no annotation, or a DNS name has no address, the Service's status supplies the missing IP versions. The
/// DNS error is then returned beside the VIPs.
pub(super) fn resolve(
    service: &Service,
    names: &Names,
) -> Result<(Vec<IpAddr>, Option<ServiceCondition>), ServiceCondition> {
    let mut entries: Vec<&str> = annotated_addresses(service).collect();
    let is_annotated = !entries.is_empty();
    if !is_annotated {
        entries.extend(service.address.as_deref());
    }

    let mut vips = Vec::new();
    let mut dns_error = None;
    for entry in entries {
        if let Ok(vip) = entry.parse::<IpAddr>() {
            // Normalise IPv4-mapped IPv6 addresses.
            let vip = validate_vip(vip.to_canonical())?;
            extend_unique(&mut vips, &[vip]);
        } else if is_annotated && looks_like_a_name(entry) {
            let resolution = names.get(entry).cloned().unwrap_or_default();
            if resolution.addresses.is_empty() {
                dns_error = Some(unresolved_name_condition(entry, resolution.trouble));
            }
            extend_unique(&mut vips, &resolution.addresses);
        } else {
            let why =
                format!("invalid address {}: expected an IP address or a DNS name", quote(entry));
            return Err(refused(why));
        }
    }

    if !is_annotated || dns_error.is_some() {
        vips.extend(other_families_in_status(service, &vips));
    }

    vips.shrink_to_fit();
    Ok((vips, dns_error))
}

fn extend_unique(vips: &mut Vec<IpAddr>, new: &[IpAddr]) {
    for vip in new {
        if !vips.contains(vip) {
            vips.push(*vip);
        }
    }
}

/// Returns the addresses in the Service's status whose IP version is missing from `vips`. Skips the external address of
/// a gateway that forwards to the Service, because that is no VIP.
fn other_families_in_status(service: &Service, vips: &[IpAddr]) -> Vec<IpAddr> {
    let mut addresses = Vec::new();
    for address in ips_in_status(service) {
        if Some(address) == features::external_address(service) {
            continue;
        }

        let address = address.to_canonical();
        if !has_family_of(vips, address) {
            addresses.push(address);
        }
    }
    addresses
}

/// Whether one of `addresses` has the same IP version as `other`.
pub(super) fn has_family_of(addresses: &[IpAddr], other: IpAddr) -> bool {
    addresses.iter().any(|address| address.is_ipv4() == other.is_ipv4())
}

pub(super) fn ips_in_status(service: &Service) -> impl Iterator<Item = IpAddr> {
    service.ingress.iter().filter_map(Ingress::address)
}

/// Formats addresses as the value of an annotation.
pub(super) fn join(addresses: &[IpAddr]) -> String {
    let words: Vec<String> = addresses.iter().map(ToString::to_string).collect();
    words.join(",")
}

/// Builds the load balancer status that lists each of `vips` with all ports of the Service. Returns `None` if the
/// Service has no ports, as when it has lost them all to other Services.
pub(super) fn status_with_vips(service: &Service, vips: &[IpAddr]) -> Option<Vec<Ingress>> {
    if service.ports.is_empty() {
        return None;
    }

    let ports: Vec<IngressPort> = service
        .ports
        .iter()
        .map(|port| IngressPort { port: port.port, protocol: port.protocol })
        .collect();
    // An entry's `place` is its IP address or host name.
    let status = vips
        .iter()
        .map(|vip| Ingress { place: vip.to_string().into(), ports: ports.clone() })
        .collect();
    Some(status)
}

/// Whether the Service already has this load balancer status.
///
/// An existing entry without ports matches any ports. It comes from another load balancer, which may still be running
/// and would revert a change.
pub(super) fn is_published(service: &Service, status: &[Ingress]) -> bool {
    if service.ingress.len() != status.len() {
        return false;
    }

    service.ingress.iter().zip(status).all(|(old, new)| {
        let ports_match = old.ports.is_empty() || old.ports == new.ports;
        // `place` is the entry's IP address or host name.
        old.place == new.place && ports_match
    })
}

/// Returns the status to write for a Service that kube-vip refuses to serve. An address stays in the status only if
/// neither an annotation nor the spec replaces it.
///
/// Returns `None` if nothing would be removed, or if another controller wrote the status.
pub(super) fn corrected_status(service: &Service) -> Option<Vec<Ingress>> {
    if !has_kube_vip_status(service) {
        return None;
    }

    let mut kept = Vec::new();
    // The `loadbalancerIPs` annotation decides all of a Service's addresses, so it replaces every entry.
    let is_annotated = annotated_addresses(service).next().is_some();
    if !is_annotated {
        for entry in &service.ingress {
            if must_stay_in_status(service, entry) {
                kept.push(entry.clone());
            }
        }
    }

    if kept.len() == service.ingress.len() {
        return None;
    }
    Some(kept)
}

/// Whether the Service's status appears to be written by kube-vip, and not by another load balancer.
fn has_kube_vip_status(service: &Service) -> bool {
    if service.annotations.get("vipHost").is_some() {
        return true;
    }

    // That annotation is missing if no node has ever announced the Service. But only kube-vip lists ports in a status.
    service.ingress.iter().all(|entry| entry.address().is_some() && !entry.ports.is_empty())
}

/// Whether a status `entry` must be kept, because no other field of the Service repeats or replaces its address.
///
/// The external address of a gateway that forwards to the Service is recorded elsewhere. `spec.loadBalancerIP` replaces
/// any entry of its own IP version.
fn must_stay_in_status(service: &Service, entry: &Ingress) -> bool {
    let Some(address) = entry.address() else { return true };
    if Some(address) == features::external_address(service) {
        return false;
    }

    let Some(load_balancer_ip) = &service.address else { return true };
    let Ok(load_balancer_ip) = load_balancer_ip.parse::<IpAddr>() else { return true };
    address.is_ipv4() != load_balancer_ip.to_canonical().is_ipv4()
}

/// Returns `vip` if a Service may use it as a virtual IP. Fails for special addresses such as broadcast, and for
/// `0.0.0.0` and `::`, which only request a DHCP lease.
fn validate_vip(vip: IpAddr) -> Result<IpAddr, ServiceCondition> {
    if vip.is_unspecified() {
        return Err(refused(format!("{vip} has not been replaced by a leased address")));
    }

    let kind = match unfit_as_vip(vip) {
        Some(kind) => kind,
        None if vip == Ipv4Addr::BROADCAST => "broadcast",
        None => return Ok(vip),
    };
    Err(refused(format!("{vip} is a {kind} address, which no Service can have")))
}

fn refused(why: String) -> ServiceCondition {
    ServiceCondition::new("AddressRefused", why)
}

/// Builds the condition for a Service whose DNS `name` has no addresses. Without an `error`, the first lookup is still
/// pending, so the Service is only waiting.
fn unresolved_name_condition(name: &str, error: Option<String>) -> ServiceCondition {
    let waits = error.is_none();
    let why = error.unwrap_or_else(|| {
        format!("no answer yet; at most {MAX_NAMES_PER_NAMESPACE} names per namespace are resolved")
    });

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
            let (found, lost) = resolve(&service, &Names::new()).unwrap();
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
        let known = "web.example";
        let lost = "lost.example";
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
            let (found, why) = resolve(&service(annotation, in_status), &names).unwrap();
            let found: Vec<String> = found.iter().map(ToString::to_string).collect();
            assert_eq!(found, expected, "{annotation}");
            assert_eq!(why.map(|why| why.waits), error, "{annotation}");
        }
        for word in ["10.0.0.300", "a b", "127.0.0.1", "::ffff:127.0.0.1", "255.255.255.255"] {
            assert_eq!(resolve(&service(word, &[]), &names).unwrap_err().reason, "AddressRefused");
        }
    }
}

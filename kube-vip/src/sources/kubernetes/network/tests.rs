use kube_vip_kubernetes::services::Ingress;

use super::*;
use crate::config::DhcpBinding;

const DHCP: (&str, &str) = ("loadbalancerIPs", "0.0.0.0");
const TENANTS: (&str, &str) = ("svc_allowed_networks", "10.0.0.0/24");

fn service(name: &str, annotations: &[(&str, &str)], status: &[&str]) -> (Name, Arc<Service>) {
    let ingress =
        status.iter().map(|it| Ingress { place: (*it).into(), ports: Vec::new() }).collect();
    let annotations = annotations.iter().copied().collect();
    let service = Service { uid: name.into(), annotations, ingress, ..Service::default() };
    let (namespace, name) = name.split_once('/').unwrap();
    (Name { namespace: namespace.into(), name: name.into() }, service.into())
}

fn run(
    settings: &[(&str, &str)],
    services: &[(Name, Arc<Service>)],
    bindings: &DhcpBindings,
) -> Resolved {
    let words = [("vip_arp", "true"), ("svc_enable", "true")].iter().chain(settings);
    let words = words.map(|(name, it)| ((*name).into(), (*it).into())).collect();
    let manager = settings::resolve(&Vec::new(), &words, None).manager().unwrap();
    let rules = &manager.services.unwrap();
    let dhcp = manager.dhcp;
    let bindings = Some(bindings);
    let context =
        Context { rules, dhcp, nodes: &Nodes::new(), interface: "eth0", leases: &[], bindings };
    let all = services.iter().cloned().collect();
    resolve(&all, &all, context)
}

fn reasons(resolved: &Resolved) -> Vec<&'static str> {
    resolved.unserved.iter().map(|it| it.troubles[0].reason).collect()
}

#[test]
fn spellings_of_a_mac_address_give_the_same_stored_key() {
    for mac in ["00:00:6c:0a:0b:0c", " 00-00-6C-0A-0B-0C\r\n", "0000.6c0a.0b0c"] {
        let resolved =
            run(&[], &[service("a/web", &[DHCP, ("hwaddr", mac)], &[])], &DhcpBindings::new());
        assert_eq!(Vec::from_iter(resolved.network.dhcp.keys()), ["7234134156615f01c560d579.v4"]);
    }
}

#[test]
fn invalid_annotations_request_nothing() {
    let long = "x".repeat(64);
    for (name, values) in [
        (
            "loadbalancerIPs",
            &["0.0.0.0,0.0.0.0", "0.0.0.0,10.0.0.1", "::,0.0.0.0,fd00::1", "0.0.0.0,a.test"][..],
        ),
        (
            "hwaddr",
            &[
                "x",
                "00:00:00:00:00:00",
                "ff:ff:ff:ff:ff:ff",
                "+0:00:6c:00:00:01",
                "é:00:6c:00:00:01",
            ],
        ),
        ("requestedIP", &["x", "10.0.0.1,10.0.0.2"]),
        ("loadbalancerHostname", &["a b", "a..b", "a\nb", &long]),
        ("macvlanName", &["../all", "all", "vip%d", "sixteen-letters-"]),
        ("rp_filter", &["3", "-1"]),
        ("serviceVLAN", &["eth0", ".7", "eth0.0", "eth0.4095", "enx001122334455.7"]),
    ] {
        for value in values {
            let resolved =
                run(&[], &[service("a/web", &[DHCP, (name, value)], &[])], &DhcpBindings::new());
            assert_eq!(reasons(&resolved), ["InvalidAnnotation"], "{name}={value}");
            assert!(resolved.unserved[0].troubles[0].text.contains(name));
            assert_eq!(resolved.network, Network::default());
        }
    }
}

#[test]
fn an_older_service_cannot_take_a_running_lease() {
    let running = DhcpBinding {
        address: Some([10, 0, 0, 7].into()),
        namespace: "z".to_owned(),
        mac: [0, 0, 0x6c, 1, 2, 3],
        hostname: "web".to_owned(),
        link: "web0".to_owned(),
    };
    for claim in [
        ("hwaddr", "00:00:6c:01:02:03"),
        ("hwaddr", "02:00:00:00:00:01"),
        ("loadbalancerHostname", "WEB.test"),
        ("macvlanName", "web0"),
    ] {
        let resolved = run(
            &[TENANTS],
            &[service("a/thief", &[DHCP, claim], &[])],
            &[(String::new(), running.clone())].into(),
        );
        assert_eq!(reasons(&resolved), ["DHCPRefused"], "{claim:?}");
    }
}

#[test]
fn an_older_service_that_joins_a_macvlan_changes_nothing_of_its_lease() {
    const LINK: (&str, &str) = ("macvlanName", "web0");
    let holder = service("z/web", &[DHCP, LINK, ("loadbalancerHostname", "web")], &[]);
    let alone = run(&[], std::slice::from_ref(&holder), &DhcpBindings::new()).network.dhcp;
    let (key, client) = alone.first_key_value().unwrap();
    let binding = DhcpBinding {
        address: Some([10, 0, 0, 7].into()),
        namespace: "z".to_owned(),
        mac: client.identity.mac,
        hostname: "web".to_owned(),
        link: LINK.1.to_owned(),
    };
    let bindings = [(key.clone(), binding)].into();
    for name in ["a/older", "z/older"] {
        for more in [
            LINK,
            ("hwaddr", "00:00:6c:09:09:09"),
            ("ddns", "true"),
            ("serviceVLAN", "eth0.7"),
            ("rp_filter", "1"),
        ] {
            let joined =
                run(&[], &[service(name, &[DHCP, LINK, more], &[]), holder.clone()], &bindings)
                    .network
                    .dhcp;
            assert!(joined.keys().eq([key]), "{name} {more:?}");
            assert_eq!(
                (&joined[key].identity, &joined[key].macvlan),
                (&client.identity, &client.macvlan)
            );
        }
    }
}

#[test]
fn one_namespace_cannot_use_up_the_vlans() {
    let on = |name: &str, id| service(name, &[("serviceVLAN", &format!("eth0.{id}"))], &[]);
    let services: Vec<_> =
        (1..=32).map(|id| on(&format!("a/s{id}"), id)).chain([on("b/web", 99)]).collect();
    let resolved = run(&[], &services, &DhcpBindings::new());
    assert!(resolved.network.vlans.contains_key("eth0.99"));
    assert_eq!(reasons(&resolved), ["TooMany"]);
}

#[test]
fn a_tenant_gets_sixteen_leases() {
    let names = (0..30).map(|it| format!("a/s{it}")).chain(["b/web".to_owned()]);
    let services: Vec<_> = names.map(|name| service(&name, &[DHCP], &[])).collect();
    assert_eq!(run(&[TENANTS], &services, &DhcpBindings::new()).network.dhcp.len(), 17);
    assert_eq!(run(&[], &services, &DhcpBindings::new()).network.dhcp.len(), 31);
}

#[test]
fn an_address_is_inherited_only_from_its_own_status_and_without_a_record() {
    let annotations = [DHCP, ("requestedIP", "10.0.0.7")];
    let none = DhcpBindings::new();
    let migrated = || service("a/web", &annotations, &["10.0.0.7"]);
    let resolved = run(&[], &[migrated()], &none);
    assert_eq!(resolved.leased(), [([10, 0, 0, 7].into(), migrated().0)].into());
    let ended =
        resolved.network.dhcp.into_keys().map(|key| (key, DhcpBinding::default())).collect();
    assert!(run(&[], &[migrated()], &ended).leased().is_empty());
    assert!(run(&[], &[service("a/web", &annotations, &[])], &none).leased().is_empty());
    assert!(
        run(&[], &[migrated(), service("b/other", &[], &["10.0.0.7"])], &none).leased().is_empty()
    );
}

#[test]
fn the_gateways_address_never_becomes_a_vip() {
    for annotation in [("forwardUPNP", "true"), ("upnp-external-ip", "192.0.2.1")] {
        let (_, service) = service("a/web", &[annotation], &["10.0.0.7", "192.0.2.1"]);
        let (vips, _) = crate::sources::kubernetes::addresses::resolve(
            &service,
            &crate::sources::dns::Names::new(),
        )
        .unwrap();
        assert_eq!(vips, [IpAddr::from([10, 0, 0, 7])]);
    }
}

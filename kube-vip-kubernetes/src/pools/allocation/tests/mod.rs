mod named;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use serde_json::{Value, json};

use super::super::policy::tests::from_keys as pools;
use super::*;
use crate::cache::Cached as _;

fn name(name: &str) -> Name {
    let (namespace, name) = name.split_once('/').unwrap_or(("shop", name));
    Name { namespace: namespace.into(), name: name.into() }
}

/// An IPv4 Service with port 80, patched with `more`.
fn service(more: Value) -> Service {
    let mut object = json!({
        "metadata": {},
        "spec": { "type": "LoadBalancer", "ipFamilies": ["IPv4"], "ports": [{ "port": 80 }] },
    });
    merge(&mut object, more);
    Service::read(&serde_json::from_value(object).unwrap()).unwrap()
}

/// Applies a JSON merge patch (RFC 7386).
fn merge(into: &mut Value, patch: Value) {
    match patch {
        Value::Object(patch) => {
            for (key, value) in patch {
                if into.get(&key).is_none() {
                    into[&key] = json!({});
                }
                merge(&mut into[&key], value);
            }
        }
        patch => *into = patch,
    }
}

fn annotated(addresses: &str) -> Service {
    service(json!({ "metadata": { "annotations": { "kube-vip.io/loadbalancerIPs": addresses } } }))
}

fn run(texts: &[(&str, &str)], services: &[(&str, Service)]) -> Allocation {
    let services: BTreeMap<Name, Service> =
        services.iter().map(|(it, service)| (name(it), service.clone())).collect();
    let ours = |it: &Service| !it.ignored && it.class.is_none();
    allocate(services.iter(), &pools(texts), ours, ["10.0.0.1".parse().unwrap()].into_iter())
}

/// Each Service's new addresses; `-` if allocation failed, `=` if it is unchanged.
fn given(texts: &[(&str, &str)], services: &[(&str, Service)]) -> String {
    let Allocation { updates: wanted, problems } = run(texts, services);
    let shown = services.iter().map(|(it, _)| match wanted.get(&name(it)) {
        Some(assignment) => assignment.addresses.clone().unwrap_or_default(),
        None if problems.contains_key(&name(it)) => "-".to_owned(),
        None => "=".to_owned(),
    });
    shown.collect::<Vec<_>>().join(" ")
}

#[test]
fn each_service_gets_the_next_free_address() {
    let all = [("a", service(json!({}))), ("b", annotated("10.0.0.2")), ("c", service(json!({})))];
    // 10.0.0.1 is reserved for a node.
    assert_eq!(given(&[("cidr-global", "10.0.0.0/24")], &all), "10.0.0.3 10.0.0.2 10.0.0.4");
    let from_the_end = [("cidr-global", "10.0.0.0/24"), ("search-order", "desc")];
    assert_eq!(given(&from_the_end, &all), "10.0.0.254 10.0.0.2 10.0.0.253");
    assert_eq!(given(&[("range-shop", "10.0.0.1-10.0.0.3")], &all), "10.0.0.3 10.0.0.2 -");
    assert_eq!(given(&[("cidr-other", "10.0.0.0/24")], &all), "- 10.0.0.2 -");
}

#[test]
fn assigned_addresses_are_stable() {
    let pool = [("cidr-global", "10.0.0.0/24"), ("interface-global", "eth1")];
    let label = json!({ "metadata": { "labels": { "implementation": "kube-vip" } } });
    let own = json!({ "metadata": { "labels": { "ipam-address": "x" } }, "spec": { "loadBalancerIP": "10.9.9.9" } });
    let reported =
        |ip: &str| json!({ "status": { "loadBalancer": { "ingress": [{ "ip": ip }] } } });
    let mut done = annotated("10.0.0.8");
    done.address_fields = done.address_fields.with_label();
    let all = [
        ("annotation", annotated("shop.example")),
        ("done", done),
        ("new", service(label)),
        ("own", service(own)),
        ("told", service(reported("10.0.0.2"))),
        ("told-elsewhere", service(reported("192.0.2.1"))),
    ];
    let expected = "shop.example = 10.0.0.3 10.9.9.9 10.0.0.2 192.0.2.1";
    assert_eq!(given(&pool, &all), expected);
    let wanted = run(&pool, &all).updates;
    for (it, interface) in [("annotation", None), ("own", None), ("new", Some("eth1"))] {
        let assignment = &wanted[&name(it)];
        assert_eq!(
            (assignment.label.as_deref(), assignment.interface.as_deref()),
            (Some("kube-vip"), interface)
        );
    }
    assert_eq!(wanted[&name("annotation")].load_balancer_ip, None);
    assert_eq!(wanted[&name("new")].load_balancer_ip.as_deref(), Some("10.0.0.3"));
}

#[test]
fn foreign_services_and_their_addresses_are_untouched() {
    let reported = json!({ "loadBalancer": { "ingress": [{ "ip": "10.0.0.2" }] } });
    let ignored = json!({ "metadata": { "annotations": { "kube-vip.io/ignore": "true" } } });
    let all = [
        ("class", service(json!({ "spec": { "loadBalancerClass": "other" }, "status": reported }))),
        ("ignored", service(ignored)),
        ("ours", service(json!({ "spec": { "ports": [{ "port": 443 }] } }))),
    ];
    let pool = [("cidr-global", "10.0.0.0/24"), ("allow-share-global", "true")];
    assert_eq!(given(&pool, &all), "= = 10.0.0.3");
}

#[test]
fn ip_versions_follow_the_service() {
    let of = |policy: &str, families: &[&str]| {
        service(json!({ "spec": { "ipFamilyPolicy": policy, "ipFamilies": families } }))
    };
    let all = [
        ("a", of("SingleStack", &["IPv6"])),
        ("b", of("PreferDualStack", &["IPv6", "IPv4"])),
        ("c", of("RequireDualStack", &["IPv4", "IPv6"])),
        ("d", of("PreferDualStack", &["IPv4", "IPv6"])),
    ];
    let both = "10.0.0.0/29,fd00::/64";
    let expected = "fd00::1 fd00::2,10.0.0.2 10.0.0.3,fd00::3 10.0.0.4,fd00::4";
    assert_eq!(given(&[("cidr-global", both)], &all), expected);
    assert_eq!(given(&[("cidr-global", "10.0.0.0/29")], &all), "- 10.0.0.2 - 10.0.0.3");
    let problems = run(&[("cidr-global", "10.0.0.0/29")], &all).problems;
    let text = problems[&name("c")].to_string();
    assert!(text.starts_with("address pool cidr-global has no IPv6 range; add one"), "{text}");
}

#[test]
fn allow_share_reuses_an_address_for_different_ports() {
    let ports = |ports: &[u16]| {
        let ports: Vec<Value> = ports.iter().map(|port| json!({ "port": port })).collect();
        service(json!({ "spec": { "ports": ports } }))
    };
    let all = [
        ("alone/a", ports(&[25])),
        ("shop/b", ports(&[80])),
        ("shop/c", ports(&[80, 443])),
        ("shop/d", ports(&[443])),
        ("shop/e", ports(&[53])),
    ];
    let pool = [("cidr-global", "10.0.0.0/24"), ("allow-share-shop", "true")];
    assert_eq!(given(&pool, &all), "10.0.0.2 10.0.0.3 10.0.0.4 10.0.0.3 10.0.0.3");
}

#[test]
fn go_kube_vip_finalizers_are_removed() {
    let finalizers = ["service.kubernetes.io/load-balancer-cleanup", "other"];
    let gone = |label: &str, kind: &str| {
        let mut object = json!({
            "metadata": { "labels": { "implementation": label }, "finalizers": finalizers },
            "spec": { "type": kind },
        });
        if kind == "LoadBalancer" {
            object["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
        }
        service(object)
    };
    let all = [
        ("deleted", gone("kube-vip", "LoadBalancer")),
        ("changed", gone("kube-vip", "ClusterIP")),
        ("others", gone("other", "LoadBalancer")),
    ];
    let Allocation { updates: wanted, problems } = run(&[], &all);
    assert_eq!(problems, BTreeMap::new());
    let left: Vec<_> =
        wanted.iter().map(|(name, assignment)| (&*name.name, &assignment.finalizers)).collect();
    let other = vec!["other".to_owned()];
    assert_eq!(left, [("changed", &other), ("deleted", &other)]);
}

#[derive(Clone, Debug)]
struct ServiceSpec {
    namespace: &'static str,
    ports: BTreeSet<u16>,
    addresses: Option<String>,
    families: Vec<&'static str>,
    requires_dual_stack: bool,
}

fn wish() -> impl Strategy<Value = ServiceSpec> {
    let addresses = ["", "", "", "10.0.0.2", "10.0.0.5,fd00::2", "10.9.0.1", "a.example"];
    let families = [&["IPv4"][..], &["IPv6"], &["IPv4", "IPv6"], &["IPv6", "IPv4"]];
    let ports = vec(select(vec![25, 53, 80, 443]), 1..3);
    let wish = (select(vec!["a", "b", "c"]), ports, select(addresses.to_vec()));
    (wish, select(families.to_vec()), any::<bool>()).prop_map(
        |((namespace, ports, addresses), families, requires_dual_stack)| ServiceSpec {
            namespace,
            ports: ports.into_iter().collect(),
            addresses: Some(addresses.to_owned()).filter(|text| !text.is_empty()),
            families: families.to_vec(),
            requires_dual_stack,
        },
    )
}

fn object(wish: &ServiceSpec) -> Service {
    let ports: Vec<Value> = wish.ports.iter().map(|port| json!({ "port": port })).collect();
    let policy = if wish.requires_dual_stack { "RequireDualStack" } else { "PreferDualStack" };
    let mut service = service(json!({
        "spec": { "ports": ports, "ipFamilies": wish.families, "ipFamilyPolicy": policy },
    }));
    service.address_fields.addresses.clone_from(&wish.addresses);
    service
}

proptest! {
    #[test]
    fn no_port_of_an_address_is_given_twice_and_none_outside_the_pool(
        wishes in vec(wish(), 0..24),
        (descends, shares) in any::<(bool, bool)>(),
    ) {
        let texts = [
            ("cidr-a", "10.0.0.0/29,fd00::/126"),
            ("cidr-global", "10.0.0.4/30,fd00::2/127"),
            ("search-order", if descends { "desc" } else { "asc" }),
            ("allow-share-global", if shares { "true" } else { "false" }),
            ("allow-share-b", "false"),
        ];
        let pools = pools(&texts);
        let mut services: BTreeMap<Name, Service> = wishes.iter().enumerate()
            .map(|(n, wish)| (name(&format!("{}/{n}", wish.namespace)), object(wish)))
            .collect();
        let allocated = |services: &BTreeMap<Name, Service>| {
            allocate(services.iter(), &pools, |_| true, std::iter::empty())
        };
        let new: BTreeSet<Name> = services.iter()
            .filter(|(_, service)| service.address_fields.addresses.is_none())
            .map(|(name, _)| name.clone())
            .collect();
        let Allocation { updates: wanted, problems } = allocated(&services);
        for (name, assignment) in wanted {
            services.get_mut(&name).unwrap().address_fields = assignment;
        }
        let again = allocated(&services);
        prop_assert!(again.updates.is_empty(), "allocation does not converge: {again:?}");
        prop_assert!(again.problems.keys().eq(problems.keys()));

        for name in &new {
            let service = &services[name];
            let own: Vec<IpAddr> = service.address_fields.specified_addresses().collect();
            prop_assert_eq!(own.is_empty(), problems.contains_key(name));
            let (_, pool) = pools.by_namespace.pool_for(&name.namespace).unwrap();
            prop_assert!(own.iter().all(|address| pool.contains(*address)), "{name}: {own:?}");
            for (other, held) in services.iter().filter(|(other, _)| *other != name) {
                let shared = held.address_fields.specified_addresses().any(|address| own.contains(&address));
                let allowed = pools.by_namespace.allows_sharing(&name.namespace) && pools.by_namespace.allows_sharing(&other.namespace);
                prop_assert!(!shared || allowed && service.ports.is_disjoint(&held.ports), "{name}, {other}");
            }
        }
        // Allocation fails only if the pool has no free address.
        let taken: BTreeSet<IpAddr> = services.values().flat_map(|it| it.address_fields.specified_addresses().collect::<Vec<_>>()).collect();
        for (name, problem) in problems {
            let (Problem::Exhausted { family, .. } | Problem::NoRange { family, .. }) = problem else { panic!("{name}: {problem}") };
            let (_, pool) = pools.by_namespace.pool_for(&name.namespace).unwrap();
            let free = pool.addresses(family).find(|address| !taken.contains(address));
            prop_assert_eq!(free, None, "{}", name);
        }
    }
}

/// A Service with a previously allocated address, patched with `more`.
fn given_before(from_pool: bool, more: Value) -> Service {
    let mut object = json!({
        "metadata": {
            "labels": { "implementation": "kube-vip" },
            "annotations": { "kube-vip.io/loadbalancerIPs": "10.0.0.9" },
        },
        "spec": { "loadBalancerIP": "10.0.0.9" },
    });
    if from_pool {
        object["metadata"]["annotations"]["kube-vip.io/from-pool"] = "10.0.0.9".into();
    }
    merge(&mut object, more);
    service(object)
}

#[test]
fn a_later_manual_address_overrides_the_pool() {
    let pool = [("cidr-global", "10.0.0.0/24, fd00::/64")];
    let wish = |address: &str| json!({ "spec": { "loadBalancerIP": address } });
    let annotated = |addresses: &str| json!({ "metadata": { "annotations": { "kube-vip.io/loadbalancerIPs": addresses } } });
    let both = |policy: &str| json!({ "spec": { "ipFamilies": ["IPv4", "IPv6"], "ipFamilyPolicy": policy } });
    for (from_pool, more, expected) in [
        (true, json!({}), "="),
        (false, json!({}), "="),
        (true, wish("10.0.0.20"), "10.0.0.20"),
        // Without `from-pool`, it is unknown which field the user edited.
        (false, wish("10.0.0.20"), "="),
        (true, annotated("10.0.0.30"), "="),
        (true, both("PreferDualStack"), "10.0.0.9,fd00::1"),
        (false, both("PreferDualStack"), "10.0.0.9,fd00::1"),
    ] {
        let service = given_before(from_pool, more.clone());
        assert_eq!(given(&pool, &[("a", service)]), expected, "{from_pool} {more}");
    }
    let single = [("cidr-global", "10.0.0.0/24")];
    let service = given_before(true, both("PreferDualStack"));
    assert_eq!(given(&single, &[("a", service)]), "=", "one will do");
    assert_eq!(given(&single, &[("a", given_before(true, both("RequireDualStack")))]), "-");
}

#[test]
fn an_address_outside_all_pools_stays_and_is_reported() {
    let all = [("a", given_before(true, json!({}))), ("b", annotated("10.0.0.8"))];
    let Allocation { problems, .. } = run(&[("cidr-global", "10.1.0.0/24")], &all);
    let texts: Vec<String> = problems.values().map(ToString::to_string).collect();
    assert!(texts.len() == 1 && texts[0].contains("10.0.0.9 is not in address pool cidr-global"));
}

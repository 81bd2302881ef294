use std::collections::BTreeSet;

use kube_vip_kubernetes::nodes::{Node, Nodes};
use kube_vip_kubernetes::services::{
    Ingress, IngressPort, Omission, Port, Services as Objects, Slices,
};

use super::*;
use crate::config::{Backend, Owner, VipInterface};
use crate::settings::{Manager, resolve};
use crate::sources::kubernetes::control_plane;
use crate::sources::kubernetes::placement::common_lease;

fn manager(more: &[(&str, &str)]) -> Manager {
    let usual = [("vip_arp", "true"), ("svc_enable", "true"), ("vip_nodename", "n1")];
    let words = usual.iter().chain(more).map(|(name, it)| ((*name).into(), (*it).into()));
    resolve(&Vec::new(), &words.collect(), None).manager().unwrap()
}

fn name(name: &str) -> Name {
    Name { namespace: "shop".into(), name: name.into() }
}

fn service(addresses: &str, ports: &[(&str, &str, u16)]) -> Service {
    let annotation = ("loadbalancerIPs", addresses);
    let port = |(name, protocol, port): &(&str, &str, u16)| Port {
        name: (*name).into(),
        protocol: (*protocol).into(),
        port: *port,
    };
    Service {
        annotations: [annotation].into(),
        ports: ports.iter().map(port).collect(),
        ..Service::default()
    }
}

fn web(addresses: &str) -> Service {
    service(addresses, &[("", "TCP", 80)])
}

/// `+` is ready, `-` drains, anything else does not serve.
fn slice(service: &str, endpoints: &[(&str, &str, char)]) -> (String, Slice) {
    let serving = endpoints.iter().filter(|(.., state)| ['+', '-'].contains(state));
    let backend = |(address, node, state): &(&str, &str, char)| Backend {
        address: address.parse().unwrap(),
        port: 8080,
        weight: (*state == '+').into(),
        node: Some((*node).into()),
    };
    let backends = serving.map(backend).collect();
    let port = Port { name: "".into(), protocol: "TCP".into(), port: 8080 };
    (service.to_owned(), Slice { name: "1".into(), ports: vec![port], backends, lacks: None })
}

type Found = (Config, ServicePorts);

fn config(manager: &Manager, services: &[(&str, Service)], slices: &[(String, Slice)]) -> Found {
    let services: Objects =
        services.iter().map(|(it, service)| (name(it), Arc::new(service.clone()))).collect();
    let mut all = Slices::default();
    for (number, (service, slice)) in slices.iter().enumerate() {
        all.add(name(service), Slice { name: number.to_string().into(), ..slice.clone() });
    }
    again(manager, &services, &all, &mut Cache::default())
}

fn again(manager: &Manager, services: &Objects, slices: &Slices, memory: &mut Cache) -> Found {
    let node =
        |address: &str| Node { addresses: vec![address.parse().unwrap()], ..Node::default() };
    let nodes = [("n1", node("10.0.0.1")), ("n2", node("10.0.0.2"))];
    let nodes: Nodes = nodes.map(|(name, node)| (name.to_owned(), node)).into();
    let host = control_plane::Host {
        device: None,
        interface: "eth0".to_owned(),
        addresses: vec!["10.0.0.1".parse().unwrap()],
    };
    let vips = manager.control_plane.as_ref().map_or(&[][..], |plane| &plane.vips);
    let mut config = control_plane::config(manager, vips, &host, &nodes).unwrap();
    prepare(&mut config);
    let names = Names::new();
    let known = Snapshot::new(&nodes, Some((services, slices)), &names);
    let ports = add(
        &mut config,
        (manager.services.as_ref().unwrap(), Holding::Interface),
        &[],
        &known,
        memory,
    );
    (config, ports)
}

/// Formats each port with its addresses and backends.
fn shown(ports: &ServicePorts) -> BTreeSet<String> {
    let backend = |it: &Backend| {
        let node = it.node.as_deref().unwrap_or("-");
        format!("{}:{}@{node}*{}", it.address, it.port, it.weight)
    };
    let of = |it: &LoadBalancer| {
        let vips = it.vips.iter().flatten().map(ToString::to_string).collect::<Vec<_>>();
        let backends = it.backends.iter().map(backend).collect::<Vec<_>>();
        format!("{} {}:{} > {}", it.name, vips.join(","), it.port, backends.join(" "))
    };
    ports.values().map(|it| of(it)).collect()
}

#[test]
fn unchanged_services_are_reused() {
    let manager = manager(&[]);
    let mut memory = Cache::default();
    let of = |it: &str, service| (name(it), Arc::new(service));
    let mut services: Objects =
        [of("a", web("10.0.0.7")), of("b", web("10.0.0.8")), of("c", web("10.0.0.9"))].into();
    let mut slices = Slices::default();
    let put = |slices: &mut Slices, (service, slice): (String, Slice)| {
        slices.add(name(&service), slice);
    };
    for (service, pod) in [("a", "10.1.1.1"), ("b", "10.1.1.2"), ("c", "10.1.1.3")] {
        put(&mut slices, slice(service, &[(pod, "n1", '+')]));
    }
    let mut before = again(&manager, &services, &slices, &mut memory).1;
    let mut expect = |services: &Objects, slices: &Slices, expected: &[bool]| {
        let now = again(&manager, services, slices, &mut memory);
        assert_eq!(now, again(&manager, services, slices, &mut Cache::default()));
        let is_old = |(address, new): (&TransportAddr, &Arc<LoadBalancer>)| {
            before.get(address).is_some_and(|old| Arc::ptr_eq(new, old))
        };
        assert_eq!(now.1.iter().map(is_old).collect::<Vec<_>>(), expected);
        before = now.1;
    };
    expect(&services, &slices, &[true, true, true]);
    put(&mut slices, slice("b", &[("10.1.1.9", "n1", '+')]));
    expect(&services, &slices, &[true, false, true]);
    // c now shares a's address, and a keeps the port because its name sorts first.
    services.insert(name("c"), Arc::new(web("10.0.0.7")));
    expect(&services, &slices, &[true, true]);
    services.remove(&name("a"));
    expect(&services, &slices, &[false, true]);
}

#[test]
fn incremental_pod_updates_equal_a_full_evaluation() {
    let manager = manager(&[]);
    let mut memory = Cache::default();
    let both = [("", "TCP", 80), ("other", "TCP", 81)];
    let mut limited = web("10.0.0.6");
    limited.source_ranges = vec!["192.0.2.0/24".to_owned()];
    let mut foreign = web("10.0.0.5");
    foreign.class = Some("other".to_owned());
    let of = |it: &str, service| (name(it), Arc::new(service));
    let services: Objects = [
        of("a", service("10.0.0.9,fd00::9", &both)),
        of("b", service("10.0.0.8", &[("", "SCTP", 80)])),
        of("c", limited),
        of("d", foreign),
    ]
    .into();
    let mut slices = Slices::default();
    for service in ["a", "b", "c", "d"] {
        let (_, slice) = slice(service, &[("10.1.1.1", "n1", '+')]);
        slices.add(name(service), slice);
    }
    let mut ports = again(&manager, &services, &slices, &mut memory).1;
    for (service, pods, expected) in [
        ("a", &[("10.1.1.1", "n1", '-'), ("10.1.1.2", "n2", '+')][..], Some(2)),
        ("a", &[("10.1.1.1", "n1", 'x'), ("10.1.1.2", "n2", '+')], Some(2)),
        ("a", &[("10.1.1.3", "n2", 'x'), ("10.1.1.2", "n2", '+')], Some(0)),
        ("a", &[("10.1.1.2", "n2", '+'), ("fd01::2", "n2", '+')], Some(2)),
        // `None`: the change affects more than backends.
        ("a", &[], None),
        ("a", &[("10.1.1.2", "n2", '+')], None),
        ("b", &[("10.1.1.2", "n2", '+')], None),
        ("c", &[("10.1.1.2", "n2", '+')], None),
        ("d", &[("10.1.1.2", "n2", '+')], Some(0)),
        ("none", &[("10.1.1.2", "n2", '+')], Some(0)),
    ] {
        slices.add(name(service), slice(service, pods).1);
        let changed = memory.apply_slices(&name(service), slices.of(&name(service)));
        assert_eq!(changed.as_ref().map(Vec::len), expected, "{service} {pods:?}");
        let followed = changed.map(|changed| {
            ports.extend(changed);
            ports.clone()
        });
        ports = again(&manager, &services, &slices, &mut memory).1;
        assert_eq!(ports, again(&manager, &services, &slices, &mut Cache::default()).1);
        assert!(followed.is_none_or(|followed| followed == ports), "{service} {pods:?}");
    }
}

#[test]
fn terminating_endpoints_get_connections_only_as_a_last_resort() {
    let manager = manager(&[]);
    let services = [("a", web("10.0.0.9,fd00::9")), ("b", web("10.0.0.8"))];
    let (config, ports) = config(
        &manager,
        &services,
        &[
            slice(
                "a",
                &[("10.1.1.1", "n1", '+'), ("10.1.2.1", "n2", '-'), ("10.1.2.2", "n2", 'x')],
            ),
            slice("a", &[("fd01::1", "n1", '-')]),
            // An endpoint that is moving between slices.
            slice("a", &[("10.1.1.1", "n1", '-')]),
            slice("b", &[("10.1.1.2", "n1", '-')]),
        ],
    );
    let expected = [
        "shop/a 10.0.0.9,fd00::9:80 > 10.1.1.1:8080@n1*1 10.1.2.1:8080@n2*0 fd01::1:8080@n1*1",
        "shop/b 10.0.0.8:80 > 10.1.1.2:8080@n1*1",
    ];
    assert_eq!(shown(&ports), expected.map(str::to_owned).into());
    assert_eq!(config.warnings(), BTreeSet::new());
    assert!(config.vips.iter().all(|(_, vip)| vip.owner == Owner::lease(None)));
}

#[test]
fn an_address_without_endpoints_is_served_only_on_request() {
    let mut patient = web("10.0.0.8");
    let request = ("allow-reconcile-without-endpoints", "True");
    patient.annotations.extend([request]);
    let services = [("a", web("10.0.0.9")), ("b", patient), ("c", web(""))];
    let pods = slice("a", &[("10.1.1.1", "n1", 'x')]);
    let (config, ports) = config(&manager(&[]), &services, &[pods]);
    assert_eq!(
        Vec::from_iter(config.vips.addresses().copied()),
        ["10.0.0.8".parse::<IpAddr>().unwrap()]
    );
    assert_eq!(shown(&ports), ["shop/b 10.0.0.8:80 > ".to_owned()].into());
    let conditions = config.services.values().map(|it| it.troubles.iter().map(|it| it.reason));
    let conditions: Vec<Vec<_>> = conditions.map(Iterator::collect).collect();
    assert_eq!(conditions, [vec!["NoEndpoints"], vec![], vec!["NoAddress"]]);
    assert_eq!(config.warnings(), BTreeSet::new(), "they only wait");
}

#[test]
fn a_service_without_endpoints_has_its_addresses_in_its_status() {
    let status = |service: &Service| {
        let (config, _) = config(&manager(&[]), &[("a", service.clone())], &[]);
        assert_eq!(config.vips.len(), 0);
        config.services[&name("a")].true_status.clone()
    };
    let mut service = web("10.0.0.9,fd00::9");
    let ports = vec![IngressPort { port: 80, protocol: "TCP".into() }];
    let entry = |address: &str| Ingress { place: address.into(), ports: ports.clone() };
    let expected = vec![entry("10.0.0.9"), entry("fd00::9")];
    assert_eq!(status(&service), Some(expected.clone()));
    service.ingress = expected;
    service.annotations.extend([("vipHost", "n1")]);
    assert_eq!(status(&service), None, "it stays after the last Pod");
    let without_ports = Service { ports: Vec::new(), ..service.clone() };
    assert_eq!(status(&without_ports), Some(Vec::new()), "other Services hold its ports");
    service.annotations.extend([("loadbalancerIPs", "10.0.0.2")]);
    assert_eq!(status(&service), Some(Vec::new()), "a node's address is refused");
}

#[test]
fn the_annotation_overrides_svc_allow_without_endpoints() {
    let manager = manager(&[("svc_allow_without_endpoints", "true")]);
    for (annotation, is_announced) in [(None, true), (Some("maybe"), true), (Some("false"), false)]
    {
        let mut service = web("10.0.0.9");
        service.annotations.extend(annotation.map(|it| ("allow-reconcile-without-endpoints", it)));
        let (config, _) = config(&manager, &[("a", service)], &[]);
        assert_eq!(config.vips.len(), usize::from(is_announced), "{annotation:?}");
    }
}

#[test]
fn an_invalid_service_does_not_affect_others() {
    let pods = |it| slice(it, &[("10.1.1.1", "n1", '+')]);
    let all = ["0", "a", "b", "c", "d", "e", "f"];
    let services = [
        // The oldest Service is rejected, and must release the port that it had taken.
        ("0", service("10.0.0.9", &[("", "TCP", 80), ("x", "IPX", 81)])),
        ("a", web("10.0.0.9")),
        ("b", web("10.0.0.9")),
        ("c", web("10.0.0.2")),
        ("d", web("0.0.0.0")),
        ("e", web("10.0.0.300")),
        ("f", service("10.0.0.9", &[("", "TCP", 443)])),
    ];
    let (config, ports) = config(&manager(&[]), &services, &all.map(pods));
    let pod = "10.1.1.1:8080@n1*1";
    let served = ["a 10.0.0.9:80", "f 10.0.0.9:443"].map(|it| format!("shop/{it} > {pod}"));
    assert_eq!(shown(&ports), served.into());
    let expected = [
        "Service shop/0: invalid protocol \"IPX\"",
        "Service shop/b: TCP port 80 of 10.0.0.9 is used by shop/a",
        "Service shop/c: 10.0.0.2 is the address of node n2",
        "Service shop/d: 0.0.0.0 has not been replaced",
        "Service shop/e: invalid address \"10.0.0.300\"",
    ];
    let warnings = config.warnings();
    for (warning, expected) in warnings.iter().zip(expected) {
        assert!(warning.starts_with(expected), "{warning}");
    }
    assert_eq!(warnings.len(), expected.len());
    // Rejected Services get no address.
    let served = config.services.values().filter(|it| !it.vips.is_empty());
    let served: Vec<_> = served.map(|it| it.name.to_string()).collect();
    assert_eq!(served, ["shop/a", "shop/f"]);
}

#[test]
fn a_dropped_slice_is_a_condition_of_its_service() {
    let whole = slice("a", &[("10.1.1.1", "n1", '+')]);
    let odd = |service: &str, lacks| {
        (service.to_owned(), Slice { lacks: Some(lacks), ..Slice::default() })
    };
    let services =
        ["a", "b", "c", "d"].map(|it| (it, web(&format!("10.0.0.{}", it.as_bytes()[0]))));
    let sense = || Omission::Sense("invalid port 70000".into());
    let slices = [
        whole,
        odd("a", sense()),
        odd("b", sense()),
        odd("c", Omission::Room),
        slice("d", &[("10.1.1.2", "n1", '+')]),
        odd("d", Omission::Unasked(None)),
    ];
    let (config, ports) = config(&manager(&[]), &services, &slices);
    assert_eq!(ports.len(), 3, "a and d keep their other slices, and c is left to the proxy");
    let conditions = config.services.values().map(|it| it.troubles.iter().map(|it| it.reason));
    let conditions: Vec<Vec<_>> = conditions.map(Iterator::collect).collect();
    let odd = "EndpointSliceRefused";
    assert_eq!(
        conditions,
        [vec![odd], vec![odd, "NoEndpoints"], vec!["TooMany", ServiceCondition::DELEGATED], vec![]]
    );
}

#[test]
fn dns_lookups_per_namespace_are_limited() {
    let rules = manager(&[]).services.unwrap();
    let count = |services: usize| {
        let one = |it| (name(&format!("{it}")), Arc::new(web(&format!("a{it}.example"))));
        let mut all: Objects = (0..services).map(one).collect();
        let other = Name { namespace: "other".into(), name: "a".into() };
        all.insert(other, Arc::new(web("b.example")));
        names(&all, &rules).count()
    };
    assert_eq!([1, 256, 257, 1000].map(count), [2, 257, 257, 257]);
}

/// Evaluates (namespace, Service, Pod count) entries. Returns each name with `+` if served, and its error reasons.
fn shared(services: &[(&str, Service, usize)]) -> Vec<(String, Vec<&'static str>)> {
    let mut all = Objects::new();
    let mut slices = Slices::default();
    for (number, (namespace, service, pods)) in services.iter().enumerate() {
        let name = Name { namespace: (*namespace).into(), name: format!("{number:02}").into() };
        let backend = |pod| Backend {
            address: std::net::Ipv4Addr::from(0x0a40_0000 + (number << 14) as u32 + pod).into(),
            port: 80,
            weight: 1,
            node: None,
        };
        let backends = (0..*pods as u32).map(backend).collect();
        let mut ports = service.ports.clone();
        ports.sort_by(|one, other| one.name.cmp(&other.name));
        slices.add(name.clone(), Slice { name: "1".into(), ports, backends, lacks: None });
        all.insert(name, Arc::new(service.clone()));
    }
    let mut memory = Cache::default();
    let found = again(&manager(&[]), &all, &slices, &mut memory);
    assert_eq!(
        found,
        again(&manager(&[]), &all, &slices, &mut memory),
        "the cached result differs"
    );
    let evaluated = |it: &Arc<config::Service>| {
        let conditions = it.troubles.iter().map(|condition| condition.reason).collect();
        let served = if it.vips.is_empty() { "-" } else { "+" };
        (format!("{}{served}", it.name), conditions)
    };
    let mut evaluated: Vec<_> = found.0.services.values().map(evaluated).collect();
    evaluated.sort();
    evaluated
}

/// A Service with `ports` TCP ports.
fn wide(address: &str, ports: u16) -> Service {
    let ports: Vec<(String, u16)> = (1..=ports).map(|it| (format!("p{it}"), it)).collect();
    let ports: Vec<_> = ports.iter().map(|(name, port)| (&**name, "TCP", *port)).collect();
    service(address, &ports)
}

#[test]
fn excess_demand_takes_no_capacity_from_others() {
    let too_many = vec!["TooMany"];
    // The capacity is 1024 ports and 8192 backends.
    let others = || [("b", web("10.0.0.8"), 100), ("c", wide("10.0.0.9", 9), 200)];
    for hog in [(wide("10.0.0.7", 16), 1100), (wide("10.0.0.7", 4096), 1)] {
        let [one, two] = others();
        let evaluated = shared(&[("a", web("10.0.0.6"), 1), ("a", hog.0, hog.1), one, two]);
        let expected =
            [("a/00+", vec![]), ("a/01+", too_many.clone()), ("b/02+", vec![]), ("c/03+", vec![])];
        assert_eq!(evaluated, expected.map(|(name, conditions)| (name.to_owned(), conditions)));
    }
}

#[test]
fn larger_tables_are_granted_to_small_users_first() {
    let large = |address: &str, ports| {
        let mut service = wide(address, ports);
        service.annotations.extend([("table-size", "65537")]);
        service
    };
    let evaluated = shared(&[("a", large("10.0.0.7", 1000), 1), ("b", large("10.0.0.8", 3), 1)]);
    assert_eq!(evaluated, [("a/00+".to_owned(), vec!["TooMany"]), ("b/01+".to_owned(), vec![])]);
}

#[test]
fn an_address_is_guarded_if_any_of_its_services_requires_it() {
    let open = |mut service: Service| {
        let request = ("ignore-service-security", "true");
        service.annotations.extend([request]);
        service
    };
    let dns = |address| service(address, &[("", "UDP", 53)]);
    let services = [
        ("a", web("10.0.0.7")),
        ("b", open(web("10.0.0.8"))),
        ("c", open(web("10.0.0.9"))),
        ("d", dns("10.0.0.9")),
        // Shares the control-plane VIP.
        ("e", dns("10.0.0.6")),
    ];
    let pods = ["a", "b", "c", "d", "e"].map(|it| slice(it, &[("10.1.1.1", "n1", '+')]));
    let guarded = |more: &[(&str, &str)]| {
        let more = [&[("cp_enable", "true"), ("address", "10.0.0.6")], more].concat();
        let vips = config(&manager(&more), &services, &pods).0.vips;
        vips.iter().filter(|(_, vip)| vip.guarded).map(|(it, _)| it.to_string()).collect::<Vec<_>>()
    };
    assert_eq!(guarded(&[]), [""; 0]);
    assert_eq!(guarded(&[("enable_service_security", "true")]), ["10.0.0.7", "10.0.0.9"]);
}

#[test]
fn source_ranges_apply_to_all_ports() {
    let mut some = service("10.0.0.9", &[("a", "TCP", 80), ("b", "TCP", 81)]);
    some.source_ranges = vec!["192.0.2.0/24".to_owned(), "fd00::/8".to_owned()];
    let mut pods = slice("some", &[("10.1.1.1", "n1", '+')]);
    let port = |name: &str| Port { name: name.into(), ..pods.1.ports[0].clone() };
    pods.1.ports = vec![port("a"), port("b")];
    let (config, ports) = config(&manager(&[]), &[("some", some)], &[pods]);
    let ranges = || ports.values().map(|it| it.source_ranges.as_ref().unwrap());
    assert_eq!(ranges().count(), 2);
    assert!(ranges().all(|it| it.len() == 2));
    assert!(config.warnings().is_empty());
}

#[test]
fn a_service_sets_its_table_size() {
    let sized = |text: &str| {
        let mut service = web("10.0.0.9");
        service.annotations.extend([("table-size", text)]);
        let pods = slice("a", &[("10.1.1.1", "n1", '+')]);
        let (config, ports) = config(&manager(&[]), &[("a", service)], &[pods]);
        let sizes: Vec<u32> = ports.values().map(|it| it.table_size.slots()).collect();
        (sizes, config.warnings().len())
    };
    assert_eq!([sized("16381"), sized("5")], [(vec![16381], 0), (vec![953], 1)]);
}

#[test]
fn served_classes_follow_the_settings() {
    let classes = [None, Some("kube-vip.io/kube-vip-class"), Some("other")];
    for (settings, expected) in [
        (&[][..], [true, true, false]),
        (&[("lb_class_only", "true")], [false, true, false]),
        (&[("lb_class_legacy_handling", "false")], [false, true, false]),
        (&[("lb_class_name", "other")], [true, false, true]),
    ] {
        let manager = manager(settings);
        let class = &manager.services.as_ref().unwrap().class;
        let of = |name: Option<&str>| {
            is_ours(&Service { class: name.map(str::to_owned), ..Service::default() }, class)
        };
        assert_eq!(classes.map(of), expected, "{settings:?}");
    }
    let mut ignored = web("10.0.0.9");
    ignored.annotations.extend([("ignore", "true")]);
    assert!(!is_ours(&ignored, &manager(&[]).services.unwrap().class));
}

#[test]
fn services_that_share_an_address_use_one_lease() {
    let name = |name: &str| LeaseName { namespace: "a".to_owned(), name: name.to_owned() };
    let leases = [None, Some(name("2")), Some(name("3"))];
    let of = |vip: u8| common_lease(&leases, &[10, 0, 0, vip].into());
    let found: BTreeSet<_> = (0..50).map(of).collect();
    assert_eq!(found, leases.clone().into());
    assert_eq!(common_lease(&[], &[10, 0, 0, 9].into()), None, "there is one for all VIPs");
}

#[test]
fn the_interface_annotation_overrides_the_setting() {
    let interface = |settings: &[(&str, &str)], annotation: &str| {
        let mut service = web("10.1.0.9");
        let request = ("serviceInterface", annotation);
        service.annotations.extend([request]);
        let pods = slice("a", &[("10.1.1.1", "n1", '+')]);
        let (config, _) = config(&manager(settings), &[("a", service)], &[pods]);
        config.vips.interfaces().next().map(|(_, interface)| interface.clone())
    };
    let named = |name: &str| Some(VipInterface::Named(name.to_owned()));
    let setting = [("vip_servicesinterface", "eth1")];
    assert_eq!(interface(&[], ""), None);
    assert_eq!(interface(&setting, ""), named("eth1"));
    assert_eq!(interface(&setting, "eth2"), named("eth2"));
    assert_eq!(interface(&setting, "auto"), Some(VipInterface::Auto));
    assert_eq!(interface(&[("vip_servicesinterface", "auto")], ""), Some(VipInterface::Auto));
}

#[test]
fn services_get_separate_leases_on_request() {
    let lease = |settings: &[(&str, &str)], annotations: &[(&str, &str)]| {
        let mut service = web("10.0.0.9");
        service.annotations.extend(annotations.iter().copied());
        let pods = slice("a", &[("10.1.1.1", "n1", '+')]);
        let (config, _) = config(&manager(settings), &[("a", service)], &[pods]);
        config.vips.iter().filter_map(|(_, vip)| vip.lease()).map(ToString::to_string).next()
    };
    let each = [("svc_election", "true")];
    let some = |text: &str| Some(text.to_owned());
    assert_eq!(lease(&[], &[]), None);
    assert_eq!(lease(&each, &[]), some("shop/kubevip-a"));
    assert_eq!(lease(&each, &[("leaseName", "common")]), some("shop/common"));
    assert_eq!(lease(&each, &[("leaseName", "lan/common")]), some("lan/common"));
    let forced = [("forcePerServiceElection", "true")];
    assert_eq!(lease(&[], &forced), None);
    let on_demand = [("per_service_election_on_demand", "true")];
    assert_eq!(lease(&on_demand, &[]), None);
    assert_eq!(lease(&on_demand, &forced), some("shop/kubevip-a"));
}

#[test]
fn a_shared_address_lists_the_leases_of_all_its_services() {
    let of = |second: i64, port: u16| {
        let mut service = service("10.0.0.9", &[("", "TCP", port)]);
        service.created =
            serde_json::from_value(format!("2026-01-01T00:00:0{second}Z").into()).ok();
        service
    };
    let services = [("a", of(2, 80)), ("b", of(1, 81)), ("c", of(1, 82)), ("d", of(1, 83))];
    let pods = services.each_ref().map(|(name, _)| slice(name, &[("10.1.1.1", "n1", '+')]));
    let (config, _) = config(&manager(&[("svc_election", "true")]), &services, &pods);
    let shown = |leases: &[&LeaseName]| leases.iter().map(ToString::to_string).collect::<Vec<_>>();
    let leases: Vec<_> = config.vips.iter().filter_map(|(_, vip)| vip.lease()).collect();
    assert_eq!(shown(&leases), ["shop/kubevip-b"]);
    let Some((_, Vip { owner: Owner::Lease { tied, .. }, .. })) = config.vips.iter().next() else {
        panic!("{:?}", config.vips)
    };
    let tied: Vec<_> = tied.iter().collect();
    assert_eq!(shown(&tied), ["shop/kubevip-a", "shop/kubevip-c", "shop/kubevip-d"]);
}

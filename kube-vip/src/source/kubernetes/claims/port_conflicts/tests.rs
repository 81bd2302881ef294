use kube_vip_kubernetes::services::Ingress;

use super::*;

const VIP: &str = "10.0.0.9";

/// A Service: namespace and name, its ports, those that its status has, and whether it has Pods.
type Case<'a> = (&'a str, &'a [u16], &'a [u16], bool);

fn name(text: &str) -> Name {
    let (namespace, name) = text.split_once('/').unwrap();
    Name { namespace: namespace.into(), name: name.into() }
}

fn open(port: u16) -> IngressPort {
    IngressPort { port, protocol: "TCP".into() }
}

fn wish<'a>((_, ports, served, has_pods): &Case<'_>, name: &'a Name) -> Wish<'a> {
    let port = |port: &u16| Port { port: *port, protocol: "TCP".into(), ..Port::default() };
    let ports = ports.iter().map(port).collect();
    let entry = Ingress { place: VIP.into(), ports: served.iter().copied().map(open).collect() };
    let ingress = if served.is_empty() { Vec::new() } else { vec![entry] };
    let service = Arc::new(Service { ports, ingress, ..Service::default() });
    Wish { name, service, vips: vec![VIP.parse().unwrap()], has_pods: *has_pods }
}

/// Who loses which ports to whom, the older Services first.
fn lost(cases: &[Case<'_>], missed: &BTreeMap<Name, Missed>) -> Vec<String> {
    let names: Vec<Name> = cases.iter().map(|case| name(case.0)).collect();
    let wishes = cases.iter().zip(&names).map(|(case, name)| wish(case, name));
    let mut wishes: Vec<Wish<'_>> = wishes.collect();
    let lost = decide(&mut wishes, missed);
    let texts = wishes.iter().flat_map(|wish| {
        let left: Vec<u16> = wish.service.ports.iter().map(|it| it.port).collect();
        let told = lost.get(wish.name).into_iter().flatten();
        told.map(move |it| format!("{} {left:?} {}", wish.name, it.text))
    });
    texts.map(|it| it.split(';').next().unwrap().to_owned()).collect()
}

#[test]
fn who_serves_a_port_keeps_it() {
    let none = BTreeMap::new();
    let taken = "other/old [81] TCP port 80 of 10.0.0.9 is shop/web's";
    for (cases, expected) in [
        // Nobody serves yet: what comes first has it, which is not decided here.
        (
            &[("other/old", &[80, 81][..], &[][..], true), ("shop/web", &[80], &[], true)][..],
            &[][..],
        ),
        (&[("other/old", &[80, 81], &[], true), ("shop/web", &[80], &[80], true)], &[taken]),
        // It has moved from another port of the same address.
        (&[("other/old", &[80, 81], &[81], true), ("shop/web", &[80], &[80], true)], &[taken]),
        (&[("other/old", &[80], &[80], true), ("shop/web", &[80], &[], true)], &[]),
        (&[("other/old", &[81], &[], true), ("shop/web", &[80], &[80], true)], &[]),
        // Its last Pod has just gone: nobody else's Service is to jump in, but its own neighbours may.
        (&[("other/old", &[80, 81], &[], true), ("shop/web", &[80], &[80], false)], &[taken]),
        (&[("shop/old", &[80], &[], true), ("shop/web", &[80], &[80], false)], &[]),
    ] {
        assert_eq!(lost(cases, &none), expected, "{cases:?}");
    }
}

#[test]
fn who_has_lost_its_last_pod_is_waited_for_a_while() {
    let told = |uid: &str, vips: &[&str], troubles: &[&'static str]| {
        let service = Arc::new(config::Service {
            name: name("shop/web"),
            uid: uid.into(),
            policy: "".into(),
            vips: vips.iter().map(|it| it.parse().unwrap()).collect(),
            ports: vec![open(80)],
            last_owner: None,
            true_status: None,
            troubles: troubles.iter().map(|it| Trouble::new(it, String::new())).collect(),
        });
        ServicesByName::from([(name("shop/web"), service)])
    };
    let mut missed = BTreeMap::new();
    note(&mut missed, &told("", &[VIP], &[]), &told("", &[], &["NoEndpoints"]));
    let all = [("other/new", &[80][..], &[][..], true), ("shop/web", &[80], &[], false)];
    let taken = "other/new [] TCP port 80 of 10.0.0.9 is shop/web's";
    assert_eq!(lost(&all, &missed), [taken]);
    let later = [all[1], all[0]];
    assert_eq!(lost(&later, &missed), [taken], "whatever was made first");
    assert_eq!(lost(&[("shop/new", &[80], &[], true), all[1]], &missed), [] as [&str; 0]);
    assert!(missed[&name("shop/web")].end() > Instant::now() + KEPT / 2);
    // Another one of its name, and one that is served again.
    let other = BTreeMap::from([(
        name("shop/web"),
        Missed { uid: "2".into(), ..missed.remove(&name("shop/web")).unwrap() },
    )]);
    assert_eq!(lost(&all, &other), [] as [&str; 0]);
    let mut missed = other;
    note(&mut missed, &ServicesByName::new(), &told("", &[VIP], &[]));
    assert!(missed.is_empty());
}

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

fn request<'a>((_, ports, served, has_pods): &Case<'_>, name: &'a Name) -> ServiceRequest<'a> {
    let port = |port: &u16| Port { port: *port, protocol: "TCP".into(), ..Port::default() };
    let ports = ports.iter().map(port).collect();
    let entry = Ingress { place: VIP.into(), ports: served.iter().copied().map(open).collect() };
    let ingress = if served.is_empty() { Vec::new() } else { vec![entry] };
    let service = Arc::new(Service { ports, ingress, ..Service::default() });
    let vips = vec![VIP.parse().unwrap()];
    ServiceRequest { name, service, vips, has_pods: *has_pods, awaits_endpoints: !has_pods }
}

/// Describes each lost port. `cases` are ordered oldest first.
fn lost(cases: &[Case<'_>], reservations: &BTreeMap<Name, Reservation>) -> Vec<String> {
    lost_at(cases, reservations, Instant::now()).0
}

/// Like `lost`, and when the result expires.
fn lost_at(
    cases: &[Case<'_>],
    reservations: &BTreeMap<Name, Reservation>,
    now: Instant,
) -> (Vec<String>, Option<Instant>) {
    let names: Vec<Name> = cases.iter().map(|case| name(case.0)).collect();
    let requests = cases.iter().zip(&names).map(|(case, name)| request(case, name));
    let mut requests: Vec<ServiceRequest<'_>> = requests.collect();
    let (lost, expiry) = decide(&mut requests, reservations, now);
    let texts = requests.iter().flat_map(|request| {
        let left: Vec<u16> = request.service.ports.iter().map(|it| it.port).collect();
        let published = lost.get(request.name).into_iter().flatten();
        published.map(move |it| format!("{} {left:?} {}", request.name, it.text))
    });
    (texts.map(|it| it.split(';').next().unwrap().to_owned()).collect(), expiry)
}

/// The error of a Service that loses its only port.
fn loss(loser: &str, holder: &str) -> String {
    format!("{loser} [] TCP port 80 of {VIP} is used by {holder}")
}

#[test]
fn a_served_port_stays_with_its_service() {
    let none = BTreeMap::new();
    let taken = "other/old [81] TCP port 80 of 10.0.0.9 is used by shop/web";
    for (cases, expected) in [
        // No status lists the port yet, so it is decided later by age.
        (
            &[("other/old", &[80, 81][..], &[][..], true), ("shop/web", &[80], &[], true)][..],
            &[][..],
        ),
        (&[("other/old", &[80, 81], &[], true), ("shop/web", &[80], &[80], true)], &[taken]),
        // The older Service holds only another port of the address.
        (&[("other/old", &[80, 81], &[81], true), ("shop/web", &[80], &[80], true)], &[taken]),
        (&[("other/old", &[80], &[80], true), ("shop/web", &[80], &[], true)], &[]),
        (&[("other/old", &[81], &[], true), ("shop/web", &[80], &[80], true)], &[]),
        // The holder has no endpoints: only Services in its namespace may take the port.
        (&[("other/old", &[80, 81], &[], true), ("shop/web", &[80], &[80], false)], &[taken]),
        (
            &[("shop/old", &[80], &[], true), ("shop/web", &[80], &[80], false)],
            &[&*loss("shop/web", "shop/old")],
        ),
        // Only one status lists the port, even if a Service or both have no endpoints.
        (
            &[("other/old", &[80], &[], false), ("shop/web", &[80], &[], true)],
            &[&*loss("other/old", "shop/web")],
        ),
        (
            &[("shop/old", &[80], &[], false), ("shop/web", &[80], &[], false)],
            &[&*loss("shop/web", "shop/old")],
        ),
        (
            &[("shop/old", &[80], &[], false), ("shop/web", &[80], &[80], false)],
            &[&*loss("shop/old", "shop/web")],
        ),
        // A status that is about to be cleared does not count against a Service that is served.
        (
            &[("other/old", &[80], &[80], false), ("shop/web", &[80], &[80], true)],
            &[&*loss("other/old", "shop/web")],
        ),
    ] {
        assert_eq!(lost(cases, &none), expected, "{cases:?}");
    }
}

#[test]
fn a_service_without_pods_keeps_its_port_for_a_while() {
    let published = |uid: &str, vips: &[&str], conditions: &[&'static str]| {
        let service = Arc::new(config::Service {
            name: name("shop/web"),
            uid: uid.into(),
            policy: "".into(),
            vips: vips.iter().map(|it| it.parse().unwrap()).collect(),
            ports: vec![open(80)],
            last_owner: None,
            true_status: None,
            troubles: conditions
                .iter()
                .map(|it| ServiceCondition::new(it, String::new()))
                .collect(),
        });
        ServicesByName::from([(name("shop/web"), service)])
    };
    let mut reservations = BTreeMap::new();
    update_reservations(
        &mut reservations,
        &published("", &[VIP], &[]),
        &published("", &[], &["NoEndpoints"]),
    );
    let all = [("other/new", &[80][..], &[][..], true), ("shop/web", &[80], &[], false)];
    let taken = "other/new [] TCP port 80 of 10.0.0.9 is used by shop/web";
    assert_eq!(lost(&all, &reservations), [taken]);
    let later = [all[1], all[0]];
    assert_eq!(lost(&later, &reservations), [taken], "whatever was made first");
    let near = [("shop/new", &[80][..], &[][..], true), all[1]];
    assert_eq!(lost(&near, &reservations), [loss("shop/web", "shop/new")]);
    assert!(reservations[&name("shop/web")].expires_at() > Instant::now() + RESERVATION_TIME / 2);
    // A reservation does not pass to a recreated Service, and ends when the Service is served again.
    let other = BTreeMap::from([(
        name("shop/web"),
        Reservation { uid: "2".into(), ..reservations.remove(&name("shop/web")).unwrap() },
    )]);
    assert_eq!(lost(&all, &other), [loss("shop/web", "other/new")]);
    let mut reservations = other;
    update_reservations(&mut reservations, &ServicesByName::new(), &published("", &[VIP], &[]));
    assert!(reservations.is_empty());

    // A status holds a port only as long, also for a Service that was never served.
    let waiting = published("", &[], &["NoEndpoints"]);
    update_reservations(&mut reservations, &ServicesByName::new(), &waiting);
    let end = reservations[&name("shop/web")].expires_at();
    update_reservations(
        &mut reservations,
        &waiting,
        &published("", &[], &["NoEndpoints", "AnnotationUnclear"]),
    );
    let listed = [("shop/web", &[80][..], &[80][..], false), all[0]];
    assert_eq!(lost_at(&listed, &reservations, Instant::now()), (vec![taken.into()], Some(end)));
    assert_eq!(lost_at(&listed, &reservations, end), (vec![loss("shop/web", "other/new")], None));
}

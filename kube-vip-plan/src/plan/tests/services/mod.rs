//! Tests of incremental planning with many Services.

mod delegation;

use super::*;
use crate::config::NatSource;

/// A view with a two-Pod Service on each port.
fn with_services(ports: &[u16]) -> View {
    let mut view = view(1, &[1, 2, 3], &[(2, 1), (3, 1)], true);
    let balancer = LoadBalancer { health_check: None, ..view.config.load_balancers[0].clone() };
    let of = |port: &u16| (place(&view, *port), Arc::new(balancer.clone()));
    view.ports = ports.iter().map(of).collect();
    view
}

fn place(view: &View, port: u16) -> TransportAddr {
    (*view.config.vips.addresses().next().expect("a VIP"), port, config::Protocol::Tcp)
}

/// Replaces a Service port's backends with one Pod on each of `hosts`.
fn serve(view: &mut View, place: TransportAddr, hosts: &[u8]) {
    let balancer = view.ports.get_mut(&place).expect("a Service's port");
    let backend = |host: &u8| config::Backend {
        address: Ipv4Addr::new(10, 1, *host, 1).into(),
        port: 8080,
        weight: 1,
        node: Some(format!("n{host}").into()),
    };
    Arc::make_mut(balancer).backends = hosts.iter().map(backend).collect();
}

#[test]
fn a_host_that_is_cut_off_resets_no_connection() {
    let mut view = with_services(&[81]);
    let port = place(&view, 81);
    serve(&mut view, port, &[2, 3]);
    for (lost, is_silent) in [(2, false), (3, true)] {
        view.hops.insert(address(lost), Hop::Unresolved { interface: 2 });
        assert_eq!(plan(&view).dataplane.frontends[&port].silent, is_silent);
    }
}

#[test]
fn a_dead_node_without_an_agent_is_reported_as_dead() {
    let mut view = with_services(&[81]);
    let port = place(&view, 81);
    serve(&mut view, port, &[2]);
    Arc::make_mut(&mut Arc::make_mut(&mut view.config).features).agentless_nodes =
        BTreeSet::from(["n2".to_owned()]).into();
    view.hops.insert(address(2), Hop::Unresolved { interface: 2 });
    let desired = plan(&view);
    let backends = desired.dataplane.frontends[&port].served_by();
    let paths: Vec<_> = backends.values().map(|it| it.way.clone()).collect();
    assert_eq!(paths, [ForwardingPath::None(format!("n2 does not answer at {}", address(2)))]);
}

#[test]
fn the_age_of_an_absent_agent_replans_no_frontend() {
    let mut before = with_services(&[81]);
    let port = place(&before, 81);
    serve(&mut before, port, &[1, 2]);
    Arc::make_mut(before.ports.get_mut(&port).unwrap()).nat_source = NatSource::Nobody;

    let reply = answer(&before);
    let mut view = before.clone();
    before.probes.insert(address(2), Probe::Answered(ProbeReply { age: 31, ..reply }));
    view.probes.insert(address(2), Probe::Answered(ProbeReply { age: 32, ..reply }));

    let old = plan(&before);
    let new = replan(&view, Some(PreviousPlan { view: &before, desired: &old }));
    assert!(old.dataplane.frontends.ptr_eq(&new.dataplane.frontends));
    assert_eq!(new, plan(&view));
}

#[test]
fn service_proxy_ports_follow_changed_ports() {
    let mut view = with_services(&[81, 82]);
    let port = place(&view, 81);
    let mut desired = plan(&view);

    for (forwarding, count) in [(Forwarding::Bypass, 1), (Forwarding::Auto, 0)] {
        let before = view.clone();
        Arc::make_mut(view.ports.get_mut(&port).unwrap()).forwarding = forwarding;

        desired = replan(&view, Some(PreviousPlan { view: &before, desired: &desired }));
        assert_eq!(desired.dataplane.service_proxy_ports.len(), count);
        assert_eq!(desired, plan(&view));
    }
}

#[test]
fn incremental_pod_updates_equal_a_full_plan() {
    let mut view = with_services(&[81, 82]);
    // n2 has no agent.
    view.probes.insert(address(2), Probe::Silent);
    let [first, second] = [81, 82].map(|port| place(&view, port));
    serve(&mut view, first, &[1]);
    serve(&mut view, second, &[1]);
    let mut desired = plan(&view);
    for (place, hosts, is_all) in [
        (second, &[1, 2][..], true),
        (first, &[3], true),
        (second, &[], true),
        // A Pod on an unknown host needs a NAT next hop, which requires a full plan.
        (first, &[1, 9], false),
        (first, &[1, 2, 3], false),
        (first, &[1, 3], true),
    ] {
        view.hops.insert(address(9), Hop::Neighbour { mac: Mac([9; 6]), interface: 2 });
        view.hops.insert([10, 1, 9, 1].into(), Hop::Neighbour { mac: Mac([9; 6]), interface: 2 });
        let known = view.clone();
        let before = desired.clone();
        serve(&mut view, place, hosts);
        let changed = [(place, Arc::clone(&view.ports[&place]))];
        assert_eq!(follow(&known, &mut desired, &changed), is_all, "{hosts:?}");
        if !is_all {
            assert_eq!(desired, before);
            desired = plan(&view);
        }
        assert_eq!(desired, plan(&view), "{hosts:?}");
    }
    let elsewhere = [((address(99), 81, first.2), Arc::clone(&view.ports[&first]))];
    assert!(follow(&view, &mut desired, &elsewhere), "this host cannot serve that address");
    view.ports.extend(elsewhere);
    assert_eq!(desired, plan(&view));
}

#[test]
fn pod_paths_do_not_depend_on_pods_of_unknown_hosts() {
    let mut view = with_services(&[81, 82]);
    let [short, long] = [81, 82].map(|port| place(&view, port));
    serve(&mut view, short, &[1, 2, 3]);
    serve(&mut view, long, &[1, 2, 3, 9]);
    let router = Hop::Routed { gateway: address(254), interface: 2, mac: None, mtu: None };
    for (probe, hop) in [
        (Probe::Pending, None),
        (Probe::Silent, None),
        (Probe::Left, Some(router)),
        (Probe::Silent, Some(Hop::Unreachable)),
    ] {
        view.probes.insert(address(3), probe);
        view.hops.extend(hop.map(|hop| (address(3), hop)));
        let desired = plan(&view).dataplane;
        let [one, other] = [short, long].map(|port| &desired.frontends[&port]);
        assert_eq!((one.pods.is_some(), other.pods.is_some()), (true, false));
        let mut expected = other.served_by().into_owned();
        expected.pop_last();
        assert_eq!(*one.served_by(), expected);
        for backend in expected.values() {
            let ForwardingPath::Nat(hop) = &backend.way else { continue };
            assert!(desired.hops.contains_key(hop), "{hop}");
        }
    }
}

#[test]
fn client_ip_preservation_excludes_nat_backends() {
    let mut view = with_services(&[81]);
    let place = place(&view, 81);
    // n2 has no agent.
    view.probes.insert(address(2), Probe::Silent);
    for hosts in [&[1, 2, 3][..], &[1, 2, 3, 9]] {
        view.hops.insert([10, 1, 9, 1].into(), Hop::Neighbour { mac: Mac([9; 6]), interface: 2 });
        serve(&mut view, place, hosts);
        for (source, expected) in [(NatSource::Vip, hosts.len()), (NatSource::Nobody, 2)] {
            Arc::make_mut(view.ports.get_mut(&place).unwrap()).nat_source = source;
            let desired = plan(&view);
            let served = desired.dataplane.frontends[&place].served_by();
            let usable = served.values().filter(|it| it.is_usable()).count();
            assert_eq!(usable, expected, "{served:?}");
        }
    }
}

#[test]
fn a_vip_is_never_a_backend_in_either_order() {
    let mut view = with_services(&[81, 82]);
    let [one, other] = [81, 82].map(|port| place(&view, port));
    serve(&mut view, one, &[1, 2]);
    serve(&mut view, other, &[1, 3]);
    let vip = IpAddr::from([10, 1, 2, 1]);
    let usable = |desired: &Desired| {
        [one, other].map(|place| {
            let served = desired.dataplane.frontends[&place].served_by();
            served.values().filter(|it| it.is_usable()).count()
        })
    };
    let known = view.clone();
    let desired = plan(&view);
    assert_eq!(usable(&desired), [2, 2]);
    Arc::make_mut(&mut view.config).vips.insert(vip, config::Vip::default());
    let after = replan(&view, Some(PreviousPlan { view: &known, desired: &desired }));
    assert_eq!((&after, usable(&after)), (&plan(&view), [1, 2]));
    let again = replan(&known, Some(PreviousPlan { view: &view, desired: &after }));
    assert_eq!(again, desired);
}

#[test]
fn replanning_equals_a_full_plan_and_reuses_unchanged_parts() {
    // The last owner, n3, clears the status as long as its agent runs.
    let gone = config::Service { true_status: Some(Vec::new()), ..service(Some("n3"), &[]) };
    let mut view = with_services(&[81, 82]);
    view.probes.insert(address(3), Probe::Pending);
    Arc::make_mut(&mut view.config).add_service(gone);
    let [first, second] = [81, 82].map(|port| place(&view, port));
    let mut before = (view.clone(), plan(&view));
    let mut step = |view: &View| {
        let last = PreviousPlan { view: &before.0, desired: &before.1 };
        let now = replan(view, Some(last));
        assert_eq!(now, plan(view));
        let old = &before.1.dataplane;
        let new = &now.dataplane;
        for key in [first, second] {
            let old = &old.frontends[&key];
            let new = &new.frontends[&key];
            assert_eq!(Arc::ptr_eq(old, new), old == new, "{key:?}");
        }
        let same = old.vips.ptr_eq(&new.vips);
        let changed = [first, second].map(|it| old.frontends[&it] != new.frontends[&it]);
        before = (view.clone(), now);
        (changed, same)
    };
    assert_eq!(step(&view), ([false, false], true));
    // Change one Service's Pods.
    serve(&mut view, second, &[2]);
    assert_eq!(step(&view), ([false, true], true));
    // A next hop change affects all frontends.
    view.hops.remove(&address(2));
    assert_eq!(step(&view), ([true, true], true));
    assert_eq!(plan(&view).statuses.len(), 0);
    view.probes.insert(address(3), Probe::Silent);
    assert!(!step(&view).1);
    assert_eq!(plan(&view).statuses.len(), 1);
    view.links.get_mut("eth0").expect("eth0").mtu = 9000;
    step(&view);
    Arc::make_mut(&mut view.config).remote_peers.pop();
    step(&view);
    // VIP and ownership changes affect no frontend.
    let vip = *view.config.vips.addresses().next().expect("a VIP");
    Arc::make_mut(&mut view.config).vips.update(&vip, |vip| vip.guarded = true);
    assert_eq!(step(&view), ([false, false], false));
    view.standings = Default::default();
    assert!(!step(&view).1);
    assert_eq!(step(&view), ([false, false], true));
}

#[test]
fn a_pod_update_among_ten_thousand_services_takes_under_two_milliseconds() {
    let ports: Vec<u16> = (1..=10_000).collect();
    let mut view = with_services(&ports);
    let places: Vec<_> = ports.iter().map(|port| place(&view, *port)).collect();
    places.iter().for_each(|place| serve(&mut view, *place, &[1, 2, 3]));
    let mut desired = plan(&view);
    // The best of three: other work on the machine interrupts some.
    let mut times = vec![std::time::Duration::MAX; places.len() / 10];
    for pods in [&[2, 3][..], &[1, 3], &[1, 2]] {
        for (place, best) in places.iter().copied().step_by(10).zip(&mut times) {
            let known = view.clone();
            serve(&mut view, place, pods);
            let changed = [(place, Arc::clone(&view.ports[&place]))];
            let started = std::time::Instant::now();
            assert!(follow(&known, &mut desired, &changed));
            *best = started.elapsed().min(*best);
        }
    }
    assert_eq!(desired, plan(&view));
    times.sort_unstable();
    let late = times[times.len() * 99 / 100];
    assert!(late <= std::time::Duration::from_millis(2), "{late:?}");
}

/// A view with `count` Services, each with a VIP owned by this host.
fn with_addresses(count: u16) -> View {
    let mut view = with_services(&[80]);
    let balancer = view.ports.values().next().cloned().expect("a port");
    let vips: Vec<IpAddr> = (0..count)
        .map(|number| {
            let [high, low] = number.to_be_bytes();
            Ipv4Addr::new(10, 2, high, low).into()
        })
        .collect();
    let config = Arc::make_mut(&mut view.config);
    config.load_balancers[0].vips = Some(config.vips.addresses().copied().collect());
    vips.iter().for_each(|vip| config.vips.insert(*vip, config::Vip::default()));
    vips.iter().for_each(|vip| config.add_service(at(*vip)));
    let place = |vip: &IpAddr| (*vip, 80, config::Protocol::Tcp);
    view.ports = vips.iter().map(|vip| (place(vip), Arc::clone(&balancer))).collect();
    vips.iter().for_each(|vip| serve(&mut view, place(vip), &[1, 2, 3]));
    view.standings.extend(vips.iter().map(|vip| (*vip, VipRole::Owner { epoch: 1 })));
    let link = view.links.get_mut("eth0").expect("eth0");
    link.addresses.extend(vips.iter().map(|vip| ipnet::IpNet::from(*vip)));
    view
}

/// A Service named after its VIP.
fn at(vip: IpAddr) -> config::Service {
    let name = Name { namespace: "shop".into(), name: vip.to_string().into() };
    config::Service { name, ..service(None, &[vip]) }
}

/// A change to one Service or to the whole view.
#[derive(Clone, Debug)]
enum Event {
    Comes,
    Goes,
    IsTold,
    Shares,
    HasOtherPods,
    HasAnotherPort,
    Owner(Option<bool>),
    Held,
    Guarded,
    Interface(VipInterface),
    LinkDown,
    Leads,
    Lease(bool),
    Probe(Probe),
    OtherBalancer,
    OnHosts,
    OnlyIpv4,
    Rules,
    ServiceProxy,
    Bypassed,
    Forwarded,
    GatewayAnswers,
    Annotated,
    Macvlan,
    Pause,
}

impl Event {
    fn happen(&self, view: &mut View, vip: IpAddr) {
        let at_vip = at(vip);
        let place = (vip, 80, config::Protocol::Tcp);
        let net = ipnet::IpNet::from(vip);
        let config = Arc::make_mut(&mut view.config);
        let known = config.services.get(&at_vip.name).map(|it| config::Service::clone(it));
        match (self, known) {
            (Self::Comes, None) => {
                if !config.vips.contains(&vip) {
                    config.vips.insert(vip, config::Vip::default());
                }
                config.add_service(at_vip);
                let balancer = config.load_balancers[0].clone();
                view.ports.insert(place, balancer.into());
            }
            (Self::Goes, Some(service)) => {
                config.services.remove(&service.name);
                if !config.services.values().any(|it| it.vips.contains(&vip)) {
                    config.vips.remove(&vip);
                }
                [80, 81].iter().for_each(|port| view.ports.remove(&(vip, *port, place.2)));
            }
            (Self::IsTold, Some(mut service)) => {
                service.true_status = service.true_status.take().xor(Some(Vec::new()));
                let is_there = service.vips.is_empty() && config.vips.contains(&vip);
                service.vips = if is_there { vec![vip] } else { Vec::new() };
                config.add_service(service);
            }
            (Self::Shares, Some(service)) => {
                let all = [vip, [10, 2, 0, 0].into()];
                let there = all.into_iter().filter(|it| config.vips.contains(it));
                config.add_service(config::Service { vips: there.collect(), ..service });
            }
            (Self::HasOtherPods, Some(_)) => serve(view, place, &[2, 9]),
            (Self::HasAnotherPort, Some(_)) => {
                let balancer = Arc::clone(&view.ports[&place]);
                view.ports.insert((vip, 81, place.2), balancer);
            }
            (Self::Owner(None), _) => view.standings.remove(&vip),
            (Self::Owner(Some(true)), _) => {
                view.standings.insert(vip, VipRole::Owner { epoch: 2 });
            }
            (Self::Owner(Some(false)), _) => {
                view.standings.insert(vip, VipRole::Follower { owner: None });
            }
            (Self::Held, _) => {
                let addresses = &mut view.links.get_mut("eth0").expect("eth0").addresses;
                match addresses.iter().position(|it| *it == net) {
                    Some(place) => drop(addresses.remove(place)),
                    None => addresses.push(net),
                }
            }
            (Self::Guarded, _) => {
                config.vips.update(&vip, |vip| vip.guarded = !vip.guarded);
            }
            (Self::Interface(interface), _) => {
                config.vips.update(&vip, |vip| vip.interface = Some(interface.clone()));
            }
            (Self::LinkDown, _) => {
                let link = view.links.get_mut("eth0").expect("eth0");
                link.carrier = !link.carrier;
            }
            (Self::Leads, _) => view.leads = Some(view.leads != Some(true)),
            (Self::Lease(keeps_address), _) => {
                config.election = Election::Lease { keeps_address: *keeps_address };
            }
            (Self::Probe(probe), _) => drop(view.probes.insert(address(2), *probe)),
            (Self::OtherBalancer, _) => config.load_balancers[0].port += 1,
            (Self::OnHosts, _) => {
                let balancer = &mut config.load_balancers[0];
                balancer.bind_to_vip = !balancer.bind_to_vip;
            }
            (Self::OnlyIpv4, _) if config.limits.ipv6 => {
                // This address stands in for the IPv6 VIPs.
                let lost = IpAddr::from([10, 2, 0, 1]);
                config.vips.remove(&lost);
                config.limits.ipv6 = false;
            }
            (Self::OnlyIpv4, _) => {
                let of_services = config.services.values().flat_map(|it| it.vips.clone());
                let all: BTreeSet<IpAddr> = of_services.chain([address(100)]).collect();
                config.vips = all.into_iter().map(|vip| (vip, config::Vip::default())).collect();
                config.limits.ipv6 = true;
            }
            (Self::Forwarded, _) => {
                let upnp =
                    config::Upnp { lease: Default::default(), published: Some(address(201)) };
                toggle(&mut Arc::make_mut(&mut config.network).upnp, at_vip.name, upnp);
            }
            (Self::GatewayAnswers, _) => {
                toggle(&mut view.external_addresses, at_vip.name, Some(address(202)));
            }
            (Self::Annotated, _) => {
                let annotations = &mut Arc::make_mut(&mut config.network).annotations;
                toggle(annotations, at_vip.name, vec![("requestedIP", vip.to_string())]);
            }
            (Self::Macvlan, _) => {
                let link = Arc::new(config::Macvlan {
                    name: "vip-1".into(),
                    mac: [2; 6],
                    rp_filter: None,
                });
                config.vips.update(&vip, |vip| vip.macvlan = vip.macvlan.take().xor(Some(link)));
            }
            (Self::Rules, _) => view.forwards = view.forwards.take().xor(Some(Default::default())),
            (Self::ServiceProxy, _) => view.has_service_proxy = !view.has_service_proxy,
            (Self::Bypassed, Some(_)) => {
                let balancer = view.ports.get_mut(&place).expect("a port");
                Arc::make_mut(balancer).forwarding = Forwarding::Bypass;
            }
            _ => {}
        }
    }
}

fn toggle<V>(map: &mut BTreeMap<Name, V>, name: Name, value: V) {
    if map.remove(&name).is_none() {
        map.insert(name, value);
    }
}

fn event() -> impl Strategy<Value = Event> {
    let some = |events: &[Event]| proptest::sample::select(events.to_vec());
    let of_one = some(&[
        Event::Comes,
        Event::Goes,
        Event::IsTold,
        Event::Shares,
        Event::HasOtherPods,
        Event::HasAnotherPort,
        Event::Owner(None),
        Event::Owner(Some(true)),
        Event::Owner(Some(false)),
        Event::Held,
        Event::Guarded,
        Event::Bypassed,
        Event::Forwarded,
        Event::GatewayAnswers,
        Event::Annotated,
        Event::Macvlan,
        Event::ServiceProxy,
    ]);
    let of_all = some(&[
        Event::Interface(VipInterface::Missing),
        Event::Interface(VipInterface::Named("eth0".into())),
        Event::LinkDown,
        Event::Leads,
        Event::Lease(true),
        Event::Lease(false),
        Event::Probe(Probe::Silent),
        Event::Probe(Probe::Pending),
        Event::OtherBalancer,
        Event::OnHosts,
        Event::OnlyIpv4,
        Event::Rules,
    ]);
    prop_oneof![8 => of_one, 4 => Just(Event::Pause), 1 => of_all]
}

proptest! {
    #[test]
    fn replanning_equals_a_full_plan_after_random_changes(
        events in proptest::collection::vec((event(), 0u8..8), 1..40),
    ) {
        let mut view = with_addresses(5);
        let mut known = view.clone();
        let mut desired = plan(&view);
        for (event, number) in events {
            event.happen(&mut view, [10, 2, 0, number].into());
            if !matches!(event, Event::Pause) {
                continue;
            }
            let now = replan(&view, Some(PreviousPlan { view: &known, desired: &desired }));
            prop_assert_eq!(&now, &plan(&view));
            (known, desired) = (view.clone(), now);
        }
    }
}

#[test]
fn replanning_one_of_ten_thousand_services_is_faster_than_a_full_plan() {
    let mut view = with_addresses(10_000);
    let mut known = view.clone();
    let mut desired = plan(&view);
    let mut times = Vec::new();
    for number in 0..=50 {
        let [old, new] = [[10, 2, 20, number], [10, 3, 0, number]].map(IpAddr::from);
        for (event, vip) in [
            (Event::HasAnotherPort, old),
            (Event::Comes, new),
            (Event::Owner(Some(true)), new),
            (Event::Held, new),
            (Event::Goes, old),
        ] {
            event.happen(&mut view, vip);
            let started = std::time::Instant::now();
            let now = replan(&view, Some(PreviousPlan { view: &known, desired: &desired }));
            times.push(started.elapsed());
            (known, desired) = (view.clone(), now);
        }
    }
    times.sort_unstable();
    let started = std::time::Instant::now();
    assert_eq!(desired, plan(&view));
    let usual = times[times.len() / 2];
    let all = started.elapsed();
    assert!(10 * usual < all, "{usual:?}, and all of them {all:?}");
}

#[test]
fn addresses_are_relisted_after_possible_foreign_changes() {
    let known = with_addresses(200);
    let desired = plan(&known);
    let is_foreign = |events: &[(Event, [u8; 4])]| {
        let mut view = known.clone();
        events.iter().for_each(|(event, vip)| event.happen(&mut view, (*vip).into()));
        has_foreign_addresses(&PreviousPlan { view: &known, desired: &desired }, &view)
    };
    let held = [10, 2, 0, 7];
    let other = [10, 3, 0, 0];
    assert!(!is_foreign(&[]));
    assert!(!is_foreign(&[(Event::Comes, other), (Event::Goes, held)]));
    assert!(!is_foreign(&[(Event::Held, held), (Event::Held, held)]), "it has only moved");
    assert!(is_foreign(&[(Event::Held, held)]), "another program has removed it");
    assert!(is_foreign(&[(Event::Held, other)]), "another program has added it");
    assert!(is_foreign(&[(Event::LinkDown, held)]));

    let mut left = known.clone();
    Event::Held.happen(&mut left, other.into());
    let mut view = left.clone();
    Event::Comes.happen(&mut view, other.into());
    assert!(has_foreign_addresses(&PreviousPlan { view: &left, desired: &desired }, &view));
}

//! Which ports are left to the service proxy.

use super::*;

/// Node n1 beside a service proxy, with Pods on these nodes. n3 has no agent.
fn beside_proxy(nodes: &[u8]) -> (View, TransportAddr) {
    let mut view = with_services(&[80]);
    Arc::make_mut(&mut view.config).load_balancers.clear();
    view.has_service_proxy = true;
    view.probes.insert(address(3), Probe::Silent);
    let port = place(&view, 80);
    serve(&mut view, port, nodes);
    (view, port)
}

fn balancer(view: &mut View, port: TransportAddr) -> &mut LoadBalancer {
    Arc::make_mut(view.ports.get_mut(&port).expect("a port"))
}

/// Whether new connections go to the proxy, and to nothing else.
fn is_delegated(view: &View, port: TransportAddr) -> bool {
    let desired = plan(view);
    let frontend = &desired.dataplane.frontends[&port];
    let backends = frontend.served_by();
    let usable = backends.iter().filter(|(_, it)| it.is_usable());
    let usable: Vec<_> = usable.map(|(at, it)| (at.ip(), at.port(), &it.way)).collect();
    assert_eq!(usable == [(port.0, port.1, &ForwardingPath::Here)], frontend.delegated.is_some());
    frontend.delegated.is_some()
}

#[test]
fn ports_are_delegated_when_the_proxy_reaches_more_pods() {
    let mac = Mac([3; 6]);
    let on_link = Hop::Neighbour { mac, interface: 2 };
    let routed = Hop::Routed { gateway: address(254), interface: 2, mac: Some(mac), mtu: None };
    let offline = Hop::Unresolved { interface: 2 };
    for (nodes, hop, cluster, local) in [
        (&[][..], &on_link, false, false),
        (&[1, 2], &on_link, false, false),
        (&[3], &on_link, true, true),
        (&[3], &routed, true, true),
        (&[2, 3], &on_link, true, false),
        (&[1, 3], &routed, true, false),
        (&[1, 3], &offline, false, false),
        (&[3], &offline, true, true),
        // n9 is not a known node.
        (&[1, 9], &on_link, true, false),
    ] {
        for (policy, expected) in [(NatSource::Vip, cluster), (NatSource::Nobody, local)] {
            let (mut view, port) = beside_proxy(nodes);
            view.hops.insert(address(3), hop.clone());
            balancer(&mut view, port).nat_source = policy;
            assert_eq!(is_delegated(&view, port), expected, "{nodes:?} {hop:?} {policy:?}");
            view.has_service_proxy = false;
            assert!(!is_delegated(&view, port), "{nodes:?} {hop:?} {policy:?}");
        }
    }
}

#[test]
fn calico_in_ebpf_mode_gets_the_ports_that_need_forwarding() {
    for (nodes, expected) in [(&[1][..], false), (&[2], true), (&[1, 2], true)] {
        let (mut view, port) = beside_proxy(nodes);
        view.links.insert("bpfin.cali".to_owned(), Link::default());
        assert_eq!(is_delegated(&view, port), expected, "{nodes:?}");
    }
}

#[test]
fn a_forward_rule_keeps_guarding_a_pod_in_another_hosts_network() {
    use crate::view::firewall::{Action, Firewall, Rule, Sources, Stage};

    let mut ban = Rule::default();
    ban.position.stage = Stage::Forward;
    ban.selector.action = Action::Deny;
    ban.selector.sources = Sources::Listed;

    let (mut view, port) = beside_proxy(&[2]);
    view.set_firewall(&Arc::new(Firewall { rules: vec![ban], ..Firewall::default() }));
    assert!(!is_delegated(&view, port));

    Arc::make_mut(&mut balancer(&mut view, port).backends)[0].address = address(2);
    assert!(is_delegated(&view, port));
}

#[test]
fn a_standby_behind_a_stateful_firewall_keeps_serving_an_owner_without_one() {
    use crate::view::StatefulSides;

    for at_peer in [true, false] {
        let (mut view, port) = beside_proxy(&[1, 2]);
        view.standings = crate::view::VipRoles::default();
        view.probes.insert(address(2), Probe::Answered(answer(&view)));
        view.set_stateful_paths(&[(address(2), StatefulSides { here: true, at_peer })].into());
        assert_eq!(is_delegated(&view, port), at_peer);
    }
}

#[test]
fn a_node_whose_agent_has_appeared_is_used_once_its_path_is_tested() {
    let (mut view, port) = beside_proxy(&[2]);
    let mut previous = view.clone();
    let peer = view.config.remote_peers[0].id.clone();
    let features = Arc::make_mut(&mut Arc::make_mut(&mut previous.config).features);
    features.agentless_nodes = BTreeSet::from([peer]).into();

    view.probes.clear();
    for (probe, waits) in
        [(None, true), (Some(Probe::Pending), true), (Some(Probe::Answered(answer(&view))), false)]
    {
        view.probes.extend(probe.map(|probe| (address(2), probe)));
        view.find_untested_peers(&previous);
        assert_eq!(is_delegated(&view, port), waits, "{probe:?}");
        previous = view.clone();
    }
}

#[test]
fn terminating_pods_and_vips_cause_no_delegation() {
    let (mut view, port) = beside_proxy(&[1, 3]);
    Arc::make_mut(&mut balancer(&mut view, port).backends)[1].weight = 0;
    assert!(!is_delegated(&view, port));
    let (mut view, port) = beside_proxy(&[3]);
    Arc::make_mut(&mut view.config).vips.insert([10, 1, 3, 1].into(), config::Vip::default());
    assert!(!is_delegated(&view, port));
}

#[test]
fn a_proxy_that_starts_late_gets_existing_ports() {
    let (view, _) = beside_proxy(&[3]);
    let before = View { has_service_proxy: false, ..view.clone() };
    assert_eq!(
        replan(&view, Some(PreviousPlan { view: &before, desired: &plan(&before) })),
        plan(&view)
    );
}

#[test]
fn a_bypassed_port_is_delegated_on_every_node() {
    for (guarded, owned) in [(false, true), (true, true), (false, false)] {
        let (mut view, port) = beside_proxy(&[1, 2]);
        view.has_service_proxy = false;
        balancer(&mut view, port).forwarding = Forwarding::Bypass;
        let vips = &mut Arc::make_mut(&mut view.config).vips;
        vips.update(&port.0, |vip| vip.guarded = guarded);
        if !owned {
            view.standings.remove(&port.0);
        }
        let known = view.clone();
        let mut desired = plan(&view);
        assert!(is_delegated(&view, port));

        serve(&mut view, port, &[2, 3]);
        assert!(follow(&known, &mut desired, &[(port, Arc::clone(&view.ports[&port]))]));
        assert_eq!(desired, plan(&view));
    }
}

#[test]
fn nftables_balances_a_port_only_while_the_proxy_would_use_a_dead_node() {
    let (mut view, port) = beside_proxy(&[1, 2, 3]);
    view.forwards = Some(crate::view::IpForwarding::default());
    let usable = |view: &View| {
        let frontends = plan(view).dataplane.frontends;
        frontends.get(&port).map(|it| it.backends.values().filter(|it| it.is_usable()).count())
    };
    assert_eq!(usable(&view), None);
    view.hops.insert(address(3), Hop::Unresolved { interface: 2 });
    assert_eq!(usable(&view), Some(2));

    let exceptions: [fn(&mut LoadBalancer); 3] = [
        |it| it.nat_source = NatSource::Nobody,
        |it| it.affinity = config::Affinity::ClientIp,
        |it| it.forwarding = Forwarding::Bypass,
    ];
    for change in exceptions {
        let mut view = view.clone();
        change(balancer(&mut view, port));
        assert_eq!(usable(&view), None);
    }
    for (nodes, expected) in [(&[1, 2][..], None), (&[3], None), (&[2, 3], Some(1))] {
        let before = view.clone();
        let mut desired = plan(&view);
        serve(&mut view, port, nodes);
        assert_eq!(usable(&view), expected, "{nodes:?}");
        let has_followed = follow(&before, &mut desired, &[(port, Arc::clone(&view.ports[&port]))]);
        assert_eq!(has_followed, desired.dataplane == plan(&view).dataplane, "{nodes:?}");
    }
}

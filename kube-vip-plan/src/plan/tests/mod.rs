mod paths;
mod services;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use kube_vip_base::Symbol;
use kube_vip_common::hash::HASH_VERSION;
use kube_vip_types::quorum::CheckResult;
use kube_vip_types::services::{Name, Wanted as _};
use proptest::prelude::*;

use super::*;
use crate::config::{
    self, AllDown, Config, Election, Forwarding, LoadBalancer, PortRange, TransportAddr,
    VipInterface,
};
use crate::view::{
    Health, Hop, Link, Mac, Probe, ProbeReply, Served, Target, Targets, View, VipRole,
};

fn address(host: u8) -> IpAddr {
    Ipv4Addr::new(10, 0, 0, host).into()
}

/// The file of host `own` out of `hosts`, with the others listed in some order.
fn file(own: u8, hosts: &[u8], backends: &[(u8, u16)], leader: bool) -> String {
    let peer = |host: &u8| format!("{{id: n{host}, address: 10.0.0.{host}, port: 10000}}");
    let others: Vec<_> = hosts.iter().filter(|host| **host != own).map(peer).collect();
    let backend = |(host, port): &(u8, u16)| format!("{{address: 10.0.0.{host}, port: {port}}}");
    let backends: Vec<_> = backends.iter().map(backend).collect();
    format!(
        "localPeer: {}\nremotePeers: [{}]\nvip: 10.0.0.100\ninterface: eth0\n\
         startAsLeader: {leader}\nloadBalancers:\n\
         - {{name: web, type: tcp, port: 80, bindToVip: true, backends: [{}]}}\n",
        peer(&own),
        others.join(", "),
        backends.join(", ")
    )
}

fn view(own: u8, hosts: &[u8], backends: &[(u8, u16)], leader: bool) -> View {
    let text = file(own, hosts, backends, leader);
    let config =
        Config::parse(&text, "test", "test").unwrap_or_else(|error| panic!("{error}: {text}"));
    let mac = |host| Mac([2, 0, 0, 0, 0, host]);
    let net = ipnet::IpNet::new(address(own), 24).expect("a prefix");
    let mut addresses = vec![net];
    let role = if leader {
        addresses.push(ipnet::IpNet::from(address(100)));
        VipRole::Owner { epoch: 1 }
    } else {
        VipRole::Follower { owner: None }
    };
    let link = Link {
        index: 2,
        mac: mac(own),
        mtu: 1500,
        up: true,
        carrier: true,
        addresses,
        ..Link::default()
    };
    let others = hosts.iter().filter(|host| **host != own);
    let hops =
        others.map(|host| (address(*host), Hop::Neighbour { mac: mac(*host), interface: 2 }));
    View {
        held_leases: BTreeSet::new(),
        external_addresses: BTreeMap::new(),
        dhcp_interfaces: BTreeSet::new(),
        egress_pods: Arc::default(),
        egress_ports: Arc::default(),
        config: Arc::new(config),
        ports: Default::default(),
        links: BTreeMap::from([("eth0".into(), link)]),
        hops: hops.collect(),
        probes: BTreeMap::new(),
        health: BTreeMap::new(),
        unready: None,
        secret: None,
        standings: [(address(100), role)].into(),
        forwards: None,
        converged: true,
        cut_off: false,
        has_service_proxy: false,
        drained: false,
        leads: None,
        fenced: true,
    }
}

/// The inputs of each Maglev table, without host-specific paths.
fn recipe(desired: &Desired) -> Vec<impl PartialEq + std::fmt::Debug + use<>> {
    let frontends = desired.dataplane.frontends.iter();
    frontends
        .map(|(key, frontend)| {
            let usable = |backend: &&Backend| !matches!(backend.way, ForwardingPath::None(_));
            let backends: Vec<_> = frontend
                .backends
                .iter()
                .filter(|(_, backend)| usable(backend))
                .map(|(identity, backend)| (*identity, backend.weight, backend.node))
                .collect();
            (*key, frontend.size, frontend.affinity, frontend.seed, backends)
        })
        .collect()
}

proptest! {
    #[test]
    fn all_hosts_compute_the_same_tables(
        hosts in proptest::collection::btree_set(1u8..90, 2..6),
        ports in proptest::collection::btree_set(1u16.., 1..4),
        turn in 0usize..6,
    ) {
        let mut hosts: Vec<_> = hosts.into_iter().collect();
        let backends: Vec<_> =
            hosts.iter().flat_map(|host| ports.iter().map(|port| (*host, *port))).collect();
        let first = plan(&view(hosts[0], &hosts, &backends, true));
        for own in hosts.clone() {
            let turn = turn % hosts.len();
            hosts.rotate_left(turn);
            let other = plan(&view(own, &hosts, &backends, false));
            prop_assert_eq!(recipe(&first), recipe(&other));
        }
    }

    #[test]
    fn plan_is_a_function_of_the_view(host in 1u8..90, leader: bool) {
        let view = view(host, &[host, 91, 92], &[(host, 80), (91, 80), (93, 80)], leader);
        prop_assert_eq!(plan(&view), plan(&view));
    }

    #[test]
    fn only_the_owner_holds_grants_and_announces(host in 1u8..90, leader: bool) {
        let desired = plan(&view(host, &[host, 91], &[(91, 80)], leader));
        prop_assert_eq!(desired.addresses.is_empty(), !leader);
        prop_assert_eq!(desired.announcements.link.is_empty(), !leader);
        for vip in desired.dataplane.vips.values() {
            prop_assert_eq!((vip.held, vip.grant.is_some()), (leader, leader));
        }
    }
}

fn path_of(view: &View, backend: &str) -> ForwardingPath {
    let desired = plan(view);
    let frontend = desired.dataplane.frontends.values().next().expect("a frontend");
    frontend.backends[&backend.parse().expect("an address")].way.clone()
}

#[test]
fn a_silent_peer_is_excluded_with_a_reason() {
    let mut view = view(1, &[1, 2], &[(1, 80), (2, 80)], true);
    assert_eq!(path_of(&view, "10.0.0.1:80"), ForwardingPath::Here);
    assert_eq!(path_of(&view, "10.0.0.2:80"), ForwardingPath::Peer);
    view.hops.insert(address(2), Hop::Unresolved { interface: 2 });
    assert_eq!(
        path_of(&view, "10.0.0.2:80"),
        ForwardingPath::None("no ARP/NDP reply from 10.0.0.2".into())
    );
    view.hops.insert(
        address(2),
        Hop::Routed { gateway: address(254), interface: 2, mac: None, mtu: None },
    );
    assert!(
        matches!(path_of(&view, "10.0.0.2:80"), ForwardingPath::None(reason) if reason.contains("10.0.0.254"))
    );
}

#[test]
fn a_peer_behind_a_router_is_reached_through_a_tunnel() {
    let router = Mac([2, 0, 0, 0, 0, 254]);
    let mut view = view(1, &[1, 2], &[(1, 80), (2, 80)], true);
    for (learnt, mtu) in [(None, 1500), (Some(1400), 1400), (Some(9000), 1500), (Some(68), 1280)] {
        let gateway = address(254);
        let mac = Some(router);
        let routed = Hop::Routed { gateway, interface: 2, mac, mtu: learnt };
        view.hops.insert(address(2), routed);
        assert_eq!(path_of(&view, "10.0.0.2:80"), ForwardingPath::Peer);
        let node = plan(&view).dataplane.nodes["n2"].clone();
        let hop = NextHop { mac: router, interface: 2, through: HopKind::Tunnel, mtu, full: mtu };
        // The peer has no IPv6 tunnel endpoint.
        assert_eq!((node.hop4, node.hop6), (Some(hop), None));
    }
}

fn answer(view: &View) -> ProbeReply {
    ProbeReply {
        at: tokio::time::Instant::now(),
        version: [0, 1, 0],
        hash: HASH_VERSION,
        digest: plan(view).dataplane.digest,
        age: 0,
        stale: false,
        narrow: false,
        paths: Default::default(),
        served: None,
    }
}

#[test]
fn tables_are_stable_when_a_host_joins_with_the_secret() {
    let three = view(1, &[1, 2, 3], &[(1, 80), (2, 80)], true);
    let four = view(1, &[1, 2, 3, 4], &[(1, 80), (2, 80)], true);
    assert!(recipe(&plan(&three)) != recipe(&plan(&four)), "seeds come from the list of hosts");
    let with = |view: &View| plan(&View { secret: Some(7), ..view.clone() });
    assert!(recipe(&with(&three)) == recipe(&with(&four)));
    assert_eq!(with(&three).dataplane.digest, 7);
}

#[test]
fn a_host_is_a_peer_while_its_data_plane_answers() {
    let mut view = view(1, &[1, 2], &[(1, 80), (2, 80)], true);
    let good = answer(&view);
    let answered = Probe::Answered;
    for (probe, expected) in [
        (Probe::Pending, None),
        (answered(good), None),
        (answered(ProbeReply { age: 30, version: [9, 9, 9], ..good }), None),
        (Probe::Silent, Some("no probe reply from n2 at 10.0.0.2, UDP port 10000")),
        (Probe::Left, Some("stopped")),
        (answered(ProbeReply { hash: HASH_VERSION + 1, ..good }), Some("uses hash version")),
        (
            answered(ProbeReply { digest: good.digest ^ 1, ..good }),
            Some("different peer list or secret"),
        ),
        (answered(ProbeReply { age: 31, ..good }), Some("is not running")),
    ] {
        view.probes = [(address(2), probe)].into();
        let [(_, _, reason)] = &peer_obstacles(&view.config, good.digest, &view.probes)[..] else {
            panic!("one address of one host");
        };
        match (path_of(&view, "10.0.0.2:80"), expected, reason) {
            (ForwardingPath::Peer, None, None) => {}
            // An unusable peer is reached by NAT.
            (ForwardingPath::Nat(_), Some(words), Some(reason)) => {
                assert!(reason.contains(words), "{reason}");
            }
            (way, ..) => panic!("{probe:?}: {way:?}"),
        }
        // `directroute` has no NAT fallback.
        let mut direct = view.clone();
        Arc::make_mut(&mut direct.config).load_balancers[0].forwarding = Forwarding::DirectRoute;
        match (path_of(&direct, "10.0.0.2:80"), expected) {
            (ForwardingPath::Peer, None) => {}
            (ForwardingPath::None(reason), Some(words)) => {
                assert!(reason.contains(words), "{reason}");
            }
            (way, _) => panic!("{probe:?}: {way:?}"),
        }
        // The node entry stays, so that packets it forwards are still recognised.
        assert!(plan(&view).dataplane.nodes["n2"].hop4.is_some());
    }
}

#[test]
fn a_peer_that_lacks_the_vip_is_reached_by_nat() {
    let mut view = view(1, &[1, 2], &[(1, 80), (2, 80)], true);
    let good = answer(&view);
    let served = |vips: &[u8]| Served::new(vips.iter().map(|host| address(*host)));
    // Older versions do not report their VIPs.
    for (served, is_peer) in
        [(None, true), (served(&[100]), true), (served(&[99, 100]), true), (served(&[99]), false)]
    {
        view.probes = [(address(2), Probe::Answered(ProbeReply { served, ..good }))].into();
        match (path_of(&view, "10.0.0.2:80"), is_peer) {
            (ForwardingPath::Peer, true) | (ForwardingPath::Nat(_), false) => {}
            (way, _) => panic!("{served:?}: {way:?}"),
        }
    }
}

#[test]
fn different_host_lists_have_different_digests() {
    let digest = |own, hosts| plan(&view(own, hosts, &[], false)).dataplane.digest;
    assert_eq!(digest(1, &[1, 2, 3]), digest(2, &[3, 2, 1]));
    assert_ne!(digest(1, &[1, 2, 3]), digest(1, &[1, 2]));
}

#[test]
fn every_peer_is_probed_and_tunnels_at_full_size() {
    let mut view = view(1, &[1, 2, 3], &[], true);
    let gateway = address(254);
    let mac = Some(Mac([2, 0, 0, 0, 0, 254]));
    view.hops.insert(address(3), Hop::Routed { gateway, interface: 2, mac, mtu: Some(1400) });
    let paths = targets(&view, &plan(&view).dataplane).paths;
    assert!(paths[&address(2)].on_link && !paths[&address(3)].on_link);
    let ask = |size| Target { port: 10000, size };
    let expected = Targets {
        from: vec![address(1)],
        port: 10000,
        peers: [(address(2), ask(None)), (address(3), ask(Some(1400)))].into(),
        paths,
        served: Served::new([address(100)].into_iter()),
    };
    assert_eq!(targets(&view, &plan(&view).dataplane), expected);
    // An MTU black hole lowers the MTU, but probes stay full-sized.
    let narrow = ProbeReply { narrow: true, ..answer(&view) };
    view.probes = [(address(3), Probe::Answered(narrow))].into();
    let desired = plan(&view).dataplane;
    assert_eq!(targets(&view, &desired), expected);
    assert_eq!(desired.nodes["n3"].hop4.as_ref().map(|hop| hop.mtu), Some(1280));
}

#[test]
fn without_an_ipv6_vip_data_planes_answer_each_other_over_ipv4() {
    let mut view = view(1, &[1, 2], &[], true);
    let config = Arc::make_mut(&mut view.config);
    config.local_peer.addresses.push("fd00::1".parse().unwrap());
    config.remote_peers[0].addresses.push("fd00::2".parse().unwrap());
    let asked = |view: &View| -> Vec<IpAddr> {
        targets(view, &plan(view).dataplane).peers.into_keys().collect()
    };
    assert_eq!(asked(&view).len(), 2);
    Arc::make_mut(&mut view.config).limits.ipv6 = false;
    assert_eq!(asked(&view), [address(2)]);
}

#[test]
fn a_single_node_has_no_probe_targets() {
    let view = view(1, &[1], &[], true);
    assert_eq!(targets(&view, &plan(&view).dataplane).peers.len(), 0);
    assert_eq!(plan(&view).dataplane.probe_port, 0);
}

#[test]
fn a_backend_on_no_peer_is_reached_by_translation() {
    let plain = Mac([2, 0, 0, 0, 0, 7]);
    let router = Mac([2, 0, 0, 0, 0, 254]);
    let routed = |mac| Hop::Routed { gateway: address(254), interface: 2, mac, mtu: None };
    let mut view = view(1, &[1, 2], &[(7, 80), (8, 80), (9, 80)], true);
    assert_eq!(
        path_of(&view, "10.0.0.7:80"),
        ForwardingPath::None("no ARP/NDP reply from 10.0.0.7".into())
    );
    view.hops.insert(address(7), Hop::Neighbour { mac: plain, interface: 2 });
    view.hops.insert(address(8), routed(Some(router)));
    view.hops.insert(address(9), routed(Some(router)));
    let desired = plan(&view).dataplane;
    let through = |backend| match path_of(&view, backend) {
        ForwardingPath::Nat(hop) => desired.hops[&hop].clone(),
        other => panic!("{backend}: {other:?}"),
    };
    let hop = |mac| NextHop { mac, interface: 2, through: HopKind::Nat, mtu: 1500, full: 1500 };
    assert_eq!(through("10.0.0.7:80"), hop(plain));
    assert_eq!(through("10.0.0.8:80"), hop(router));
    assert_eq!(path_of(&view, "10.0.0.8:80"), path_of(&view, "10.0.0.9:80"));
    assert_eq!(desired.hops.len(), 2);
    for (hop, word) in [
        (routed(None), "router 10.0.0.254"),
        (Hop::Unreachable, "no route"),
        (Hop::Here, "localPeer"),
        (Hop::Unresolved { interface: 2 }, "no ARP/NDP reply"),
    ] {
        view.hops.insert(address(7), hop);
        assert!(
            matches!(path_of(&view, "10.0.0.7:80"), ForwardingPath::None(reason) if reason.contains(word))
        );
    }
}

#[test]
fn forwarding_settings_select_the_paths() {
    const WAYS: [&str; 4] = ["10.0.0.1:80", "10.0.0.2:80", "10.0.0.3:80", "10.0.0.7:80"];
    let at = |n| Mac([2, 0, 0, 0, 0, n]);
    let mut view = view(1, &[1, 2, 3], &[(1, 80), (2, 80), (3, 80), (7, 80)], true);
    // One peer is behind a router, one host has no agent.
    let gateway = address(254);
    let mac = Some(at(254));
    view.hops.insert(address(3), Hop::Routed { gateway, interface: 2, mac, mtu: None });
    view.hops.insert(address(7), Hop::Neighbour { mac: at(7), interface: 2 });
    for (word, expected) in [
        (Forwarding::Auto, ["here", "peer", "peer", "nat"]),
        (Forwarding::Local, ["here", "-", "-", "-"]),
        (Forwarding::DirectRoute, ["here", "peer", "-", "-"]),
        (Forwarding::Tunnel, ["here", "tunnel", "peer", "-"]),
        (Forwarding::Masquerade, ["here", "nat", "nat", "nat"]),
    ] {
        Arc::make_mut(&mut view.config).load_balancers[0].forwarding = word;
        let found = WAYS.map(|backend| match path_of(&view, backend) {
            ForwardingPath::Here => "here",
            ForwardingPath::Peer => "peer",
            ForwardingPath::Tunnel => "tunnel",
            ForwardingPath::Link(_) => "link",
            ForwardingPath::Nat(_) | ForwardingPath::Kernel(_) => "nat",
            ForwardingPath::None(reason) => {
                assert!(reason.contains(word.word()), "{reason}");
                "-"
            }
        });
        assert_eq!(found, expected, "{word:?}");
    }
    Arc::make_mut(&mut view.config).load_balancers[0].forwarding = Forwarding::Bypass;
    assert!(plan(&view).dataplane.frontends.is_empty());
}

#[test]
fn a_frontend_gets_the_source_ranges_of_its_ip_version() {
    let mut view = view(1, &[1, 2], &[(1, 80)], true);
    let sources = |view: &View| {
        let frontends = plan(view).dataplane.frontends;
        let sources = frontends.values().map(|it| it.sources.as_ref().map(BTreeSet::len));
        sources.collect::<BTreeSet<_>>()
    };
    assert_eq!(sources(&view), [None].into());
    let ranges = ["10.0.0.0/8", "192.0.2.0/24", "fd00::/8"].map(|it| it.parse().unwrap());
    let balancers = |view: &mut View, ranges: &[ipnet::IpNet]| {
        Arc::make_mut(&mut view.config).load_balancers[0].source_ranges = Some(ranges.to_vec());
    };
    balancers(&mut view, &ranges);
    assert_eq!(sources(&view), [Some(2)].into());
    // An empty set denies all clients.
    balancers(&mut view, &ranges[2..]);
    assert_eq!(sources(&view), [Some(0)].into());
}

#[test]
fn nat_on_a_host_address_needs_reserved_ports() {
    let mut view = view(1, &[1, 2], &[(7, 80)], true);
    view.hops.insert(address(7), Hop::Neighbour { mac: Mac([2, 0, 0, 0, 0, 7]), interface: 2 });
    Arc::make_mut(&mut view.config).load_balancers[0].bind_to_vip = false;
    let without = path_of(&view, "10.0.0.7:80");
    assert!(matches!(without, ForwardingPath::None(reason) if reason.contains("natPorts")));
    Arc::make_mut(&mut view.config).nat_ports = Some(PortRange { first: 28000, last: 28999 });
    assert!(matches!(path_of(&view, "10.0.0.7:80"), ForwardingPath::Nat(_)));
    let desired = plan(&view).dataplane;
    assert!(desired.frontends.values().all(|frontend| frontend.from_node));
    assert_eq!(desired.nat_ports.len(), 1000);
}

#[test]
fn a_vip_is_held_only_while_it_is_on_the_interface() {
    let mut view = view(1, &[1, 2], &[(1, 80)], true);
    assert!(plan(&view).dataplane.vips[&address(100)].held);
    view.links.get_mut("eth0").expect("the uplink").addresses.pop();
    assert!(!plan(&view).dataplane.vips[&address(100)].held);
}

#[test]
fn a_link_without_carrier_is_not_announced_on() {
    let mut view = view(1, &[1, 2], &[(1, 80)], true);
    view.links.get_mut("eth0").expect("the uplink").carrier = false;
    let desired = plan(&view);
    assert!(desired.announcements.link.is_empty());
    assert!(!desired.addresses.is_empty(), "the address stays: the lease says who owns it");
}

/// Marks the backends on these hosts down, and the others up.
fn down(view: &mut View, hosts: &[u8]) {
    for check in checks(&view.config) {
        let up = !hosts.iter().any(|host| check.backend.ip() == address(*host));
        let health = Health { up, sure: true, ..Health::unknown(tokio::time::Instant::now()) };
        view.health.insert(check, health);
    }
}

fn excluded(view: &View) -> (Vec<u8>, bool) {
    let desired = plan(view);
    let frontend = desired.dataplane.frontends.values().next().expect("a frontend");
    let excluded = frontend.backends.iter().filter(|(_, backend)| backend.share() == 0);
    let host = |ip| (1u8..=9).find(|host| address(*host) == ip).expect("a small one");
    (excluded.map(|(backend, _)| host(backend.ip())).collect(), frontend.all_down)
}

#[test]
fn unhealthy_backends_are_excluded_unless_all_are() {
    let mut view = view(1, &[1, 2, 3], &[(1, 80), (2, 80), (3, 80)], true);
    assert_eq!(excluded(&view), (vec![], false), "before the first look all are up");
    down(&mut view, &[2]);
    assert_eq!(excluded(&view), (vec![2], false));
    down(&mut view, &[1, 2, 3]);
    assert_eq!(excluded(&view), (vec![], true));
    // A healthy but unreachable backend does not prevent failing open.
    down(&mut view, &[1, 2]);
    view.hops.insert(address(3), Hop::Unresolved { interface: 2 });
    assert_eq!(excluded(&view), (vec![], true));
    let mut config = Config::clone(&view.config);
    config.load_balancers[0].all_down = AllDown::Refuse;
    view.config = config.into();
    assert_eq!(excluded(&view), (vec![1, 2], false));
}

/// Marks the backends on these hosts down in the cluster-wide verdict.
fn agree(view: &mut View, hosts: &[u8]) {
    view.unready = Some(hosts.iter().map(|host| format!("tcp://10.0.0.{host}:80")).collect());
}

#[test]
fn shared_health_overrides_local_results() {
    let mut view = view(1, &[1, 2, 3], &[(1, 80), (2, 80), (3, 80)], true);
    down(&mut view, &[2]);
    agree(&mut view, &[]);
    assert_eq!(excluded(&view), (vec![], false));
    agree(&mut view, &[3]);
    assert_eq!(excluded(&view), (vec![3], false));
    agree(&mut view, &[1, 2, 3]);
    assert_eq!(excluded(&view), (vec![], true), "all of them are kept, as ever");
    view.unready = None;
    assert_eq!(excluded(&view), (vec![2], false), "without the others it sees for itself");
    let config = Arc::make_mut(&mut view.config);
    config.load_balancers[0].health_check = None;
    agree(&mut view, &[3]);
    assert_eq!(excluded(&view), (vec![], false), "what is not to be looked at is not left out");
}

#[test]
fn an_owner_excludes_unreachable_backends_that_only_it_uses() {
    let backends = [(1, 80), (7, 80)];
    for owner in [true, false] {
        let mut view = view(1, &[1, 2], &backends, owner);
        view.hops.insert(address(7), Hop::Neighbour { mac: Mac([2, 0, 0, 0, 0, 7]), interface: 2 });
        down(&mut view, &[7]);
        agree(&mut view, &[]);
        let expected = if owner { vec![7] } else { vec![] };
        assert_eq!(excluded(&view), (expected, false));
    }
}

#[test]
fn a_port_is_left_to_the_host_only_if_all_backends_are_unreachable() {
    let mut view = view(1, &[1, 2], &[(1, 80), (2, 80)], true);
    Arc::make_mut(&mut view.config).load_balancers[0].all_down = AllDown::Local;
    down(&mut view, &[1, 2]);
    let mut unreachable = checks(&view.config);
    view.set_unreachable(&unreachable);
    assert!(plan(&view).dataplane.frontends.is_empty());

    unreachable.pop_first();
    view.set_unreachable(&unreachable);
    assert!(!plan(&view).dataplane.frontends.is_empty());
}

#[test]
fn hosts_share_decided_results_under_the_same_keys() {
    let mut view = view(1, &[1, 2], &[(1, 80), (2, 80)], true);
    let reported =
        |view: &View| check_results(&view.config, &view.health).into_iter().collect::<Vec<_>>();
    let all = |one, two| vec![("tcp://10.0.0.1:80".into(), one), ("tcp://10.0.0.2:80".into(), two)];
    assert_eq!(reported(&view), all(CheckResult::Unsure, CheckResult::Unsure));
    down(&mut view, &[2]);
    assert_eq!(reported(&view), all(CheckResult::Up, CheckResult::Down));
    // A second check with another threshold reports up; the merged result stays down.
    let config = Arc::make_mut(&mut view.config);
    let mut second = config.load_balancers[0].clone();
    second.port = 81;
    second.health_check.as_mut().expect("TCP is checked").fall = 9;
    config.load_balancers.push(second);
    let unknown = Health::unknown(tokio::time::Instant::now());
    for check in checks(&view.config) {
        view.health.entry(check).or_insert(Health { sure: true, ..unknown.clone() });
    }
    assert_eq!(reported(&view), all(CheckResult::Up, CheckResult::Down));
}

#[test]
fn identical_health_checks_run_once() {
    let mut config = Config::clone(&view(1, &[1, 2], &[(1, 80), (2, 80)], true).config);
    let mut second = config.load_balancers[0].clone();
    second.port = 81;
    config.load_balancers.push(second.clone());
    assert_eq!(checks(&config).len(), 2);
    second.health_check.as_mut().expect("TCP is checked").port = Some(8000);
    config.load_balancers.push(second);
    assert_eq!(checks(&config).len(), 4);
    config.load_balancers.iter_mut().for_each(|balancer| balancer.health_check = None);
    assert!(checks(&config).is_empty());
}

fn link(index: u32, kind: &str) -> Link {
    Link {
        index,
        mac: Mac([2, 0, 0, 0, 1, index as u8]),
        mtu: 1500,
        up: true,
        carrier: true,
        kind: kind.to_owned(),
        ..Link::default()
    }
}

/// A view with extra links, and with `more` appended to its file.
fn host_with(links: &[(&str, u32, &str)], more: &str) -> View {
    let mut view = view(1, &[1, 2], &[(1, 80), (2, 80)], true);
    let text = file(1, &[1, 2], &[(1, 80), (2, 80)], true) + more;
    view.config = Arc::new(Config::parse(&text, "test", "test").expect("valid"));
    view.links.extend(links.iter().map(|(name, index, kind)| ((*name).into(), link(*index, kind))));
    view
}

#[test]
fn vips_are_held_and_announced_on_the_first_uplink_alone() {
    let desired = plan(&host_with(&[("eth1", 3, "")], "uplinks: [eth1]"));
    assert_eq!(desired.addresses.iter().map(|held| &*held.interface).collect::<Vec<_>>(), ["eth0"]);
    let announced = desired.announcements.link.iter().map(|one| (one.interface, one.mac));
    assert_eq!(announced.collect::<Vec<_>>(), [(2, Mac([2, 0, 0, 0, 0, 1]))]);
}

#[test]
fn a_peer_is_reached_through_any_uplink_but_nothing_else() {
    let links = [("eth1", 3, ""), ("eth2", 4, "")];
    let at = |interface| {
        let mut view = host_with(&links, "uplinks: [eth1]");
        let mac = Mac([2, 0, 0, 0, 0, 2]);
        view.hops.insert(address(2), Hop::Neighbour { mac, interface });
        view
    };
    let desired = plan(&at(3));
    for v4 in [true, false] {
        let hop = desired.dataplane.nodes["n2"].hop(v4).expect("a way");
        assert_eq!((hop.mac, hop.interface), (Mac([2, 0, 0, 0, 0, 2]), 3));
    }
    assert_eq!(path_of(&at(3), "10.0.0.2:80"), ForwardingPath::Peer);
    let ForwardingPath::None(reason) = path_of(&at(4), "10.0.0.2:80") else {
        panic!("through eth2")
    };
    assert!(reason.contains("eth2") && reason.contains("`uplinks`"), "{reason}");
    // The MAC addresses of all local uplinks map to this host.
    let senders = &desired.dataplane.senders;
    assert_eq!(senders[&Mac([2, 0, 0, 0, 1, 3])], "n1");
    assert_eq!(senders[&Mac([2, 0, 0, 0, 0, 2])], "n2");
}

#[test]
fn reply_devices_are_the_possible_routes_to_clients() {
    let links = [
        ("eth1", 3, ""),
        ("flannel.1", 4, "vxlan"),
        ("cni0", 6, "bridge"),
        ("veth1", 7, "veth"),
        ("cali1", 8, "veth"),
        ("vmbr1", 9, "bridge"),
        ("eth2", 10, ""),
        ("eth0.5", 11, "vlan"),
        ("kube-ipvs0", 12, "dummy"),
    ];
    let devices = |more: &str| {
        let mut view = host_with(&links, more);
        let uplink = view.links["eth0"].index;
        for (name, link) in view.links.iter_mut().filter(|(name, _)| *name != "eth0") {
            link.addresses.clear();
            match name.as_str() {
                "veth1" => link.controller = Some(6),
                "eth2" => link.controller = Some(9),
                "eth0.5" => link.parent = Some(uplink),
                _ => {}
            }
        }
        // A plain host also serves its containers.
        view.set_expects_services(true);
        plan(&view).dataplane.reply_devices.into_keys().collect::<Vec<_>>()
    };
    assert_eq!(devices(""), ["eth1", "flannel.1", "vmbr1"]);
    assert_eq!(devices("replyDevices: []"), [""; 0]);
    assert_eq!(devices("replyDevices: [cni*, eth0]"), ["cni0"]);
    assert_eq!(devices("replyDevices: auto,cni0"), ["cni0", "eth1", "flannel.1", "vmbr1"]);
    assert_eq!(devices("uplinks: [flannel.1, eth1]"), ["vmbr1"]);
}

#[test]
fn only_a_plain_host_has_side_devices() {
    let links =
        [("eth1", 3, ""), ("docker0", 4, "bridge"), ("veth1", 5, "veth"), ("veth2", 6, "veth")];
    let side_devices = |more: &str, is_node: bool| {
        let mut view = host_with(&links, more);
        view.links.get_mut("veth1").expect("a link").controller = Some(4);
        view.set_expects_services(is_node);

        let mut devices = plan(&view).dataplane.reply_devices;
        devices.retain(|_, device| is_side_device(device));
        Vec::from_iter(devices.into_keys())
    };

    assert_eq!(side_devices("", false), ["docker0", "eth1", "veth2"]);
    assert_eq!(side_devices("replyDevices: [eth1]", false), [""; 0]);
    assert_eq!(side_devices("", true), [""; 0]);
}

#[test]
fn only_vrrp_hosts_without_a_list_get_the_common_seed() {
    let seed_of = |own: u8, hosts: &[u8], more: &str| {
        let mut view = view(own, hosts, &[], false);
        let text = file(own, hosts, &[], false) + more;
        view.config = Arc::new(Config::parse(&text, "test", "test").expect("valid"));
        plan(&view).dataplane.digest
    };
    let vrrp = "vrrp: {id: 51}";

    assert_eq!(seed_of(1, &[1], vrrp), seed_of(2, &[2], vrrp));
    assert_eq!(seed_of(1, &[1], ""), seed(b"n1\x0010.0.0.1\0"));
    assert_eq!(seed_of(1, &[1, 2], vrrp), seed(b"n1\x0010.0.0.1\0n2\x0010.0.0.2\0"));
}

#[test]
fn an_address_stays_with_its_last_owner_until_another_one_is_known() {
    let vip = address(100);
    let after = |owner: Option<&str>, keeps_address| {
        let mut view = view(1, &[1, 2], &[], true);
        let role = VipRole::Follower { owner: owner.map(Symbol::from) };
        view.standings = [(vip, role)].into();
        Arc::make_mut(&mut view.config).election = Election::Lease { keeps_address };
        let desired = plan(&view);
        assert!(
            desired.announcements.link.is_empty() && desired.dataplane.vips[&vip].grant.is_none()
        );
        let held = desired.addresses.iter().any(|held| held.address == vip);
        assert_eq!(held, desired.dataplane.vips[&vip].held);
        held
    };
    assert!(after(None, true));
    assert!(!after(Some("n2"), true), "its own packets to the owner would end here");
    assert!(!after(None, false));
}

fn service(last_owner: Option<&str>, vips: &[IpAddr]) -> config::Service {
    config::Service {
        name: Name { namespace: "shop".into(), name: "web".into() },
        uid: "".into(),
        policy: Symbol::default(),
        vips: vips.to_vec(),
        ports: Vec::new(),
        last_owner: last_owner.map(str::to_owned),
        true_status: None,
        troubles: vec![config::ServiceCondition::new("PortTaken", String::new())],
    }
}

/// The view of `host` while only the hosts in `there` run; `leader` holds the main Lease.
fn beside(host: u8, there: &[u8], leader: Option<u8>) -> View {
    let mut view = view(host, &[1, 2, 3], &[], false);
    let probe = |host| if there.contains(&host) { Probe::Pending } else { Probe::Silent };
    view.probes = (1..=3).map(|host| (address(host), probe(host))).collect();
    view.leads = leader.map(|leader| leader == host);
    view
}

#[test]
fn one_host_reports_on_an_unowned_service() {
    for (last_owner, there, leader, expected) in [
        (Some("n3"), &[1, 2, 3][..], Some(2), 3),
        (Some("n3"), &[1, 2], Some(2), 2),
        (Some("a Go agent's"), &[1, 2, 3], Some(2), 2),
        (None, &[1, 2, 3], Some(3), 3),
        (None, &[1, 2, 3], None, 1),
        (None, &[2, 3], None, 2),
    ] {
        let tells = |host: &&u8| {
            let mut view = beside(**host, there, leader);
            let config = Arc::make_mut(&mut view.config);
            config.add_service(service(last_owner, &[]));
            !plan(&view).news.is_empty()
        };
        let tell: Vec<_> = there.iter().filter(tells).collect();
        assert_eq!(tell, [&expected], "{last_owner:?} {there:?} {leader:?}");
    }
}

#[test]
fn only_the_reporter_clears_a_status_and_never_on_failover() {
    let vip = address(100);
    let ingress = |service: config::Service, leader| {
        let mut view = view(1, &[1, 2, 3], &[], leader);
        Arc::make_mut(&mut view.config).add_service(service);
        let wanted = plan(&view).statuses.values().next().cloned();
        let ports = |it: &Status| it.ingress().iter().map(|it| it.place.to_string()).collect();
        wanted.map(|it| (it.host, ports(&it)))
    };
    let own = Some("n1");
    let reported = (own.map(Symbol::from), vec![vip.to_string()]);
    assert_eq!(ingress(service(own, &[vip]), true), Some(reported));
    assert_eq!(ingress(service(own, &[vip]), false), None, "another one owns it now");
    assert_eq!(ingress(service(own, &[]), false), None, "it is only this host that cannot");
    let gone =
        |last_owner| config::Service { true_status: Some(Vec::new()), ..service(last_owner, &[]) };
    assert_eq!(ingress(gone(own), false), Some((None, Vec::new())));
}

/// Host 1 of two, which owns a Service's VIP on eth1; the other one is on that link too.
fn on_second_link(interface: VipInterface) -> (View, IpAddr) {
    let mut view = view(1, &[1, 2], &[(1, 80), (2, 80)], true);
    let vip = IpAddr::from([10, 1, 0, 9]);
    let far = IpAddr::from([10, 1, 0, 2]);
    let second = Link {
        index: 3,
        mac: Mac([2, 0, 0, 0, 1, 1]),
        addresses: vec!["10.1.0.1/24".parse().unwrap()],
        ..view.links["eth0"].clone()
    };
    view.links.insert("eth1".to_owned(), second);
    view.hops.insert(far, Hop::Neighbour { mac: Mac([2, 0, 0, 0, 1, 2]), interface: 3 });
    view.standings.insert(vip, VipRole::Owner { epoch: 1 });
    let config = Arc::make_mut(&mut view.config);
    config.uplinks.push("eth1".to_owned());
    config.vips.insert(vip, config::Vip { interface: Some(interface), ..Default::default() });
    config.link_addresses.insert("n2".to_owned(), vec![far]);
    (view, vip)
}

#[test]
fn a_vip_on_another_link_uses_it_for_address_announcements_and_peers() {
    let (view, vip) = on_second_link(VipInterface::Named("eth1".to_owned()));
    let desired = plan(&view);
    let held: Vec<_> = desired.addresses.iter().map(|it| (&*it.interface, it.address)).collect();
    assert_eq!(held, [("eth0", address(100)), ("eth1", vip)]);
    let announced = desired.announcements.link.iter().map(|it| (it.interface, it.address));
    assert_eq!(announced.collect::<Vec<_>>(), [(2, address(100)), (3, vip)]);
    let over = |vip: IpAddr| {
        let frontend = &desired.dataplane.frontends[&(vip, 80, config::Protocol::Tcp)];
        match &frontend.backends[&(address(2), 80).into()].way {
            ForwardingPath::Peer => desired.dataplane.nodes["n2"].hop(true).unwrap().interface,
            ForwardingPath::Link(name) => {
                desired.dataplane.detours[name].hop(true).unwrap().interface
            }
            other => panic!("{other:?}"),
        }
    };
    assert_eq!([over(address(100)), over(vip)], [2, 3]);
    assert_eq!(desired.dataplane.senders[&Mac([2, 0, 0, 0, 1, 2])], "n2");
}

#[test]
fn a_vip_without_interface_here_is_delivered_and_not_owned() {
    let (view, vip) = on_second_link(VipInterface::Missing);
    let desired = plan(&view);
    assert!(desired.addresses.iter().all(|it| it.address != vip));
    assert!(desired.announcements.link.iter().all(|it| it.address != vip));
    assert_eq!(desired.dataplane.vips[&vip].grant, None);
    let frontend = &desired.dataplane.frontends[&(vip, 80, config::Protocol::Tcp)];
    assert_eq!(frontend.backends[&(address(1), 80).into()].way, ForwardingPath::Here);
}

#[test]
fn a_routed_host_that_reaches_none_of_several_peers_is_cut_off() {
    for (hosts, lost, is_routed, expected) in [
        (&[1, 2, 3][..], &[2, 3][..], true, true),
        (&[1, 2, 3], &[2], true, false),
        (&[1, 2], &[2], true, false),
        (&[1, 2, 3], &[2, 3], false, false),
    ] {
        let mut view = view(1, hosts, &[(1, 80)], true);
        Arc::make_mut(&mut view.config).routing = is_routed.then(config::Routing::default);
        view.hops
            .extend(lost.iter().map(|host| (address(*host), Hop::Unresolved { interface: 2 })));
        assert_eq!(has_lost_all_peers(&view), expected, "{lost:?} of {hosts:?}");
    }
}

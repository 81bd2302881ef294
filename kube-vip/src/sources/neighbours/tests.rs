//! Tests of next-hop tracking against the kernel, in private network namespaces.

use super::*;
use crate::testing::namespace::{Peer, in_namespace, ip, sysctl, until};
use crate::view::Mac;

/// A generous timeout, since the machine may be busy.
const TIMEOUT: Duration = Duration::from_secs(5);
/// A shorter probe interval than in production, to speed up the tests.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const PEER_MAC: Mac = Mac([2, 0, 0, 0, 0, 9]);

/// This host is number 1 of 192.0.2.0/24 and `2001:db8::/64`, the peer number 2.
fn hosts() -> Peer {
    let peer = Peer::new("up0", "far0");
    ip("addr add 192.0.2.1/24 dev up0");
    ip("addr add 2001:db8::1/64 dev up0 nodad");
    peer.ip(&format!("link set far0 address {PEER_MAC}"));
    peer.ip("addr add 192.0.2.2/24 dev far0");
    peer.ip("addr add 2001:db8::2/64 dev far0 nodad");
    peer
}

fn address(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn index() -> u32 {
    ip("-o link show up0").split(':').next().unwrap().parse().unwrap()
}

fn neighbour() -> Hop {
    Hop::Neighbour { mac: PEER_MAC, interface: index() }
}

async fn start(addresses: &[&str]) -> (watch::Sender<BTreeSet<IpAddr>>, watch::Receiver<Hops>) {
    let wanted = addresses.iter().map(|text| address(text)).collect();
    let (sender, receiver) = watch::channel(wanted);
    (sender, follow_with(receiver, Peers::none(), EVENT_BUFFER, PROBE_INTERVAL).await.unwrap())
}

#[test]
#[ignore = "needs root"]
fn peers_are_resolved_without_any_traffic() {
    in_namespace(|| async {
        let _peer = hosts();
        let all = ["192.0.2.1", "192.0.2.2", "2001:db8::1", "2001:db8::2", "203.0.113.1"];
        let (_wanted, mut hops) = start(&all).await;
        let expected: Hops = all
            .map(address)
            .into_iter()
            .zip([Hop::Here, neighbour(), Hop::Here, neighbour(), Hop::Unreachable])
            .collect();
        until(&mut hops, TIMEOUT, |hops| *hops == expected).await;
    });
}

#[test]
#[ignore = "needs root"]
fn the_wanted_set_can_change() {
    in_namespace(|| async {
        let _peer = hosts();
        let (wanted, mut hops) = start(&[]).await;
        assert!(hops.borrow().is_empty());
        wanted.send_replace([address("192.0.2.2")].into());
        until(&mut hops, TIMEOUT, |hops| hops.get(&address("192.0.2.2")) == Some(&neighbour()))
            .await;
        wanted.send_replace([address("2001:db8::2")].into());
        until(&mut hops, TIMEOUT, |hops| {
            hops.len() == 1 && hops.get(&address("2001:db8::2")) == Some(&neighbour())
        })
        .await;
    });
}

#[test]
#[ignore = "needs root"]
fn a_peer_that_fails_is_unresolved_and_noticed_when_it_is_back() {
    in_namespace(|| async {
        let peer = hosts();
        let both = [address("192.0.2.2"), address("2001:db8::2")];
        let (_wanted, mut hops) = start(&["192.0.2.2", "2001:db8::2"]).await;
        let known = |hops: &Hops| both.iter().all(|one| hops.get(one) == Some(&neighbour()));
        until(&mut hops, TIMEOUT, known).await;

        peer.ip("link set far0 arp off");
        peer.ip("addr flush dev far0");
        // The kernel gives up after three probes of 1 s.
        let gone = Hop::Unresolved { interface: index() };
        until(&mut hops, Duration::from_secs(10), |hops| {
            both.iter().all(|one| hops.get(one) == Some(&gone))
        })
        .await;
        sleep(Duration::from_secs(5)).await;

        peer.ip("link set far0 arp on");
        peer.ip("addr add 192.0.2.2/24 dev far0");
        peer.ip("addr add 2001:db8::2/64 dev far0 nodad");
        let back = Instant::now();
        until(&mut hops, TIMEOUT, known).await;
        println!("noticed after {:?}", back.elapsed());
    });
}

#[test]
#[ignore = "needs root"]
fn entries_do_not_go_stale() {
    in_namespace(|| async {
        let _peer = hosts();
        let (_wanted, mut hops) = start(&["192.0.2.2", "2001:db8::2"]).await;
        let expected = |hops: &Hops| hops.values().all(|hop| *hop == neighbour());
        until(&mut hops, TIMEOUT, expected).await;
        ip("neigh change 192.0.2.2 dev up0 nud stale");
        ip("neigh change 2001:db8::2 dev up0 nud stale");
        hops.mark_unchanged();
        sleep(2 * PROBE_INTERVAL).await;
        for one in ["192.0.2.2", "2001:db8::2"] {
            let entry = ip(&format!("neigh show {one}"));
            assert!(entry.contains("REACHABLE"), "{entry}");
        }
        assert!(!hops.has_changed().unwrap(), "a refresh is not a change");
    });
}

#[test]
#[ignore = "needs root"]
fn a_changed_mac_address_is_detected() {
    in_namespace(|| async {
        let peer = hosts();
        let (_wanted, mut hops) = start(&["192.0.2.2"]).await;
        until(&mut hops, TIMEOUT, |hops| hops.values().eq([&neighbour()])).await;
        peer.run(|| sysctl("net/ipv4/conf/all/arp_notify", "1"));
        peer.run(|| sysctl("net/ipv4/conf/far0/arp_notify", "1"));
        // Past `locktime`, within which the kernel keeps the first answer.
        sleep(Duration::from_millis(1_100)).await;
        peer.ip("link set far0 address 02:00:00:00:00:99");
        let moved = Hop::Neighbour { mac: Mac([2, 0, 0, 0, 0, 0x99]), interface: index() };
        until(&mut hops, TIMEOUT, |hops| hops.values().eq([&moved])).await;
    });
}

#[test]
#[ignore = "needs root"]
fn a_flushed_entry_is_resolved_again() {
    in_namespace(|| async {
        let _peer = hosts();
        let (_wanted, mut hops) = start(&["192.0.2.2"]).await;
        until(&mut hops, TIMEOUT, |hops| hops.values().eq([&neighbour()])).await;
        ip("neigh del 192.0.2.2 dev up0");
        sleep(Duration::from_millis(50)).await;
        until(&mut hops, TIMEOUT, |hops| hops.values().eq([&neighbour()])).await;
        assert!(ip("neigh show 192.0.2.2").contains("REACHABLE"));
    });
}

#[test]
#[ignore = "needs root"]
fn permanent_entries_are_left_alone() {
    in_namespace(|| async {
        let _peer = hosts();
        ip("neigh add 192.0.2.5 lladdr 02:00:00:00:00:05 dev up0 nud permanent");
        let (_wanted, hops) = start(&["192.0.2.5"]).await;
        let fixed = Hop::Neighbour { mac: Mac([2, 0, 0, 0, 0, 5]), interface: index() };
        assert!(hops.borrow().values().eq([&fixed]));
        sleep(2 * PROBE_INTERVAL).await;
        assert!(ip("neigh show 192.0.2.5").contains("PERMANENT"));
    });
}

#[test]
#[ignore = "needs root"]
fn routes_are_followed() {
    in_namespace(|| async {
        let _peer = hosts();
        let (_wanted, mut hops) = start(&["203.0.113.7", "2001:db8:1::7"]).await;
        let both = |hop: Hop| move |hops: &Hops| hops.values().all(|found| *found == hop);
        assert!(both(Hop::Unreachable)(&hops.borrow()));
        let interface = index();
        let routed = |v4: &str, v6: &str| {
            let known = v4.ends_with(".2").then_some(PEER_MAC);
            let [v4, v6] = [v4, v6].map(address);
            let [v4, v6] =
                [v4, v6].map(|gateway| Hop::Routed { gateway, interface, mac: known, mtu: None });
            move |hops: &Hops| hops.values().eq([&v4, &v6])
        };

        ip("route add default via 192.0.2.2");
        ip("-6 route add default via 2001:db8::2");
        until(&mut hops, TIMEOUT, routed("192.0.2.2", "2001:db8::2")).await;
        ip("route replace default via 192.0.2.3");
        ip("-6 route replace default via 2001:db8::3");
        until(&mut hops, TIMEOUT, routed("192.0.2.3", "2001:db8::3")).await;
        ip("route add 203.0.113.0/24 dev up0");
        ip("-6 route add 2001:db8:1::/64 dev up0");
        until(&mut hops, TIMEOUT, both(Hop::Unresolved { interface })).await;
        ip("addr add 203.0.113.7/32 dev up0");
        ip("addr add 2001:db8:1::7/128 dev up0 nodad");
        until(&mut hops, TIMEOUT, both(Hop::Here)).await;
        ip("link set up0 down");
        ip("addr del 203.0.113.7/32 dev up0");
        until(&mut hops, TIMEOUT, both(Hop::Unreachable)).await;
    });
}

#[test]
#[ignore = "needs root"]
fn a_blackhole_route_is_unreachable() {
    in_namespace(|| async {
        let _peer = hosts();
        ip("route add blackhole 203.0.113.0/24");
        ip("route add unreachable 198.51.100.0/24");
        ip("-6 route add prohibit 2001:db8:1::/64");
        ip("-6 route add blackhole 2001:db8:2::/64");
        let all = ["203.0.113.7", "198.51.100.7", "2001:db8:1::7", "2001:db8:2::7"];
        let (_wanted, hops) = start(&all).await;
        assert!(hops.borrow().values().all(|hop| *hop == Hop::Unreachable), "{hops:?}");
        assert_eq!(hops.borrow().len(), 4);
    });
}

#[test]
#[ignore = "needs root"]
fn lost_events_are_repaired() {
    in_namespace(|| async {
        let _peer = hosts();
        let (_wanted, receiver) = watch::channel([address("203.0.113.7")].into());
        let mut hops = follow_with(receiver, Peers::none(), 1, PROBE_INTERVAL).await.unwrap();
        // Blocks the runtime, so that the event buffer overflows.
        for n in 0..50 {
            ip(&format!("addr add 198.51.100.{}/32 dev up0", n + 1));
        }
        ip("route add default via 192.0.2.2");
        let gateway = address("192.0.2.2");
        let interface = index();
        let routed = Hop::Routed { gateway, interface, mac: Some(PEER_MAC), mtu: None };
        until(&mut hops, TIMEOUT, |hops| hops.values().eq([&routed])).await;
    });
}

#[test]
#[ignore = "needs root"]
fn many_absent_peers_are_resolved_in_turn() {
    in_namespace(|| async {
        let _peer = hosts();
        ip("addr add 10.0.0.1/16 dev up0");
        let absent: Vec<String> = (0..200).map(|n| format!("10.0.1.{n}")).collect();
        let mut all: Vec<&str> = absent.iter().map(String::as_str).collect();
        all.push("192.0.2.2");
        let (_wanted, mut hops) = start(&all).await;
        until(&mut hops, TIMEOUT, |hops| hops.get(&address("192.0.2.2")) == Some(&neighbour()))
            .await;
    });
}

#[test]
fn a_large_cluster_confirms_each_neighbour_once_per_cycle_and_owners_always() {
    let address = |host: u8| IpAddr::from([10, 0, 0, host]);
    let pace = Pace::new(60, false, [address(0)].into());
    let mut counts = [0; 60];
    for round in 0..6 {
        let due: Vec<u8> = (0..60)
            .filter(|host| is_due(address(*host).into(), round, pace.factor(&address(*host))))
            .collect();
        assert!(due.len() < 25, "{due:?}");
        due.into_iter().for_each(|host| counts[usize::from(host)] += 1);
    }
    assert_eq!(counts[0], 6);
    assert_eq!(counts[1..], [1; 59]);
}

//! Tests the address driver against the kernel, in private network namespaces.

use std::time::Duration;

use super::*;
use crate::testing::namespace::{Peer, in_namespace, ip, sysctl};

const VIPS: [&str; 2] = ["192.0.2.10", "2001:db8::10"];

fn held(interface: &str, addresses: &[&str]) -> CowSet<HeldAddress> {
    addresses
        .iter()
        .map(|address| HeldAddress {
            interface: interface.into(),
            address: address.parse().unwrap(),
        })
        .collect()
}

#[track_caller]
fn assert_clean(report: &Report) {
    assert!(report.errors.is_empty(), "{:?}", report.errors);
}

/// Creates a link with one IPv4 and one IPv6 node address.
fn host() -> Peer {
    let peer = Peer::new("up0", "far0");
    ip("addr add 192.0.2.1/24 dev up0");
    ip("addr add 2001:db8::1/64 dev up0 nodad");
    peer
}

/// The JSON that `ip addr show` prints for an address; null if it is absent.
fn details(address: &str) -> serde_json::Value {
    let output = ip("-j -d addr show dev up0");
    let links: serde_json::Value = serde_json::from_str(&output).unwrap();
    let infos = links[0]["addr_info"].as_array().unwrap();
    infos.iter().find(|info| info["local"] == address).cloned().unwrap_or_default()
}

#[test]
#[ignore = "needs root"]
fn vips_are_added_with_the_expected_attributes_and_no_routes() {
    in_namespace(|| async {
        let _peer = host();
        // Duplicate address detection would take a second on this link.
        sysctl("net/ipv6/conf/up0/accept_dad", "1");
        let routes = [ip("route show"), ip("-6 route show")];
        let mut addresses = Addresses::new("test");
        let desired = held("up0", &VIPS);
        let report = addresses.build(&desired).await;
        assert_clean(&report);
        assert_eq!(report.added.len(), 2);
        for (address, length) in VIPS.into_iter().zip([32, 128]) {
            let info = details(address);
            assert_eq!(info["prefixlen"], length);
            assert_eq!(info["deprecated"], true, "{info}");
            assert_eq!(info["noprefixroute"], true, "{info}");
            assert_eq!(info["tentative"], serde_json::Value::Null, "{info}");
            assert_eq!(info["scope"], "global");
        }
        assert_eq!(details(VIPS[1])["nodad"], true);
        assert_eq!([ip("route show"), ip("-6 route show")], routes, "a route of its own");

        let entries = list(&Requests::open().unwrap()).await.unwrap();
        let marked = entries.iter().filter(|entry| entry.is_marked(addresses.tag)).count();
        assert_eq!(marked, 2);
        assert!(addresses.own_addresses.values().all(|own| own.kernel_kept_marks));
    });
}

#[test]
#[ignore = "needs root"]
fn adds_no_addresses_after_shutdown_signal() {
    in_namespace(|| async {
        let _peer = host();
        let (sender, shutdown) = watch::channel(None);
        let mut addresses = Addresses::new("test");
        addresses.end_with(shutdown);
        assert_eq!(addresses.build(&held("up0", &VIPS[..1])).await.added.len(), 1);
        sender.send_replace(Some(SignalKind::terminate()));
        let report = addresses.build(&held("up0", &VIPS)).await;
        assert_clean(&report);
        assert!(report.added.is_empty());
        assert_eq!(addresses.clear().await.removed.len(), 1);
    });
}

#[test]
#[ignore = "needs root"]
fn vips_answer_but_are_never_a_source() {
    in_namespace(|| async {
        let peer = host();
        peer.ip("addr add 192.0.2.2/24 dev far0");
        peer.ip("addr add 2001:db8::2/64 dev far0 nodad");
        assert_clean(&Addresses::new("test").build(&held("up0", &VIPS)).await);
        // Re-add the node's address, as a DHCP client might, so that the VIP comes first.
        ip("addr del 192.0.2.1/24 dev up0");
        ip("addr add 192.0.2.1/24 dev up0");
        ip("route add default via 192.0.2.2");
        ip("-6 route add default via 2001:db8::2");
        for (there, source) in [
            ("192.0.2.2", "192.0.2.1"),
            ("203.0.113.1", "192.0.2.1"),
            ("2001:db8::2", "2001:db8::1"),
            ("2001:db8:1::2", "2001:db8::1"),
        ] {
            let route = ip(&format!("route get {there}"));
            assert!(route.contains(&format!("src {source} ")), "{route}");
        }
        peer.run(|| {
            for (vip, bind) in [("192.0.2.10", "0.0.0.0:0"), ("2001:db8::10", "[::]:0")] {
                let socket = std::net::UdpSocket::bind(bind).unwrap();
                socket.set_read_timeout(Some(Duration::from_secs(2))).unwrap();
                socket.connect((vip.parse::<IpAddr>().unwrap(), 9)).unwrap();
                socket.send(b"x").unwrap();
                // The port is closed, so the VIP's host replies with an ICMP error.
                let error = std::iter::repeat_with(|| socket.recv(&mut [0; 1]).unwrap_err().kind())
                    .find(|kind| *kind != io::ErrorKind::Interrupted);
                assert_eq!(error, Some(io::ErrorKind::ConnectionRefused), "{vip}");
            }
        });
    });
}

#[test]
#[ignore = "needs root"]
fn build_is_idempotent_and_repairs_foreign_changes() {
    in_namespace(|| async {
        let _peer = host();
        let mut addresses = Addresses::new("test");
        let desired = held("up0", &VIPS);
        addresses.build(&desired).await;
        let again = addresses.build(&desired).await;
        assert_clean(&again);
        assert!(again.added.is_empty());

        ip("addr del 192.0.2.10/32 dev up0");
        ip("addr change 2001:db8::10/128 dev up0 preferred_lft forever valid_lft forever");
        let repaired = addresses.build(&desired).await;
        assert_clean(&repaired);
        for address in VIPS {
            assert_eq!(details(address)["deprecated"], true);
        }
        assert!(addresses.build(&desired).await.added.is_empty());
        // A new driver recognises the addresses, so the marks were restored too.
        assert_eq!(Addresses::new("test").clear().await.removed.len(), 2);
    });
}

#[test]
#[ignore = "needs root"]
fn address_lifetimes_are_renewed_and_can_become_permanent() {
    in_namespace(|| async {
        let _peer = host();
        let mut addresses = Addresses::new("test");
        let desired = held("up0", &VIPS);
        let left = || VIPS.map(|vip| details(vip)["valid_life_time"].as_u64().unwrap());
        let most = u64::from(LIFETIME);
        addresses.limit(true);
        assert_clean(&addresses.build(&desired).await);
        assert!(left().iter().all(|left| (most - 2..=most).contains(left)), "{:?}", left());
        for vip in VIPS {
            let length = if vip.contains(':') { 128 } else { 32 };
            ip(&format!("addr change {vip}/{length} dev up0 preferred_lft 0 valid_lft 5"));
        }
        assert!(left().iter().all(|left| *left <= 5), "{:?}", left());
        assert_clean(&addresses.build(&desired).await);
        assert!(left().iter().all(|left| *left > 5), "{:?}", left());
        addresses.limit(false);
        assert_clean(&addresses.build(&desired).await);
        assert_eq!(left(), [u64::from(u32::MAX); 2]);
    });
}

#[test]
#[ignore = "needs root"]
fn unwanted_addresses_are_removed_from_any_interface() {
    in_namespace(|| async {
        let _peer = host();
        let _other = Peer::new("up1", "far1");
        let mut addresses = Addresses::new("test");
        addresses.build(&held("up0", &VIPS)).await;
        addresses.build(&held("up1", &VIPS)).await;
        let report = addresses.retire(&held("up1", &VIPS[..1])).await;
        assert_clean(&report);
        assert_eq!(report.removed.len(), 3);
        assert!(details(VIPS[0]).is_null() && details(VIPS[1]).is_null());
        assert!(ip("addr show up1").contains("192.0.2.10/32"));
        assert!(!details("192.0.2.1").is_null() && !details("2001:db8::1").is_null());
    });
}

#[test]
#[ignore = "needs root"]
fn a_restart_recognises_leftover_addresses() {
    in_namespace(|| async {
        let _peer = host();
        let mut killed = Addresses::new("test");
        killed.build(&held("up0", &["192.0.2.10", "192.0.2.11", "2001:db8::10"])).await;
        drop(killed);

        let mut next = Addresses::new("test");
        let desired = held("up0", &["192.0.2.11"]);
        let built = next.build(&desired).await;
        assert!(built.added.is_empty() && built.foreign.is_empty(), "{built:?}");
        let retired = next.retire(&desired).await;
        assert_clean(&retired);
        assert_eq!(retired.removed.len(), 2);
        assert_eq!(next.clear().await.removed.len(), 1);
    });
}

#[test]
#[ignore = "needs root"]
fn another_instance_is_left_alone() {
    in_namespace(|| async {
        let _peer = host();
        let mut one = Addresses::new("control-plane");
        let mut two = Addresses::new("services");
        one.build(&held("up0", &["192.0.2.10"])).await;
        two.build(&held("up0", &["192.0.2.20"])).await;
        let report = one.clear().await;
        assert_eq!(report.removed.len(), 1);
        assert!(details("192.0.2.10").is_null());
        assert!(!details("192.0.2.20").is_null());
    });
}

#[test]
#[ignore = "needs root"]
fn preexisting_addresses_stay() {
    in_namespace(|| async {
        let _peer = host();
        ip("addr add 192.0.2.10/32 dev up0");
        ip("addr add 2001:db8::10/64 dev up0");
        let mut addresses = Addresses::new("test");
        let desired = held("up0", &VIPS);
        let report = addresses.build(&desired).await;
        assert_clean(&report);
        assert_eq!(report.foreign.len(), 2);
        assert!(report.added.is_empty());
        let report = addresses.clear().await;
        assert_clean(&report);
        assert!(report.removed.is_empty());
        assert!(!details(VIPS[0]).is_null() && !details(VIPS[1]).is_null());

        // Once the other program has removed the address, the driver adds its own.
        ip("addr del 192.0.2.10/32 dev up0");
        assert_eq!(addresses.build(&desired).await.added.len(), 1);
        assert_eq!(addresses.clear().await.removed.len(), 1);
    });
}

#[test]
#[ignore = "needs root"]
fn every_error_is_collected() {
    in_namespace(|| async {
        let _peer = host();
        let _other = Peer::new("up1", "far1");
        sysctl("net/ipv6/conf/up1/disable_ipv6", "1");
        let all = [held("nosuch0", &VIPS), held("up1", &["2001:db8::10"]), held("up0", &VIPS)];
        let desired = all.iter().flat_map(CowSet::iter).cloned().collect();
        let report = Addresses::new("test").build(&desired).await;
        assert_eq!(report.added.len(), 2);
        let messages: Vec<String> = report.errors.iter().map(ToString::to_string).collect();
        assert_eq!(messages.len(), 3);
        assert!(messages[0].contains("192.0.2.10 on nosuch0"), "{messages:?}");
        assert!(messages[2].contains("2001:db8::10 on up1"), "{messages:?}");
    });
}

#[test]
#[ignore = "needs root"]
fn a_leftover_vip_of_another_program_is_removed_or_adopted() {
    in_namespace(|| async {
        let _peer = host();
        let leave = || {
            ip("addr add 192.0.2.10/32 dev up0");
            ip("addr add 2001:db8::10/128 dev up0 nodad");
            // Not a VIP, so it must stay.
            ip("addr add 192.0.2.11/32 dev up0");
        };
        let mut addresses = Addresses::new("test");
        let vips = VIPS.map(|vip| vip.parse::<IpAddr>().unwrap());
        addresses.take_over(Box::new(move |link, address| link == "up0" && vips.contains(address)));
        leave();
        let report = addresses.retire(&CowSet::new()).await;
        assert_clean(&report);
        assert_eq!(report.removed.len(), 2);
        assert!(VIPS.iter().all(|vip| details(vip).is_null()));

        ip("addr del 192.0.2.11/32 dev up0");
        leave();
        let report = addresses.build(&held("up0", &VIPS)).await;
        assert_clean(&report);
        assert_eq!((report.added.len(), report.foreign.len()), (2, 0));
        assert_eq!(addresses.clear().await.removed.len(), 2);
        assert!(!details("192.0.2.11").is_null());
    });
}

#[test]
#[ignore = "needs root"]
fn the_hosts_own_address_comes_first() {
    in_namespace(|| async {
        let _peer = host();
        let mut addresses = Addresses::new("test");
        let desired = held("up0", &VIPS);
        assert_clean(&addresses.build(&desired).await);
        let first = || {
            let shown = ip("-4 -o addr show dev up0");
            shown.split_whitespace().nth(3).unwrap().to_owned()
        };
        // Re-add the node's address, as a DHCP client might.
        ip("addr del 192.0.2.1/24 dev up0");
        ip("addr add 192.0.2.1/24 dev up0");
        assert_eq!(first(), "192.0.2.10/32");
        assert_clean(&addresses.build(&desired).await);
        assert_eq!(first(), "192.0.2.1/24");
        assert!(!details(VIPS[0]).is_null());
        assert!(addresses.build(&desired).await.added.is_empty());
    });
}

#[test]
#[ignore = "needs root"]
fn incremental_changes_need_no_dump_and_keep_foreign_addresses() {
    in_namespace(|| async {
        let _peer = Peer::new("up0", "far0");
        let is_there = |address: &str| ip("addr show dev up0").contains(&format!(" {address}/"));
        let first = "192.0.2.20";
        let theirs = "192.0.2.30";
        let mut addresses = Addresses::new("default");
        let few = held("up0", &[first]);
        assert_eq!(addresses.build_from(&CowSet::new(), &few).await.added.len(), 1);

        // Only a full dump would notice this deletion.
        ip(&format!("addr del {first}/32 dev up0"));
        let more = held("up0", &[first, VIPS[0], VIPS[1]]);
        assert_eq!(addresses.build_from(&few, &more).await.added.len(), 2);
        assert_eq!([first, VIPS[0], VIPS[1]].map(is_there), [false, true, true]);
        assert_eq!(addresses.retire_from(&more, &few).await.removed.len(), 2);
        assert_eq!(VIPS.map(is_there), [false, false]);

        ip(&format!("addr add {theirs}/32 dev up0 metric 5"));
        let all = held("up0", &[first, theirs]);
        let report = addresses.build_from(&few, &all).await;
        assert_eq!((report.foreign.len(), report.errors.len()), (1, 0));
        assert_eq!(addresses.build_from(&all, &all).await.foreign, report.foreign);
        addresses.retire_from(&all, &CowSet::new()).await;
        assert_eq!([first, theirs].map(is_there), [false, true]);
    });
}

//! Tests of interface tracking against the kernel, in private network namespaces.

use super::*;
use crate::testing::namespace::{Peer, in_namespace, ip, until};

/// A generous timeout, since the machine may be busy.
const TIMEOUT: Duration = Duration::from_secs(5);

#[test]
#[ignore = "needs root"]
fn a_snapshot_lists_all_links() {
    in_namespace(|| async {
        let _peer = Peer::new("up0", "far0");
        ip("addr flush dev up0");
        ip("link set up0 address 02:00:00:00:00:07 mtu 1400");
        ip("addr add 192.0.2.7/24 dev up0");
        ip("addr add 2001:db8::7/64 dev up0 nodad");
        ip("addr add 198.51.100.1 peer 198.51.100.2 dev up0");
        let links = snapshot().await.unwrap();
        let link = &links["up0"];
        assert_eq!(link.mac.to_string(), "02:00:00:00:00:07");
        assert_eq!(link.mtu, 1400);
        assert!(link.up && link.carrier);
        let addresses: Vec<_> = link.addresses.iter().map(ToString::to_string).collect();
        assert_eq!(addresses, ["192.0.2.7/24", "198.51.100.1/32", "2001:db8::7/64"]);
        assert_eq!(links["lo"].mac, Mac::default());
        assert_eq!(ip("-o link show up0").split(':').next().unwrap(), link.index.to_string());
    });
}

#[test]
#[ignore = "needs root"]
fn vip_addresses_are_tracked_from_netlink_events() {
    in_namespace(|| async {
        let _peer = Peer::new("up0", "far0");
        ip("addr flush dev up0");
        ip("addr add 2001:db8::7/64 dev up0 nodad");
        let mut links = follow().await.unwrap();
        for vip in ["192.0.2.10/32", "2001:db8::10/128"] {
            let net: IpNet = vip.parse().unwrap();
            let nodad = if net.addr().is_ipv6() { "nodad" } else { "" };
            ip(format!("addr add {vip} dev up0 metric 77 preferred_lft 0 noprefixroute {nodad}")
                .trim());
            until(&mut links, TIMEOUT, |links| links["up0"].addresses.contains(&net)).await;
            ip(&format!("addr del {vip} dev up0"));
            until(&mut links, TIMEOUT, |links| !links["up0"].addresses.contains(&net)).await;
        }
        let now = snapshot().await.unwrap();
        assert_eq!(links.borrow()["up0"].addresses, now["up0"].addresses);
    });
}

#[test]
#[ignore = "needs root"]
fn changes_are_followed() {
    in_namespace(|| async {
        let peer = Peer::new("up0", "far0");
        ip("addr flush dev up0");
        let mut links = follow().await.unwrap();
        assert!(links.borrow()["up0"].carrier);

        ip("addr add 192.0.2.7/24 dev up0");
        until(&mut links, TIMEOUT, |links| links["up0"].addresses.len() == 1).await;
        ip("addr del 192.0.2.7/24 dev up0");
        until(&mut links, TIMEOUT, |links| links["up0"].addresses.is_empty()).await;
        peer.ip("link set far0 down");
        until(&mut links, TIMEOUT, |links| !links["up0"].carrier).await;
        ip("link set up0 down name up1");
        until(&mut links, TIMEOUT, |links| links.get("up1").is_some_and(|link| !link.up)).await;
        assert!(!links.borrow().contains_key("up0"));
        ip("link del up1");
        until(&mut links, TIMEOUT, |links| !links.contains_key("up1")).await;
    });
}

#[test]
#[ignore = "needs root"]
fn the_first_change_is_published_at_once() {
    in_namespace(|| async {
        let _peer = Peer::new("up0", "far0");
        ip("addr flush dev up0");
        let mut links = follow().await.unwrap();
        sleep(Duration::from_millis(50)).await;
        let started = Instant::now();
        ip("addr add 192.0.2.7/24 dev up0");
        until(&mut links, TIMEOUT, |links| links["up0"].addresses.len() == 1).await;
        // Generous: most of it is starting the `ip` command.
        assert!(started.elapsed() < Duration::from_millis(500), "{:?}", started.elapsed());
    });
}

#[test]
#[ignore = "needs root"]
fn lost_events_are_repaired() {
    in_namespace(|| async {
        let _peer = Peer::new("up0", "far0");
        ip("addr flush dev up0");
        // The minimum socket buffer holds only a few events.
        let mut links = follow_with(1).await.unwrap();
        let mut probe = Events::open(&GROUPS, 1).unwrap();
        // Blocks the runtime, so that the event buffer overflows.
        for n in 0..50 {
            ip(&format!("addr add 192.0.2.{}/32 dev up0", n + 1));
        }
        until(&mut links, TIMEOUT, |links| links["up0"].addresses.len() == 50).await;
        let mut lost = false;
        while let Ok(Some(event)) =
            tokio::time::timeout(Duration::from_millis(100), probe.next()).await
        {
            lost |= matches!(event, Event::Lost);
        }
        assert!(lost, "the buffer held everything: the test proved nothing");
        ip("addr flush dev up0");
        until(&mut links, TIMEOUT, |links| links["up0"].addresses.is_empty()).await;
    });
}

#[test]
#[ignore = "needs root"]
fn a_dead_connection_is_opened_again() {
    in_namespace(|| async {
        let _peer = Peer::new("up0", "far0");
        let events = Events::open(&GROUPS, EVENT_BUFFER).unwrap();
        events.kill();
        let (sender, mut links) = watch::channel(Links::new());
        tokio::spawn(run(events, EVENT_BUFFER, sender));
        until(&mut links, 2 * RETRY, |links| links.contains_key("up0")).await;
        sleep(Duration::from_millis(50)).await;
        ip("link del up0");
        until(&mut links, TIMEOUT, |links| !links.contains_key("up0")).await;
    });
}

#[test]
#[ignore = "needs root"]
fn the_watch_task_stops_when_its_last_receiver_is_dropped() {
    in_namespace(|| async {
        let links = follow().await.unwrap();
        let before = tokio::runtime::Handle::current().metrics().num_alive_tasks();
        drop(links);
        sleep(Duration::from_millis(50)).await;
        assert!(tokio::runtime::Handle::current().metrics().num_alive_tasks() < before);
    });
}

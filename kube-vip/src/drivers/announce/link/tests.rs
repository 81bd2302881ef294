//! Tests of the announcer on a veth pair in private network namespaces.

use std::io::Read as _;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use socket2::{Domain, Protocol, Socket, Type};

use super::*;
use crate::linux::PacketSocket;
use crate::plan::Announcement;
use crate::sources::links;
use crate::testing::namespace::{Peer, await_link, in_namespace, ip};
use crate::view::Mac;

const INTERVAL: Duration = Duration::from_millis(500);

/// The announcements that have arrived, once there are `count` of them.
fn receive(socket: &mut Socket, count: usize) -> Vec<(u8, IpAddr)> {
    let mut all = Vec::new();
    let mut buffer = [0; 2048];
    let deadline = Instant::now() + Duration::from_secs(10);
    loop {
        match socket.read(&mut buffer) {
            Ok(length) => all.extend(announced(&buffer[..length])),
            Err(_) if all.len() >= count || Instant::now() > deadline => return all,
            Err(_) => std::thread::sleep(Duration::from_millis(1)),
        }
    }
}

fn listen() -> Socket {
    // The unbound socket captures on all interfaces; the namespace has only one besides loopback.
    let everything = Protocol::from(i32::from((libc::ETH_P_ALL as u16).to_be()));
    Socket::new(Domain::PACKET, Type::RAW.nonblocking(), Some(everything)).unwrap()
}

/// Parses an announcement into (ARP opcode or ICMPv6 type, address).
fn announced(frame: &[u8]) -> Option<(u8, IpAddr)> {
    match (&frame[12..14], frame.len()) {
        ([8, 6], 60) => {
            let sender: [u8; 4] = frame[28..32].try_into().unwrap();
            assert_eq!(frame[38..42], sender);
            assert_eq!(frame[6..12], frame[22..28]);
            Some((frame[21], sender.into()))
        }
        ([0x86, 0xdd], 86) if frame[54] == 136 => {
            let target: [u8; 16] = frame[62..78].try_into().unwrap();
            Some((136, target.into()))
        }
        _ => None,
    }
}

async fn announcements(addresses: &[&str]) -> kube_vip_base::CowSet<Announcement> {
    let link = links::snapshot().await.unwrap()["up0"].clone();
    addresses
        .iter()
        .map(|address| Announcement {
            interface: link.index,
            mac: link.mac,
            address: address.parse().unwrap(),
        })
        .collect()
}

#[test]
#[ignore = "needs root"]
fn the_peer_receives_a_burst_and_then_nothing() {
    in_namespace(|| async {
        let peer = Peer::new("up0", "far0");
        let desired = announcements(&["192.0.2.10", "2001:db8::10"]).await;
        let mut socket = peer.run(listen);
        let vips: [IpAddr; 2] = ["192.0.2.10".parse().unwrap(), "2001:db8::10".parse().unwrap()];
        let round = [(1, vips[0]), (2, vips[0]), (136, vips[1])];

        // On the real clock, a busy machine would skip rounds.
        tokio::time::pause();
        let mut announcer = LinkAnnouncer::new(PacketSocket::open().unwrap(), |_| true);
        announcer.announce(&desired, INTERVAL);
        // The first round, and the rest of the burst.
        for (milliseconds, rounds) in [(10, 1), (2_100, 6)] {
            tokio::time::sleep(Duration::from_millis(milliseconds)).await;
            assert_eq!(receive(&mut socket, round.len() * rounds), round.repeat(rounds));
        }

        // In periodic rounds, the two forms of ARP take turns.
        let [request, reply, advertisement] = round;
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(receive(&mut socket, 4), [reply, advertisement, request, advertisement]);

        announcer.announce(&kube_vip_base::CowSet::new(), INTERVAL);
        tokio::time::sleep(INTERVAL * 10).await;
        assert_eq!(receive(&mut socket, 0), []);
    });
}

#[test]
#[ignore = "needs root"]
fn an_announcement_updates_a_stale_neighbour_entry() {
    in_namespace(|| async {
        let peer = Peer::new("up0", "far0");
        peer.ip("addr add 192.0.2.2/24 dev far0");
        peer.ip("addr add 2001:db8::2/64 dev far0 nodad");
        // Stale neighbour entries that point to the old owner.
        for vip in ["192.0.2.10", "2001:db8::10"] {
            peer.ip(&format!("neigh add {vip} lladdr 02:00:00:00:00:99 dev far0 nud reachable"));
        }
        let desired = announcements(&["192.0.2.10", "2001:db8::10"]).await;
        let mac = desired.iter().next().unwrap().mac.to_string();
        let mut announcer = LinkAnnouncer::new(PacketSocket::open().unwrap(), |_| true);
        announcer.announce(&desired, INTERVAL);
        tokio::time::sleep(Duration::from_millis(1_500)).await;
        for vip in ["192.0.2.10", "2001:db8::10"] {
            let entry = peer.ip(&format!("neigh show {vip}"));
            assert!(entry.contains(&mac), "{entry}");
        }
    });
}

#[test]
#[ignore = "needs root"]
fn the_announcer_survives_a_down_or_missing_link() {
    in_namespace(|| async {
        let peer = Peer::new("up0", "far0");
        let mut desired = announcements(&["192.0.2.10"]).await;
        let mac = Mac([2, 0, 0, 0, 0, 1]);
        let address = "192.0.2.99".parse().unwrap();
        desired.insert(Announcement { interface: 4_711, mac, address });
        let mut socket = peer.run(listen);
        ip("link set up0 down");
        tokio::time::pause();
        let mut announcer = LinkAnnouncer::new(PacketSocket::open().unwrap(), |_| true);
        announcer.announce(&desired, INTERVAL);
        tokio::time::sleep(Duration::from_millis(1_200)).await;
        assert_eq!(receive(&mut socket, 0), []);
        ip("link set up0 up");
        await_link("up0");
        tokio::time::sleep(Duration::from_millis(1_700)).await;
        let sent = receive(&mut socket, 8);
        assert!(sent.len() >= 8, "{sent:?}");
        assert!(sent.iter().all(|(_, vip)| *vip == IpAddr::from([192, 0, 2, 10])), "{sent:?}");
        drop(peer);
    });
}

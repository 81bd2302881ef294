//! Fuzzing entry points for input from routers. None may panic.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::{Attributes, NextHops, Offer, Session, Settings, bfd, message};

/// Settings that accept any router.
pub(crate) fn settings() -> Settings {
    Settings {
        local_as: 4_200_000_001,
        router_id: Ipv4Addr::new(10, 0, 0, 1),
        remote_as: None,
        hold_time: Duration::from_secs(30),
        keepalive: Duration::from_secs(10),
        over_ipv6: true,
        restart: None,
        attributes: Attributes::default(),
        hold_down: Duration::ZERO,
    }
}

/// Feeds `bytes` to a BGP session that offers an IPv4 and an IPv6 route. Checks that it replies with complete messages,
/// and that it accounts for each route at most once.
pub fn bgp(bytes: &[u8]) {
    /// Short pieces split most messages across several reads.
    const PIECE_LENGTH: usize = 23;

    let mut now = Instant::now();
    let next_hops = NextHops { v6: Some(Ipv6Addr::LOCALHOST), ..NextHops::default() };
    let mut session = Session::new(settings(), next_hops, now);

    let addresses: [IpAddr; 2] = [Ipv4Addr::BROADCAST.into(), Ipv6Addr::LOCALHOST.into()];
    let routes = Arc::new(addresses.map(|address| (address, Attributes::default())).into());
    session.offer(Offer { routes, shutting_down: false });

    for piece in bytes.chunks(PIECE_LENGTH) {
        now += Duration::from_millis(100);
        session.receive(piece, now);
        session.tick(now);
        drain_output(&mut session, now);

        // A route is either announced or has a reason why it is not, but never both.
        assert!(session.announced() + session.obstacles().len() <= addresses.len());
    }
}

/// Marks all of a session's output as sent. Panics unless it consists of complete, valid messages.
fn drain_output(session: &mut Session, now: Instant) {
    while !session.output().is_empty() {
        let decoded = message::decode(session.output());
        let (_, length) = decoded.ok().flatten().expect("a whole message");
        session.sent(length, now);
    }
}

/// Feeds `bytes` to a BFD session as a series of datagrams, and checks that each packet that it sends survives encoding
/// and decoding.
pub fn bfd(bytes: &[u8]) {
    const DATAGRAM_LENGTH: usize = 24;

    let mut now = Instant::now();
    let mut session = bfd::Session::new(bfd::Timers::default(), NonZeroU32::MIN);
    for packet in bytes.chunks(DATAGRAM_LENGTH).filter_map(bfd::Packet::decode) {
        session.receive(packet, now);
        now = session.deadline(now).unwrap_or(now);
        if let Some(sent) = session.tick(now) {
            assert_eq!(bfd::Packet::decode(&sent.encode()), Some(sent));
        }
    }
}

//! Session tests in virtual time. An independent implementation, zettabgp, decodes the output.

use std::collections::BTreeSet;
use std::net::Ipv6Addr;

use proptest::collection::{btree_map, vec};
use proptest::prelude::*;
use zettabgp::prelude::{
    BgpASitem, BgpAddrs, BgpAttrItem, BgpAttrOrigin, BgpCapability, BgpMessage as _,
    BgpOpenMessage, BgpSessionParams, BgpTransportMode, BgpUpdateMessage,
};

use super::*;
use crate::fuzzing::settings;
use crate::message::{HEADER, frame};

const ROUTER: u32 = 65100;
const HOPS: NextHops = NextHops {
    v4: Some(Ipv4Addr::new(10, 0, 0, 1)),
    v6: Some(Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, 1)),
    link_local: None,
};

fn open() -> Open {
    Open {
        asn: ROUTER,
        hold_time: 9,
        router_id: Ipv4Addr::new(10, 0, 0, 254),
        families: Family::BOTH.into(),
        four_octet_as: true,
        extended_next_hop: false,
    }
}

fn encoded(open: &Open) -> Vec<u8> {
    let mut bytes = Vec::new();
    open.encode(&mut bytes, None);
    bytes
}

fn message(kind: u8, body: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    frame(&mut bytes, kind, &[body]);
    bytes
}

fn parameters() -> BgpSessionParams {
    let capabilities = vec![BgpCapability::CapASN32(ROUTER)];
    BgpSessionParams::new(ROUTER, 9, BgpTransportMode::IPv4, open().router_id, capabilities)
}

/// A session, and the router's end of it.
struct Link {
    session: Session,
    now: Instant,
    routes: Routes,
    /// The attributes of the last announcement.
    last: Vec<BgpAttrItem>,
    /// Type and body of each message.
    log: Vec<(u8, Vec<u8>)>,
}

impl Link {
    fn new(settings: Settings, next_hops: NextHops) -> Self {
        let now = Instant::now();
        let session = Session::new(settings, next_hops, now);
        Self { session, now, routes: Routes::new(), last: Vec::new(), log: Vec::new() }
    }

    fn established(settings: Settings, next_hops: NextHops, open: &Open) -> Self {
        let mut link = Self::new(settings, next_hops);
        link.send(&encoded(open));
        link.send(&message(4, &[]));
        assert_eq!(link.session.state(), State::Established);
        link.log.clear();
        link
    }

    fn usual() -> Self {
        Self::established(settings(), HOPS, &open())
    }

    fn send(&mut self, bytes: &[u8]) {
        bytes.chunks(1000).for_each(|piece| self.session.receive(piece, self.now));
        self.read();
    }

    fn offer(&mut self, routes: &Routes) {
        self.session.offer(Offer { routes: Arc::new(routes.clone()), shutting_down: false });
        self.read();
    }

    /// Lets time pass from deadline to deadline.
    fn wait(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end && self.session.end().is_none() {
            self.now = self.session.deadline().map_or(end, |at| at.min(end));
            self.read();
        }
    }

    /// Reads until the session has nothing more to send.
    fn read(&mut self) {
        self.session.tick(self.now);
        while !self.session.output().is_empty() {
            let bytes = self.session.output().to_vec();
            let (_, length) = parameters().decode_message_head(&bytes).unwrap();
            let kind = bytes[HEADER - 1];
            let body = &bytes[HEADER..HEADER + length];
            assert!(HEADER + length <= 4096);
            let is_legible = self.session.remote.as_ref().is_some_and(|it| it.four_octet_as);
            if kind == 2 && is_legible && self.session.next_hops.link_local.is_none() {
                self.learn(body);
            }
            self.log.push((kind, body.to_vec()));
            self.session.sent(HEADER + length, self.now);
            self.session.tick(self.now);
        }
    }

    fn learn(&mut self, body: &[u8]) {
        let mut update = BgpUpdateMessage::new();
        update.decode_from(&parameters(), body).unwrap();
        let mut come = hosts(&update.updates);
        let mut gone = hosts(&update.withdraws);
        let mut chosen = Attributes::default();
        for attribute in &update.attrs {
            match attribute {
                BgpAttrItem::MPUpdates(it) => come.extend(hosts(&it.addrs)),
                BgpAttrItem::MPWithdraws(it) => gone.extend(hosts(&it.addrs)),
                BgpAttrItem::MED(it) => chosen.med = Some(it.value),
                BgpAttrItem::LocalPref(it) => chosen.local_pref = Some(it.value),
                BgpAttrItem::CommunityList(all) => chosen.communities.extend(
                    all.value
                        .iter()
                        .map(|it| Community::Standard((it.value >> 16) as u16, it.value as u16)),
                ),
                BgpAttrItem::LargeCommunityList(all) => chosen
                    .communities
                    .extend(all.value.iter().map(|it| Community::Large(it.ga, it.ldp1, it.ldp2))),
                _ => {}
            }
        }
        assert!(gone.iter().all(|address| self.routes.remove(address).is_some()));
        self.routes.extend(come.iter().map(|address| (*address, chosen.clone())));
        if !come.is_empty() {
            self.last = update.attrs;
        }
    }

    fn count(&self, kind: u8) -> usize {
        self.log.iter().filter(|(it, _)| *it == kind).count()
    }
}

fn hosts(addresses: &BgpAddrs) -> Vec<IpAddr> {
    match addresses {
        BgpAddrs::IPV4U(all) => {
            all.iter().inspect(|it| assert_eq!(it.prefixlen, 32)).map(|it| it.addr.into()).collect()
        }
        BgpAddrs::IPV6U(all) => all
            .iter()
            .inspect(|it| assert_eq!(it.prefixlen, 128))
            .map(|it| it.addr.into())
            .collect(),
        _ => Vec::new(),
    }
}

fn plain(addresses: &[&str]) -> Routes {
    addresses.iter().map(|it| (it.parse().unwrap(), Attributes::default())).collect()
}

fn address(number: u16) -> IpAddr {
    match number % 2 {
        0 => Ipv4Addr::from(0x0a00_0000 + u32::from(number)).into(),
        _ => Ipv6Addr::new(0xfd01, 0, 0, 0, 0, 0, 0, number).into(),
    }
}

fn attributes() -> impl Strategy<Value = Attributes> {
    let community = prop_oneof![
        any::<(u16, u16)>().prop_map(|(a, b)| Community::Standard(a, b)),
        any::<(u32, u32, u32)>().prop_map(|(a, b, c)| Community::Large(a, b, c)),
    ];
    let some = (vec(community, 0..Community::MOST), any::<Option<u32>>()).prop_map(|(all, med)| {
        Attributes { communities: Vec::from_iter(BTreeSet::from_iter(all)), med, local_pref: None }
    });
    prop_oneof![3 => Just(Attributes::default()), 1 => some]
}

proptest! {
    #[test]
    fn the_router_has_exactly_the_latest_offer(
        offers in vec((btree_map((0..24_u16).prop_map(address), attributes(), 0..24), any::<bool>()), 1..6),
    ) {
        let mut link = Link::usual();
        for (routes, reads) in offers {
            link.session.offer(Offer { routes: Arc::new(routes.clone()), shutting_down: false });
            link.session.tick(link.now);
            if reads {
                link.read();
                prop_assert_eq!(link.session.announced(), routes.len());
                prop_assert_eq!(&link.routes, &routes);
            }
        }
    }
}

#[test]
fn the_open_message_matches_the_settings() {
    let restart = Some(Restart { time: Duration::from_secs(20), restarted: true });
    let mut link = Link::new(Settings { restart, over_ipv6: false, ..settings() }, HOPS);
    link.read();
    let mut open = BgpOpenMessage::new();
    open.decode_from(&parameters(), &link.log[0].1).unwrap();
    assert_eq!((open.as_num, open.hold_time, open.router_id), (23456, 30, settings().router_id));
    let [v4, v6, refresh, asn, restart] = &open.caps[..] else { panic!("{:?}", open.caps) };
    assert_eq!([v4, v6], [&BgpCapability::SafiIPv4u, &BgpCapability::SafiIPv6u]);
    assert_eq!([refresh, asn], [&BgpCapability::CapRR, &BgpCapability::CapASN32(4_200_000_001)]);
    assert!(
        matches!(restart, BgpCapability::CapGR { restart_time: 20, restart_state: true, afis } if afis.len() == 2)
    );
}

#[test]
fn default_route_attributes_match_go_kube_vip() {
    let mut link = Link::usual();
    link.offer(&plain(&["10.0.0.9"]));
    let [BgpAttrItem::Origin(origin), BgpAttrItem::ASPath(path), BgpAttrItem::NextHop(hop)] =
        &link.last[..]
    else {
        panic!("{:?}", link.last)
    };
    assert_eq!((&origin.value, hop.value), (&BgpAttrOrigin::Igp, [10, 0, 0, 1].into()));
    assert!(matches!(&path.value[..], [BgpASitem::Seq(it)] if it.value[0].value == 4_200_000_001));
}

#[test]
fn an_internal_router_gets_a_local_preference_and_no_path() {
    let attributes = Attributes { local_pref: Some(200), ..Attributes::default() };
    let mut link =
        Link::established(Settings { local_as: ROUTER, attributes, ..settings() }, HOPS, &open());
    let mut routes = plain(&["10.0.0.8", "10.0.0.9"]);
    routes.first_entry().unwrap().get_mut().local_pref = Some(50);
    link.offer(&routes);
    assert!(link.routes.values().map(|it| it.local_pref).eq([Some(50), Some(200)]));
    assert!(
        link.last.iter().any(|it| matches!(it, BgpAttrItem::ASPath(path) if path.value.is_empty()))
    );
    link.session.offer(Offer { routes: Arc::new(routes), shutting_down: true });
    link.read();
    let last = Attributes {
        communities: vec![Community::GRACEFUL_SHUTDOWN],
        local_pref: Some(0),
        med: None,
    };
    assert!(link.routes.values().eq([&last, &last]));
}

#[test]
fn a_two_octet_as_router_gets_as_path_and_as4_path() {
    let mut link = Link::established(settings(), HOPS, &Open { four_octet_as: false, ..open() });
    link.offer(&plain(&["10.0.0.9"]));
    let has = |part: &[u8]| link.log[0].1.windows(part.len()).any(|it| it == part);
    assert!(has(&[0x40, 2, 4, 2, 1, 0x5b, 0xa0]) && has(&[0xc0, 17, 6, 2, 1, 0xfa, 0x56, 0xea, 1]));
}

#[test]
fn ten_thousand_routes_take_few_messages_and_a_change_takes_one() {
    let mut link = Link::usual();
    let mut routes: Routes = (0..10_000).map(|it| (address(it), Attributes::default())).collect();
    link.offer(&routes);
    assert_eq!((&link.routes, link.count(2)), (&routes, 7 + 22 + 2));
    routes.pop_last();
    link.offer(&routes);
    link.offer(&routes);
    assert_eq!((&link.routes, link.count(2)), (&routes, 32));
    link.offer(&Routes::new());
    assert!(link.routes.is_empty());
}

#[test]
fn routes_without_a_next_hop_wait_and_are_reported() {
    let mut link = Link::established(settings(), NextHops { v6: None, ..HOPS }, &open());
    let routes = plain(&["10.0.0.9", "fd00::9"]);
    link.offer(&routes);
    assert_eq!((&link.routes, link.session.announced()), (&plain(&["10.0.0.9"]), 1));
    assert!(link.session.obstacles()[0].starts_with("this host has no IPv6 address"));
    // IPv4 routes get an IPv6 next hop only if the router has that capability.
    link.session.set_next_hops(NextHops { v4: None, ..HOPS });
    link.read();
    assert_eq!(link.routes, plain(&["fd00::9"]));
    let mut link =
        Link::established(settings(), HOPS, &Open { families: vec![Family::V6], ..open() });
    link.offer(&routes);
    assert_eq!(
        link.session.obstacles(),
        ["the router has not activated IPv4 unicast for this session"]
    );
}

#[test]
fn an_unnumbered_session_carries_ipv4_by_the_link_local_address() {
    let link_local: Ipv6Addr = "fe80::1".parse().unwrap();
    let hops = NextHops { link_local: Some(link_local), ..NextHops::default() };
    let mut link = Link::established(settings(), hops, &Open { extended_next_hop: true, ..open() });
    link.offer(&plain(&["10.0.0.9"]));
    let hop = link_local.octets();
    let expected = [&[0x80, 14, 42, 0, 1, 1, 32][..], &hop, &hop, &[0, 32, 10, 0, 0, 9]].concat();
    assert!(link.log[0].1[4..].starts_with(&expected), "{:?}", link.log[0]);
}

#[test]
fn nothing_is_sent_while_undecided_or_held_down_and_all_again_on_request() {
    let hold_down = Duration::from_secs(2);
    let mut link = Link::established(Settings { hold_down, ..settings() }, HOPS, &open());
    let routes = plain(&["10.0.0.9", "fd00::9"]);
    link.offer(&routes);
    link.wait(hold_down / 2);
    assert_eq!(link.count(2), 0);
    link.wait(hold_down / 2);
    assert_eq!(std::mem::take(&mut link.routes), routes);
    link.send(&message(5, &[0, 2, 0, 1]));
    assert_eq!(link.routes, plain(&["fd00::9"]));
    let mut undecided = Link::usual();
    undecided.wait(Duration::from_secs(8));
    assert_eq!(undecided.count(2), 0, "not even End-of-RIB");
}

#[test]
fn a_flood_of_routes_stops_no_keepalive_and_uses_no_memory() {
    let mut link = Link::usual();
    let flood = message(2, &[0; 3000]).repeat(20);
    for _ in 0..300 {
        link.send(&flood);
        link.wait(Duration::from_millis(100));
        assert!(link.session.input.capacity() < 4096);
    }
    assert_eq!((link.count(4), link.session.state()), (10, State::Established));
}

#[test]
fn silence_ends_a_session_unless_the_hold_time_is_zero() {
    let mut link = Link::usual();
    link.wait(Duration::from_millis(8999));
    assert_eq!(link.session.end(), None);
    link.wait(Duration::from_millis(1));
    assert_eq!(link.session.end(), Some(&End::Silent(Duration::from_secs(9))));
    assert_eq!(link.log.last(), Some(&(3, vec![4, 0])));
    let mut mute = Link::new(settings(), HOPS);
    mute.wait(Duration::from_secs(60));
    assert_eq!(mute.session.end(), Some(&End::Silent(Duration::from_secs(30))));
    let mut link = Link::established(settings(), HOPS, &Open { hold_time: 0, ..open() });
    link.wait(Duration::from_secs(86_400));
    assert_eq!((link.session.state(), link.log.len()), (State::Established, 0));
}

#[test]
fn a_stalled_router_has_bounded_output_until_the_send_hold_timer_expires() {
    let Link { mut session, mut now, .. } = Link::usual();
    for second in 0..=120 {
        assert_eq!(session.end(), None);
        let routes = Arc::new([(address(second), Attributes::default())].into());
        session.offer(Offer { routes, shutting_down: false });
        session.receive(&message(4, &[]), now);
        session.tick(now);
        assert!(session.output().len() < 150);
        now += Duration::from_secs(1);
    }
    assert_eq!(session.end(), Some(&End::Sent(Notification::SEND_HOLD_TIMER_EXPIRED)));
}

#[test]
fn each_fault_of_a_router_gets_its_notification() {
    let with = |at: usize, value: u8| {
        let mut bytes = encoded(&open());
        bytes[at] = value;
        bytes
    };
    let unspecified = Ipv4Addr::UNSPECIFIED;
    for (bytes, expected) in [
        (b"HTTP/1.1 400 Bad Request\r\n\r\n".to_vec(), &[1, 1][..]),
        (message(4, &[0]), &[1, 2, 0, 20]),
        (with(16, 0x20), &[1, 2, 0x20, 51]),
        (message(9, &[]), &[1, 3, 9]),
        (with(HEADER, 3), &[2, 1, 0, 4]),
        (with(HEADER + 9, 3), &[2, 0]),
        (with(HEADER + 10, 1), &[2, 4]),
        (with(HEADER + 13, 200), &[2, 0]),
        (encoded(&Open { asn: 1, ..open() }), &[2, 2]),
        (encoded(&Open { router_id: unspecified, ..open() }), &[2, 3]),
        (encoded(&Open { hold_time: 2, ..open() }), &[2, 6]),
        (message(4, &[]), &[5, 1]),
        (encoded(&open()).repeat(2), &[5, 2]),
    ] {
        let mut link = Link::new(Settings { remote_as: Some(ROUTER), ..settings() }, HOPS);
        link.send(&bytes);
        assert_eq!(link.log.last(), Some(&(3, expected.to_vec())), "{bytes:?}");
        assert_eq!(link.session.state(), State::Idle);
    }
}

#[test]
fn an_open_with_extended_lengths_and_no_families_is_one_for_ipv4() {
    let body = [4, 0xfe, 0x4c, 0, 9, 10, 0, 0, 254, 255, 255, 0, 5, 2, 0, 2, 2, 0];
    let mut link = Link::new(settings(), HOPS);
    link.send(&message(1, &body));
    let expected = Open { families: vec![Family::V4], four_octet_as: false, ..open() };
    assert_eq!(link.session.remote, Some(expected));
}

#[test]
fn any_external_as_excludes_the_local_one() {
    let settings = Settings { remote_as: Some(ANY_EXTERNAL_AS), ..settings() };
    Link::established(settings.clone(), HOPS, &open());

    let mut link = Link::new(settings.clone(), HOPS);
    link.send(&encoded(&Open { asn: settings.local_as, ..open() }));
    assert_eq!(link.session.end(), Some(&End::Sent(Notification::BAD_AS)));
}

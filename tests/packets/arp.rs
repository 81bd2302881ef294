//! ARP (RFC 826, RFC 5227) for VIPs.

use std::net::Ipv4Addr;

use kube_vip_common::address::MacAddress;
use kube_vip_common::event::{ARP_CONFLICT, Event, INTERVAL, LOG_LINE};
use kube_vip_common::stats::Reason;

use super::cluster::*;
use super::frames::*;
use super::kernel::*;

const ZERO: Ipv4Addr = Ipv4Addr::UNSPECIFIED;

fn request() -> Arp {
    Arp::request((CLIENT, CLIENT4), VIP4)
}

/// A request and its announcing form, RFC 5227 §3: both addresses the same.
fn announcement(by: kube_vip::view::Mac) -> Arp {
    Arp::request((by, VIP4), VIP4)
}

#[test]
fn owner_answers_requests_of_every_form() {
    let mut kernel = Kernel::owning(&held(Frontends::new()));
    let unicast = Arp { to: HOST, ..request() };
    // RFC 5227 §2.1.1: a probe has no sender address.
    let probe = Arp::request((STRANGER, ZERO), VIP4);
    for request in [request(), unicast, probe] {
        let answer = Arp::reply((HOST, VIP4), request.sender);
        kernel.xdp(&request.frame()).transmitted(&answer.frame(), &[Reason::ArpAnswered]);
    }
}

#[test]
fn the_reply_keeps_trailing_bytes() {
    let mut kernel = Kernel::owning(&held(Frontends::new()));
    let padding = [0xab; 18];
    let request = [request().frame(), padding.to_vec()].concat();
    let answer = Arp::reply((HOST, VIP4), (CLIENT, CLIENT4)).frame();
    let answer = [answer, padding.to_vec()].concat();
    kernel.xdp(&request).transmitted(&answer, &[Reason::ArpAnswered]);
}

#[test]
fn only_the_owner_answers() {
    let probe = Arp::request((STRANGER, ZERO), VIP4);
    for desired in [held, elsewhere, nowhere].map(|state| state(Frontends::new())) {
        let mut kernel = Kernel::new(&desired);
        for request in [request(), Arp { to: HOST, ..request() }, probe] {
            kernel.xdp(&request.frame()).dropped(&[Reason::ArpSwallowed]);
        }
    }
}

#[test]
fn the_owner_stops_answering_when_its_lease_expires() {
    let mut kernel = Kernel::owning(&held(Frontends::new()));
    let answer = Arp::reply((HOST, VIP4), (CLIENT, CLIENT4)).frame();
    kernel.xdp(&request().frame()).transmitted(&answer, &[Reason::ArpAnswered]);
    kernel.let_lease_expire();
    kernel.xdp(&request().frame()).dropped(&[Reason::ArpSwallowed]);
    kernel.own_for(std::time::Duration::from_secs(60));
    kernel.xdp(&request().frame()).transmitted(&answer, &[Reason::ArpAnswered]);
}

#[test]
fn only_uplinks_answer() {
    let mut kernel = Kernel::owning(&held(Frontends::new()));
    kernel.remove_uplink();
    kernel.xdp(&request().frame()).dropped(&[Reason::ArpSwallowed]);
}

#[test]
fn the_holder_may_announce_the_vip() {
    // While the owner is unknown, any agent may claim the VIP.
    for desired in [elsewhere, nowhere].map(|state| state(Frontends::new())) {
        let mut kernel = Kernel::new(&desired);
        for message in [
            announcement(PEER),
            Arp::reply((PEER, VIP4), (HOST, HOST4)),
            Arp::reply((PEER, VIP4), (BROADCAST, VIP4)),
            Arp::request((PEER, VIP4), HOST4),
        ] {
            kernel.xdp(&message.frame()).untouched(&message.frame());
        }
        assert_eq!(kernel.events(), []);
    }
}

#[test]
fn a_reflected_own_announcement_passes() {
    let mut kernel = Kernel::owning(&held(Frontends::new()));
    kernel.xdp(&announcement(HOST).frame()).untouched(&announcement(HOST).frame());
}

#[test]
fn foreign_claim_is_dropped_and_reported() {
    // If the VIP is held locally, a peer's claim is a conflict too.
    let (here, there) = (held(Frontends::new()), elsewhere(Frontends::new()));
    for (desired, by) in [(&here, STRANGER), (&here, PEER), (&there, STRANGER), (&there, HOST)] {
        for claim in [
            announcement(by),
            Arp::reply((by, VIP4), (HOST, HOST4)),
            Arp::reply((by, VIP4), (BROADCAST, VIP4)),
            Arp::request((by, VIP4), CLIENT4),
            // The ARP sender field counts, not the Ethernet source.
            Arp { from: PEER, ..announcement(by) },
        ] {
            let mut kernel = Kernel::owning(desired);
            let before = kube_vip::boot_time();
            kernel.xdp(&claim.frame()).dropped(&[Reason::AddressConflict]);
            let events = kernel.events();
            let [event] = events.as_slice() else { panic!("{events:?}") };
            assert!((before..=kube_vip::boot_time()).contains(&event.time));
            let expected = Event {
                time: event.time,
                kind: ARP_CONFLICT,
                ifindex: IFINDEX,
                address: VIP4.into(),
                mac: MacAddress::new(by.0),
                pad: 0,
            };
            assert_eq!(*event, expected);
        }
    }
}

#[test]
fn repeated_claims_cause_one_event() {
    let mut kernel = Kernel::owning(&held(Frontends::new()));
    let claim = announcement(STRANGER).frame();
    kernel.xdp(&claim).dropped(&[Reason::AddressConflict]);
    for _ in 0..5 {
        kernel.xdp(&claim).dropped(&[Reason::AddressConflict, Reason::EventSuppressed]);
    }
    assert_eq!(kernel.events().len(), 1);
    std::thread::sleep(std::time::Duration::from_nanos(INTERVAL));
    kernel.xdp(&claim).dropped(&[Reason::AddressConflict]);
    assert_eq!(kernel.events().len(), 1);
}

#[test]
fn a_log_line_is_an_event_with_reason_and_sender() {
    for logging in [false, true] {
        let mut kernel =
            Kernel::owning(&kube_vip::plan::DataPlane { logging, ..held(Frontends::new()) });
        kernel.xdp(&announcement(STRANGER).frame()).dropped(&[Reason::AddressConflict]);
        let line = kernel.events().get(1).map(|event| (event.kind, event.mac.octets));
        assert_eq!(
            line,
            logging.then_some((LOG_LINE | Reason::AddressConflict as u32, STRANGER.0))
        );
    }
}

#[test]
fn other_messages_pass_untouched() {
    let mut kernel = Kernel::owning(&held(Frontends::new()));
    let with = |types| Arp { types, ..request() };
    for message in [
        Arp::request((CLIENT, CLIENT4), HOST4),
        Arp::request((CLIENT, ZERO), HOST4),
        Arp::request((STRANGER, CLIENT4), CLIENT4),
        Arp::reply((CLIENT, CLIENT4), (HOST, HOST4)),
        // A reply to the VIP, and operations of RARP and InARP.
        Arp::reply((CLIENT, CLIENT4), (HOST, VIP4)),
        Arp { operation: 3, ..request() },
        Arp { operation: 8, ..request() },
        Arp { operation: 0x0100, ..request() },
        with((6, 0x0800, 6, 4)),
        with((0x0100, 0x0800, 6, 4)),
        with((1, 0x86dd, 6, 4)),
        with((1, 0x0800, 8, 4)),
        with((1, 0x0800, 6, 16)),
    ] {
        kernel.xdp(&message.frame()).untouched(&message.frame());
    }
    for length in 14..42 {
        let short = &request().frame()[..length];
        kernel.xdp(short).untouched(short);
    }
    assert_eq!(kernel.events(), []);
}

#[test]
fn host_addresses_with_balanced_ports_are_left_to_the_kernel() {
    let mut kernel = Kernel::owning(&own_addresses(Frontends::new()));
    for message in [request(), announcement(STRANGER), Arp::reply((STRANGER, VIP4), (HOST, HOST4))]
    {
        kernel.xdp(&message.frame()).untouched(&message.frame());
    }
}

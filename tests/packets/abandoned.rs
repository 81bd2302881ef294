//! Tests the programs after their agent has died, including passing all traffic after a timeout.

use std::time::Duration;

use kube_vip::boot_time;
use kube_vip::plan::Vip;
use kube_vip_common::clock::{AGENT_TIMEOUT_SECONDS, EXPIRY, ROUTE_EXPIRY};
use kube_vip_common::settings::VACATED;
use kube_vip_common::stats::Reason;

use super::cluster::*;
use super::frames::*;
use super::kernel::*;
use super::nd::{ADVERTISEMENT, message};

/// Seconds; must be less than the machine's uptime.
const LIMIT: u32 = 120;

fn now() -> u32 {
    (boot_time() / 1_000_000_000) as u32
}

fn desired() -> kube_vip::plan::DataPlane {
    let desired = held(everywhere(&[At::Host, At::Pod(1), At::Peer]));
    kube_vip::plan::DataPlane { abandoned_after: Duration::from_secs(LIMIT.into()), ..desired }
}

#[test]
fn everything_passes_after_a_long_time_without_an_agent() {
    let mut kernel = Kernel::owning(&desired());
    let request = Arp::request((CLIENT, CLIENT4), VIP4).frame();
    let claim = Arp::request((STRANGER, VIP4), VIP4).frame();
    let spoken = Arp::reply((HOST, VIP4), (CLIENT, CLIENT4)).frame();
    let answer = Arp::reply((HOST, VIP4), (CLIENT, CLIENT4)).frame();
    let ping = Packet::icmp(false, 8, 0, &[0; 8]).between(CLIENT4.into(), VIP4.into()).frame();

    kernel.set_clock(now() - LIMIT + 60);
    kernel.xdp(&request).transmitted(&answer, &[Reason::ArpAnswered]);
    // Until the next ARP packet, traffic is still handled as before.
    kernel.set_clock(now() - LIMIT - 1);
    assert_eq!(kernel.xdp(&ping).verdict, Verdict::Transmit);
    kernel.xdp(&request).passed(&request, &[]);
    kernel.xdp(&claim).passed(&claim, &[]);
    kernel.xdp(&ping).passed(&ping, &[]);
    // The owner's deadline does not matter any more, in either direction.
    kernel.let_lease_expire();
    kernel.egress(&spoken).untouched(&spoken);

    // An agent comes back.
    kernel.set_clock(now());
    kernel.own_for(Duration::from_secs(60));
    kernel.apply(&desired());
    kernel.xdp(&request).transmitted(&answer, &[Reason::ArpAnswered]);
    assert_eq!(kernel.xdp(&ping).verdict, Verdict::Transmit);
}

#[test]
fn neighbour_discovery_passes_after_the_agent_timeout() {
    let mut kernel = Kernel::owning(&desired());
    kernel.set_clock(now() - LIMIT - 1);
    let asked = super::nd::solicitation(&[]).frame();
    kernel.xdp(&asked).passed(&asked, &[]);
    let ping = Packet::icmp(true, 128, 0, &[0; 8]).between(CLIENT6.into(), VIP6.into()).frame();
    kernel.xdp(&ping).passed(&ping, &[]);
}

#[test]
fn without_a_limit_or_before_the_first_agent_nothing_is_abandoned() {
    let request = Arp::request((CLIENT, CLIENT4), VIP4).frame();
    let answer = Arp::reply((HOST, VIP4), (CLIENT, CLIENT4)).frame();
    let mut never = Kernel::owning(&held(Frontends::new()));
    never.set_clock(1);
    never.xdp(&request).transmitted(&answer, &[Reason::ArpAnswered]);
    let mut fresh = Kernel::owning(&desired());
    fresh.xdp(&request).transmitted(&answer, &[Reason::ArpAnswered]);
}

/// Programs whose agent's last heartbeat was a few seconds ago.
fn alone(desired: &kube_vip::plan::DataPlane) -> Kernel {
    let mut kernel = Kernel::new(desired);
    kernel.set_clock(now() - AGENT_TIMEOUT_SECONDS - 1);
    kernel
}

fn answer() -> Vec<u8> {
    Arp::reply((HOST, VIP4), (CLIENT, CLIENT4)).frame()
}

#[test]
fn the_next_owner_is_trusted_without_an_agent() {
    let option = [&[2, 1], STRANGER.0.as_slice()].concat();
    let claims = [
        Arp::reply((STRANGER, VIP4), (HOST, HOST4)).frame(),
        Arp::request((STRANGER, VIP4), VIP4).frame(),
        message(ADVERTISEMENT, 0x20, VIP6, &option)
            .between(VIP6.into(), HOST6.into())
            .link(STRANGER, HOST)
            .frame(),
    ];
    // The result is the same whether or not the VIP is held locally.
    for desired in [elsewhere, held] {
        let mut kernel = Kernel::new(&desired(Frontends::new()));
        kernel.set_clock(now());
        for claim in &claims {
            assert_eq!(kernel.xdp(claim).verdict, Verdict::Drop);
        }
        let mut kernel = alone(&desired(Frontends::new()));
        for claim in &claims {
            kernel.xdp(claim).passed(claim, &[]);
        }
    }
}

#[test]
fn the_kernel_answers_for_a_vip_only_once_no_address_of_the_agents_is_left() {
    let request = Arp::request((CLIENT, CLIENT4), VIP4).frame();
    let asked = super::nd::solicitation(&[]).frame();
    let spoken = answer();
    let frontends = || everywhere(&[At::Host, At::Peer]);
    let (there, here) = (elsewhere(frontends()), held(frontends()));
    for (desired, addresses_expire) in [(&there, true), (&here, true), (&there, false)] {
        let desired = kube_vip::plan::DataPlane { addresses_expire, ..desired.clone() };
        // The agent was killed while releasing the VIP: the address remains, but another host owns it.
        let mut kernel = alone(&desired);
        // The real clock runs on between the packets.
        for silent in [AGENT_TIMEOUT_SECONDS + 1, EXPIRY - 5] {
            kernel.set_clock(now() - silent);
            kernel.xdp(&request).dropped(&[Reason::ArpSwallowed]);
            kernel.xdp(&asked).dropped(&[Reason::NdSwallowed]);
        }
        kernel.set_clock(now() - EXPIRY - 1);
        if addresses_expire {
            kernel.xdp(&request).passed(&request, &[]);
            kernel.xdp(&asked).passed(&asked, &[]);
        } else {
            kernel.xdp(&request).dropped(&[Reason::ArpSwallowed]);
            kernel.xdp(&asked).dropped(&[Reason::NdSwallowed]);
        }
        // An owner without an agent keeps answering until its lease expires.
        kernel.own_for(Duration::from_secs(60));
        kernel.xdp(&request).transmitted(&spoken, &[Reason::ArpAnswered]);
    }
}

#[test]
fn programs_yield_to_another_local_program_that_announces_the_vip() {
    let syn = Packet::tcp(false, (41_000, PORT), SYN, b"").frame();
    let announcement = Arp::request((HOST, VIP4), VIP4).frame();
    let request = Arp::request((CLIENT, CLIENT4), VIP4).frame();
    for desired in [elsewhere, held] {
        let mut kernel = alone(&desired(everywhere(&[At::Pod(1)])));
        assert_ne!(kernel.xdp(&syn).frame, syn, "it is balanced until then");
        kernel.egress(&announcement).untouched(&announcement);
        kernel.xdp(&syn).passed(&syn, &[]);
        kernel.xdp(&request).passed(&request, &[]);
        kernel.egress(&answer()).untouched(&answer());

        // An agent comes back.
        kernel.set_clock(now());
        kernel.apply(&desired(everywhere(&[At::Pod(1)])));
        assert_ne!(kernel.xdp(&syn).frame, syn);
        kernel.xdp(&request).dropped(&[Reason::ArpSwallowed]);
        kernel.egress(&answer()).dropped(&[Reason::ArpFenced]);
    }
}

#[test]
fn a_stalled_agent_is_not_mistaken_for_its_successor() {
    let syn = Packet::tcp(false, (41_000, PORT), SYN, b"").frame();
    let announcement = Arp::request((HOST, VIP4), VIP4).frame();
    for desired in [elsewhere, held] {
        let mut kernel = alone(&desired(everywhere(&[At::Pod(1)])));
        kernel.announce(&announcement).dropped(&[Reason::ArpFenced]);
        assert_ne!(kernel.xdp(&syn).frame, syn);
        kernel.own_for(Duration::from_secs(60));
        kernel.announce(&announcement).untouched(&announcement);
        assert_ne!(kernel.xdp(&syn).frame, syn);
    }
}

fn vacate(kernel: &mut Kernel) {
    let map = &mut kernel.object.maps.settings;
    let mut settings = map.get(&0, 0).unwrap();
    settings.flags |= VACATED;
    map.set(0, &settings, 0).unwrap();
}

#[test]
fn a_successors_claim_lifts_the_fence_of_that_vip_only() {
    let announcement = Arp::request((HOST, VIP4), VIP4).frame();
    let request = Arp::request((CLIENT, CLIENT4), VIP4).frame();
    let desired = held(everywhere(&[At::Pod(1)]));
    let mut kernel = alone(&desired);
    kernel.egress(&announcement).untouched(&announcement);
    kernel.xdp(&super::nd::solicitation(&[]).frame()).dropped(&[Reason::NdSwallowed]);

    // The fence is complete again when an agent returns and is killed.
    kernel.set_clock(now());
    kernel.apply(&desired);
    kernel.set_clock(now() - AGENT_TIMEOUT_SECONDS - 1);
    kernel.xdp(&request).dropped(&[Reason::ArpSwallowed]);
}

#[test]
fn after_a_clean_exit_balancing_continues_until_a_successor_answers() {
    let syn = Packet::tcp(false, (41_000, PORT), SYN, b"").frame();
    let request = Arp::request((CLIENT, CLIENT4), VIP4).frame();
    let mut kernel = Kernel::new(&elsewhere(everywhere(&[At::Pod(1)])));
    kernel.set_clock(now());
    vacate(&mut kernel);
    kernel.xdp(&request).passed(&request, &[]);
    kernel.set_clock(now() - ROUTE_EXPIRY);
    assert_ne!(kernel.xdp(&syn).frame, syn);
    kernel.egress(&answer()).untouched(&answer());
    kernel.xdp(&syn).passed(&syn, &[]);
}

#[test]
fn a_new_flow_from_a_router_ends_balancing_once_the_agents_routes_are_gone() {
    let syn = || Packet::tcp(false, (41_000, PORT), SYN, b"");
    let (from_router, from_peer) = (syn().frame(), syn().link(PEER, HOST).ttl(240).frame());
    for (backend, is_vacated, limit) in
        [(At::Pod(1), true, AGENT_TIMEOUT_SECONDS), (At::Peer, false, ROUTE_EXPIRY)]
    {
        let mut desired = elsewhere(everywhere(&[backend]));
        let routed = |vip: &Vip| Vip { routed: true, ..vip.clone() };
        desired.vips = desired.vips.iter().map(|(address, vip)| (*address, routed(vip))).collect();
        desired.routes_expire = true;
        let mut kernel = Kernel::new(&desired);
        if is_vacated {
            vacate(&mut kernel);
        }
        kernel.set_clock(now() - limit + 3);
        assert_ne!(kernel.xdp(&from_router).frame, from_router);
        kernel.set_clock(now() - limit);
        assert_ne!(kernel.xdp(&from_peer).frame, from_peer, "a slow restart keeps serving peers");
        kernel.xdp(&from_router).passed(&from_router, &[]);
        kernel.xdp(&from_peer).passed(&from_peer, &[]);
    }
}

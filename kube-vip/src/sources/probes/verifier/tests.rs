use super::*;
use crate::sources::probes::hysteresis::MIN_HOLD;
use crate::view::Mac;
use crate::view::PathState::{Blocked, Open, Unknown};

fn ip(host: u8) -> IpAddr {
    [10, 0, 0, host].into()
}

struct Simulation {
    verifier: Verifier,
    now: Instant,
}

impl Simulation {
    fn new() -> Self {
        let hop = ProbeHop { interface: 2, source: Mac([2; 6]), destination: Mac([4; 6]) };
        let target = PathTarget {
            source: ip(1),
            hop,
            on_link: true,
            other_links: vec![hop],
            vips: vec![(ip(100), hop), (ip(101), hop)],
            service_vips: vec![(ip(110), hop), (ip(111), hop)],
        };
        let now = Instant::now();
        let mut verifier = Verifier::new(now);
        verifier.set_target(now, Some(&target));
        Self { verifier, now }
    }

    /// Runs on a network that carries some probes, and returns the states of the direct path and the tunnel.
    fn run(&mut self, seconds: u64, mut carries: impl FnMut(Traffic) -> bool) -> [PathState; 2] {
        let end = self.now + Duration::from_secs(seconds);
        while let Some(due) = self.verifier.due().filter(|due| *due <= end) {
            let probes = self.verifier.poll(due).to_vec();
            for probe in probes.iter().filter(|it| carries(it.traffic)) {
                assert!(self.verifier.record_answer(due, probe.nonce));
            }
        }
        self.now = end;
        let paths = self.verifier.paths();
        [paths.direct, paths.tunnel]
    }

    fn report(&self) -> PathReport {
        self.verifier.report(self.now).expect("results")
    }
}

#[test]
fn paths_degrade_in_order_and_recover() {
    let mut net = Simulation::new();
    assert_eq!(net.verifier.report(net.now), None);
    assert_eq!(net.run(0, |_| true), [Open, Unknown]);
    assert!(!net.report().needs_tunnel);
    assert_eq!(net.run(4, |it| it != Traffic::Direct), [Blocked, Open]);
    assert!(net.report().needs_tunnel);
    assert_eq!(net.run(5, |it| it == Traffic::Baseline), [Blocked, Blocked]);
    assert_eq!(net.verifier.paths().other_links, Blocked);
    assert_eq!(net.run(9, |_| true), [Blocked, Blocked]);
    assert_eq!(net.run(6, |_| true), [Open, Unknown]);
    assert!(net.report().needs_tunnel, "tunnelled packets may be in flight");
    net.run(MIN_HOLD.as_secs(), |_| true);
    assert_eq!(net.report(), PathReport::default());
}

#[test]
fn a_peer_gets_time_to_attach_to_each_new_link() {
    let mut net = Simulation::new();
    net.run(3, |it| it != Traffic::OtherLink);
    net.run(1, |_| true);
    assert_eq!(net.verifier.paths().other_links, Open);

    let mut target = net.verifier.target.clone().unwrap();
    target.other_links.push(ProbeHop { interface: 3, ..target.hop });
    net.verifier.set_target(net.now, Some(&target));
    net.run(3, |it| it != Traffic::OtherLink);
    assert_eq!(net.verifier.paths().other_links, Unknown);
    net.run(2, |it| it != Traffic::OtherLink);
    assert_eq!(net.verifier.paths().other_links, Blocked);
}

#[test]
fn an_intermittent_path_stops_being_retried() {
    let mut net = Simulation::new();
    let reopened = (0..20).filter(|_| {
        assert_eq!(net.run(10, |it| it != Traffic::Direct)[0], Blocked);
        net.run(30, |_| true)[0] == Open
    });
    assert_eq!(reopened.count(), 2);
    assert_eq!(net.run(30, |_| true)[0], Open);
}

#[test]
fn a_peer_without_path_probe_support_gets_only_control_probes() {
    let states = Simulation::new().run(60, |traffic| {
        assert_eq!(traffic, Traffic::Baseline);
        false
    });
    assert_eq!(states, [Unknown, Unknown]);
}

#[test]
fn outages_and_random_loss_block_nothing() {
    let mut seed = 1_u64;
    for percent in [5, 20, 50, 100] {
        let mut net = Simulation::new();
        net.run(1, |_| true);
        for _ in 0..600 {
            let states = net.run(1, |_| {
                seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                (seed >> 33) % 100 >= percent
            });
            assert_eq!(states, [Open, Unknown], "{percent}% loss");
        }
    }
}

#[test]
fn a_stalled_process_blocks_nothing() {
    let Simulation { mut verifier, mut now } = Simulation::new();
    for _ in 0..100 {
        let probes = verifier.poll(now).to_vec();
        now += Duration::from_secs(30);
        // The baseline is read first, long after the timeout, and timers run between the answers.
        for probe in probes.iter().rev() {
            assert!(verifier.record_answer(now, probe.nonce));
            if probe.nonce != probes[0].nonce {
                assert!(verifier.poll(now).is_empty());
            }
        }
    }
    assert_eq!(verifier.paths().direct, Open);
}

#[test]
fn replies_need_every_configured_vip_and_one_of_a_service() {
    let blocked = |dropped: &[Traffic]| {
        let mut net = Simulation::new();
        net.run(1, |it| !dropped.contains(&it));
        net.report().replies_blocked
    };
    assert!(blocked(&[Traffic::FromVip(ip(101))]));
    assert!(!blocked(&[Traffic::FromServiceVip(ip(110))]));
    assert!(blocked(&[Traffic::FromServiceVip(ip(110)), Traffic::FromServiceVip(ip(111))]));
}

#[test]
fn a_report_survives_a_restart_and_then_expires() {
    let mut net = Simulation::new();
    let report = Some(PathReport { needs_tunnel: true, replies_blocked: false });
    net.verifier.record_peer_report(net.now, report);
    net.run(60, |it| it != Traffic::Direct);
    net.verifier.record_peer_report(net.now, None);
    assert_eq!(net.run(REPORT_LIFETIME.as_secs(), |_| false), [Blocked, Open]);
    assert_eq!(net.verifier.paths().report, report);
    net.verifier.record_peer_report(net.now, None);
    assert_eq!(net.verifier.paths().report, None);
}

#[test]
fn late_answers_block_no_path() {
    let mut net = Simulation::new();
    let mut in_flight = Vec::new();

    for _ in 0..50 {
        let now = net.verifier.due().unwrap();
        for probe in net.verifier.poll(now).to_vec() {
            let delay = if probe.traffic == Traffic::Baseline {
                Duration::ZERO
            } else {
                3 * REORDERING_WAIT
            };
            in_flight.push((now + delay, probe.nonce));
        }
        for (_, nonce) in in_flight.extract_if(.., |(arrival, _)| *arrival <= now) {
            net.verifier.record_answer(now, nonce);
        }

        let paths = net.verifier.paths();
        assert!(![paths.direct, paths.from_vip].contains(&Blocked), "{paths:?}");
    }
}

//! Simulates routers on one link, each with a drifting clock and a kernel that enforces its lease.

use std::net::IpAddr;
use std::time::Duration;

use kube_vip_vrrp::{Received, Router, Settings, State, Version};
use proptest::collection::vec;
use proptest::prelude::*;

const INTERVAL_MS: u64 = 100;

struct Host {
    settings: Settings,
    router: Option<Router>,
    /// Microseconds that its clock advances per true millisecond.
    rate: u64,
    lease_end: Duration,
    frozen: bool,
    isolated: bool,
    queue: Vec<Received>,
}

struct Link {
    hosts: Vec<Host>,
    now_ms: u64,
    mismatched: bool,
}

#[derive(Clone, Copy, Debug)]
enum Event {
    Start,
    Stop,
    Kill,
    Freeze,
    Thaw,
    Priority(u8),
}

impl Host {
    fn clock(&self, now_ms: u64) -> Duration {
        Duration::from_micros(now_ms * self.rate)
    }

    /// Returns the priorities that it advertises.
    fn run(&mut self, now_ms: u64) -> Vec<u8> {
        let now = self.clock(now_ms);
        let Some(router) = self.router.as_mut().filter(|_| !self.frozen) else { return Vec::new() };
        router.settings = self.settings;
        let mut sent: Vec<u8> =
            self.queue.drain(..).filter_map(|it| router.receive(it, now)).collect();
        if now >= router.deadline() {
            sent.extend(router.poll(now));
        }
        self.lease_end = match router.state() {
            State::Master(lease) => lease.until,
            State::Backup { .. } | State::Claiming => Duration::ZERO,
        };
        sent
    }
}

impl Link {
    fn new(priorities: &[u8], preempt_delay_ms: Option<u64>) -> Self {
        let host = |(priority, number): (&u8, u8)| {
            let settings = Settings {
                version: Version::V3,
                address: IpAddr::from([10, 0, 0, number]),
                priority: *priority,
                interval: Duration::from_millis(INTERVAL_MS),
                preempt_delay: preempt_delay_ms.map(Duration::from_millis),
            };
            let router = Some(Router::new(settings, Duration::ZERO));
            let lease_end = Duration::ZERO;
            Host {
                settings,
                router,
                rate: 1000,
                lease_end,
                frozen: false,
                isolated: false,
                queue: Vec::new(),
            }
        };
        Self { hosts: priorities.iter().zip(1..).map(host).collect(), now_ms: 0, mismatched: false }
    }

    fn send(&mut self, from: usize, priority: u8) {
        let Host { settings: Settings { address: source, interval, .. }, isolated, .. } =
            self.hosts[from];
        for host in self
            .hosts
            .iter_mut()
            .filter(|it| it.settings.address != source && it.isolated == isolated)
        {
            host.queue.push(Received { source, priority, interval, mismatched: self.mismatched });
        }
    }

    fn apply(&mut self, index: usize, event: Event) {
        let host = &mut self.hosts[index];
        match event {
            Event::Start if host.router.is_none() => {
                host.router = Some(Router::new(host.settings, host.clock(self.now_ms)));
                host.queue.clear();
            }
            Event::Stop if !host.frozen => {
                if let Some(priority) = host.router.take().and_then(Router::stop) {
                    host.lease_end = Duration::ZERO;
                    self.send(index, priority);
                }
            }
            Event::Start | Event::Stop => {}
            Event::Kill => host.router = None,
            Event::Freeze => host.frozen = true,
            Event::Thaw => host.frozen = false,
            Event::Priority(priority) => host.settings.priority = priority,
        }
    }

    /// Advances by a millisecond, which is also the link's latency, and returns the hosts that answer.
    fn step(&mut self) -> Vec<usize> {
        self.now_ms += 1;
        let sent: Vec<_> = self.hosts.iter_mut().map(|host| host.run(self.now_ms)).collect();
        for (from, priorities) in sent.into_iter().enumerate() {
            priorities.into_iter().for_each(|priority| self.send(from, priority));
        }
        let answers = |host: &Host| host.lease_end > host.clock(self.now_ms);
        (0..self.hosts.len()).filter(|index| answers(&self.hosts[*index])).collect()
    }

    /// Returns the last owner, and panics if there are ever two.
    fn run(&mut self, milliseconds: u64) -> Option<usize> {
        let mut owners = Vec::new();
        for _ in 0..milliseconds {
            owners = self.step();
            assert!(owners.len() < 2, "{owners:?} both answer at {} ms", self.now_ms);
        }
        owners.pop()
    }
}

fn event() -> impl Strategy<Value = Event> {
    let plain = vec![
        Event::Start,
        Event::Start,
        Event::Stop,
        Event::Kill,
        Event::Freeze,
        Event::Thaw,
        Event::Thaw,
    ];
    prop_oneof![3 => proptest::sample::select(plain), 1 => (1..=255u8).prop_map(Event::Priority)]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1000))]

    #[test]
    fn there_are_never_two_owners_without_packet_loss(
        hosts in vec((prop_oneof![Just(100), 1..=255u8], 990..=1010u64), 2..5),
        preempt_delay in proptest::option::of(0..300u64),
        events in vec((0..12usize, event(), 0..6 * INTERVAL_MS), 0..30),
    ) {
        let priorities: Vec<u8> = hosts.iter().map(|it| it.0).collect();
        let mut link = Link::new(&priorities, preempt_delay);
        link.hosts.iter_mut().zip(&hosts).for_each(|(host, it)| host.rate = it.1);
        for (index, event, delay) in events {
            link.run(delay);
            link.apply(index % hosts.len(), event);
        }
        for index in 0..hosts.len() {
            link.apply(index, Event::Thaw);
            link.apply(index, Event::Start);
        }
        let owner = link.run(20 * INTERVAL_MS).expect("an owner");
        let highest = link.hosts.iter().map(|it| it.settings.priority).max();
        prop_assert!(preempt_delay.is_none() || Some(link.hosts[owner].settings.priority) == highest);
    }
}

#[test]
fn a_master_with_a_slow_clock_may_be_killed_while_it_is_preempted() {
    for phase in 0..2 * INTERVAL_MS {
        let mut link = Link::new(&[100, 50], Some(0));
        (link.hosts[0].rate, link.hosts[1].rate) = (990, 1010);
        assert_eq!(link.run(1000), Some(0));
        link.apply(1, Event::Priority(150));
        link.run(phase);
        link.apply(0, Event::Kill);
        assert_eq!(link.run(1000), Some(1));
    }
}

#[test]
fn takeovers_meet_the_rfc_timers() {
    // Priority 128 has a skew of half an interval.
    for (event, limit) in [(Event::Kill, 350), (Event::Freeze, 350), (Event::Stop, 50)] {
        for phase in 0..INTERVAL_MS {
            let mut link = Link::new(&[200, 128], None);
            assert_eq!(link.run(1000 + phase), Some(0));
            link.apply(0, event);
            assert_eq!(link.run(limit), Some(1), "{event:?}");
        }
    }
}

#[test]
fn preemption_obeys_its_delay_and_spares_mismatched_masters() {
    for (delay, mismatched, owners) in [
        (Some(0), false, [1, 1]),
        (Some(1000), false, [0, 1]),
        (None, false, [0, 0]),
        (Some(0), true, [0, 0]),
    ] {
        let mut link = Link { mismatched, ..Link::new(&[200, 100], delay) };
        link.run(1000);
        link.apply(0, Event::Priority(50));
        assert_eq!([link.run(900), link.run(400)], owners.map(Some), "{delay:?}");
    }
}

#[test]
fn a_partition_has_two_owners_until_it_heals() {
    let mut link = Link::new(&[100, 100], None);
    let after =
        |link: &mut Link, milliseconds| (0..milliseconds).fold(Vec::new(), |_, _| link.step());
    link.hosts[0].isolated = true;
    assert_eq!(after(&mut link, 1000), [0, 1]);
    link.hosts[0].isolated = false;
    assert_eq!(after(&mut link, INTERVAL_MS + 2), [1], "the higher address wins");
}

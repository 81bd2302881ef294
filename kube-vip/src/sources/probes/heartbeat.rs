//! The heartbeats of one address, and their verdict. Performs no I/O.
//!
//! A heartbeat is a ping, or a probe of the host's eBPF programs where ping fails. A neighbour that answers neither
//! is asked by ARP before it counts as down.

use std::time::Duration;

use kube_vip_base::cadence::{BEAT, DETECTION_TIME, MISSED_BEATS, RETRY, ROUND, rounds};
use kube_vip_kubernetes::lease::Liveness;
use tokio::time::Instant;

use crate::linux::beat;

/// Unanswered probes are counted instead of time, so that a pause of this process accuses no host.
const LATE_AFTER: u32 = 2;
const CONFIRM_AFTER: [u32; 2] = [4, 6];

/// A switch may answer ARP for a dead host, which is then down after this many rounds.
const SUPPRESSED_AFTER: u32 = 4;

/// How long pings are distrusted once they seem to be limited.
const DISTRUST_TIME: Duration = rounds(30.0);

/// A kind of probe that the kernel answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Channel {
    Ping,
    DataPlane,
}

/// What to send now.
#[derive(Debug)]
pub(super) struct Probes {
    pub(super) channels: &'static [Channel],
    /// ARP or neighbour discovery, which no host firewall stops.
    pub(super) needs_confirmation: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    NeverAnswered,
    /// It has never answered, and ignores ARP too. That is enough to avoid it, but not to succeed it.
    Missing,
    Up,
    Late,
    /// It answers nothing but ARP.
    Doubtful,
    /// It lives, and its probes are filtered or limited.
    Filtered {
        until: Instant,
    },
    Down,
}

/// The outcome of ARP or neighbour discovery since the last answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Confirmation {
    NotAsked,
    Asked,
    Answered,
}

/// How often a host is asked while it answers.
#[derive(Clone, Copy, Debug)]
pub(super) struct Rate {
    pub(super) interval: Duration,
    /// The verdict is recent enough for an election, in which it can veto a takeover.
    pub(super) is_fresh: bool,
    /// Heartbeats leave on the [`beat`]. In a large cluster they would be a burst.
    pub(super) is_aligned: bool,
}

impl Rate {
    pub(super) fn is_much_faster(self, before: Self) -> bool {
        !before.is_fresh && self.interval < before.interval / 2
    }
}

#[derive(Debug)]
pub(super) struct Heartbeat {
    pub(super) due: Instant,
    pub(super) rate: Rate,
    state: State,
    /// The one that answered last. Only it is used until an answer is missing.
    channel: Channel,
    unanswered: u32,
    confirmation: Confirmation,
    /// When the state last became doubtful or down.
    suspected: Instant,
    /// When it last returned from a short silence that could not be confirmed.
    last_return: Option<Instant>,
    /// A decaying maximum of the round-trip time.
    round_trip: Duration,
}

impl Heartbeat {
    pub(super) fn new(due: Instant, rate: Rate) -> Self {
        Self {
            due,
            rate,
            state: State::NeverAnswered,
            channel: Channel::Ping,
            unanswered: 0,
            confirmation: Confirmation::NotAsked,
            suspected: due,
            last_return: None,
            round_trip: Duration::ZERO,
        }
    }

    pub(super) fn liveness(&self) -> Liveness {
        match self.state {
            State::Up => Liveness::Up,
            State::Late => Liveness::Late,
            State::Down => Liveness::Down,
            State::NeverAnswered | State::Missing | State::Doubtful | State::Filtered { .. } => {
                Liveness::Unknown
            }
        }
    }

    pub(super) fn is_silent(&self) -> bool {
        matches!(self.state, State::Down | State::Missing)
    }

    /// Whether the host is up, and has answered its last heartbeat.
    pub(super) fn is_answered(&self) -> bool {
        self.state == State::Up && self.unanswered == 0
    }

    pub(super) fn send_by(&mut self, time: Instant) {
        self.due = self.due.min(time);
    }

    /// Updates the verdict when a probe is due, and returns what to send. `last_message` is when
    /// the host's agent was last heard.
    pub(super) fn poll(&mut self, now: Instant, last_message: Option<Instant>) -> Probes {
        self.update_state(now, last_message);
        self.due = now + self.timeout();

        let channels: &[Channel] = match (self.state, self.unanswered, self.channel) {
            (State::Up | State::NeverAnswered, 0, Channel::Ping) => &[Channel::Ping],
            (State::Up, 0, Channel::DataPlane) => &[Channel::DataPlane],
            _ => &[Channel::Ping, Channel::DataPlane],
        };
        let is_suspect = match self.state {
            State::Late | State::NeverAnswered => CONFIRM_AFTER.contains(&self.unanswered),
            State::Missing => true,
            _ => false,
        };
        let needs_confirmation = is_suspect && self.confirmation != Confirmation::Answered;

        self.unanswered = self.unanswered.saturating_add(1);
        Probes { channels, needs_confirmation }
    }

    /// Advances the state according to the unanswered probes and the outcome of ARP.
    fn update_state(&mut self, now: Instant, last_message: Option<Instant>) {
        match self.state {
            State::NeverAnswered
                if self.unanswered >= MISSED_BEATS && self.confirmation == Confirmation::Asked =>
            {
                self.state = State::Missing;
            }
            State::Missing if self.confirmation == Confirmation::Answered => {
                self.state = State::NeverAnswered;
            }
            State::Up if self.unanswered >= LATE_AFTER => self.state = State::Late,
            State::Late if self.unanswered >= MISSED_BEATS => {
                let answers_arp = self.confirmation == Confirmation::Answered;
                self.state = if answers_arp { State::Doubtful } else { State::Down };
                self.suspected = now;
            }
            // A host that has not answered ping before may merely have lost its programs.
            State::Doubtful
                if last_message > Some(self.suspected) || self.channel != Channel::Ping =>
            {
                self.state = State::Filtered { until: now + DISTRUST_TIME };
            }
            State::Doubtful if self.unanswered >= MISSED_BEATS + SUPPRESSED_AFTER => {
                self.state = State::Down;
            }
            _ => {}
        }
    }

    fn timeout(&self) -> Duration {
        match self.state {
            State::Down => BEAT,
            State::Missing | State::Doubtful | State::Filtered { .. } => ROUND,
            State::NeverAnswered if self.unanswered >= MISSED_BEATS => 2 * ROUND,
            State::NeverAnswered | State::Up | State::Late => RETRY.max(self.round_trip / 2),
        }
    }

    /// Postpones the next probe, unless it is a quick retry.
    pub(super) fn back_off(&mut self, until: Instant) {
        if self.state == State::Down || self.timeout() >= ROUND {
            self.due = self.due.max(until);
        }
    }

    pub(super) fn confirm(&mut self, outcome: Confirmation) {
        // An unsolicited frame does not show that the host receives.
        if outcome == Confirmation::Asked || self.confirmation == Confirmation::Asked {
            self.confirmation = self.confirmation.max(outcome);
        }
    }

    /// Notes an answer, and schedules the next heartbeat.
    pub(super) fn answered(&mut self, now: Instant, channel: Channel, round_trip: Duration) {
        // Probes that waited for address resolution say nothing about the path.
        if !self.is_silent() {
            self.round_trip = round_trip.min(2 * DETECTION_TIME).max(self.round_trip * 7 / 8);
        }

        // Of two answers, the first chooses the channel.
        if self.unanswered > 0 || self.state != State::Up {
            self.channel = channel;
        }
        self.state = if channel == Channel::Ping { self.state_after_ping(now) } else { State::Up };
        self.schedule_next(now);
    }

    /// Counts the answer to another probe as a heartbeat, unless the host is under suspicion.
    pub(super) fn hear_other_answer(&mut self, now: Instant) {
        if self.state == State::Up {
            self.schedule_next(now);
        }
    }

    fn schedule_next(&mut self, now: Instant) {
        self.unanswered = 0;
        self.confirmation = Confirmation::NotAsked;

        let Rate { interval, is_aligned, .. } = self.rate;
        let interval = if self.state == State::Up { interval } else { interval.max(ROUND) };
        self.due = now + interval;
        if is_aligned {
            self.due = beat::floor(self.due);
        }
    }

    /// The state after an answered ping: up, unless the host's pings seem to be filtered or
    /// rate-limited.
    fn state_after_ping(&mut self, now: Instant) -> State {
        let filtered = State::Filtered { until: now + DISTRUST_TIME };
        match self.state {
            State::Filtered { until } if now < until => self.state,
            State::Doubtful => filtered,
            // Behind a router, a rate limit shows only as one short silence after another.
            State::Down
                if self.confirmation == Confirmation::NotAsked
                    && now < self.suspected + 2 * ROUND =>
            {
                let previous = self.last_return.replace(now);
                let is_repeated = previous.is_some_and(|time| now < time + 2 * DISTRUST_TIME);
                if is_repeated { filtered } else { State::Up }
            }
            _ => State::Up,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RATE: Rate = Rate { interval: BEAT, is_fresh: true, is_aligned: false };

    /// What a host answers after its first ping.
    #[derive(Clone, Copy, Default)]
    struct Host {
        pings_per_second: u32,
        has_programs: bool,
        has_agent: bool,
        answers_arp: bool,
        is_routed: bool,
    }

    /// Returns the times in the first minute at which the host was declared down, and its last liveness.
    fn deaths(host: Host) -> (Vec<Duration>, Liveness) {
        let start = Instant::now();
        let mut heartbeat = answering(start, Duration::ZERO);
        let mut last_ping = start;
        let mut deaths = Vec::new();

        while heartbeat.due < start + Duration::from_mins(1) {
            let now = heartbeat.due;
            let was_down = heartbeat.liveness() == Liveness::Down;
            let probes = heartbeat.poll(now, host.has_agent.then_some(now));
            if !was_down && heartbeat.liveness() == Liveness::Down {
                deaths.push(now - start);
            }

            if probes.needs_confirmation && !host.is_routed {
                heartbeat.confirm(Confirmation::Asked);
                if host.answers_arp {
                    heartbeat.confirm(Confirmation::Answered);
                }
            }
            let admits_ping = (now - last_ping) * host.pings_per_second >= Duration::from_secs(1);
            if probes.channels.contains(&Channel::Ping) && admits_ping {
                last_ping = now;
                heartbeat.answered(now, Channel::Ping, Duration::ZERO);
            }
            if probes.channels.contains(&Channel::DataPlane) && host.has_programs {
                heartbeat.answered(now, Channel::DataPlane, Duration::ZERO);
            }
        }
        (deaths, heartbeat.liveness())
    }

    fn answering(now: Instant, round_trip: Duration) -> Heartbeat {
        let mut heartbeat = Heartbeat::new(now, RATE);
        heartbeat.answered(now, Channel::Ping, round_trip);
        heartbeat
    }

    #[test]
    fn silence_is_noticed_quickly_but_not_within_a_round_trip() {
        assert_eq!(deaths(Host::default()).0, [Duration::from_millis(440)]);

        let start = Instant::now();
        let mut distant = answering(start, Duration::from_millis(400));
        while distant.due < start + Duration::from_secs(1) {
            distant.poll(distant.due, None);
        }
        assert_eq!(distant.liveness(), Liveness::Late);
    }

    #[test]
    fn programs_replace_blocked_or_limited_pings() {
        for pings_per_second in [0, 1, 5] {
            let host = Host { pings_per_second, has_programs: true, ..Host::default() };
            assert_eq!(deaths(host), (Vec::new(), Liveness::Up));
        }
    }

    #[test]
    fn a_neighbour_with_filtered_pings_is_not_down() {
        let neighbour = Host { answers_arp: true, ..Host::default() };
        for host in
            [Host { pings_per_second: 1, ..neighbour }, Host { has_agent: true, ..neighbour }]
        {
            assert_eq!(deaths(host), (Vec::new(), Liveness::Unknown));
        }
    }

    #[test]
    fn an_arp_answer_alone_only_delays_the_verdict() {
        assert_eq!(
            deaths(Host { answers_arp: true, ..Host::default() }).0,
            [Duration::from_millis(4440)]
        );
    }

    #[test]
    fn a_distant_host_that_keeps_returning_is_rarely_down() {
        let (deaths, _) = deaths(Host { pings_per_second: 1, is_routed: true, ..Host::default() });
        assert_eq!(deaths.len(), 3, "{deaths:?}");
    }

    #[test]
    fn a_local_stall_marks_no_host_as_down() {
        let start = Instant::now();
        let mut heartbeat = answering(start, Duration::ZERO);
        heartbeat.poll(start + BEAT, None);
        heartbeat.poll(start + Duration::from_mins(1), None);
        assert_eq!(heartbeat.liveness(), Liveness::Up);
    }

    #[test]
    fn a_new_neighbour_is_silent_for_as_long_as_it_ignores_arp() {
        let start = Instant::now();
        let mut heartbeat = Heartbeat::new(start, RATE);
        while heartbeat.due <= start + DETECTION_TIME {
            if heartbeat.poll(heartbeat.due, None).needs_confirmation {
                heartbeat.confirm(Confirmation::Asked);
            }
        }
        assert!(heartbeat.is_silent());
        assert_eq!(heartbeat.liveness(), Liveness::Unknown);

        assert!(heartbeat.poll(heartbeat.due, None).needs_confirmation);
        heartbeat.confirm(Confirmation::Answered);
        heartbeat.poll(heartbeat.due, None);
        assert!(!heartbeat.is_silent());
    }

    #[test]
    fn a_host_that_never_answered_is_not_down() {
        let mut heartbeat = Heartbeat::new(Instant::now(), RATE);
        for _ in 0..100 {
            heartbeat.poll(heartbeat.due, None);
        }
        assert_eq!(heartbeat.liveness(), Liveness::Unknown);
    }
}

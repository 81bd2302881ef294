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
const ARP_CHECK_AFTER: [u32; 2] = [4, 6];

/// A switch may answer ARP for a dead host, which is then down after this many rounds.
const MAX_ARP_ONLY_ROUNDS: u32 = 4;

/// The interval between the heartbeats of a host for which they do not work.
const SLOW_INTERVAL: Duration = ROUND;

/// An outage is short if it ends within this time after the host went down.
const SHORT_OUTAGE: Duration = rounds(2.0);

/// How long pings are distrusted once they seem to be limited.
const PING_DISTRUST_TIME: Duration = rounds(30.0);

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
    pub(super) needs_arp_check: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    NeverAnswered,
    /// It has never answered, and ignores ARP too. That is enough to avoid it, but not to succeed it.
    AbsentFromStart,
    Up,
    Late,
    /// It answers nothing but ARP.
    AnswersOnlyArp,
    /// It lives, and its probes are filtered or limited.
    ProbesFiltered {
        until: Instant,
    },
    Down,
}

/// The outcome of ARP or neighbour discovery since the last answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ArpCheck {
    NotAsked,
    Unanswered,
    Answered,
}

/// How often a host is asked while it answers.
#[derive(Clone, Copy, Debug)]
pub(super) struct Rate {
    pub(super) interval: Duration,
    /// The verdict is recent enough for an election, in which it can veto a takeover.
    pub(super) is_used_by_election: bool,
    /// Heartbeats leave on the [`beat`]. In a large cluster they would be a burst.
    pub(super) is_aligned: bool,
}

impl Rate {
    /// Whether a host should get its next heartbeat early, because the interval has shrunk to less than half of the one
    /// `before`.
    ///
    /// That is needless if the old rate was already fast enough for the election.
    pub(super) fn needs_early_heartbeat(self, before: Self) -> bool {
        !before.is_used_by_election && self.interval < before.interval / 2
    }
}

#[derive(Debug)]
pub(super) struct Heartbeat {
    pub(super) due: Instant,
    pub(super) rate: Rate,
    state: State,
    /// The one that answered last. Only it is used until an answer is missing.
    last_answer_channel: Channel,
    unanswered: u32,
    arp_check: ArpCheck,
    /// When the host last reached the limit of unanswered heartbeats.
    suspected_at: Instant,
    /// When it last returned from a short silence during which it could not be asked by ARP.
    last_short_outage: Option<Instant>,
    /// A decaying maximum of the round-trip time.
    round_trip: Duration,
}

impl Heartbeat {
    pub(super) fn new(due: Instant, rate: Rate) -> Self {
        Self {
            due,
            rate,
            state: State::NeverAnswered,
            last_answer_channel: Channel::Ping,
            unanswered: 0,
            arp_check: ArpCheck::NotAsked,
            suspected_at: due,
            last_short_outage: None,
            round_trip: Duration::ZERO,
        }
    }

    pub(super) fn liveness(&self) -> Liveness {
        match self.state {
            State::Up => Liveness::Up,
            State::Late => Liveness::Late,
            State::Down => Liveness::Down,
            State::NeverAnswered
            | State::AbsentFromStart
            | State::AnswersOnlyArp
            | State::ProbesFiltered { .. } => Liveness::Unknown,
        }
    }

    pub(super) fn is_silent(&self) -> bool {
        matches!(self.state, State::Down | State::AbsentFromStart)
    }

    /// Whether the host is up, and has answered its last heartbeat.
    pub(super) fn has_answered_latest_heartbeat(&self) -> bool {
        self.state == State::Up && self.unanswered == 0
    }

    pub(super) fn send_by(&mut self, time: Instant) {
        self.due = self.due.min(time);
    }

    /// Updates the host's state when a heartbeat is due, and returns which probes to send. Also schedules a retry,
    /// because the heartbeat counts as unanswered until a reply is recorded.
    ///
    /// `last_message` is when the host's agent was last heard.
    pub(super) fn poll(&mut self, now: Instant, last_message: Option<Instant>) -> Probes {
        self.update_state(now, last_message);
        self.due = now + self.timeout();

        // The channels are the ways to send it: as a ping, as a probe of the host's eBPF programs, or both.
        let probes = Probes { channels: self.channels(), needs_arp_check: self.needs_arp_check() };
        self.unanswered = self.unanswered.saturating_add(1);
        probes
    }

    /// Chooses how to send the next heartbeat: as a ping, as a probe of the host's eBPF programs, or both.
    ///
    /// While no answer is outstanding, one channel is enough: the one that answered last, or ping for a new host.
    fn channels(&self) -> &'static [Channel] {
        let is_answer_outstanding = self.unanswered > 0;
        match (self.state, self.last_answer_channel) {
            (State::Up | State::NeverAnswered, Channel::Ping) if !is_answer_outstanding => {
                &[Channel::Ping]
            }
            (State::Up, Channel::DataPlane) if !is_answer_outstanding => &[Channel::DataPlane],
            _ => &[Channel::Ping, Channel::DataPlane],
        }
    }

    /// Whether to ask the host by ARP too, which no firewall on it stops. Once it has answered ARP, it is not asked
    /// again during the same series of missed heartbeats.
    fn needs_arp_check(&self) -> bool {
        let is_suspect = match self.state {
            // Ask only after certain numbers of missed heartbeats.
            State::Late | State::NeverAnswered => ARP_CHECK_AFTER.contains(&self.unanswered),
            // This host has answered neither heartbeats nor ARP so far, so ask every time.
            State::AbsentFromStart => true,
            _ => false,
        };
        is_suspect && self.arp_check != ArpCheck::Answered
    }

    /// Advances the host's state according to the number of unanswered heartbeats, and to whether it has answered ARP.
    /// `last_message` is when the host's agent was last heard.
    fn update_state(&mut self, now: Instant, last_message: Option<Instant>) {
        let has_missed_too_many = self.unanswered >= MISSED_BEATS;
        let ignores_arp = self.arp_check == ArpCheck::Unanswered;
        let answers_arp = self.arp_check == ArpCheck::Answered;

        match self.state {
            // A host that has never answered a heartbeat counts as absent for as long as it ignores ARP too.
            State::NeverAnswered if has_missed_too_many && ignores_arp => {
                self.state = State::AbsentFromStart;
            }
            State::AbsentFromStart if answers_arp => self.state = State::NeverAnswered,
            // A host that stops answering is first late, and then down, unless it still answers ARP.
            State::Up if self.unanswered >= LATE_AFTER => self.state = State::Late,
            State::Late if has_missed_too_many => {
                self.state = if answers_arp { State::AnswersOnlyArp } else { State::Down };
                self.suspected_at = now;
            }
            State::AnswersOnlyArp => self.state = self.state_while_arp_only(now, last_message),
            _ => {}
        }
    }

    /// Decides whether a host that answers ARP, but no heartbeats, is alive with its probes filtered, is down, or is
    /// still in doubt. `last_message` is when the host's agent was last heard.
    fn state_while_arp_only(&self, now: Instant, last_message: Option<Instant>) -> State {
        let is_agent_alive = last_message > Some(self.suspected_at);
        // A host that last answered through its eBPF programs may block pings. If those programs are then removed, it
        // falls silent although it is alive.
        let may_block_pings = self.last_answer_channel != Channel::Ping;

        if is_agent_alive || may_block_pings {
            State::ProbesFiltered { until: now + PING_DISTRUST_TIME }
        } else if self.unanswered >= MISSED_BEATS + MAX_ARP_ONLY_ROUNDS {
            // The ARP replies may come from a switch that answers for a dead host.
            State::Down
        } else {
            State::AnswersOnlyArp
        }
    }

    /// How long to wait for an answer before the next probe.
    fn timeout(&self) -> Duration {
        match self.state {
            // The usual heartbeat interval, so that the host's return is noticed soon.
            State::Down => BEAT,
            // Heartbeats do not work for these hosts: they answer nothing at all, only ARP, or have their probes
            // filtered.
            State::AbsentFromStart | State::AnswersOnlyArp | State::ProbesFiltered { .. } => {
                SLOW_INTERVAL
            }
            // This host has never answered a heartbeat, but may be alive: it has answered ARP, or could not be asked.
            State::NeverAnswered if self.unanswered >= MISSED_BEATS => 2 * SLOW_INTERVAL,
            // Quick retries, `RETRY` apart, show within a fraction of a second whether the host has died. On a slow
            // path they are spaced out, so that an answer can arrive before too many count as missed.
            State::NeverAnswered | State::Up | State::Late => RETRY.max(self.round_trip / 2),
        }
    }

    /// Postpones the next probe to `until`, except during the quick retries that decide whether a host has died.
    pub(super) fn postpone_unless_retrying(&mut self, until: Instant) {
        // Apart from a host that is down, only quick retries have a timeout below the slow interval.
        let is_retrying_quickly = self.state != State::Down && self.timeout() < SLOW_INTERVAL;
        if !is_retrying_quickly {
            self.due = self.due.max(until);
        }
    }

    /// Records that the host has been asked by ARP or neighbour discovery.
    pub(super) fn record_arp_request(&mut self) {
        if self.arp_check == ArpCheck::NotAsked {
            self.arp_check = ArpCheck::Unanswered;
        }
    }

    /// Records an ARP reply or neighbour advertisement from the host. It counts only after a request, because an
    /// unsolicited one does not show that the host can receive.
    pub(super) fn record_arp_reply(&mut self) {
        if self.arp_check == ArpCheck::Unanswered {
            self.arp_check = ArpCheck::Answered;
        }
    }

    /// Records that the host has answered a heartbeat on `channel`, which is either ping or a probe of its eBPF
    /// programs. Updates its state, and schedules the next heartbeat.
    pub(super) fn record_answer(&mut self, now: Instant, channel: Channel, round_trip: Duration) {
        // Track a decaying maximum of the round-trip time. The answer of a host that was down is left out, because
        // the probe may have been queued until ARP succeeded.
        if !self.is_silent() {
            // The round-trip time lengthens the timeouts, so the cap keeps one slow answer from delaying detection.
            let capped_sample = round_trip.min(2 * DETECTION_TIME);
            let decayed_maximum = self.round_trip * 7 / 8;
            self.round_trip = capped_sample.max(decayed_maximum);
        }

        // A host that was probed on both channels may answer twice. The channel that answers first is used from now on.
        let is_first_answer = !self.has_answered_latest_heartbeat();
        if is_first_answer {
            self.last_answer_channel = channel;
        }

        match channel {
            Channel::Ping => self.update_state_after_ping(now),
            Channel::DataPlane => self.state = State::Up,
        }
        self.schedule_next(now);
    }

    /// Postpones the next heartbeat, because the host has just answered another probe. Does nothing unless the host
    /// counts as up.
    pub(super) fn record_probe_answer(&mut self, now: Instant) {
        if self.state == State::Up {
            self.schedule_next(now);
        }
    }

    /// Resets the count of missed heartbeats after an answer, and schedules the next heartbeat. A host that does not
    /// count as up gets at most one per [`ROUND`].
    fn schedule_next(&mut self, now: Instant) {
        self.unanswered = 0;
        self.arp_check = ArpCheck::NotAsked;

        let Rate { interval, is_aligned, .. } = self.rate;
        let interval = if self.state == State::Up { interval } else { interval.max(ROUND) };
        self.due = now + interval;
        // Rounding down lets the heartbeat share a wakeup with the process's other periodic work.
        if is_aligned {
            self.due = beat::floor(self.due);
        }
    }

    /// Marks a host that has answered a ping as up, unless its pings seem to be filtered or rate-limited. They are then
    /// distrusted for [`PING_DISTRUST_TIME`].
    fn update_state_after_ping(&mut self, now: Instant) {
        let seems_filtered = match self.state {
            State::ProbesFiltered { until } if now < until => return,
            // The host answered ARP while it ignored the earlier pings, so it was alive all along.
            State::AnswersOnlyArp => true,
            // A host that limits its ping rate seems to go down briefly, again and again.
            State::Down => self.record_outage_and_detect_rate_limit(now),
            _ => false,
        };

        self.state = if seems_filtered {
            State::ProbesFiltered { until: now + PING_DISTRUST_TIME }
        } else {
            State::Up
        };
    }

    /// Records that a host which counted as down answers pings again. Returns whether its outages look like a limit on
    /// its ping rate.
    ///
    /// A host behind a router cannot be asked by ARP. If it limits its ping rate, it seems to go down briefly again and
    /// again, so a second short outage is taken for a rate limit.
    fn record_outage_and_detect_rate_limit(&mut self, now: Instant) -> bool {
        // A host that could be asked by ARP, and still went down, has had a real outage.
        let was_asked_by_arp = self.arp_check != ArpCheck::NotAsked;
        let was_short_outage = now < self.suspected_at + SHORT_OUTAGE;
        if was_asked_by_arp || !was_short_outage {
            return false;
        }

        // Two short outages count as a pattern if they are less than a minute apart.
        let previous_outage = self.last_short_outage.replace(now);
        let max_gap = 2 * PING_DISTRUST_TIME;
        previous_outage.is_some_and(|time| now < time + max_gap)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RATE: Rate = Rate { interval: BEAT, is_used_by_election: true, is_aligned: false };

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

            if probes.needs_arp_check && !host.is_routed {
                heartbeat.record_arp_request();
                if host.answers_arp {
                    heartbeat.record_arp_reply();
                }
            }
            let admits_ping = (now - last_ping) * host.pings_per_second >= Duration::from_secs(1);
            if probes.channels.contains(&Channel::Ping) && admits_ping {
                last_ping = now;
                heartbeat.record_answer(now, Channel::Ping, Duration::ZERO);
            }
            if probes.channels.contains(&Channel::DataPlane) && host.has_programs {
                heartbeat.record_answer(now, Channel::DataPlane, Duration::ZERO);
            }
        }
        (deaths, heartbeat.liveness())
    }

    fn answering(now: Instant, round_trip: Duration) -> Heartbeat {
        let mut heartbeat = Heartbeat::new(now, RATE);
        heartbeat.record_answer(now, Channel::Ping, round_trip);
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
            if heartbeat.poll(heartbeat.due, None).needs_arp_check {
                heartbeat.record_arp_request();
            }
        }
        assert!(heartbeat.is_silent());
        assert_eq!(heartbeat.liveness(), Liveness::Unknown);

        assert!(heartbeat.poll(heartbeat.due, None).needs_arp_check);
        heartbeat.record_arp_reply();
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

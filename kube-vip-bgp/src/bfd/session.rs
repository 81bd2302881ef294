//! The BFD session state machine (RFC 5880 §6).

use std::num::NonZeroU32;
use std::time::{Duration, Instant};

use super::{Packet, State};

/// Minimum transmit interval while the session is not up (§6.8.3).
const SLOW_INTERVAL: Duration = Duration::from_secs(1);

/// Diagnostic codes (§4.1).
const NO_DIAGNOSTIC: u8 = 0;
const DETECTION_TIME_EXPIRED: u8 = 1;
const NEIGHBOUR_DOWN: u8 = 3;
const ADMINISTRATIVELY_DOWN: u8 = 7;

/// The timer values that the local system proposes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timers {
    /// Required minimum receive interval.
    pub receive: Duration,
    /// Desired minimum transmit interval.
    pub transmit: Duration,
    /// Missed packets after which the peer declares the session down.
    pub multiplier: u8,
}

impl Default for Timers {
    fn default() -> Self {
        let interval = Duration::from_millis(300);
        Self { receive: interval, transmit: interval, multiplier: 3 }
    }
}

/// The state machine. Call [`Self::tick`] after every other call, and at [`Self::deadline`].
#[derive(Debug)]
pub struct Session {
    timers: Timers,
    discriminator: u32,
    state: State,
    diagnostic: u8,
    /// The peer's last packet and its arrival time; cleared when the detection time expires.
    last_received: Option<(Packet, Instant)>,
    /// `None` if a packet is due immediately.
    last_sent: Option<Instant>,
    /// A changed interval has yet to be confirmed (§6.5). A new session polls too, because the peer must then answer at
    /// once, and not with its next periodic packet (§6.8.7).
    polling: bool,
    owes_final: bool,
    /// The state of the generator for jitter.
    jitter_state: u32,
    failures: u64,
}

impl Session {
    /// Creates a BFD session in the `Down` state. `discriminator` identifies it to the peer, and should be random (RFC
    /// 5880 §6.8.1); it also seeds the jitter of the transmit interval.
    pub fn new(timers: Timers, discriminator: NonZeroU32) -> Self {
        Self {
            timers,
            discriminator: discriminator.get(),
            state: State::Down,
            diagnostic: NO_DIAGNOSTIC,
            last_received: None,
            last_sent: None,
            // A poll makes the peer answer at once, instead of with its next periodic packet (§6.8.7).
            polling: true,
            owes_final: false,
            jitter_state: discriminator.get(),
            failures: 0,
        }
    }

    pub fn state(&self) -> State {
        self.state
    }

    /// How often a path that was up has failed. A session that one end switches off is no failure (RFC 5882 §3.2).
    pub fn failures(&self) -> u64 {
        self.failures
    }

    /// Advances the BFD state machine by a control packet from the peer's address (RFC 5880 §6.8.6). The packet is
    /// ignored if its discriminator (session ID) names another session, or if this one has been shut down.
    pub fn receive(&mut self, packet: Packet, now: Instant) {
        // The peer sends 0 until it has learnt our discriminator.
        let is_for_this_session = [0, self.discriminator].contains(&packet.your_discriminator);
        if !is_for_this_session || self.state == State::AdminDown {
            return;
        }

        // If the peer's discriminator is new, our next packet differs from the last one and is due at once (§6.8.7).
        // FRR changes its discriminator at the start.
        if self.peer_discriminator() != Some(packet.my_discriminator) {
            self.last_sent = None;
        }
        self.last_received = Some((packet, now));

        // A Final bit ends our poll sequence, and a Poll bit must be answered with a Final bit (§6.5).
        if packet.is_final {
            self.polling = false;
        }
        if packet.poll {
            self.owes_final = true;
        }

        self.follow_peer_state(packet.state);
    }

    /// Makes the state transition that the peer's reported state calls for, if any (RFC 5880 §6.8.6).
    fn follow_peer_state(&mut self, peer_state: State) {
        match (self.state, peer_state) {
            // The peer has shut the session down on purpose, which is no failure of the path.
            (State::Init | State::Up, State::AdminDown) => self.enter(State::Down, NEIGHBOUR_DOWN),
            (State::Down, State::Down) => self.enter(State::Init, self.diagnostic),
            (State::Down, State::Init) | (State::Init, State::Init | State::Up) => {
                self.enter(State::Up, NO_DIAGNOSTIC);
            }
            (State::Up, State::Down) => self.fail(NEIGHBOUR_DOWN),
            _ => {}
        }
    }

    fn peer_discriminator(&self) -> Option<u32> {
        self.last_received.map(|(packet, _)| packet.my_discriminator)
    }

    /// Enters `AdminDown`, so that the peer does not treat the shutdown as a path failure.
    pub fn shut_down(&mut self) {
        self.enter(State::AdminDown, ADMINISTRATIVELY_DOWN);
    }

    /// Runs the BFD timers: takes the session down if the peer has been silent for too long, and returns the packet to
    /// send, if one is due.
    pub fn tick(&mut self, now: Instant) -> Option<Packet> {
        let peer_timed_out = self.detection_deadline().is_some_and(|deadline| deadline <= now);
        if peer_timed_out {
            self.last_received = None;
            if matches!(self.state, State::Init | State::Up) {
                self.fail(DETECTION_TIME_EXPIRED);
            }
        }

        // The peer's poll is answered at once with the Final bit, outside the periodic schedule (RFC 5880 §6.8.7).
        if self.owes_final {
            self.owes_final = false;
            return Some(Packet { poll: false, is_final: true, ..self.periodic_packet() });
        }

        let is_due = self.transmit_deadline(now).is_some_and(|deadline| deadline <= now);
        if !is_due {
            return None;
        }
        self.last_sent = Some(now);
        self.advance_jitter();
        Some(self.periodic_packet())
    }

    /// Builds the control packet that reports this session's state and timers to the peer.
    fn periodic_packet(&self) -> Packet {
        Packet {
            diagnostic: self.diagnostic,
            state: self.state,
            poll: self.polling,
            is_final: false,
            multiplier: self.timers.multiplier,
            my_discriminator: self.discriminator,
            your_discriminator: self.peer_discriminator().unwrap_or(0),
            desired_tx: self.desired_tx(),
            required_rx: self.timers.receive,
        }
    }

    /// When the next [`Self::tick`] is due.
    pub fn deadline(&self, now: Instant) -> Option<Instant> {
        [self.transmit_deadline(now), self.detection_deadline()].into_iter().flatten().min()
    }

    /// Gives the next transmit interval a new jitter, by one step of a linear congruential generator.
    fn advance_jitter(&mut self) {
        const MULTIPLIER: u32 = 1_664_525;
        const INCREMENT: u32 = 1_013_904_223;
        self.jitter_state = self.jitter_state.wrapping_mul(MULTIPLIER).wrapping_add(INCREMENT);
    }

    /// Takes the session down, and counts a failure if it was up.
    fn fail(&mut self, diagnostic: u8) {
        if self.state == State::Up {
            self.failures += 1;
        }
        self.enter(State::Down, diagnostic);
    }

    /// Changes the state, and makes the next packet due at once. If coming up changes the transmit interval, this
    /// starts a poll sequence so that the peer confirms it (RFC 5880 §6.8.3).
    fn enter(&mut self, state: State, diagnostic: u8) {
        let old_interval = self.desired_tx();
        self.state = state;
        self.diagnostic = diagnostic;
        self.last_sent = None;
        self.polling = state == State::Up && self.desired_tx() != old_interval;
    }

    /// Returns the transmit interval to advertise, which must be slow unless the session is up (RFC 5880 §6.8.3).
    fn desired_tx(&self) -> Duration {
        if self.state == State::Up {
            self.timers.transmit
        } else {
            self.timers.transmit.max(SLOW_INTERVAL)
        }
    }

    /// Returns when the next periodic packet is due, or `None` if the peer wants no packets. The interval is the longer
    /// of both ends' intervals, minus 10 to 25% jitter (RFC 5880 §6.8.7).
    fn transmit_deadline(&self, now: Instant) -> Option<Instant> {
        let Some(last_sent) = self.last_sent else { return Some(now) };
        let interval = match self.last_received {
            Some((packet, _)) if packet.required_rx.is_zero() => return None,
            Some((packet, _)) => packet.required_rx.max(self.desired_tx()),
            None => self.desired_tx(),
        };

        // The top four bits of the random state give 0 to 15, so 75 to 90% of the interval remain.
        let percent = 75 + (self.jitter_state >> (u32::BITS - 4));
        Some(last_sent + interval * percent / 100)
    }

    /// When the detection time expires (§6.8.4).
    fn detection_deadline(&self) -> Option<Instant> {
        let (packet, received_at) = self.last_received?;
        let interval = self.timers.receive.max(packet.desired_tx);
        Some(received_at + interval * packet.multiplier.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two ends in virtual time.
    struct Pair {
        ends: [Session; 2],
        now: Instant,
        /// Whether the packets of each end arrive.
        arrives: [bool; 2],
        sent: Vec<(usize, Instant, Packet)>,
    }

    impl Pair {
        fn up(second: Timers) -> Self {
            let end = |timers, number| Session::new(timers, NonZeroU32::new(number).unwrap());
            let ends = [end(Timers::default(), 7), end(second, 9)];
            let mut pair = Self { ends, now: Instant::now(), arrives: [true; 2], sent: Vec::new() };
            pair.run(50);
            assert_eq!(pair.states(), [State::Up; 2]);
            pair
        }

        fn run(&mut self, milliseconds: u64) {
            for _ in 0..milliseconds {
                self.now += Duration::from_millis(1);
                for from in 0..2 {
                    let Some(packet) = self.ends[from].tick(self.now) else { continue };
                    assert_eq!(Packet::decode(&packet.encode()), Some(packet));
                    self.sent.push((from, self.now, packet));
                    if self.arrives[from] {
                        self.ends[1 - from].receive(packet, self.now);
                    }
                }
            }
        }

        fn states(&self) -> [State; 2] {
            self.ends.each_ref().map(Session::state)
        }

        fn failures(&self) -> [u64; 2] {
            self.ends.each_ref().map(Session::failures)
        }
    }

    #[test]
    fn intervals_are_negotiated_by_poll_and_the_slower_one_wins() {
        let receive = Duration::from_millis(400);
        let mut pair = Pair::up(Timers { receive, ..Timers::default() });
        let of = |from| pair.sent.iter().filter(move |it| it.0 == from).map(|it| it.2);
        assert!(of(0).all(|it| it.state == State::Up || it.desired_tx == SLOW_INTERVAL));
        assert!(of(0).any(|it| it.poll) && of(1).any(|it| it.is_final));
        assert!(pair.sent.iter().all(|(.., it)| !(it.poll && it.is_final)));
        pair.sent.clear();
        pair.run(60_000);
        assert!(pair.sent.iter().all(|(.., it)| !it.poll && !it.is_final));
        let times: Vec<_> = pair.sent.iter().filter(|it| it.0 == 0).map(|it| it.1).collect();
        let gaps = times.windows(2).map(|two| (two[1] - two[0]).as_millis());
        assert_eq!((gaps.clone().min(), gaps.max()), (Some(300), Some(360)));
        assert_eq!(pair.failures(), [0; 2]);
    }

    #[test]
    fn a_one_way_failure_is_down_at_both_ends_and_recovers() {
        let mut pair = Pair::up(Timers::default());
        pair.run(5000);
        pair.arrives[1] = false;
        pair.run(600);
        assert_eq!(pair.states(), [State::Up; 2]);
        pair.run(302);
        assert_eq!(pair.failures(), [1; 2]);
        pair.run(10_000);
        pair.arrives[1] = true;
        pair.run(1100);
        assert_eq!((pair.states(), pair.failures()), ([State::Up; 2], [1; 2]));
    }

    #[test]
    fn a_peer_that_starts_again_during_the_handshake_is_answered_at_once() {
        let end = |number| Session::new(Timers::default(), NonZeroU32::new(number).unwrap());
        let ends = [end(7), end(9)];
        let mut pair = Pair { ends, now: Instant::now(), arrives: [false, true], sent: Vec::new() };
        pair.run(10);
        assert_eq!(pair.states(), [State::Init, State::Down]);

        pair.ends[1] = end(11);
        pair.arrives = [true; 2];
        pair.run(10);
        assert_eq!(pair.states(), [State::Up; 2]);
    }

    #[test]
    fn a_planned_shutdown_is_not_a_failure() {
        let mut pair = Pair::up(Timers::default());
        pair.ends[0].shut_down();
        pair.run(2);
        pair.arrives[0] = false;
        pair.run(10_000);
        assert_eq!((pair.states(), pair.failures()), ([State::AdminDown, State::Down], [0; 2]));
    }

    #[test]
    fn packets_of_another_session_and_malformed_ones_change_nothing() {
        let mut pair = Pair::up(Timers::default());
        let good = pair.sent.iter().rfind(|it| it.0 == 1).unwrap().2;
        pair.ends[0]
            .receive(Packet { state: State::Down, your_discriminator: 8, ..good }, pair.now);
        assert_eq!(pair.states(), [State::Up; 2]);
        // Version, authentication, multipoint, multiplier, length twice, each discriminator.
        for (at, value) in
            [(0, 0x40), (1, 0xc4), (1, 0xc1), (2, 0), (3, 23), (3, 25), (7, 0), (11, 0)]
        {
            let mut bytes = good.encode();
            bytes[at] = value;
            assert_eq!(Packet::decode(&bytes), None, "byte {at}");
        }
    }
}

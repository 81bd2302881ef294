//! The control packet (RFC 5880 §4.1).

use std::time::Duration;

const VERSION: u8 = 1;
const LENGTH: usize = 24;

/// The first byte holds the version above the diagnostic code.
const VERSION_SHIFT: u32 = 5;
const DIAGNOSTIC_MASK: u8 = 0x1f;
/// The second byte holds the state above the flags.
const STATE_SHIFT: u32 = 6;

const POLL: u8 = 0x20;
const FINAL: u8 = 0x10;
const AUTHENTICATED: u8 = 0x04;
const MULTIPOINT: u8 = 0x01;

/// The state of one end of a session.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum State {
    /// Administratively disabled; does not imply a path failure.
    AdminDown,
    /// No packets are arriving from the peer.
    #[default]
    Down,
    /// The peer's packets arrive, but it has not yet confirmed receiving ours.
    Init,
    /// Packets arrive in both directions.
    Up,
}

/// A control packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Packet {
    pub(super) diagnostic: u8,
    pub(super) state: State,
    pub(super) poll: bool,
    pub(super) is_final: bool,
    pub(super) multiplier: u8,
    pub(super) my_discriminator: u32,
    pub(super) your_discriminator: u32,
    pub(super) desired_tx: Duration,
    pub(super) required_rx: Duration,
}

impl Packet {
    /// Encodes the BFD control packet (RFC 5880 §4.1) as a UDP payload.
    pub fn encode(&self) -> Vec<u8> {
        let poll_flag = if self.poll { POLL } else { 0 };
        let final_flag = if self.is_final { FINAL } else { 0 };
        let head = [
            VERSION << VERSION_SHIFT | self.diagnostic,
            (self.state as u8) << STATE_SHIFT | poll_flag | final_flag,
            self.multiplier,
            LENGTH as u8,
        ];

        let required_echo_rx = 0;
        let words = [
            self.my_discriminator,
            self.your_discriminator,
            to_micros(self.desired_tx),
            to_micros(self.required_rx),
            required_echo_rx,
        ];
        head.into_iter().chain(words.into_iter().flat_map(u32::to_be_bytes)).collect()
    }

    /// Parses a UDP payload. `None` if the datagram fails the session-independent checks of RFC 5880 §6.8.6.
    pub fn decode(datagram: &[u8]) -> Option<Self> {
        const STATES: [State; 4] = [State::AdminDown, State::Down, State::Init, State::Up];

        let (words, _) = datagram.as_chunks::<4>();
        let &[head, my_discriminator, your_discriminator, tx, rx, _, ..] = words else {
            return None;
        };
        let [version_and_diagnostic, flags, multiplier, length] = head;

        let packet = Self {
            diagnostic: version_and_diagnostic & DIAGNOSTIC_MASK,
            state: STATES[usize::from(flags >> STATE_SHIFT)],
            poll: flags & POLL != 0,
            is_final: flags & FINAL != 0,
            multiplier,
            my_discriminator: u32::from_be_bytes(my_discriminator),
            your_discriminator: u32::from_be_bytes(your_discriminator),
            desired_tx: from_micros(tx),
            required_rx: from_micros(rx),
        };

        // Only a sender that is down may leave out our discriminator, which it may not know yet.
        let is_down = matches!(packet.state, State::Down | State::AdminDown);
        let has_discriminators =
            packet.my_discriminator != 0 && (packet.your_discriminator != 0 || is_down);
        let is_supported = version_and_diagnostic >> VERSION_SHIFT == VERSION
            && flags & (AUTHENTICATED | MULTIPOINT) == 0;
        let has_valid_length = (LENGTH..=datagram.len()).contains(&usize::from(length));

        let is_valid = is_supported && has_valid_length && multiplier != 0 && has_discriminators;
        is_valid.then_some(packet)
    }
}

fn to_micros(time: Duration) -> u32 {
    u32::try_from(time.as_micros()).unwrap_or(u32::MAX)
}

fn from_micros(word: [u8; 4]) -> Duration {
    Duration::from_micros(u32::from_be_bytes(word).into())
}

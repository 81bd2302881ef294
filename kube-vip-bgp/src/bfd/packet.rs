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

        let mut bytes = Vec::with_capacity(LENGTH);
        bytes.extend(head);
        for word in words {
            bytes.extend(word.to_be_bytes());
        }
        bytes
    }

    /// Parses a BFD control packet from a UDP payload. Returns `None` if it fails the checks of RFC 5880 §6.8.6 that
    /// need no session.
    pub fn decode(datagram: &[u8]) -> Option<Self> {
        /// Indexed by the two state bits.
        const STATES: [State; 4] = [State::AdminDown, State::Down, State::Init, State::Up];

        // The packet has six 32-bit words.
        let (words, _) = datagram.as_chunks::<4>();
        let &[
            head,
            my_discriminator,
            your_discriminator,
            desired_tx,
            required_rx,
            _required_echo_rx,
            ..,
        ] = words
        else {
            return None;
        };
        let [version_and_diagnostic, state_and_flags, multiplier, length] = head;

        let version = version_and_diagnostic >> VERSION_SHIFT;
        let has_unsupported_flags = state_and_flags & (AUTHENTICATED | MULTIPOINT) != 0;
        let has_valid_length = (LENGTH..=datagram.len()).contains(&usize::from(length));
        if version != VERSION || has_unsupported_flags || !has_valid_length || multiplier == 0 {
            return None;
        }

        let packet = Self {
            diagnostic: version_and_diagnostic & DIAGNOSTIC_MASK,
            state: STATES[usize::from(state_and_flags >> STATE_SHIFT)],
            poll: state_and_flags & POLL != 0,
            is_final: state_and_flags & FINAL != 0,
            multiplier,
            my_discriminator: u32::from_be_bytes(my_discriminator),
            your_discriminator: u32::from_be_bytes(your_discriminator),
            desired_tx: from_micros(desired_tx),
            required_rx: from_micros(required_rx),
        };
        packet.has_valid_discriminators().then_some(packet)
    }

    /// Whether the packet names both ends of its session. Only a sender that is down may leave out the receiver's
    /// discriminator, which it may not know yet.
    fn has_valid_discriminators(&self) -> bool {
        let is_sender_down = matches!(self.state, State::Down | State::AdminDown);
        self.my_discriminator != 0 && (self.your_discriminator != 0 || is_sender_down)
    }
}

fn to_micros(time: Duration) -> u32 {
    u32::try_from(time.as_micros()).unwrap_or(u32::MAX)
}

fn from_micros(word: [u8; 4]) -> Duration {
    Duration::from_micros(u32::from_be_bytes(word).into())
}

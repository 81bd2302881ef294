//! Stage verdicts, and their packed form for passing between global functions.

use aya_ebpf::bindings::xdp_action;

use super::{Chosen, Refusal, TransportOffset, TunnelTarget};

/// The final action for a frame.
#[repr(u32)]
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Action {
    Drop = xdp_action::XDP_DROP,
    /// Pass to the kernel's network stack.
    Pass = xdp_action::XDP_PASS,
    /// Transmit on the ingress interface.
    Transmit = xdp_action::XDP_TX,
    /// Transmit on another interface.
    Redirect = xdp_action::XDP_REDIRECT,
    /// Unrelated and unchanged: pass to the next instance, or to the kernel. Not an XDP code; see
    /// [`next`](crate::next).
    Next = 5,
}

const NEXT: u32 = Action::Next as u32;

impl Action {
    /// Decodes the return value of a stage.
    #[inline(always)]
    pub(crate) const fn from_number(number: u64) -> Self {
        match number as u32 {
            xdp_action::XDP_PASS => Self::Pass,
            xdp_action::XDP_TX => Self::Transmit,
            xdp_action::XDP_REDIRECT => Self::Redirect,
            NEXT => Self::Next,
            _ => Self::Drop,
        }
    }
}

/// The result of a stage: a final action, or the next stage and its arguments.
pub enum Verdict {
    /// Processing is complete.
    Done(Action),
    /// Transmit on this interface index.
    Redirect(u32),
    /// Not plain TCP or UDP; needs the slow path.
    SlowPath,
    /// The slow path found a transport header at this offset.
    Located(TransportOffset),
    /// A non-first fragment.
    Follow,
    /// An ICMP error.
    Error,
    /// The first packet of a flow to a local backend.
    Open(Chosen),
    /// Record a new flow with this source port towards the backend; 0 keeps the recorded or original port.
    Begin(Chosen, u16),
    /// The source port collides with another flow to the same backend.
    ClientPort(Chosen),
    /// The flow was recorded with this substitute source port, or 0 for none.
    Recorded(Chosen, u16),
    /// The backend is reached by NAT.
    Nat(Chosen),
    /// The slot maps to a peer, but the connection may use NAT from before that peer had an agent.
    MaybeNat(Chosen),
    /// The first packet of a NAT flow.
    NatOpen(Chosen),
    /// A new NAT flow needs a source port; holds the number of failed search rounds.
    NatPort(Chosen, u8),
    /// A new NAT flow was allocated this source port.
    NatBegin(Chosen, u16),
    /// A mid-connection segment without an established flow record.
    Stray(Chosen),
    /// Neither an established flow nor a NAT flow matches.
    Unestablished(Chosen),
    /// No established, NAT or half-open flow matches.
    Unknown(Chosen),
    /// An IP-in-IP packet.
    Decapsulate,
    /// Encapsulate for a peer behind a router.
    Tunnel(TunnelTarget),
    /// No frontend matches.
    Unbalanced,
    /// No frontend matches at a Service address; only replies may reach the kernel.
    Guarded,
    /// A peer's probe.
    Probe,
    /// Reject the packet.
    Refuse(Refusal),
}

/// Kinds of packed verdicts, in the upper byte.
const DONE: u64 = 0;
pub(super) const OPEN: u64 = 1 << 56;
pub(super) const STRAY: u64 = 2 << 56;
pub(super) const UNBALANCED: u64 = 3 << 56;
pub(super) const REFUSE: u64 = 4 << 56;
pub(super) const SLOW_PATH: u64 = 5 << 56;
pub(super) const DECAPSULATE: u64 = 6 << 56;
pub(super) const TUNNEL: u64 = 7 << 56;
pub(super) const PROBE: u64 = 8 << 56;
pub(super) const NAT: u64 = 9 << 56;
pub(super) const NAT_OPEN: u64 = 10 << 56;
pub(super) const NAT_PORT: u64 = 11 << 56;
pub(super) const NAT_BEGIN: u64 = 12 << 56;
pub(super) const FOLLOW: u64 = 13 << 56;
pub(super) const ERROR: u64 = 14 << 56;
pub(super) const REDIRECT: u64 = 15 << 56;
pub(super) const BEGIN: u64 = 16 << 56;
pub(super) const RECORDED: u64 = 17 << 56;
pub(super) const UNESTABLISHED: u64 = 18 << 56;
pub(super) const UNKNOWN: u64 = 19 << 56;
pub(super) const MAYBE_NAT: u64 = 20 << 56;
pub(super) const LOCATED: u64 = 21 << 56;
pub(super) const GUARDED: u64 = 22 << 56;
pub(super) const CLIENT_PORT: u64 = 23 << 56;
pub(super) const KIND: u64 = 0x7f << 56;
/// Flag of a packed verdict: the packet is a first fragment.
pub(crate) const FIRST_FRAGMENT: u64 = 1 << 63;
/// Bit offset of the port or search round, above the packed [`Chosen`].
const PORT: u32 = 40;
const TURN: u32 = 40;

impl Verdict {
    /// Packs the verdict into a stage's return value.
    #[inline(always)]
    pub const fn pack(self) -> u64 {
        match self {
            Self::Done(action) => DONE | action as u64,
            Self::Open(chosen) => OPEN | chosen.pack(),
            Self::Begin(chosen, port) => BEGIN | chosen.pack() | (port as u64) << PORT,
            Self::ClientPort(chosen) => CLIENT_PORT | chosen.pack(),
            Self::Recorded(chosen, port) => RECORDED | chosen.pack() | (port as u64) << PORT,
            Self::Nat(chosen) => NAT | chosen.pack(),
            Self::MaybeNat(chosen) => MAYBE_NAT | chosen.pack(),
            Self::NatOpen(chosen) => NAT_OPEN | chosen.pack(),
            Self::NatPort(chosen, turn) => NAT_PORT | chosen.pack() | (turn as u64) << TURN,
            Self::NatBegin(chosen, port) => NAT_BEGIN | chosen.pack() | (port as u64) << PORT,
            Self::Stray(chosen) => STRAY | chosen.pack(),
            Self::Unestablished(chosen) => UNESTABLISHED | chosen.pack(),
            Self::Unknown(chosen) => UNKNOWN | chosen.pack(),
            Self::Redirect(ifindex) => REDIRECT | ifindex as u64,
            Self::Decapsulate => DECAPSULATE,
            Self::Tunnel(onward) => TUNNEL | onward.pack(),
            Self::SlowPath => SLOW_PATH,
            Self::Located(offset) => LOCATED | offset.to_bits(),
            Self::Follow => FOLLOW,
            Self::Error => ERROR,
            Self::Unbalanced => UNBALANCED,
            Self::Guarded => GUARDED,
            Self::Probe => PROBE,
            Self::Refuse(refusal) => REFUSE | refusal.pack(),
        }
    }

    /// The port in a packed `Begin`, `Recorded` or `NatBegin`.
    #[inline(always)]
    pub(super) const fn port(word: u64) -> u16 {
        (word >> PORT) as u16
    }

    /// The search round in a packed `NatPort`.
    #[inline(always)]
    pub(super) const fn turn(word: u64) -> u8 {
        (word >> TURN & 0xf) as u8
    }

    /// Whether a packed verdict is an [`Action`] that needs no further stage.
    #[inline(always)]
    pub(super) const fn is_final(word: u64) -> bool {
        word & (KIND | FIRST_FRAGMENT) == DONE
    }

    #[inline(always)]
    pub(super) const fn is_refusal(word: u64) -> bool {
        word & KIND == REFUSE
    }

    #[inline(always)]
    pub(super) const fn is_stray(word: u64) -> bool {
        word & KIND == STRAY
    }

    /// Whether a packed verdict is [`Self::MaybeNat`].
    #[inline(always)]
    pub(super) const fn is_maybe_nat(word: u64) -> bool {
        word & KIND == MAYBE_NAT
    }
}

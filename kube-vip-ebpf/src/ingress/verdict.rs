//! What a stage says of a frame, and the number that carries it from one stage to the next.

use aya_ebpf::bindings::xdp_action;

use super::{Chosen, Onward, Refusal, TransportOffset};

/// What becomes of a frame.
#[repr(u32)]
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// It ends here.
    Drop = xdp_action::XDP_DROP,
    /// Up, to the kernel.
    Pass = xdp_action::XDP_PASS,
    /// Out through the interface it came in by.
    Transmit = xdp_action::XDP_TX,
    /// Out through another interface.
    Redirect = xdp_action::XDP_REDIRECT,
    /// It is none of ours, and unchanged: up, unless another instance has something to do with it.
    /// The kernel has no such answer, see [`next`](crate::next).
    Next = 5,
}

const NEXT: u32 = Action::Next as u32;

impl Action {
    /// What a stage answered.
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

/// What a stage says that may leave another one something to do.
pub enum Verdict {
    /// The frame is done with.
    Done(Action),
    /// The frame goes out through this interface.
    Redirect(u32),
    /// It is no plain TCP or UDP.
    Unusual,
    /// It is TCP, UDP or SCTP all the same; where its header is.
    Located(TransportOffset),
    /// It is a fragment, but not its packet's first.
    Follow,
    /// It is an ICMP error.
    Error,
    /// It is the first packet of a flow to be delivered here.
    Open(Chosen),
    /// It is that and the backend is found: the flow is to be recorded. Its backend knows the client by
    /// this port; 0 if it has one already, or keeps its own.
    Begin(Chosen, u16),
    /// Another flow to that backend has the port.
    ClientPort(Chosen),
    /// Its flow has been recorded, with this port of the client's at the backend; 0 is its own.
    Recorded(Chosen, u16),
    /// It is to be translated.
    Nat(Chosen),
    /// Its slot leads to a peer that may have been a host without agent when its connection began.
    Left(Chosen),
    /// It is the first packet of a flow to be translated.
    NatOpen(Chosen),
    /// That flow needs a port, after so many searches.
    NatSeek(Chosen, u8),
    /// That flow has this port now.
    NatBegin(Chosen, u16),
    /// It is the middle of a connection that has no record here.
    Stray(Chosen),
    /// Nor is that one translated.
    Lost(Chosen),
    /// Nor is its handshake under way.
    Astray(Chosen),
    /// It is an IP packet inside another one.
    Decapsulate,
    /// It goes to a peer behind a router.
    Tunnel(Onward),
    /// It is no frontend's.
    Unbalanced,
    /// Nor may it be the kernel's.
    Guarded,
    /// It is another agent's probe.
    Probe,
    /// The client is told that nobody serves it.
    Refuse(Refusal),
}

/// Kinds of packed verdicts, in the upper byte.
const DONE: u64 = 0;
pub(super) const OPEN: u64 = 1 << 56;
pub(super) const STRAY: u64 = 2 << 56;
pub(super) const UNBALANCED: u64 = 3 << 56;
pub(super) const REFUSE: u64 = 4 << 56;
pub(super) const UNUSUAL: u64 = 5 << 56;
pub(super) const DECAPSULATE: u64 = 6 << 56;
pub(super) const TUNNEL: u64 = 7 << 56;
pub(super) const PROBE: u64 = 8 << 56;
pub(super) const NAT: u64 = 9 << 56;
pub(super) const NAT_OPEN: u64 = 10 << 56;
pub(super) const NAT_SEEK: u64 = 11 << 56;
pub(super) const NAT_BEGIN: u64 = 12 << 56;
pub(super) const FOLLOW: u64 = 13 << 56;
pub(super) const ERROR: u64 = 14 << 56;
pub(super) const REDIRECT: u64 = 15 << 56;
pub(super) const BEGIN: u64 = 16 << 56;
pub(super) const RECORDED: u64 = 17 << 56;
pub(super) const LOST: u64 = 18 << 56;
pub(super) const ASTRAY: u64 = 19 << 56;
pub(super) const LEFT: u64 = 20 << 56;
pub(super) const LOCATED: u64 = 21 << 56;
pub(super) const GUARDED: u64 = 22 << 56;
pub(super) const CLIENT_PORT: u64 = 23 << 56;
pub(super) const KIND: u64 = 0x7f << 56;
/// Flag of a packed verdict: it is about a first fragment.
pub(crate) const FIRST_FRAGMENT: u64 = 1 << 63;
/// Where a port or the turn is, above what is chosen.
const PORT: u32 = 40;
const TURN: u32 = 40;

impl Verdict {
    /// As a number, for a stage's answer.
    #[inline(always)]
    pub const fn pack(self) -> u64 {
        match self {
            Self::Done(action) => DONE | action as u64,
            Self::Open(chosen) => OPEN | chosen.pack(),
            Self::Begin(chosen, port) => BEGIN | chosen.pack() | (port as u64) << PORT,
            Self::ClientPort(chosen) => CLIENT_PORT | chosen.pack(),
            Self::Recorded(chosen, port) => RECORDED | chosen.pack() | (port as u64) << PORT,
            Self::Nat(chosen) => NAT | chosen.pack(),
            Self::Left(chosen) => LEFT | chosen.pack(),
            Self::NatOpen(chosen) => NAT_OPEN | chosen.pack(),
            Self::NatSeek(chosen, turn) => NAT_SEEK | chosen.pack() | (turn as u64) << TURN,
            Self::NatBegin(chosen, port) => NAT_BEGIN | chosen.pack() | (port as u64) << PORT,
            Self::Stray(chosen) => STRAY | chosen.pack(),
            Self::Lost(chosen) => LOST | chosen.pack(),
            Self::Astray(chosen) => ASTRAY | chosen.pack(),
            Self::Redirect(ifindex) => REDIRECT | ifindex as u64,
            Self::Decapsulate => DECAPSULATE,
            Self::Tunnel(onward) => TUNNEL | onward.pack(),
            Self::Unusual => UNUSUAL,
            Self::Located(offset) => LOCATED | offset.to_bits(),
            Self::Follow => FOLLOW,
            Self::Error => ERROR,
            Self::Unbalanced => UNBALANCED,
            Self::Guarded => GUARDED,
            Self::Probe => PROBE,
            Self::Refuse(refusal) => REFUSE | refusal.pack(),
        }
    }

    /// The port in the number of a flow that begins.
    #[inline(always)]
    pub(super) const fn port(word: u64) -> u16 {
        (word >> PORT) as u16
    }

    /// The turn in the number of what is tried several times.
    #[inline(always)]
    pub(super) const fn turn(word: u64) -> u8 {
        (word >> TURN & 0xf) as u8
    }

    /// Whether the number is an [`Action`] that leaves no stage anything to do.
    #[inline(always)]
    pub(super) const fn is_final(word: u64) -> bool {
        word & (KIND | FIRST_FRAGMENT) == DONE
    }

    /// Whether the number is that of a packet that is refused.
    #[inline(always)]
    pub(super) const fn is_refusal(word: u64) -> bool {
        word & KIND == REFUSE
    }

    /// Whether the number is that of a stray.
    #[inline(always)]
    pub(super) const fn is_stray(word: u64) -> bool {
        word & KIND == STRAY
    }

    /// Whether the number is that of a packet to a peer that this host may have translated for.
    #[inline(always)]
    pub(super) const fn is_left(word: u64) -> bool {
        word & KIND == LEFT
    }
}

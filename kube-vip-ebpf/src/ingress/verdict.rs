//! Stage verdicts, and their packed form for passing between global functions.

use core::num::NonZeroU64;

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
///
/// It is one word, as a global function must return. LLVM would also carry all fields of an enum along every path.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Verdict(NonZeroU64);

/// Kinds of packed verdicts, in the upper byte.
const DONE: u64 = 0;
pub(super) const OPEN: u64 = 1 << 56;
pub(super) const NO_FLOW_RECORD: u64 = 2 << 56;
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
pub(super) const LATER_FRAGMENT: u64 = 13 << 56;
pub(super) const ICMP_ERROR: u64 = 14 << 56;
pub(super) const REDIRECT: u64 = 15 << 56;
pub(super) const CREATE_FLOW: u64 = 16 << 56;
pub(super) const CLASSIFY: u64 = 17 << 56;
pub(super) const UNESTABLISHED: u64 = 18 << 56;
pub(super) const UNKNOWN: u64 = 19 << 56;
pub(super) const MAYBE_NAT: u64 = 20 << 56;
pub(super) const LOCATED: u64 = 21 << 56;
pub(super) const GUARDED: u64 = 22 << 56;
pub(super) const CLIENT_PORT: u64 = 23 << 56;
pub(super) const RESUME: u64 = 24 << 56;
pub(super) const DIRECT: u64 = 25 << 56;
pub(super) const DIRECT_PORT: u64 = 26 << 56;
pub(super) const PROXY: u64 = 27 << 56;
pub(super) const KIND: u64 = 0x7f << 56;
/// Flag of a packed verdict: the packet is a first fragment.
pub(crate) const FIRST_FRAGMENT: u64 = 1 << 63;
/// Bit offset of the port or search round, above the packed [`Chosen`].
const PORT_SHIFT: u32 = 40;
const ROUND_SHIFT: u32 = 40;
/// Smaller values in the port's place are search rounds.
const MIN_PORT: u16 = 16;

impl Verdict {
    /// The fast path declined the packet.
    pub const CLASSIFY: Self = Self::new(CLASSIFY);
    /// Not plain TCP or UDP; needs the slow path.
    pub const SLOW_PATH: Self = Self::new(SLOW_PATH);
    /// A non-first fragment.
    pub const LATER_FRAGMENT: Self = Self::new(LATER_FRAGMENT);
    /// An ICMP error.
    pub const ICMP_ERROR: Self = Self::new(ICMP_ERROR);
    /// An IP-in-IP packet.
    pub const DECAPSULATE: Self = Self::new(DECAPSULATE);
    /// No frontend matches.
    pub const UNBALANCED: Self = Self::new(UNBALANCED);
    /// No frontend matches at a Service address; only replies may reach the kernel.
    pub const GUARDED: Self = Self::new(GUARDED);
    /// The packet is for a local backend's own address and port.
    pub const DIRECT: Self = Self::new(DIRECT);
    /// A direct connection has the ports of a balanced one.
    pub const DIRECT_PORT: Self = Self::new(DIRECT_PORT);
    /// A peer's probe.
    pub const PROBE: Self = Self::new(PROBE);

    /// The port for [`Self::create_flow`] that keeps the recorded or original one.
    pub const KEEP_PORT: u16 = 0;

    /// Wraps a packed verdict. `word` is never zero, because no kind or action is; the fallback only avoids a panic.
    #[inline(always)]
    const fn new(word: u64) -> Self {
        match NonZeroU64::new(word) {
            Some(word) => Self(word),
            None => Self(NonZeroU64::MIN),
        }
    }

    /// Processing is complete.
    #[inline(always)]
    pub const fn done(action: Action) -> Self {
        Self::new(DONE | action as u64)
    }

    /// Transmit on this interface index.
    #[inline(always)]
    pub const fn redirect(ifindex: u32) -> Self {
        Self::new(REDIRECT | ifindex as u64)
    }

    /// A transport header is at this offset.
    #[inline(always)]
    pub const fn located(offset: TransportOffset) -> Self {
        Self::new(LOCATED | offset.to_bits())
    }

    /// A datagram without an established flow, whose session may still be on this host.
    #[inline(always)]
    pub const fn resume(chosen: Chosen) -> Self {
        Self::new(RESUME | chosen.pack())
    }

    /// The first packet of a flow to a local backend.
    #[inline(always)]
    pub const fn open(chosen: Chosen) -> Self {
        Self::new(OPEN | chosen.pack())
    }

    /// The first packet of a flow that the backend's host has returned.
    #[inline(always)]
    pub(super) const fn proxy(chosen: Chosen) -> Self {
        Self::new(PROXY | chosen.pack())
    }

    /// Record a new flow with this source port towards the backend, or with [`Self::KEEP_PORT`].
    #[inline(always)]
    pub const fn create_flow(chosen: Chosen, port: u16) -> Self {
        Self::new(CREATE_FLOW | chosen.pack() | (port as u64) << PORT_SHIFT)
    }

    /// The source port collides with another flow to the same backend; holds the number of failed search rounds.
    #[inline(always)]
    pub const fn client_port(chosen: Chosen, round: u8) -> Self {
        Self::new(CLIENT_PORT | chosen.pack() | (round as u64) << ROUND_SHIFT)
    }

    /// The backend is reached by NAT.
    #[inline(always)]
    pub const fn nat(chosen: Chosen) -> Self {
        Self::new(NAT | chosen.pack())
    }

    /// The slot maps to a peer, but the connection may use NAT from before that peer had an agent.
    #[inline(always)]
    pub const fn maybe_nat(chosen: Chosen) -> Self {
        Self::new(MAYBE_NAT | chosen.pack())
    }

    /// The first packet of a NAT flow. `former_port` is the source port of the connection that it replaces, or 0.
    #[inline(always)]
    pub const fn nat_open(chosen: Chosen, former_port: u16) -> Self {
        Self::new(NAT_OPEN | chosen.pack() | (former_port as u64) << PORT_SHIFT)
    }

    /// The first search round for a packed [`Self::nat_open`], which keeps its former port.
    #[inline(always)]
    pub(super) const fn first_nat_port(word: u64) -> Self {
        Self::new(NAT_PORT | word & !KIND)
    }

    /// A new NAT flow needs a source port; holds the number of failed search rounds.
    #[inline(always)]
    pub const fn nat_port(chosen: Chosen, round: u8) -> Self {
        Self::new(NAT_PORT | chosen.pack() | (round as u64) << ROUND_SHIFT)
    }

    /// A new NAT flow was allocated this source port.
    #[inline(always)]
    pub const fn nat_begin(chosen: Chosen, port: u16) -> Self {
        Self::new(NAT_BEGIN | chosen.pack() | (port as u64) << PORT_SHIFT)
    }

    /// A mid-connection segment without an established flow record.
    #[inline(always)]
    pub const fn no_flow_record(chosen: Chosen) -> Self {
        Self::new(NO_FLOW_RECORD | chosen.pack())
    }

    /// Neither an established flow nor a NAT flow matches.
    #[inline(always)]
    pub const fn unestablished(chosen: Chosen) -> Self {
        Self::new(UNESTABLISHED | chosen.pack())
    }

    /// No established, NAT or half-open flow matches.
    #[inline(always)]
    pub const fn unknown(chosen: Chosen) -> Self {
        Self::new(UNKNOWN | chosen.pack())
    }

    /// Encapsulate for a peer behind a router.
    #[inline(always)]
    pub const fn tunnel(target: TunnelTarget) -> Self {
        Self::new(TUNNEL | target.pack())
    }

    /// Reject the packet.
    #[inline(always)]
    pub const fn refuse(refusal: Refusal) -> Self {
        Self::new(REFUSE | refusal.pack())
    }

    /// A stage's return value.
    #[inline(always)]
    pub const fn pack(self) -> u64 {
        self.0.get()
    }

    /// The port in a packed `create_flow` or `nat_begin`.
    #[inline(always)]
    pub(super) const fn port(word: u64) -> u16 {
        (word >> PORT_SHIFT) as u16
    }

    /// The search round in a packed `nat_port` or `client_port`. Returns 0 if those bits hold a port, as in the first
    /// round.
    #[inline(always)]
    pub(super) const fn round(word: u64) -> u8 {
        let round = (word >> ROUND_SHIFT) as u16;
        if round < MIN_PORT { round as u8 } else { 0 }
    }

    /// The former port in a packed `nat_port`, or else `default`.
    #[inline(always)]
    pub(super) const fn former_port_or(word: u64, default: u16) -> u16 {
        let port = Self::port(word);
        if port < MIN_PORT { default } else { port }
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
    pub(super) const fn is_no_flow_record(word: u64) -> bool {
        word & KIND == NO_FLOW_RECORD
    }

    /// Whether a packed verdict is [`Self::maybe_nat`].
    #[inline(always)]
    pub(super) const fn is_maybe_nat(word: u64) -> bool {
        word & KIND == MAYBE_NAT
    }
}

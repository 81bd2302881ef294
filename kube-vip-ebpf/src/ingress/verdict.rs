//! Stage verdicts, and their packed form for passing between global functions.

use core::num::NonZeroU64;

use aya_ebpf::bindings::xdp_action;

use super::{BackendChoice, Refusal, TransportOffset, TunnelTarget};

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

/// The next stage of a packed verdict, in the upper byte.
const DONE: u64 = 0;
pub(super) const ADMIT_FLOW: u64 = 1 << 56;
pub(super) const TRY_NAT_FLOW: u64 = 2 << 56;
pub(super) const NO_FRONTEND: u64 = 3 << 56;
pub(super) const REFUSE: u64 = 4 << 56;
pub(super) const PARSE_UNUSUAL: u64 = 5 << 56;
pub(super) const DECAPSULATE: u64 = 6 << 56;
pub(super) const TUNNEL: u64 = 7 << 56;
pub(super) const PROBE: u64 = 8 << 56;
pub(super) const NAT: u64 = 9 << 56;
pub(super) const ADMIT_NAT_FLOW: u64 = 10 << 56;
pub(super) const SEARCH_NAT_PORT: u64 = 11 << 56;
pub(super) const RECORD_NAT_FLOW: u64 = 12 << 56;
pub(super) const LATER_FRAGMENT: u64 = 13 << 56;
pub(super) const ICMP_ERROR: u64 = 14 << 56;
pub(super) const REDIRECT: u64 = 15 << 56;
pub(super) const CREATE_FLOW: u64 = 16 << 56;
pub(super) const CLASSIFY: u64 = 17 << 56;
pub(super) const TRY_HALF_OPEN: u64 = 18 << 56;
pub(super) const UNKNOWN_CONNECTION: u64 = 19 << 56;
pub(super) const TRY_NAT_THEN_PEER: u64 = 20 << 56;
pub(super) const SELECT_BACKEND: u64 = 21 << 56;
pub(super) const REPLIES_ONLY: u64 = 22 << 56;
pub(super) const SEARCH_CLIENT_PORT: u64 = 23 << 56;
pub(super) const FIND_UDP_SESSION: u64 = 24 << 56;
pub(super) const DIRECT_CONNECTION: u64 = 25 << 56;
pub(super) const SUBSTITUTE_DIRECT_PORT: u64 = 26 << 56;
pub(super) const PROXY: u64 = 27 << 56;
pub(super) const STAGE_MASK: u64 = 0x7f << 56;
/// Flag of a packed verdict: the packet is a first fragment.
pub(crate) const FIRST_FRAGMENT: u64 = 1 << 63;
/// Bit offset of the port or search round, above the packed [`BackendChoice`].
const PORT_SHIFT: u32 = 40;
const ROUND_SHIFT: u32 = 40;
/// Smaller values in the port's place are search rounds.
const MIN_PORT: u16 = 16;

impl Verdict {
    /// The fast path declined the packet.
    pub const CLASSIFY: Self = Self::new(CLASSIFY);
    /// Not plain TCP or UDP; needs the slow path.
    pub const PARSE_UNUSUAL: Self = Self::new(PARSE_UNUSUAL);
    /// A non-first fragment.
    pub const LATER_FRAGMENT: Self = Self::new(LATER_FRAGMENT);
    /// An ICMP error.
    pub const ICMP_ERROR: Self = Self::new(ICMP_ERROR);
    /// An IP-in-IP packet.
    pub const DECAPSULATE: Self = Self::new(DECAPSULATE);
    /// No frontend matches.
    pub const NO_FRONTEND: Self = Self::new(NO_FRONTEND);
    /// No frontend matches at a Service address; only replies may reach the kernel.
    pub const REPLIES_ONLY: Self = Self::new(REPLIES_ONLY);
    /// The packet is for a local backend's own address and port.
    pub const DIRECT_CONNECTION: Self = Self::new(DIRECT_CONNECTION);
    /// A direct connection has the ports of a balanced one.
    pub const SUBSTITUTE_DIRECT_PORT: Self = Self::new(SUBSTITUTE_DIRECT_PORT);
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

    /// Returns the verdict that goes on to select a backend, for a packet whose transport header is at `offset`.
    #[inline(always)]
    pub const fn select_backend(offset: TransportOffset) -> Self {
        Self::new(SELECT_BACKEND | offset.to_bits())
    }

    /// A datagram without an established flow, whose session may still be on this host.
    #[inline(always)]
    pub const fn find_udp_session(choice: BackendChoice) -> Self {
        Self::new(FIND_UDP_SESSION | choice.pack())
    }

    /// The first packet of a flow to a local backend.
    #[inline(always)]
    pub const fn admit_flow(choice: BackendChoice) -> Self {
        Self::new(ADMIT_FLOW | choice.pack())
    }

    /// Returns the verdict that gives a new flow to this host's service proxy, such as kube-proxy. It is for a flow
    /// that the backend's host has sent back for lack of a route to the client.
    #[inline(always)]
    pub(super) const fn leave_to_proxy(choice: BackendChoice) -> Self {
        Self::new(PROXY | choice.pack())
    }

    /// Record a new flow with this source port towards the backend, or with [`Self::KEEP_PORT`].
    #[inline(always)]
    pub const fn create_flow(choice: BackendChoice, port: u16) -> Self {
        Self::new(CREATE_FLOW | choice.pack() | (port as u64) << PORT_SHIFT)
    }

    /// Returns the verdict that searches for a substitute source port, because another flow uses the client's own
    /// towards the same backend. The search stage runs repeatedly, and `round` counts its failed runs.
    #[inline(always)]
    pub const fn search_client_port(choice: BackendChoice, round: u8) -> Self {
        Self::new(SEARCH_CLIENT_PORT | choice.pack() | (round as u64) << ROUND_SHIFT)
    }

    /// The backend is reached by NAT.
    #[inline(always)]
    pub const fn nat(choice: BackendChoice) -> Self {
        Self::new(NAT | choice.pack())
    }

    /// Returns the verdict that looks for an existing NAT flow, and otherwise forwards the packet to a peer. Hosts
    /// without an agent are reached by NAT, so such a flow may date from before that peer's agent started.
    #[inline(always)]
    pub const fn try_nat_then_peer(choice: BackendChoice) -> Self {
        Self::new(TRY_NAT_THEN_PEER | choice.pack())
    }

    /// The first packet of a NAT flow. `former_port` is the source port of the connection that it replaces, or 0.
    #[inline(always)]
    pub const fn admit_nat_flow(choice: BackendChoice, former_port: u16) -> Self {
        Self::new(ADMIT_NAT_FLOW | choice.pack() | (former_port as u64) << PORT_SHIFT)
    }

    /// Returns the verdict that starts the search for a new NAT flow's source port. It keeps the packed `arguments` of
    /// [`Self::admit_nat_flow`]: the chosen backend, and the port to try first.
    #[inline(always)]
    pub(super) const fn start_nat_port_search(arguments: u64) -> Self {
        Self::new(SEARCH_NAT_PORT | arguments & !STAGE_MASK)
    }

    /// Returns the verdict that continues the search for a new NAT flow's source port. The search stage runs
    /// repeatedly, and `round` counts its failed runs.
    #[inline(always)]
    pub const fn search_nat_port(choice: BackendChoice, round: u8) -> Self {
        Self::new(SEARCH_NAT_PORT | choice.pack() | (round as u64) << ROUND_SHIFT)
    }

    /// A new NAT flow was allocated this source port.
    #[inline(always)]
    pub const fn record_nat_flow(choice: BackendChoice, port: u16) -> Self {
        Self::new(RECORD_NAT_FLOW | choice.pack() | (port as u64) << PORT_SHIFT)
    }

    /// Returns the verdict that looks for an existing NAT flow, but opens none. It is for a packet without an
    /// established flow.
    #[inline(always)]
    pub const fn try_nat_flow(choice: BackendChoice) -> Self {
        Self::new(TRY_NAT_FLOW | choice.pack())
    }

    /// Neither an established flow nor a NAT flow matches.
    #[inline(always)]
    pub const fn try_half_open(choice: BackendChoice) -> Self {
        Self::new(TRY_HALF_OPEN | choice.pack())
    }

    /// No established, NAT or half-open flow matches.
    #[inline(always)]
    pub const fn unknown_connection(choice: BackendChoice) -> Self {
        Self::new(UNKNOWN_CONNECTION | choice.pack())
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

    /// Returns the verdict as the plain number that eBPF global functions pass to each other.
    #[inline(always)]
    pub const fn pack(self) -> u64 {
        self.0.get()
    }

    /// The port in a packed `create_flow` or `record_nat_flow`.
    #[inline(always)]
    pub(super) const fn port(word: u64) -> u16 {
        (word >> PORT_SHIFT) as u16
    }

    /// Returns the number of failed rounds from the packed verdict of a search for a free source port.
    ///
    /// The same bits may hold a port instead, but only in the first round. Values from `MIN_PORT` on are ports, and
    /// yield 0.
    #[inline(always)]
    pub(super) const fn search_round(word: u64) -> u8 {
        let round = (word >> ROUND_SHIFT) as u16;
        if round < MIN_PORT { round as u8 } else { 0 }
    }

    /// Returns the NAT port of the connection that a new flow replaces, from the packed verdict of its port search, or
    /// `default` if there is none.
    ///
    /// The same bits may hold the search round instead, which is always below `MIN_PORT`.
    #[inline(always)]
    pub(super) const fn former_port_or(word: u64, default: u16) -> u16 {
        let port = Self::port(word);
        if port < MIN_PORT { default } else { port }
    }

    /// Whether a packed verdict is an [`Action`] that needs no further stage. A first fragment always needs one more,
    /// which records its verdict for the later fragments.
    #[inline(always)]
    pub(super) const fn is_final(word: u64) -> bool {
        word & (STAGE_MASK | FIRST_FRAGMENT) == DONE
    }

    #[inline(always)]
    pub(super) const fn is_refusal(word: u64) -> bool {
        word & STAGE_MASK == REFUSE
    }

    #[inline(always)]
    pub(super) const fn is_try_nat_flow(word: u64) -> bool {
        word & STAGE_MASK == TRY_NAT_FLOW
    }

    /// Whether a packed verdict is [`Self::try_nat_then_peer`].
    #[inline(always)]
    pub(super) const fn is_try_nat_then_peer(word: u64) -> bool {
        word & STAGE_MASK == TRY_NAT_THEN_PEER
    }
}

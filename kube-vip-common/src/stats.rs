//! Per-CPU packet counters.

use crate::assert_size;

/// Value of `STATS`, by [`Reason`].
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Count {
    pub packets: u64,
}

/// Value of `FRONTEND_STATS`: received traffic, by frontend id.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    pub packets: u64,
    /// Bytes, Ethernet headers included.
    pub bytes: u64,
}

/// Value of `BACKEND_STATS`: traffic in both directions, by backend id.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BackendTraffic {
    /// Forwarded or delivered by this host.
    pub sent: Traffic,
    /// Replies that left this host; counted for local backends only.
    pub replies: Traffic,
}

assert_size!(Count: 8, Traffic: 16, BackendTraffic: 32);

/// Declares [`Reason`]. Each variant's doc comment is also its user-facing description.
macro_rules! reasons {
    ($($(#[doc = $doc:literal])+ $variant:ident = $name:literal,)+) => {
        /// Why a packet was answered or dropped: index into `STATS`.
        #[repr(u32)]
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Reason {
            $($(#[doc = $doc])+ $variant,)+
        }

        impl Reason {
            /// All reasons in index order.
            pub const ALL: &[Self] = &[$(Self::$variant,)+];

            /// The name in status and metrics.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)+
                }
            }

            /// The user-facing description.
            pub const fn meaning(self) -> &'static str {
                match self {
                    $(Self::$variant => concat!($($doc),+),)+
                }
            }
        }
    };
}

reasons! {
    /// ARP request for a VIP that this host owns: answered.
    ArpAnswered = "arp_answered",
    /// ARP request for a VIP that this host does not own: dropped.
    ArpSwallowed = "arp_swallowed",
    /// Neighbour solicitation for a VIP that this host owns: answered.
    NdAnswered = "nd_answered",
    /// Neighbour solicitation that is malformed or for a VIP that this host does not own: dropped.
    NdSwallowed = "nd_swallowed",
    /// Conflicting ARP or neighbour discovery claim to a VIP from another host: dropped.
    AddressConflict = "address_conflict",
    /// Data plane event suppressed by rate limiting.
    EventSuppressed = "event_suppressed",
    /// Echo request to a VIP that this host owns: answered.
    EchoAnswered = "echo_answered",
    /// Echo request to a VIP that this host does not own: dropped.
    EchoSwallowed = "echo_swallowed",
    /// Packet to an unbalanced port of a local VIP: passed to the kernel.
    PassedUp = "passed_up",
    /// Packet to a Service address that matches no Service port: dropped.
    NotServed = "not_served",
    /// Packet forwarded by a peer: delivered to a local backend.
    DeliveredForPeer = "delivered_for_peer",
    /// TCP to an unbalanced port of a non-local VIP: answered with RST. A SYN for another host's VIP counts as
    /// `unsettled` instead.
    NoFrontendReset = "no_frontend_reset",
    /// Packet to an unbalanced port of a non-local VIP: answered with ICMP unreachable.
    NoFrontendUnreachable = "no_frontend_unreachable",
    /// TCP to a frontend without a ready backend: answered with RST.
    NoBackendReset = "no_backend_reset",
    /// UDP to a frontend without a ready backend: answered with ICMP unreachable.
    NoBackendUnreachable = "no_backend_unreachable",
    /// Packet to a frontend without a ready backend: dropped, as configured.
    NoBackendDropped = "no_backend_dropped",
    /// New connection above the per-client rate limit: dropped.
    RateLimited = "rate_limited",
    /// New connection from outside the frontend's source ranges: dropped.
    SourceExcluded = "source_excluded",
    /// TCP segment of an unknown connection: answered with RST.
    NoFlowReset = "no_flow_reset",
    /// Packet of an unknown connection, or without a local backend: forwarded to the next candidate host.
    SecondChance = "second_chance",
    /// Packet of a connection that a peer reported as its own: forwarded to that peer.
    StrayLed = "stray_led",
    /// Packet without a flow or backend while hosts converge after a table or owner change: dropped, so the client
    /// retries.
    Unsettled = "unsettled",
    /// Packet from a peer for a VIP or frontend that this host does not know yet: dropped.
    UnknownFromAgent = "unknown_from_agent",
    /// The chosen backend is on the host the packet came from, or the packet circles: dropped.
    BackToSender = "back_to_sender",
    /// No next hop to the selected backend's host: dropped.
    NoNextHop = "no_next_hop",
    /// Sent through a tunnel to a peer behind a router.
    Tunnelled = "tunnelled",
    /// Packet exceeds the tunnel MTU: answered with an ICMP error that gives the MTU.
    TooBig = "too_big",
    /// No headroom for the tunnel header: dropped.
    TunnelFailed = "tunnel_failed",
    /// Tunnel packet from a peer: decapsulated.
    Decapsulated = "decapsulated",
    /// Tunnel packet with the TTL mark from a host that is not a peer: dropped.
    TunnelRefused = "tunnel_refused",
    /// Probe from a peer: answered.
    ProbeAnswered = "probe_answered",
    /// Fragment whose first fragment was rejected or has not arrived: dropped.
    Fragment = "fragment",
    /// Fragment sent to the same destination as its first fragment.
    FragmentFollowed = "fragment_followed",
    /// ICMP error for an unknown flow: dropped.
    ErrorUnmatched = "error_unmatched",
    /// Packet to a frontend with truncated headers: dropped.
    Malformed = "malformed",
    /// Packet to a non-local VIP for which no error may be sent: dropped.
    Unanswerable = "unanswerable",
    /// Failed to insert a flow record or find a free source port for the flow: dropped.
    FlowTableFull = "flow_table_full",
    /// No free source port for a new NAT flow: dropped.
    NatPortsExhausted = "nat_ports_exhausted",
    /// TTL or hop limit expired before forwarding or NAT: dropped.
    NatTtlExceeded = "nat_ttl_exceeded",
    /// Packet from a peer needs NAT, but this host does not own the VIP: dropped.
    NatNotOwner = "nat_not_owner",
    /// Packet needs NAT, but there is no path to the VIP's owner: dropped.
    NatNoOwner = "nat_no_owner",
    /// Reply of a NAT flow with no known next hop to the client: dropped.
    NatClientUnknown = "nat_client_unknown",
    /// NAT flow change lost because the ring buffer was full; the agent rescans the table.
    NatUntold = "nat_untold",
    /// A direct connection replaced a balanced flow with the same 5-tuple.
    FlowReplaced = "flow_replaced",
    /// Source port of a new flow changed to avoid a collision with another flow to the same backend.
    PortChanged = "port_changed",
    /// Outgoing ARP for a VIP that this host does not own: dropped.
    ArpFenced = "arp_fenced",
    /// Outgoing neighbour discovery for a VIP that this host does not own: dropped.
    NdFenced = "nd_fenced",
    /// Failed to rewrite a reply: dropped.
    ReplyFailed = "reply_failed",
    /// Failed to restore a frame's VLAN tags: dropped.
    TagLost = "tag_lost",
    /// Local connection or datagram to a VIP: redirected to a backend.
    ClientBalanced = "client_balanced",
    /// Local connection to a frontend without a ready backend: refused.
    ClientRefused = "client_refused",
    /// Local connection to a frontend whose source ranges exclude this host: refused.
    ClientExcluded = "client_excluded",
    /// Failed to record a socket redirect; the process sees the backend's address instead of the VIP.
    ClientUnrecorded = "client_unrecorded",
    /// ICMP error suppressed by rate limiting; the packet was dropped.
    ErrorLimited = "error_limited",
    /// A frame for a balanced port, addressed to another host and flooded here by a switch: dropped.
    Flooded = "flooded",
    /// The kernel failed to update a checksum or resize a reply at TC ingress: dropped.
    RewriteFailed = "rewrite_failed",
    /// New connection in a burst that outran the growth or the sweeping of the flow tables: dropped, so the client retries.
    FlowTableGrowing = "flow_table_growing",
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn reason_names_are_unique() {
        let names: BTreeSet<_> = Reason::ALL.iter().map(|reason| reason.name()).collect();
        assert_eq!(names.len(), Reason::ALL.len());
        for (index, reason) in Reason::ALL.iter().enumerate() {
            assert_eq!(*reason as usize, index);
        }
    }
}

//! `NAT4`, `NAT6`: the VIP owner's NAT flows to backends on hosts without an agent.
//!
//! One map holds both directions, keyed by 5-tuple: client → VIP, and backend → SNAT address. Reversing an entry's
//! rewritten tuple gives the key of the other direction.

use crate::assert_size;

/// Value of `NAT4`.
#[repr(C, align(8))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Nat4 {
    /// Source address to rewrite to.
    pub source: [u8; 4],
    /// Destination address to rewrite to.
    pub destination: [u8; 4],
    /// Source port to rewrite to, host order.
    pub source_port: u16,
    /// Destination port to rewrite to, host order.
    pub destination_port: u16,
    /// Index into `BACKENDS` and `BACKEND_STATS`.
    pub backend: u32,
    /// Second of `CLOCK` in which either direction was last used.
    pub seen: u32,
    /// Interface the packet leaves through; 0 while that is unknown.
    pub ifindex: u32,
    /// Next-hop and source MAC addresses: the frame's first twelve bytes as native-endian words.
    pub link: [u32; 3],
    /// Connection state bits, such as [`REPLIED`].
    pub state: u16,
    /// [`REPLY`] or 0.
    pub flags: u16,
}

/// Value of `NAT6`, as [`Nat4`].
#[repr(C, align(8))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Nat6 {
    /// Source address to rewrite to.
    pub source: [u8; 16],
    /// Destination address to rewrite to.
    pub destination: [u8; 16],
    /// Source port to rewrite to, host order.
    pub source_port: u16,
    /// Destination port to rewrite to, host order.
    pub destination_port: u16,
    /// Index into `BACKENDS` and `BACKEND_STATS`.
    pub backend: u32,
    /// Second of `CLOCK` in which either direction was last used.
    pub seen: u32,
    /// Interface the packet leaves through; 0 while that is unknown.
    pub ifindex: u32,
    /// Next-hop and source MAC addresses: the frame's first twelve bytes as native-endian words.
    pub link: [u32; 3],
    /// Connection state bits, such as [`REPLIED`].
    pub state: u16,
    /// [`REPLY`] or 0.
    pub flags: u16,
}

assert_size!(Nat4: 40, Nat6: 64);

/// Flag: the entry is for the reply direction.
pub const REPLY: u16 = 1;

/// State: the backend has answered.
pub const REPLIED: u16 = 1;
/// State: the client has acknowledged the answer.
pub const ESTABLISHED: u16 = 1 << 1;
/// State: the client sent a FIN.
pub const CLIENT_DONE: u16 = 1 << 2;
/// State: the backend sent a FIN.
pub const BACKEND_DONE: u16 = 1 << 3;
/// State: either end has reset the connection.
pub const RESET: u16 = 1 << 4;

/// State: both ends sent a FIN.
const BOTH_DONE: u16 = CLIENT_DONE | BACKEND_DONE;

/// Idle timeouts of NAT flows, in seconds.
pub mod idle {
    /// A half-open TCP connection. RFC 5382 §5 requires four minutes, but a SYN flood would then exhaust the ports,
    /// and clients retry every few seconds.
    pub const OPENING: u32 = 60;
    /// An open TCP connection: two hours and four minutes (RFC 5382 §5, REQ-5).
    pub const ESTABLISHED: u32 = 7440;
    /// A TCP connection after one FIN; the other side may keep sending.
    pub const HALF_CLOSED: u32 = 240;
    /// A TCP connection after both FINs; equals `TCP_TIMEWAIT_LEN` in Linux.
    pub const CLOSED: u32 = 60;
    /// A TCP connection that was reset.
    pub const RESET: u32 = 10;
    /// A UDP flow without a reply.
    pub const UDP_UNANSWERED: u32 = 30;
    /// UDP: two minutes (RFC 4787 §4.3, REQ-5).
    pub const UDP: u32 = 120;
}

/// The TCP flags that affect connection state; all false for UDP.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TcpFlags {
    pub syn: bool,
    pub ack: bool,
    pub fin: bool,
    pub rst: bool,
}

/// Returns the state bits of a NAT connection after a packet with `tcp_flags`. `is_reply` is true if the packet comes
/// from the backend.
#[inline(always)]
pub const fn next(mut state: u16, is_reply: bool, tcp_flags: TcpFlags) -> u16 {
    if tcp_flags.rst {
        return state | RESET;
    }
    if tcp_flags.ack {
        // The connection goes on, so any earlier RST was stale or rejected by its receiver (RFC 5961 §3).
        state &= !RESET;
    }

    if is_reply {
        state |= REPLIED;
    } else if state & REPLIED != 0 && !tcp_flags.syn {
        state |= ESTABLISHED;
    }

    if tcp_flags.fin {
        state |= if is_reply { BACKEND_DONE } else { CLIENT_DONE };
    }
    state
}

/// Returns the idle timeout in seconds for a NAT flow with these `state` bits. `BOTH_DONE` masks the two bits that
/// record a FIN from the client and from the backend.
#[inline(always)]
pub const fn patience(state: u16, is_tcp: bool) -> u32 {
    if !is_tcp {
        if state & REPLIED != 0 { idle::UDP } else { idle::UDP_UNANSWERED }
    } else if state & RESET != 0 {
        idle::RESET
    } else if state & BOTH_DONE == BOTH_DONE {
        // Both sides have sent a FIN.
        idle::CLOSED
    } else if state & BOTH_DONE != 0 {
        // Only one side has sent a FIN.
        idle::HALF_CLOSED
    } else if state & ESTABLISHED != 0 {
        idle::ESTABLISHED
    } else {
        idle::OPENING
    }
}

/// Whether the connection is closed or reset, so that a SYN with its tuple starts a new one.
#[inline(always)]
pub const fn has_ended(state: u16) -> bool {
    state & RESET != 0 || state & BOTH_DONE == BOTH_DONE
}

/// Whether a NAT flow has been silent for longer than its idle timeout, which [`patience`] gives for its `state`. Times
/// are in seconds.
#[inline(always)]
pub const fn is_idle(last_seen: u32, now: u32, state: u16, is_tcp: bool) -> bool {
    now.wrapping_sub(last_seen) > patience(state, is_tcp)
}

/// Whether both ends have closed, and their last segments have had time to arrive. The backend may still have the
/// connection in TIME-WAIT. `seen` is the time of the last packet, in seconds like `now`.
#[inline(always)]
pub const fn is_finished(seen: u32, now: u32, state: u16) -> bool {
    const LINGER_SECONDS: u32 = 2;
    state & BOTH_DONE == BOTH_DONE && now.wrapping_sub(seen) > LINGER_SECONDS
}

/// Attempts to find a free SNAT port before the packet is dropped.
pub const PORT_TRIES: u32 = 64;

/// Lowest SNAT port on a VIP; excludes the system ports (RFC 6335 §6).
pub const FIRST_PORT: u16 = 1024;

/// A range of ports, host order.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PortRange {
    /// 0 if the range is empty.
    pub first: u16,
    /// Inclusive.
    pub last: u16,
}

assert_size!(PortRange: 4);

impl PortRange {
    /// The SNAT ports of a VIP.
    pub const OF_VIP: Self = Self { first: FIRST_PORT, last: u16::MAX };

    /// Whether `port` is in the range. A range whose first port is 0 is empty.
    #[inline(always)]
    pub const fn contains(self, port: u16) -> bool {
        self.first <= port && port <= self.last && self.first != 0
    }

    #[inline(always)]
    pub const fn len(self) -> u32 {
        if self.is_empty() { 0 } else { self.last as u32 - self.first as u32 + 1 }
    }

    #[inline(always)]
    pub const fn is_empty(self) -> bool {
        self.first == 0 || self.last < self.first
    }

    /// Returns the port to try in attempt `n` of the search for a free SNAT port. Successive attempts are far apart,
    /// because preserved client ports often form consecutive runs.
    #[inline(always)]
    pub const fn nth(self, n: u32) -> u16 {
        // The constant is 2^32 divided by the golden ratio, so its multiples spread evenly over the 32-bit range. The
        // result is then scaled to the length of the port range.
        let fraction = n.wrapping_mul(0x9e37_79b1) as u64;
        self.first.wrapping_add(((fraction * self.len() as u64) >> 32) as u16)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const SYN: TcpFlags = TcpFlags { syn: true, ack: false, fin: false, rst: false };
    const SYN_ACK: TcpFlags = TcpFlags { ack: true, ..SYN };
    const ACK: TcpFlags = TcpFlags { syn: false, ..SYN_ACK };
    const FIN: TcpFlags = TcpFlags { fin: true, ..ACK };
    const RST: TcpFlags = TcpFlags { rst: true, ..ACK };

    /// Applies each packet and checks the resulting idle timeout.
    fn run(packets: &[(bool, TcpFlags, u32)]) {
        let mut state = 0;
        for (index, (reply, signs, expected)) in packets.iter().enumerate() {
            state = next(state, *reply, *signs);
            assert_eq!(patience(state, true), *expected, "packet {index}, state {state:#b}");
        }
    }

    #[test]
    fn life_of_a_tcp_connection() {
        run(&[
            (false, SYN, idle::OPENING),
            (true, SYN_ACK, idle::OPENING),
            // A repeated SYN establishes nothing.
            (false, SYN, idle::OPENING),
            (false, ACK, idle::ESTABLISHED),
            (true, ACK, idle::ESTABLISHED),
            (true, FIN, idle::HALF_CLOSED),
            (false, ACK, idle::HALF_CLOSED),
            (false, FIN, idle::CLOSED),
            (true, ACK, idle::CLOSED),
        ]);
    }

    #[test]
    fn reset_connections_expire_soon_unless_traffic_continues() {
        run(&[
            (false, SYN, idle::OPENING),
            (true, SYN_ACK, idle::OPENING),
            (false, ACK, idle::ESTABLISHED),
            (false, RST, idle::RESET),
            // A challenge ACK (RFC 5961 §3) revives the connection.
            (true, ACK, idle::ESTABLISHED),
        ]);
        run(&[(false, SYN, idle::OPENING), (true, RST, idle::RESET)]);
        // An ACK without a preceding SYN-ACK does not complete the handshake.
        run(&[(false, SYN, idle::OPENING), (false, ACK, idle::OPENING)]);
    }

    #[test]
    fn a_connection_that_has_ended_makes_room_for_another() {
        assert!(!has_ended(0) && !has_ended(REPLIED | ESTABLISHED));
        assert!(!has_ended(ESTABLISHED | CLIENT_DONE) && !has_ended(ESTABLISHED | BACKEND_DONE));
        assert!(has_ended(ESTABLISHED | CLIENT_DONE | BACKEND_DONE) && has_ended(RESET));
    }

    #[test]
    fn udp_is_kept_longer_once_it_was_answered() {
        let udp = TcpFlags::default();
        let state = next(0, false, udp);
        assert_eq!(patience(state, false), idle::UDP_UNANSWERED);
        assert_eq!(patience(next(state, true, udp), false), idle::UDP);
    }

    #[test]
    fn idle_by_the_clock_that_wraps() {
        assert!(!is_idle(100, 100 + idle::UDP_UNANSWERED, 0, false));
        assert!(is_idle(100, 101 + idle::UDP_UNANSWERED, 0, false));
        assert!(!is_idle(u32::MAX, 5, 0, false));
    }

    #[test]
    fn tries_stay_in_the_range_and_reach_nearly_all_of_it() {
        for range in [
            PortRange::OF_VIP,
            PortRange { first: 1, last: 65535 },
            PortRange { first: 30000, last: 30000 },
            PortRange { first: 32768, last: 65535 },
            PortRange { first: 20000, last: 20999 },
        ] {
            let rounds = 4 * range.len();
            let tried: BTreeSet<_> = (0..rounds).map(|n| range.nth(n)).collect();
            assert!(tried.iter().all(|port| range.contains(*port)));
            assert_eq!(tried.len() as u32, range.len(), "{range:?}");
        }
        // The first pass over the range repeats few ports.
        let range = PortRange::OF_VIP;
        let tried: BTreeSet<_> = (0..range.len()).map(|n| range.nth(n)).collect();
        assert!(tried.len() as u32 > range.len() * 4 / 5, "{}", tried.len());
    }

    #[test]
    fn neighbouring_tries_are_far_apart() {
        let range = PortRange::OF_VIP;
        for n in 0..10_000 {
            let distance = range.nth(n).abs_diff(range.nth(n + 1));
            assert!(distance > 1000, "{n}: {distance}");
        }
    }

    #[test]
    fn no_port_is_in_no_range() {
        let none = PortRange::default();
        assert!(none.is_empty() && !none.contains(0) && !none.contains(1));
        assert!(PortRange { first: 10, last: 9 }.is_empty());
    }
}

//! Flow tables: `FLOWS4` and `FLOWS6` for connections to local backends, `REVERSE4` and `REVERSE6` for their replies,
//! and `HALF4` and `HALF6` for both directions of half-open connections.
//!
//! Keys are 5-tuples: client → VIP for a flow, backend → client for its replies. Direct connections to the backend
//! have a different tuple and are never rewritten.
//!
//! A record holds the backend's address as well as its id, because the id may be reused.
//!
//! A record expires two seconds after the connection closes, since another host may serve the next connection with
//! the same ports. A port that is reused sooner, while its slot moves away and back, can match the old record.

use crate::assert_size;

/// IPv4 5-tuple.
#[repr(C, align(8))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Tuple4 {
    /// Source address, network order.
    pub source: [u8; 4],
    /// Destination address, network order.
    pub destination: [u8; 4],
    /// Source port, host order.
    pub source_port: u16,
    /// Destination port, host order.
    pub destination_port: u16,
    /// IP protocol number.
    pub protocol: u32,
}

/// IPv6 5-tuple.
#[repr(C, align(8))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Tuple6 {
    /// Source address, network order.
    pub source: [u8; 16],
    /// Destination address, network order.
    pub destination: [u8; 16],
    /// Source port, host order.
    pub source_port: u16,
    /// Destination port, host order.
    pub destination_port: u16,
    /// IP protocol number.
    pub protocol: u32,
}

/// Value of `FLOWS4`, `REVERSE4` and `HALF4`.
///
/// A flow record holds the backend's address and port; a reply record holds the VIP's.
#[repr(C, align(8))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Endpoint4 {
    /// Address to rewrite to.
    pub address: [u8; 4],
    /// Port to rewrite to, host order.
    pub port: u16,
    /// Any of [`DIRECT`], [`ANSWERED`], [`CLIENT_DONE`], [`BACKEND_DONE`], [`RESET`].
    pub flags: u16,
    /// Index into `BACKENDS` and `BACKEND_STATS`.
    pub backend: u32,
    /// Client port to rewrite to, host order, or 0 to keep it. A flow record holds the substitute port; a reply
    /// record holds the original.
    pub client_port: u16,
    /// Always 0.
    pub pad: u16,
    /// Depends on the record (times are `CLOCK` seconds):
    /// * UDP in `FLOWS4` and `REVERSE4`: time of the last packet.
    /// * UDP in `HALF4`: time of the first request (0 if unknown), or of the last reply.
    /// * TCP reply in `HALF4`: the acknowledgement number expected from the client.
    /// * TCP flow in `FLOWS4`: start time (0 if unknown), or time of the last packet once closed.
    pub stamp: u32,
    /// Always 0.
    pub pad2: u32,
}

/// Value of `FLOWS6`, `REVERSE6` and `HALF6`, as [`Endpoint4`].
#[repr(C, align(8))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Endpoint6 {
    /// Address to rewrite to.
    pub address: [u8; 16],
    /// Port to rewrite to, host order.
    pub port: u16,
    /// Any of [`DIRECT`], [`ANSWERED`], [`CLIENT_DONE`], [`BACKEND_DONE`], [`RESET`].
    pub flags: u16,
    /// Index into `BACKENDS` and `BACKEND_STATS`.
    pub backend: u32,
    /// As [`Endpoint4::client_port`].
    pub client_port: u16,
    /// Always 0.
    pub pad: u16,
    /// As [`Endpoint4::stamp`].
    pub stamp: u32,
}

/// Reply record flag: the client sent a SYN directly to the backend from the same port. The backend's SYN-ACK deletes
/// the record; earlier replies are still rewritten.
///
/// On a flow record: the connection goes directly to the backend, and only its client port is rewritten.
pub const DIRECT: u16 = 1;

/// Flag of a reply's record in `HALF4` and `HALF6`: the backend has answered.
pub const ANSWERED: u16 = 2;

/// Flow record flag: the client sent a FIN.
pub const CLIENT_DONE: u16 = 4;
/// Flow record flag: the backend sent a FIN.
pub const BACKEND_DONE: u16 = 8;
/// Flow record flag: either side sent an RST. Later client traffic clears it, because an RST may be forged.
pub const RESET: u16 = 16;

/// Flow record flag: a UDP client was still sending after the second in which its flow was confirmed.
pub const LASTING: u16 = 32;

/// Flag of both records of a flow that netfilter translates. They hold the frontend's address and the backend's id, so
/// a release that does not know this flag leaves the packets unchanged too.
pub const UNTRANSLATED: u16 = 64;

/// Mask of the FIN and RST flags.
pub const ENDS: u16 = CLIENT_DONE | BACKEND_DONE | RESET;

/// Flow record flag: the client has sent nothing since the backend's FIN.
pub const UNACKNOWLEDGED: u16 = 128;

/// The bits of a flow record in which the agent counts a connection's idle time. The next segment clears them, so
/// that a busy connection needs no timestamp.
pub const IDLE_STEPS: u16 = 0xf00;

/// Mask of all flags that a segment may change.
pub const STATE: u16 = ENDS | UNACKNOWLEDGED | IDLE_STEPS;

/// Seconds that a closed flow stays valid, to allow for retransmitted final segments and forged RSTs.
const LINGER_SECONDS: u32 = 2;

/// Whether a connection is closed or reset (`is_over`), and has been silent for more than `LINGER_SECONDS` since. Its
/// tuple may then be in use on another host.
#[inline(always)]
pub const fn has_ended(flags: u16, last_seen: u32, now: u32) -> bool {
    is_over(flags) && now.wrapping_sub(last_seen) > LINGER_SECONDS
}

/// Seconds in TIME-WAIT, during which a new connection with the same ports is mistaken for the old one (RFC 9293
/// §3.6.1; `TCP_TIMEWAIT_LEN` in Linux).
const TIME_WAIT: u32 = 60;

/// Whether the backend's kernel has forgotten a connection: it is closed or reset (`is_over`), and TIME-WAIT has
/// passed. Times are in seconds.
#[inline(always)]
pub const fn is_forgotten(flags: u16, last_seen: u32, now: u32) -> bool {
    is_over(flags) && now.wrapping_sub(last_seen) > TIME_WAIT
}

/// Whether the connection was reset or closed by both sides.
#[inline(always)]
pub const fn is_over(flags: u16) -> bool {
    const CLOSED: u16 = CLIENT_DONE | BACKEND_DONE;
    flags & RESET != 0 || flags & CLOSED == CLOSED
}

assert_size!(Tuple4: 16, Tuple6: 40, Endpoint4: 24, Endpoint6: 32);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_ends_some_time_after_a_reset_or_when_both_are_done() {
        assert!(!has_ended(DIRECT | ANSWERED | CLIENT_DONE, 0, 100));
        assert!(!has_ended(BACKEND_DONE, 0, 100));
        for ends in [RESET, CLIENT_DONE | BACKEND_DONE] {
            assert_eq!([100, 102, 103].map(|now| has_ended(ends, 100, now)), [false, false, true]);
            assert_eq!(
                [103, 160, 161].map(|now| is_forgotten(ends, 100, now)),
                [false, false, true]
            );
        }
    }
}

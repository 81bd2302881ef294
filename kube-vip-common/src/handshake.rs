//! `HANDSHAKES`: how the handshakes of new connections end, by backend id. Also the frames with which the agent traces
//! a handshake of its own.

use crate::assert_size;

/// The backends that one host can count for. Only those that it has delivered a connection to have an entry.
pub const MAX_BACKENDS: usize = 8192;

/// Value of `HANDSHAKES`. The counters wrap.
#[repr(C, align(8))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Handshakes {
    /// SYNs that had no answer yet, and the first packets of other flows.
    pub opened: u32,
    /// SYN-ACKs without their retransmissions, and the first replies of other flows.
    pub answered: u32,
    /// Answers that the client has acknowledged.
    pub completed: u32,
    /// Resets of a SYN, and ICMP errors that end an attempt.
    pub refused: u32,
    /// First packets that repeat the addresses and ports of a half-open flow.
    pub retried: u32,
    /// Those of `refused` that were dropped, so that the client retries.
    pub withheld: u32,
}

assert_size!(Handshakes: 24);

/// The EtherType of an IP packet that the agent sends for this host to receive (IEEE 802 local experimental 2).
pub const LOOPBACK_ETHERTYPE: u16 = 0x88b6;

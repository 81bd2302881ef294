//! The TTL mark: a reserved TTL or hop limit range that identifies packets forwarded by a peer. The offset in the
//! range, called the position, counts second-chance retries.
//!
//! The mark adds no bytes and needs no forged source MAC, which virtual switches reject. It is trusted only if the
//! source MAC is a known peer's and the source IP is not that peer's.
//!
//! An untrusted mark may come from a distant client or a still unknown peer. Such a packet is balanced like a
//! client's, but forwarded at the [`LAST`] position. Every host except the VIP owner trusts that position from any
//! sender, which prevents loops. See [`history`](crate::history) for the bound.
//!
//! The mark overwrites the original TTL. Delivery must never raise it, or two VIPs that point to each other (in two
//! clusters, for example) would loop a packet forever. Packets are therefore delivered with [`DELIVERED_TTL`], or
//! with a minimal TTL if they arrived with no more than that.

/// First value of the reserved range. Senders start at 64, 128 or 255 (IANA IP Option Numbers,
/// "IP TIME TO LIVE PARAMETER"), so a packet gets here only from 8 to 15 routers away.
const FIRST: u8 = 240;

/// Size of the reserved TTL range. See [`history`](crate::history) for the meaning of positions.
pub const POSITIONS: u8 = 8;

/// The final position: the receiver must not forward the packet again.
pub const LAST: u8 = 4;

/// The position for packets that arrived with a low TTL. They are not forwarded again.
pub const LOW_TTL_POSITION: u8 = POSITIONS - 1;

/// TTL or hop limit set on delivery; enough to reach a backend inside the host.
pub const DELIVERED_TTL: u8 = 16;

/// TTL set on delivery at position [`LOW_TTL_POSITION`]: one hop. In practice this affects only traceroute.
const MIN_DELIVERED_TTL: u8 = 2;

/// Initial TTL of packets that the eBPF programs generate.
pub const DEFAULT_TTL: u8 = 64;

/// TTL of a segment that is delivered to the closed port. No host may send it (RFC 1122 §3.2.1.7).
pub const REFUSED_TTL: u8 = 0;

/// TTL that exempts an agent's own packets to backends from balancing. Trusted only from a peer's MAC and IP address.
/// It is below the mark range, so routers cannot decrement it into a mark.
pub const PROBE_TTL: u8 = FIRST - 1;

/// TTL of a marked packet that a peer's kernel routed back because its eBPF programs did not know the VIP yet.
pub const RETURNED_TTL: u8 = FIRST - 1;

/// `SO_PRIORITY` by which the cgroup programs recognise the agent's sockets to backends. It matches no qdisc class,
/// and its low bits mean best effort.
pub const PROBE_PRIORITY: u32 = 0x6b70;

/// `SO_PRIORITY` of the agent's ARP and NA socket, so that the fence never mistakes a stalled agent's announcement
/// for another program's. It matches no qdisc class. Its low bits are `TC_PRIO_CONTROL`, which `pfifo_fast` sends first.
pub const AGENT_PRIORITY: u32 = 0x6b77;

/// Returns the TTL with which a peer marks a packet that it forwards. These TTLs are a reserved range of `POSITIONS`
/// values from `FIRST` on. `position` is the offset in that range, and counts the forwarding attempts.
#[inline(always)]
pub const fn ttl(position: u8) -> u8 {
    FIRST + (position & (POSITIONS - 1))
}

/// Decodes the TTL with which a peer marks the packets that it forwards. Returns the offset in the reserved TTL range,
/// which counts the forwarding attempts, or `None` for an ordinary TTL.
#[inline(always)]
pub const fn position(ttl: u8) -> Option<u8> {
    match ttl.wrapping_sub(FIRST) {
        position if position < POSITIONS => Some(position),
        _ => None,
    }
}

/// Returns the initial forwarding count for a client's packet that has arrived with `ttl`.
///
/// A host that forwards a packet to a peer overwrites its TTL with a value from a reserved range. The count is the
/// offset (position) in that range, and normally starts at 0.
#[inline(always)]
pub const fn entry(ttl: u8) -> u8 {
    match position(ttl) {
        // The peer would deliver the packet with `DELIVERED_TTL`, which must not raise a low TTL. This count says so.
        None if ttl <= DELIVERED_TTL => LOW_TTL_POSITION,
        None => 0,
        // The TTL looks like a mark, but its sender is not trusted. Allowing no further attempt prevents loops.
        Some(_) => LAST,
    }
}

/// Returns the TTL with which a forwarded packet is delivered to its backend. It never exceeds the client's own TTL.
///
/// The forwarding peer has replaced that TTL with `marked_ttl`, a value from a reserved range. One offset in the range,
/// `LOW_TTL_POSITION`, says that the client's TTL was low.
#[inline(always)]
pub const fn delivered(marked_ttl: u8) -> u8 {
    match position(marked_ttl) {
        Some(LOW_TTL_POSITION) => MIN_DELIVERED_TTL,
        _ => DELIVERED_TTL,
    }
}

/// Whether the TTL is too low to forward the packet (RFC 1812 §5.3.1).
#[inline(always)]
pub const fn is_spent(ttl: u8) -> bool {
    ttl < MIN_DELIVERED_TTL
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_reserved_range_names_a_position() {
        for value in 0..=u8::MAX {
            match position(value) {
                Some(n) => assert_eq!((ttl(n), n < POSITIONS), (value, true)),
                None => assert!(!(240..248).contains(&value)),
            }
        }
        for initial in [64, 128, 255, DEFAULT_TTL, DELIVERED_TTL, PROBE_TTL] {
            assert_eq!(position(initial), None);
        }
    }

    #[test]
    fn forwarding_never_raises_the_ttl() {
        for before in (0..=u8::MAX).filter(|ttl| !is_spent(*ttl)) {
            let after = delivered(ttl(entry(before)));
            assert!(after <= before && after > 1, "{before} becomes {after}");
        }
        // Even the maximum TTL expires within three loops.
        let mut left = u8::MAX;
        for _ in 0..3 {
            // A router decrements the TTL in each loop.
            left = delivered(ttl(entry(left))) - 1;
        }
        assert!(is_spent(left), "{left}");
    }
}

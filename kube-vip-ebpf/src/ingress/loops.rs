//! Drops packets that circle between this host, a peer and a router.
//!
//! A peer that does not know a routed VIP sends its packets to the router, which returns them to a host that does. They
//! never expire, because the [mark](kube_vip_common::mark) raises their TTL again. Distant clients have such TTLs too,
//! so only a packet that keeps arriving is dropped.

use kube_vip_common::mark;
use kube_vip_common::stats::Reason;
use kube_vip_common::vip::VIRTUAL;
use network_types::eth::EthHdr;

use super::{Action, Verdict, agent};
use crate::family::Family;
use crate::frame::Cursor;
use crate::hook::Hook;
use crate::maps::{self, REPEATS};
use crate::packet::Packet;
use crate::{count, helpers};

stage!(run[loops4, loops6, tc_loops4, tc_loops6] = raw(stage));

/// The length of `REPEATS`.
pub const ENTRIES: usize = 256;

const MAX_ROUTERS: u8 = 16;

/// A packet may arrive this often in a period.
const MAX_ARRIVALS: u32 = 32;

/// A period has 2^28 ns, or 268 ms.
const PERIOD_BITS: u32 = 28;

/// 64 bytes tell the packets of a flow apart, even those of a tunnel without checksums.
const HASHED_WORDS: usize = 8;

/// Value of `REPEATS`. The first packet keeps it for a period, or two that circle could displace each other forever.
#[repr(C)]
pub struct Repeats {
    fingerprint: u32,
    period: u32,
    arrivals: u32,
}

/// Whether a peer may have forwarded a packet with this TTL, either directly or through up to `MAX_ROUTERS` routers.
#[inline(always)]
pub(super) fn is_near_reserved_ttl(ttl: u8) -> bool {
    // Peers use the reserved TTLs from `mark::ttl(0)` to `mark::ttl(POSITIONS - 1)`, and each router subtracts one.
    (mark::ttl(0) - MAX_ROUTERS..=mark::ttl(mark::POSITIONS - 1)).contains(&ttl)
}

/// Drops a packet for a VIP that is caught in a routing loop, and otherwise returns the packed `verdict` unchanged.
///
/// Forwarding to a peer raises the TTL to a reserved value, so such a packet would never expire. It is recognised by a
/// TTL near that value, and by arriving again and again.
#[inline(always)]
fn stage<F: Family>(packet: &mut Packet<'_, impl Hook>, verdict: u64) -> u64 {
    let mut cursor = Cursor::new(packet);
    let (Some(ethernet), Some(ip)) = (cursor.take::<EthHdr>(), cursor.take::<F::Header>()) else {
        return verdict;
    };

    // A frame that comes directly from a peer is exempt, because peers limit their forwarding attempts themselves.
    if !is_near_reserved_ttl(F::ttl(ip)) || agent::is_from_peer::<F>(ethernet, ip) {
        return verdict;
    }
    // The map also has fixed host addresses. Only those with the flag `VIRTUAL` are VIPs.
    if maps::vip(&F::address(F::destination(ip))).is_none_or(|vip| vip.flags & VIRTUAL == 0) {
        return verdict;
    }

    // `count_arrival` returns 1 once the same payload has arrived too often, and otherwise 0.
    let is_looping = count_arrival(hash_payload(&mut cursor)) != 0;
    if !is_looping {
        return verdict;
    }
    // Loops share a counter with packets that would return to their sender.
    count::reason(Reason::BackToSender);
    Verdict::done(Action::Drop).pack()
}

/// Hashes the first words after the IP header, to recognise a packet that arrives repeatedly.
#[inline(always)]
fn hash_payload(cursor: &mut Cursor<'_>) -> u64 {
    const GOLDEN_RATIO: u64 = 0x9e37_79b9_7f4a_7c15;

    let mut hash = 0;
    for _ in 0..HASHED_WORDS {
        let Some(bytes) = cursor.take::<[u8; 8]>() else { break };
        hash = (hash ^ u64::from_ne_bytes(*bytes)).wrapping_mul(GOLDEN_RATIO);
        hash ^= hash >> 32;
    }
    hash
}

/// Counts an arrival of the packet with this `hash`. Returns 1 and restarts the count if it has arrived too often in
/// the current period, and otherwise 0.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn count_arrival(hash: u64) -> u32 {
    // The top byte selects one of the 256 entries.
    let Some(entry) = REPEATS.get_ptr_mut((hash >> 56) as u32) else { return 0 };
    // SAFETY: the element stays allocated. A race between CPUs only delays a drop.
    let entry = unsafe { &mut *entry };

    let fingerprint = hash as u32;
    let period = (helpers::boot_time() >> PERIOD_BITS) as u32;
    // The first packet of a period takes the entry, and so does the first one after a drop.
    if entry.period != period || entry.arrivals == 0 {
        *entry = Repeats { fingerprint, period, arrivals: 0 };
    }
    // Another packet has the entry for this period.
    if entry.fingerprint != fingerprint {
        return 0;
    }

    entry.arrivals += 1;
    if entry.arrivals <= MAX_ARRIVALS {
        return 0;
    }
    entry.arrivals = 0;
    1
}

//! Reads and writes the [flow cache](kube_vip_common::flow_cache). For IPv6 and other protocols than TCP it is empty.
//!
//! The work is done in global functions, which are verified only once. They take the two words of an IPv4 tuple.

use kube_vip_common::address::Address;
use kube_vip_common::flow::Tuple4;
use kube_vip_common::flow_cache::{BUCKETS, Bucket, Seeds};
use kube_vip_common::hash::FlowHash;

use crate::family::{Family, Record as _, V4, protocol};
use crate::frame::Key as _;
use crate::maps::{self, CACHE_SEEDS};
use crate::record;

/// The first bucket of each of the cache's two sections.
const CONNECTIONS: u32 = 0;
const HANDSHAKES: u32 = BUCKETS;

/// The value for a handshake whose record is in `HALF4`. No backend has its address.
const IN_TABLE: u64 = u64::MAX;

/// Looks up the record of an open TCP connection in the flow cache, an array in front of the large IPv4 flow table.
/// Returns `None` on a miss, and always for IPv6.
#[inline(always)]
pub(crate) fn find_connection<F: Family>(flow: &F::Tuple) -> Option<F::FlowRecord> {
    let [addresses, ports] = tuple_words::<F>(flow)?;
    // The cache's section for open connections is off or paused while its hash seed is 0.
    if seed(CONNECTIONS) == 0 {
        return None;
    }
    unpack::<F>(cached_flow(addresses, ports))
}

/// Copies a connection's record from the flow table into the faster flow cache, if that is on. The cache is on while
/// its hash seed is not 0. `add` skips records that do more than replace the destination.
#[inline(always)]
pub(crate) fn add_connection<F: Family>(flow: &F::Tuple, flow_record: &F::FlowRecord) {
    if F::IS_V4 && seed(CONNECTIONS) != 0 {
        add::<F>(flow, flow_record, CONNECTIONS);
    }
}

/// Removes a connection from the flow cache. This must follow each change or removal of its record in the flow table.
#[inline(always)]
pub(crate) fn remove_connection<F: Family>(flow: &F::Tuple) {
    remove::<F>(flow, CONNECTIONS);
}

/// Looks up the record of a half-open TCP connection in the flow cache.
///
/// The cache holds only the client's direction. The record of the backend's replies is in the half-open table, and
/// without it the cached one is ignored.
#[inline(always)]
pub(crate) fn find_handshake<F: Family>(flow: &F::Tuple) -> Option<F::FlowRecord> {
    let [addresses, ports] = tuple_words::<F>(flow)?;
    unpack::<F>(cached_handshake(addresses, ports))
}

/// Whether the flow cache could store this handshake, and has no entry from an earlier SYN of it. This changes nothing.
#[inline(always)]
pub(crate) fn is_new_handshake<F: Family>(flow: &F::Tuple) -> bool {
    let Some([addresses, ports]) = tuple_words::<F>(flow) else { return false };
    takes_handshake(addresses, ports) != 0
}

/// Stores the record of a half-open connection in the flow cache's section for handshakes. Returns false if it must go
/// into the half-open table instead, as it always must for IPv6.
#[inline(always)]
pub(crate) fn add_handshake<F: Family>(flow: &F::Tuple, flow_record: &F::FlowRecord) -> bool {
    add::<F>(flow, flow_record, HANDSHAKES)
}

/// Stores a marker in the flow cache, which says that this handshake's record is in the half-open table `HALF4` and not
/// in the cache itself.
#[inline(always)]
pub(crate) fn mark_handshake_in_table<F: Family>(flow: &F::Tuple) {
    if let Some([addresses, ports]) = tuple_words::<F>(flow) {
        // The value `IN_TABLE` goes into the section for handshakes. The last argument says that it has no unstorable
        // bits.
        cache_flow(addresses, ports, HANDSHAKES, IN_TABLE, 0);
    }
}

/// Removes a handshake from the flow cache, and returns whether the cache held its record. If not, the record may be in
/// the half-open table.
#[inline(always)]
pub(crate) fn remove_handshake<F: Family>(flow: &F::Tuple) -> bool {
    // The removed value is 0 if there was no entry, and `IN_TABLE` if the entry only pointed to that table.
    !matches!(remove::<F>(flow, HANDSHAKES), 0 | IN_TABLE)
}

/// Pauses the flow cache by zeroing its seed, so that all packets use the LRU tables again until the agent writes a new
/// one.
#[inline(always)]
pub(crate) fn pause() {
    if let Some(seeds) = CACHE_SEEDS.get_ptr_mut(0) {
        // SAFETY: the element stays allocated, and any number is a valid seed.
        unsafe { (*seeds).connections = 0 };
    }
}

/// Stores a flow's backend in the flow cache. `section` is [`CONNECTIONS`] or [`HANDSHAKES`]. Returns false
/// if nothing was stored.
#[inline(always)]
fn add<F: Family>(flow: &F::Tuple, flow_record: &F::FlowRecord, section: u32) -> bool {
    let Some([addresses, ports]) = tuple_words::<F>(flow) else { return false };
    let (_, _, id) = F::record_parts(flow_record);
    // An entry has no room for flags, a substitute port or an id of more than 16 bits. `cache_flow` stores nothing if
    // any such bit is set.
    let unstorable_bits =
        u32::from(flow_record.flags() | flow_record.translated_client_port()) | id >> 16;
    cache_flow(addresses, ports, section, pack::<F>(flow_record), unstorable_bits) != 0
}

/// Removes a flow from the flow cache's `section` for connections or for handshakes. Returns the entry's packed value,
/// or 0 if there was none.
#[inline(always)]
fn remove<F: Family>(flow: &F::Tuple, section: u32) -> u64 {
    let Some([addresses, ports]) = tuple_words::<F>(flow) else { return 0 };
    uncache_flow(addresses, ports, section)
}

/// The two words of an IPv4 tuple: its addresses, and its ports with the protocol. `None` for IPv6.
#[inline(always)]
fn tuple_words<F: Family>(flow: &F::Tuple) -> Option<[u64; 2]> {
    Some(F::as_ipv4(flow)?.to_words())
}

/// Returns the hash seed of the flow cache's `section` for connections or for handshakes. 0 switches that section off.
#[inline(always)]
fn seed(section: u32) -> u64 {
    let Some(Seeds { connections, handshakes }) = CACHE_SEEDS.get(0) else { return 0 };
    if section == CONNECTIONS { *connections } else { *handshakes }
}

/// Packs a flow record into a value of the flow cache: the backend's address (bits 0–31), port (bits 32–47) and id
/// (bits 48–63).
#[inline(always)]
fn pack<F: Family>(flow_record: &F::FlowRecord) -> u64 {
    let (address, port, id) = F::record_parts(flow_record);
    let address = u32::from_ne_bytes(F::address(address).v4());
    u64::from(address) | u64::from(port) << 32 | u64::from(id) << 48
}

/// Converts a value of the flow cache to a flow record. It holds the backend's address (bits 0–31), port (bits 32–47)
/// and id (bits 48–63), or 0 for no entry.
#[inline(always)]
fn unpack<F: Family>(value: u64) -> Option<F::FlowRecord> {
    if value == 0 {
        return None;
    }

    let address = Address::from_v4((value as u32).to_ne_bytes());
    let port = (value >> 32) as u16;
    let backend_id = (value >> 48) as u32;
    Some(F::new_record(F::bytes(&address), port, backend_id))
}

/// Hashes an IPv4 5-tuple, given as two words, to its bucket in the flow cache and its fingerprint. `section` is the
/// first bucket of the section for connections or for handshakes. Returns `None` if that section is not in use (its
/// seed is 0), or the flow is not TCP.
#[inline(always)]
fn locate(addresses: u64, ports: u64, section: u32) -> Option<(&'static mut Bucket, u64)> {
    let seed = seed(section);
    if seed == 0 || Tuple4::from_words([addresses, ports]).protocol != u32::from(protocol::TCP) {
        return None;
    }

    let hash = FlowHash::new(seed).mix(addresses).mix(ports);
    let bucket = maps::cache_bucket(section.wrapping_add(hash.slot(BUCKETS)))?;
    Some((bucket, hash.value()))
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn cached_flow(addresses: u64, ports: u64) -> u64 {
    let Some((bucket, fingerprint)) = locate(addresses, ports, CONNECTIONS) else { return 0 };
    bucket.get(fingerprint)
}

/// Looks up a half-open connection in the flow cache's section for handshakes, and returns its packed record, or 0.
///
/// The cache holds only the client's direction. The record of the backend's replies is in the half-open table, and
/// without it the cached one is ignored.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn cached_handshake(addresses: u64, ports: u64) -> u64 {
    let Some((bucket, fingerprint)) = locate(addresses, ports, HANDSHAKES) else { return 0 };
    let value = bucket.get(fingerprint);
    let Some(flow_record) = unpack::<V4>(value) else { return 0 };

    let flow = Tuple4::from_words([addresses, ports]);
    if record::half_open_reply::<V4>(&flow, &flow_record).is_some() { value } else { 0 }
}

/// Stores `value` for an IPv4 5-tuple in the flow cache, and returns 1 on success. `section` selects the half for open
/// connections or the one for handshakes.
///
/// `unstorable_bits` has the parts of the flow record that do not fit into `value`; unless it is 0, nothing is stored.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn cache_flow(
    addresses: u64,
    ports: u64,
    section: u32,
    value: u64,
    unstorable_bits: u32,
) -> u32 {
    if unstorable_bits != 0 {
        return 0;
    }

    let Some((bucket, fingerprint)) = locate(addresses, ports, section) else { return 0 };
    bucket.insert(fingerprint, value);
    1
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn uncache_flow(addresses: u64, ports: u64, section: u32) -> u64 {
    let Some((bucket, fingerprint)) = locate(addresses, ports, section) else { return 0 };
    bucket.remove(fingerprint)
}

/// Returns 1 if the flow cache would accept the handshake with this IPv4 5-tuple, and has no entry for it yet.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn takes_handshake(addresses: u64, ports: u64) -> u32 {
    let Some((bucket, fingerprint)) = locate(addresses, ports, HANDSHAKES) else { return 0 };
    // A zero seed for connections pauses the whole cache: it then accepts no handshakes either.
    (seed(CONNECTIONS) != 0 && bucket.get(fingerprint) == 0).into()
}

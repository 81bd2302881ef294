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

/// The first bucket of each half.
const CONNECTIONS: u32 = 0;
const HANDSHAKES: u32 = BUCKETS;

/// The value for a handshake whose record is in `HALF4`. No backend has its address.
const IN_TABLE: u64 = u64::MAX;

/// The backend of an open connection.
#[inline(always)]
pub(crate) fn connection<F: Family>(flow: &F::Tuple) -> Option<F::Endpoint> {
    let [addresses, ports] = words::<F>(flow)?;
    if seed(CONNECTIONS) == 0 {
        return None;
    }
    unpack::<F>(cached_flow(addresses, ports))
}

/// Copies a record of `FLOWS4`, unless its packets need more than a new destination.
#[inline(always)]
pub(crate) fn add_connection<F: Family>(flow: &F::Tuple, backend: &F::Endpoint) {
    if F::IS_V4 && seed(CONNECTIONS) != 0 {
        add::<F>(flow, backend, CONNECTIONS);
    }
}

/// Must follow each change or removal of an open connection's record.
#[inline(always)]
pub(crate) fn remove_connection<F: Family>(flow: &F::Tuple) {
    remove::<F>(flow, CONNECTIONS);
}

/// The backend of a handshake. The entry counts only while `HALF4` has the record for that backend's replies.
#[inline(always)]
pub(crate) fn handshake<F: Family>(flow: &F::Tuple) -> Option<F::Endpoint> {
    let [addresses, ports] = words::<F>(flow)?;
    unpack::<F>(cached_handshake(addresses, ports))
}

/// Whether the cache takes handshakes, and knows of no earlier SYN of this one.
#[inline(always)]
pub(crate) fn is_new_handshake<F: Family>(flow: &F::Tuple) -> bool {
    let Some([addresses, ports]) = words::<F>(flow) else { return false };
    takes_handshake(addresses, ports) != 0
}

/// Returns false if the record must go into `HALF4` instead.
#[inline(always)]
pub(crate) fn add_handshake<F: Family>(flow: &F::Tuple, backend: &F::Endpoint) -> bool {
    add::<F>(flow, backend, HANDSHAKES)
}

/// Notes that a handshake's record is in `HALF4`.
#[inline(always)]
pub(crate) fn refer_to_table<F: Family>(flow: &F::Tuple) {
    if let Some([addresses, ports]) = words::<F>(flow) {
        cache_flow(addresses, ports, HANDSHAKES, IN_TABLE, 0);
    }
}

/// Returns false if the handshake may have a record in `HALF4`.
#[inline(always)]
pub(crate) fn remove_handshake<F: Family>(flow: &F::Tuple) -> bool {
    !matches!(remove::<F>(flow, HANDSHAKES), 0 | IN_TABLE)
}

/// Lets all packets use the LRU tables again, until the agent writes a new seed.
#[inline(always)]
pub(crate) fn pause() {
    if let Some(seeds) = CACHE_SEEDS.get_ptr_mut(0) {
        // SAFETY: the element stays allocated, and any number is a valid seed.
        unsafe { (*seeds).connections = 0 };
    }
}

/// Stores the record in this `half` of the cache. Returns false if nothing was stored.
#[inline(always)]
fn add<F: Family>(flow: &F::Tuple, backend: &F::Endpoint, half: u32) -> bool {
    let Some([addresses, ports]) = words::<F>(flow) else { return false };
    let (_, _, id) = F::parts(backend);
    // An entry has no room for flags, a substitute port or an id of more than 16 bits.
    let excess = u32::from(backend.marks() | backend.substitute_port()) | id >> 16;
    cache_flow(addresses, ports, half, pack::<F>(backend), excess) != 0
}

#[inline(always)]
fn remove<F: Family>(flow: &F::Tuple, half: u32) -> u64 {
    let Some([addresses, ports]) = words::<F>(flow) else { return 0 };
    uncache_flow(addresses, ports, half)
}

#[inline(always)]
fn words<F: Family>(flow: &F::Tuple) -> Option<[u64; 2]> {
    Some(F::as_ipv4(flow)?.to_words())
}

#[inline(always)]
fn seed(half: u32) -> u64 {
    let Some(Seeds { connections, handshakes }) = CACHE_SEEDS.get(0) else { return 0 };
    if half == CONNECTIONS { *connections } else { *handshakes }
}

/// A record as one word: the address (bits 0–31), the port (bits 32–47) and the backend's id.
#[inline(always)]
fn pack<F: Family>(backend: &F::Endpoint) -> u64 {
    let (address, port, id) = F::parts(backend);
    let address = u32::from_ne_bytes(F::address(address).v4());
    u64::from(address) | u64::from(port) << 32 | u64::from(id) << 48
}

#[inline(always)]
fn unpack<F: Family>(value: u64) -> Option<F::Endpoint> {
    if value == 0 {
        return None;
    }

    let address = Address::from_v4((value as u32).to_ne_bytes());
    Some(F::endpoint(F::bytes(&address), (value >> 32) as u16, (value >> 48) as u32))
}

/// A flow's bucket and fingerprint; `None` if this half of the cache is not in use, or the flow is not TCP.
#[inline(always)]
fn locate(addresses: u64, ports: u64, half: u32) -> Option<(&'static mut Bucket, u64)> {
    let seed = seed(half);
    if seed == 0 || Tuple4::from_words([addresses, ports]).protocol != u32::from(protocol::TCP) {
        return None;
    }

    let hash = FlowHash::new(seed).mix(addresses).mix(ports);
    let bucket = maps::cache_bucket(half.wrapping_add(hash.slot(BUCKETS)))?;
    Some((bucket, hash.value()))
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn cached_flow(addresses: u64, ports: u64) -> u64 {
    let Some((bucket, fingerprint)) = locate(addresses, ports, CONNECTIONS) else { return 0 };
    bucket.get(fingerprint)
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn cached_handshake(addresses: u64, ports: u64) -> u64 {
    let Some((bucket, fingerprint)) = locate(addresses, ports, HANDSHAKES) else { return 0 };
    let value = bucket.get(fingerprint);
    let Some(backend) = unpack::<V4>(value) else { return 0 };

    let flow = Tuple4::from_words([addresses, ports]);
    if record::half_open_reply::<V4>(&flow, &backend).is_some() { value } else { 0 }
}

/// `excess` has the record's bits that do not fit into `value`. Returns 0 if nothing was stored.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn cache_flow(addresses: u64, ports: u64, half: u32, value: u64, excess: u32) -> u32 {
    if excess != 0 {
        return 0;
    }

    let Some((bucket, fingerprint)) = locate(addresses, ports, half) else { return 0 };
    bucket.insert(fingerprint, value);
    1
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn uncache_flow(addresses: u64, ports: u64, half: u32) -> u64 {
    let Some((bucket, fingerprint)) = locate(addresses, ports, half) else { return 0 };
    bucket.remove(fingerprint)
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn takes_handshake(addresses: u64, ports: u64) -> u32 {
    let Some((bucket, fingerprint)) = locate(addresses, ports, HANDSHAKES) else { return 0 };
    (seed(CONNECTIONS) != 0 && bucket.get(fingerprint) == 0).into()
}

//! Remembers the connections that go directly to a local backend, so that no balanced flow takes their ports.
//!
//! This is a small cache of fingerprints instead of a flow table, because it sees all traffic between Pods. A full
//! bucket forgets the connection that expires first.

use kube_vip_common::nat::idle;

use crate::family::{Family, Ports};
use crate::maps::{self, DIRECT_FLOWS};

pub const BUCKETS: usize = 2048;

/// Seconds for which an idle TCP connection is remembered; kube-proxy's setting for conntrack.
const ESTABLISHED_SECONDS: u32 = 24 * 60 * 60;

/// The bit of [`Entry::fingerprint`] that says that the client has sent a FIN.
const IS_CLOSING: u32 = 1;

/// Value of `DIRECT_FLOWS`.
#[repr(C)]
pub struct Bucket {
    entries: [Entry; 4],
}

#[repr(C)]
struct Entry {
    fingerprint: u32,
    /// In `CLOCK` seconds.
    expires: u32,
}

impl Entry {
    /// Whether the entry is for the connection with this `hash`. The fingerprint is the hash's low 32 bits, except for
    /// the bit `IS_CLOSING`, which stores a flag and is masked out on both sides.
    #[inline(always)]
    fn matches(&self, hash: u64) -> bool {
        self.fingerprint & !IS_CLOSING == hash as u32 & !IS_CLOSING
    }
}

/// What a client's packet says about its connection.
#[derive(Clone, Copy)]
#[repr(u32)]
pub(crate) enum Event {
    /// A SYN or a datagram.
    Opens,
    Continues,
    Closes,
    Resets,
}

/// Remembers that `client` talks directly to a local `backend`, so that no flow through a VIP takes the same ports.
#[inline(always)]
pub(crate) fn note<F: Family>(client: F::Bytes, backend: F::Bytes, ports: Ports, event: Event) {
    // The first argument is the hash seed, which is fixed.
    let hash = F::hash_flow(0, client, backend, ports);
    // The result is not needed; `black_box` keeps LLVM from discarding it.
    core::hint::black_box(note_direct_flow(hash.value(), event as u32));
}

/// Whether a connection that goes straight to a local backend's own address, and not through a VIP, has this 5-tuple
/// for its replies.
#[inline(always)]
pub(crate) fn uses_reply_tuple<F: Family>(reply: &F::Tuple) -> bool {
    let (backend, client, ports) = F::tuple_parts(reply);
    // Entries are stored by the hash of the client's direction, with the fixed seed 0.
    has_direct_flow(F::hash_flow(0, client, backend, ports.reversed()).value()) != 0
}

#[inline(always)]
fn bucket_index(hash: u64) -> u32 {
    (hash >> 32) as u32 % BUCKETS as u32
}

/// Returns 1 if the cache of connections that go directly to a local backend, bypassing the VIP, has an unexpired entry
/// for this 5-tuple `hash`.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn has_direct_flow(hash: u64) -> u32 {
    let Some(bucket) = DIRECT_FLOWS.get(bucket_index(hash)) else { return 0 };
    for entry in &bucket.entries {
        if entry.matches(hash) {
            return (entry.expires > maps::clock()).into();
        }
    }
    0
}

/// Remembers a connection that goes directly to a local backend, so that no balanced flow takes its ports. `hash` is
/// the hash of its 5-tuple, and the packet's [`Event`] determines how long the entry lasts. Returns 1, or 0 if the
/// bucket cannot be looked up.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn note_direct_flow(hash: u64, event: u32) -> u32 {
    let Some(bucket) = DIRECT_FLOWS.get_ptr_mut(bucket_index(hash)) else { return 0 };
    // SAFETY: the element stays allocated. A race between CPUs loses an entry until its connection's next packet.
    let entry = entry_to_replace(unsafe { &mut *bucket }, hash);

    // One bit of the fingerprint records a FIN, so that later segments do not restore the long lifetime.
    let was_closing = entry.matches(hash) && entry.fingerprint & IS_CLOSING != 0;
    let mut fingerprint = hash as u32 & !IS_CLOSING;
    let mut lifetime = ESTABLISHED_SECONDS;
    if event == Event::Opens as u32 {
        // A SYN, like a datagram, is remembered only for as long as an idle UDP flow.
        lifetime = idle::UDP;
    } else if event == Event::Resets as u32 {
        lifetime = 0;
    } else if event == Event::Closes as u32 || was_closing {
        fingerprint |= IS_CLOSING;
        lifetime = idle::CLOSED;
    }

    *entry = Entry { fingerprint, expires: maps::clock().wrapping_add(lifetime) };
    1
}

/// Returns the bucket's entry for the connection with this `hash`, or else the entry that expires first.
#[inline(always)]
fn entry_to_replace(bucket: &mut Bucket, hash: u64) -> &mut Entry {
    let [first, others @ ..] = &mut bucket.entries;

    let mut best = first;
    for other in others {
        if !best.matches(hash) && (other.matches(hash) || other.expires < best.expires) {
            best = other;
        }
    }
    best
}

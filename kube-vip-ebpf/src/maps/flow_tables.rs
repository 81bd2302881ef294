//! The LRU tables, which the agent replaces with larger ones; see [`kube_vip_common::growth`].

use core::borrow::Borrow;
use core::ffi::c_void;
use core::ptr::{from_ref, null_mut};

use aya_ebpf::btf_maps::{Array, ArrayOfMaps, LruHashMap};
use aya_ebpf::helpers::generated::{bpf_map_delete_elem, bpf_map_lookup_elem, bpf_map_update_elem};
use aya_ebpf::macros::btf_map;
use kube_vip_common::client::{ClientEnd, ClientKey};
use kube_vip_common::flow::{Endpoint4, Endpoint6, Tuple4, Tuple6};
use kube_vip_common::flow_cache::{Bucket, MAP_FLAGS, Seeds};
use kube_vip_common::fragment::{Fate, FragmentKey};
use kube_vip_common::growth::{CURRENT, PREVIOUS};
use kube_vip_common::nat::{Nat4, Nat6};
use kube_vip_common::rate::{Allowance, Client};
use kube_vip_common::stray::Stray;

use crate::family::Record;

/// Placeholder capacity of the flow tables, overridden at load time.
pub const MIN_FLOWS: usize = 1024;

/// `BPF_NOEXIST`: insert only if the key is absent.
pub const NO_EXIST: u64 = 1;

/// The current and the previous map of a table.
pub type FlowTable<K, V> = ArrayOfMaps<LruHashMap<K, V, 1>, 2>;

/// Declares each table's first map, and the array into which the agent puts it.
macro_rules! tables {
    ($($(#[$doc:meta])+ $first:ident, $table:ident: $key:ty => $value:ty;)+) => {
        $(
            #[btf_map]
            static $first: LruHashMap<$key, $value, MIN_FLOWS> = LruHashMap::new();

            $(#[$doc])+
            #[btf_map]
            pub static $table: FlowTable<$key, $value> = ArrayOfMaps::new();
        )+
    };
}

tables! {
    /// Connections delivered here, by the tuple client → VIP.
    FLOWS4, FLOWS4_REF: Tuple4 => Endpoint4;
    /// As `FLOWS4`, for IPv6.
    FLOWS6, FLOWS6_REF: Tuple6 => Endpoint6;
    /// Replies of local backends, by the tuple backend → client.
    REVERSE4, REVERSE4_REF: Tuple4 => Endpoint4;
    /// As `REVERSE4`, for IPv6.
    REVERSE6, REVERSE6_REF: Tuple6 => Endpoint6;
    /// Both directions of half-open connections. They are kept separate so that a SYN flood cannot evict established
    /// flows.
    HALF4, HALF4_REF: Tuple4 => Endpoint4;
    /// As `HALF4`, for IPv6.
    HALF6, HALF6_REF: Tuple6 => Endpoint6;
    /// Connections that are on another host although their slot maps to this one.
    STRAYS4, STRAYS4_REF: Tuple4 => Stray;
    /// As `STRAYS4`, for IPv6.
    STRAYS6, STRAYS6_REF: Tuple6 => Stray;
    /// Both directions of this host's NAT flows.
    NAT4, NAT4_REF: Tuple4 => Nat4;
    /// As `NAT4`, for IPv6.
    NAT6, NAT6_REF: Tuple6 => Nat6;
    /// Redirects of local sockets, in both directions.
    CLIENTS, CLIENTS_REF: ClientKey => ClientEnd;
    /// Per-client token buckets of rate-limited frontends.
    RATES, RATES_REF: Client => Allowance;
    /// Fragment key → verdict and rewritten headers of the first fragment.
    FRAGS, FRAGS_REF: FragmentKey => Fate;
}

/// The [flow cache](kube_vip_common::flow_cache), while `FLOWS4` is large.
#[btf_map]
static FLOW_CACHE: ArrayOfMaps<Array<Bucket, 1, { MAP_FLAGS as usize }>, 1> = ArrayOfMaps::new();

/// The seeds of the flow cache, which also switch it on.
#[btf_map]
pub static CACHE_SEEDS: Array<Seeds, 1> = Array::new();

/// Returns a bucket of the flow cache, or `None` if the agent has not installed the cache's array.
#[inline(always)]
pub fn cache_bucket(index: u32) -> Option<&'static mut Bucket> {
    // SAFETY: the types are the maps', and the array stays allocated while the program runs. Buckets tolerate races.
    unsafe {
        let array = inner_map(raw(&FLOW_CACHE), 0)?;
        bpf_map_lookup_elem(array, raw(&index)).cast::<Bucket>().as_mut()
    }
}

/// Writes to a [`FlowTable`]. Errors are negative errno values.
pub trait Entries<K, V> {
    fn insert(&self, key: impl Borrow<K>, value: impl Borrow<V>, flags: u64) -> Result<(), i64>;
    fn remove(&self, key: impl Borrow<K>) -> Result<(), i64>;
}

impl<K, V> Entries<K, V> for FlowTable<K, V> {
    #[inline(always)]
    fn insert(&self, key: impl Borrow<K>, value: impl Borrow<V>, flags: u64) -> Result<(), i64> {
        // SAFETY: the key and value have the table's types.
        result(unsafe {
            insert(raw(self), raw::<K>(key.borrow()), raw::<V>(value.borrow()), flags)
        })
    }

    #[inline(always)]
    fn remove(&self, key: impl Borrow<K>) -> Result<(), i64> {
        // SAFETY: the key has the table's type.
        result(unsafe { remove_outlined(raw(self), raw::<K>(key.borrow())) })
    }
}

/// Looks up `key` in a flow table and borrows its value, which saves the stack space of a copy.
#[inline(always)]
pub fn get<K, V>(table: &FlowTable<K, V>, key: &K) -> Option<&'static V> {
    // SAFETY: the types are the table's, and the element stays allocated while the program runs. If it is evicted
    // meanwhile, it may be reused for another connection; the kernel offers nothing better for LRU maps (Linux
    // Documentation/bpf/map_hash.rst, "Concurrency"), and the next packet reads it right.
    unsafe { find_outlined(raw(table), raw(key)).cast::<V>().as_ref() }
}

/// Like [`get`], for writing.
#[inline(always)]
pub fn get_mut<K, V>(table: &FlowTable<K, V>, key: &K) -> Option<&'static mut V> {
    // SAFETY: as in `get_inlined`.
    unsafe { find_outlined(raw(table), raw(key)).cast::<V>().as_mut() }
}

/// Looks up `key` in a flow table, and borrows its value for writing. Unlike [`get`], this puts the map lookups into
/// the caller, where the verifier inlines them.
#[inline(always)]
pub fn get_inlined<K, V>(table: &FlowTable<K, V>, key: &K) -> Option<&'static mut V> {
    // SAFETY: the types are the table's, and the element stays allocated while the program runs. Other CPUs may read
    // the value while it is written, but they copy single words.
    unsafe { find(raw(table), raw(key)).cast::<V>().as_mut() }
}

/// Like [`Entries::remove`], without a stack frame.
#[inline(always)]
pub fn remove_inlined<K, V>(table: &FlowTable<K, V>, key: &K) -> bool {
    // SAFETY: the key has the table's type.
    unsafe { remove(raw(table), raw(key)) == 0 }
}

/// Copies a value.
#[inline(always)]
pub fn get_copy<K, V: Copy + 'static>(table: &FlowTable<K, V>, key: &K) -> Option<V> {
    get(table, key).copied()
}

/// Copies a flow record with [`Record::copy`].
#[inline(always)]
pub fn record<K, V: Record + 'static>(table: &FlowTable<K, V>, key: &K) -> Option<V> {
    read(table, key, Record::copy)
}

/// Reads a value in place.
#[inline(always)]
pub fn read<K, V: 'static, T>(
    table: &FlowTable<K, V>,
    key: &K,
    read: impl FnOnce(&V) -> T,
) -> Option<T> {
    get(table, key).map(read)
}

/// Modifies a value in place and returns the closure's result; `None` if the key is missing.
#[inline(always)]
pub fn change<K, V: 'static, T>(
    table: &FlowTable<K, V>,
    key: &K,
    change: impl FnOnce(&mut V) -> T,
) -> Option<T> {
    get_mut(table, key).map(change)
}

/// A table, key or value. The functions below are unsafe because the key and value must have the table's types.
type Raw = *mut c_void;

const NEGATIVE_ENOENT: i64 = -2;
const NEGATIVE_EEXIST: i64 = -17;

#[inline(always)]
fn raw<T>(reference: &T) -> Raw {
    from_ref(reference).cast_mut().cast()
}

#[inline(always)]
fn result(code: i64) -> Result<(), i64> {
    if code == 0 { Ok(()) } else { Err(code) }
}

/// Returns the inner map at `index` of an array of maps, or `None` if there is none.
#[inline(always)]
unsafe fn inner_map(table: Raw, index: u32) -> Option<Raw> {
    // SAFETY: an array's key is a `u32`.
    let map = unsafe { bpf_map_lookup_elem(table, raw(&index)) };
    (!map.is_null()).then_some(map)
}

/// Looks up `key` in a flow table, and returns a pointer to its value, or null. While the agent resizes the table, it
/// has two maps: the current one is tried first, and then the previous one.
#[inline(always)]
unsafe fn find(table: Raw, key: Raw) -> Raw {
    // SAFETY: guaranteed by the caller.
    let value = unsafe { find_in_map(table, CURRENT, key) };
    if !value.is_null() {
        return value;
    }

    core::hint::cold_path();
    // SAFETY: guaranteed by the caller.
    unsafe { find_in_map(table, PREVIOUS, key) }
}

/// Looks up `key` in the table's map at `index`. Returns null if the map or the key is missing.
#[inline(always)]
unsafe fn find_in_map(table: Raw, index: u32, key: Raw) -> Raw {
    // SAFETY: guaranteed by the caller.
    unsafe { inner_map(table, index).map_or(null_mut(), |map| bpf_map_lookup_elem(map, key)) }
}

/// Looks up `key` in a flow table, and returns a pointer to its value, or null. This is not inlined, so that all
/// callers share one copy of the lookups, which shortens the load time.
#[inline(never)]
unsafe fn find_outlined(table: Raw, key: Raw) -> Raw {
    // SAFETY: the caller passes a `FlowTable`, and a key of its type.
    unsafe { find(table, key) }
}

/// Inserts into a flow table's current map, and returns 0 or a negative errno. With [`NO_EXIST`], the key must also be
/// absent from the previous map, which exists while the agent resizes the table.
///
/// `table` must point to a [`FlowTable`], and `key` and `value` to values of its types.
#[inline(never)]
unsafe fn insert(table: Raw, key: Raw, value: Raw, flags: u64) -> i64 {
    // SAFETY: guaranteed by the caller.
    unsafe {
        if flags == NO_EXIST
            && inner_map(table, PREVIOUS)
                .is_some_and(|map| !bpf_map_lookup_elem(map, key).is_null())
        {
            return NEGATIVE_EEXIST;
        }
        inner_map(table, CURRENT)
            .map_or(NEGATIVE_ENOENT, |map| bpf_map_update_elem(map, key, value, flags))
    }
}

/// Deletes `key` from both maps that a flow table has while it is resized. Returns 0 if either had it, and otherwise a
/// negative errno. The previous map comes first, so that the agent notices the removal of an entry that it is copying.
#[inline(always)]
unsafe fn remove(table: Raw, key: Raw) -> i64 {
    // The bitwise AND is zero if either removal succeeds.
    // SAFETY: guaranteed by the caller.
    unsafe { remove_from_map(table, PREVIOUS, key) & remove_from_map(table, CURRENT, key) }
}

/// Deletes `key` from the table's map at `index`, and returns 0 or a negative errno.
#[inline(always)]
unsafe fn remove_from_map(table: Raw, index: u32, key: Raw) -> i64 {
    // SAFETY: guaranteed by the caller.
    unsafe { inner_map(table, index).map_or(NEGATIVE_ENOENT, |map| bpf_map_delete_elem(map, key)) }
}

/// Deletes `key` from a flow table, and returns 0 or a negative errno. This is not inlined, so that all callers share
/// one copy of the code.
#[inline(never)]
unsafe fn remove_outlined(table: Raw, key: Raw) -> i64 {
    // SAFETY: the caller passes a `FlowTable`, and a key of its type.
    unsafe { remove(table, key) }
}

//! The eBPF maps, named as in `bpftool map`, and safe accessors for them.
//!
//! The sizes here are minimums; the agent sets the real ones at load time.

mod flow_tables;

use aya_ebpf::bindings::BPF_RB_AVAIL_DATA;
use aya_ebpf::btf_maps::{
    Array, ArrayOfMaps, HashMap, LpmTrie, PerCpuArray, PerCpuHashMap, ProgramArray, RingBuf,
    lpm_trie,
};
use aya_ebpf::helpers::generated::bpf_ringbuf_query;
use aya_ebpf::macros::btf_map;
use kube_vip_common::address::Address;
use kube_vip_common::affinity::{self, Affinity};
use kube_vip_common::backend::Backend;
use kube_vip_common::capture::CapturedPacket;
use kube_vip_common::clock::Clock;
use kube_vip_common::device::{Device, Mirror};
use kube_vip_common::egress::{self, FarTunnels, Relayed, Tunnels};
use kube_vip_common::event::{Event, EventTime, KINDS};
use kube_vip_common::filter::{FILTERS, Filter, WORDS};
use kube_vip_common::flow::{Tuple4, Tuple6};
use kube_vip_common::fragment::{Fate, FragmentKey};
use kube_vip_common::frontend::{CACHE_BUCKETS, Frontend, FrontendKey, Listed, place};
use kube_vip_common::growth::{Budget, Group, NewFlows};
use kube_vip_common::handshake::{self, Handshakes};
use kube_vip_common::lease::{self, Lease};
use kube_vip_common::node::{FAR, Node, Peer, PeerKey, Uplink};
use kube_vip_common::pool::{CHUNK_CELLS, MAX_CHUNKS, PooledTable};
use kube_vip_common::rate::{Allowance, Client};
use kube_vip_common::settings::{
    HAS_AFFINITIES, HAS_UNATTENDED_PEER, LACKS_ROUTES, MIGRATING_FLOWS, PARTITIONED, REPLICATES,
    SKIP_UDP_SOCKETS, Settings,
};
use kube_vip_common::source::{RANGES, Source};
use kube_vip_common::stats::{BackendTraffic, Count, Reason, Traffic};
use kube_vip_common::table::{DEFAULT_TABLE_LINES, Line, Slot};
use kube_vip_common::vip::Vip;

pub use self::flow_tables::*;
use crate::frame::{Key, address_words, octets};
use crate::helpers::{boot_time, look_up};
use crate::ingress::loops;
use crate::{budget, direct_flows, plain, refusal};

/// `BPF_F_INNER_MAP` (Linux 5.10): tables of different lengths fit into one outer map.
const INNER_MAP: usize = 0x1000;

/// `BPF_F_NO_PREALLOC` (Linux 4.6): allocate elements on demand.
const NO_PREALLOC: usize = 1;

/// One bit per hashed address or port; see [`kube_vip_common::filter`].
#[btf_map]
pub static FILTER: Array<Filter, FILTERS> = Array::new();

/// VIPs and other addresses that the programs handle.
#[btf_map]
pub static VIPS: HashMap<Address, Vip, 1024, NO_PREALLOC> = HashMap::new();

/// Deadlines of this host's VIP ownership.
#[btf_map]
pub static LEASES: Array<Lease, { lease::LEASES }> = Array::new();

/// Balanced ports.
#[btf_map]
pub static FRONTENDS: HashMap<FrontendKey, Frontend, 16> = HashMap::new();

/// Frontend lookup cache: key hash → frontend id plus one.
#[btf_map]
pub static FRONTEND_IDS: Array<u32, CACHE_BUCKETS> = Array::new();

/// Frontend lookup cache: frontend id → copy of the `FRONTENDS` entry.
///
/// Entries are written in place, but only while `FRONTEND_IDS` does not refer to them. A racing reader sees either a
/// mismatched key or the new value, as a slightly later packet would.
#[btf_map]
pub static FRONTEND_LIST: Array<Listed, 16> = Array::new();

/// Inner map template for `TABLES_SIZED`; always empty.
#[btf_map]
pub static TABLE: Array<Line, 1, INNER_MAP> = Array::new();

/// Frontend id → Maglev table of the default size. All have the same length, so the verifier inlines lookups (Linux
/// `kernel/bpf/arraymap.c`, `array_map_gen_lookup`).
#[btf_map]
pub static TABLES: ArrayOfMaps<Array<Line, { DEFAULT_TABLE_LINES as usize }>, 16> =
    ArrayOfMaps::new();

/// Frontend id → Maglev table of any other size.
#[btf_map]
pub static TABLES_SIZED: ArrayOfMaps<Array<Line, 1, INNER_MAP>, 16> = ArrayOfMaps::new();

/// Frontend id → the number of its table in `POOL` plus one, or 0 if the table has a map of its own.
#[btf_map]
pub static POOL_CELLS: Array<u32, 16> = Array::new();

/// Small Maglev tables, in maps that the agent adds as it needs them.
#[btf_map]
pub static POOL: ArrayOfMaps<Array<PooledTable, { CHUNK_CELLS as usize }>, MAX_CHUNKS> =
    ArrayOfMaps::new();

/// Inner map template for `POOL`; always empty.
#[btf_map]
pub static POOL_CHUNK: Array<PooledTable, 1> = Array::new();

/// Backend id → address and port.
#[btf_map]
pub static BACKENDS: Array<Backend, 16> = Array::new();

/// Member hosts and their next hops.
#[btf_map]
pub static NODES: Array<Node, 256> = Array::new();

/// Backend id → index into `NODES`, for the slots that only say [`FAR`].
#[btf_map]
pub static FAR_NODES: Array<u32, 16> = Array::new();

/// Ethernet address → index into `NODES`. A peer has one for each link, and one for its tunnel.
#[btf_map]
pub static PEERS: HashMap<PeerKey, Peer, 2048, NO_PREALLOC> = HashMap::new();

/// Peer IP address → index into `NODES`.
#[btf_map]
pub static PEER_IPS: HashMap<Address, Peer, 2048, NO_PREALLOC> = HashMap::new();

/// Interface index → its MAC address.
#[btf_map]
pub static UPLINKS: HashMap<u32, Uplink, 64> = HashMap::new();

/// Interface index → how it differs from a plain Ethernet uplink.
#[btf_map]
pub static DEVICES: HashMap<u32, Device, 256> = HashMap::new();

/// VIP → the Ethernet address of its macvlan. The uplink below sees ARP and ND requests first, and answers them.
#[btf_map]
pub static VIP_MACS: HashMap<Address, Uplink, { lease::LEASES }, NO_PREALLOC> = HashMap::new();

/// VIP → the nodes that its egress replies reach by tunnel.
#[btf_map]
pub static EGRESS_TUNNELS: HashMap<Address, Tunnels, { 2 * egress::MAX_SERVICES }, NO_PREALLOC> =
    HashMap::new();

/// VIP → the nodes for which `EGRESS_TUNNELS` only says [`FAR`].
#[btf_map]
pub static FAR_TUNNELS: HashMap<Address, FarTunnels, { 2 * egress::MAX_SERVICES }, NO_PREALLOC> =
    HashMap::new();

/// A direct-mapped cache of the egress flows that nftables relays.
#[btf_map]
pub static RELAYED: PerCpuArray<Relayed, RELAYED_FLOWS> = PerCpuArray::new();

pub(crate) const RELAYED_FLOWS: usize = 512;

/// The connections that clients have opened directly to local backends.
#[btf_map]
pub static DIRECT_FLOWS: Array<direct_flows::Bucket, { direct_flows::BUCKETS }> = Array::new();

/// How often the packets have arrived that may be in a routing loop.
#[btf_map]
pub static REPEATS: Array<loops::Repeats, { loops::ENTRIES }> = Array::new();

/// The interfaces for the setting `mirror_dest_interface`.
#[btf_map]
pub static MIRROR: Array<Mirror, 1> = Array::new();

/// Interface index → the XDP program of the next instance there. Uplinks with higher numbers cannot be
/// shared.
#[btf_map]
pub static NEXT: ProgramArray<16384> = ProgramArray::new();

/// Size of each NAT ring buffer: about 5,000 IPv6 tuples with their 8-byte record headers.
const CHANGES: usize = 1 << 18;

/// The room in each [`Group`] of flow tables.
#[btf_map]
pub static BUDGETS: Array<Budget, { Group::ALL.len() }> = Array::new();

/// The use of each budget.
#[btf_map]
pub static NEW_FLOWS: Array<NewFlows, { Group::ALL.len() }> = Array::new();

/// The groups that have reached their budget's threshold.
#[btf_map]
pub static LOW_BUDGETS: RingBuf<u32, { 64 << 10 }> = RingBuf::new();

/// Allowed client CIDRs of restricted frontends, and the networks without a route. The values are unused.
#[btf_map]
pub static SOURCE_RANGES: LpmTrie<Source, u32, RANGES> = LpmTrie::new();

/// Session affinity overrides for clients whose slot has moved.
#[btf_map]
pub static AFFINITIES: HashMap<Client, Affinity, { affinity::CLIENTS }, NO_PREALLOC> =
    HashMap::new();

/// Per-CPU scratch space: the current first fragment's key before rewriting.
#[btf_map]
pub static FRAG_KEY: PerCpuArray<FragmentKey, 1> = PerCpuArray::new();

/// Keys of new or changed NAT flows, in either direction, for the agent to replicate.
#[btf_map]
pub static NAT_CHANGES4: RingBuf<Tuple4, CHANGES> = RingBuf::new();

/// As `NAT_CHANGES4`, for IPv6.
#[btf_map]
pub static NAT_CHANGES6: RingBuf<Tuple6, CHANGES> = RingBuf::new();

/// Attempt counter for NAT port allocation.
#[btf_map]
pub static NAT_PORTS: Array<u32, 1> = Array::new();

/// Counters by [`Reason`].
#[btf_map]
pub static STATS: PerCpuArray<Count, { Reason::ALL.len() }> = PerCpuArray::new();

/// Received traffic by frontend id.
#[btf_map]
pub static FRONTEND_STATS: PerCpuArray<Traffic, 16> = PerCpuArray::new();

/// Sent and reply traffic by backend id.
#[btf_map]
pub static BACKEND_STATS: PerCpuArray<BackendTraffic, 16> = PerCpuArray::new();

/// The outcomes of new connections by backend id. Unlike an array, it lets the agent poll only the busy backends.
#[btf_map]
pub static HANDSHAKES: PerCpuHashMap<u32, Handshakes, { handshake::MAX_BACKENDS }, NO_PREALLOC> =
    PerCpuHashMap::new();

/// The refusals that were withheld lately.
#[btf_map]
pub static WITHHELD: Array<refusal::Withheld, 1> = Array::new();

/// The frontends with a refusing backend that the agent has failed to exclude. The values are unused.
#[btf_map]
pub static NO_RETRY: HashMap<FrontendKey, u32, 1024, NO_PREALLOC> = HashMap::new();

/// The frontends whose flows this host has returned for lack of a route, with the last client. The agent zeroes that.
#[btf_map]
pub static UNROUTED: HashMap<FrontendKey, Address, 1024, NO_PREALLOC> = HashMap::new();

/// The record of the packet that is being captured; too large for the stack.
#[btf_map]
pub static CAPTURE_DRAFT: PerCpuArray<CapturedPacket, 1> = PerCpuArray::new();

/// Packets for `kube-vip capture`.
#[btf_map]
pub static CAPTURED: RingBuf<CapturedPacket, 131_072> = RingBuf::new();

/// Events for the agent.
#[btf_map]
pub static EVENTS: RingBuf<Event, 65536> = RingBuf::new();

/// Time of the last event of each kind, nanoseconds since boot.
#[btf_map]
pub static EVENT_TIMES: Array<EventTime, KINDS> = Array::new();

/// Global configuration, written by the agent.
#[btf_map]
pub static SETTINGS: Array<Settings, 1> = Array::new();

/// Coarse time in seconds, updated by the agent.
#[btf_map]
pub static CLOCK: Array<Clock, 1> = Array::new();

#[inline(always)]
pub fn vip(address: &Address) -> Option<&'static Vip> {
    // SAFETY: the agent may change the entry meanwhile; each field is read once and no two of them
    // depend on each other.
    unsafe { VIPS.get(address) }
}

/// Looks up a frontend (a balanced address and port) by the words of its key: first in the array cache, and then in the
/// hash map.
///
/// It returns a copy, because a pointer into either of two maps would make the verifier walk the rest of the program
/// twice.
#[inline(always)]
pub fn frontend(key: [u64; 3]) -> Option<Frontend> {
    if let Some(entry) = cached_frontend(key) {
        return Some(entry.copy_by_words());
    }

    let entry = frontend_in_hash_map(key)?.copy_by_words();
    // Keep LLVM from merging the two copies into one. The Linux 7.3 verifier cannot bound the merged pointer, and would
    // restart.
    core::hint::black_box(());
    Some(entry)
}

/// Whether a port is balanced.
#[inline(always)]
pub fn is_frontend(key: [u64; 3]) -> bool {
    cached_frontend(key).is_some() || frontend_in_hash_map(key).is_some()
}

/// Looks up a frontend in the array cache only, which is faster than the hash map. Returns `None` on a miss or a hash
/// collision; `or_decline!` and `decline` mark those paths as cold.
#[inline(always)]
pub fn cached_frontend(key: [u64; 3]) -> Option<&'static Frontend> {
    // `place` hashes the key to a bucket, which holds the frontend's id plus one. An empty bucket holds 0, so the
    // subtraction wraps around, and the next lookup fails.
    let id = plain::or_decline!(FRONTEND_IDS.get(place(key))).wrapping_sub(1);
    let cached = plain::or_decline!(FRONTEND_LIST.get(id));
    if is_same_key(cached.key.to_words(), key) { Some(&cached.frontend) } else { plain::decline() }
}

#[inline(always)]
fn frontend_in_hash_map(key: [u64; 3]) -> Option<&'static Frontend> {
    // SAFETY: the agent replaces an entry as a whole (a new element, RCU), never in place.
    unsafe { FRONTENDS.get(FrontendKey::from_words(key)) }
}

/// Bytes in [`EVENTS`] that the agent has yet to read.
///
/// Minimum kernel: 5.8.
#[inline(always)]
pub fn unread_events() -> u64 {
    let map = core::ptr::from_ref(&EVENTS).cast_mut().cast();
    // SAFETY: the map is a ring buffer.
    unsafe { bpf_ringbuf_query(map, BPF_RB_AVAIL_DATA.into()) }
}

/// The index into `NODES` of the agent with that Ethernet address.
#[inline(always)]
pub fn peer(mac: [u8; 6]) -> Option<u32> {
    // SAFETY: one word, copied.
    unsafe { PEERS.get(PeerKey::new(mac)).map(|peer| peer.node) }
}

/// Returns the index into `NODES` of the peer with this IP address. The result includes the flag `LINKED` if that peer
/// shares a link with this host.
#[inline(always)]
pub fn peer_at(address: &Address) -> Option<u32> {
    let map = &raw const PEER_IPS;
    let key = core::ptr::from_ref(address);
    // SAFETY: the key and value types match the map; one word is copied.
    unsafe { look_up(map.cast(), key.cast()).cast::<Peer>().as_ref().map(|peer| peer.node) }
}

/// Like [`peer_at`], with an inlined lookup for the tunnel fast path.
#[inline(always)]
pub fn peer_at_inlined(address: &Address) -> Option<u32> {
    // SAFETY: one word, copied.
    unsafe { PEER_IPS.get(address).map(|peer| peer.node) }
}

/// This host's own Ethernet address on an uplink.
#[inline(always)]
pub fn own_mac(ifindex: u32) -> Option<[u8; 6]> {
    // SAFETY: copied at once; the agent replaces an entry as a whole.
    unsafe { UPLINKS.get(ifindex).map(|uplink| uplink.mac.octets) }
}

/// The Ethernet address with which a request for a VIP is answered on an uplink.
#[inline(always)]
pub fn vip_mac(vip: &Address, ifindex: u32) -> Option<[u8; 6]> {
    // SAFETY: as in `own_mac`.
    unsafe { VIP_MACS.get(vip).or_else(|| UPLINKS.get(ifindex)).map(|uplink| uplink.mac.octets) }
}

/// Returns the index into `NODES` of a slot's host. A slot has only a byte for it, so the value `FAR` means that the
/// index is in `FAR_NODES`.
#[inline(always)]
pub fn node_index(slot: Slot) -> u32 {
    if slot.node() != FAR {
        return slot.node().into();
    }
    core::hint::cold_path();
    FAR_NODES.get(slot.backend()).map_or(0, |node| *node)
}

/// A slot's host or next hop.
#[inline(always)]
pub fn node(slot: Slot) -> Option<&'static Node> {
    NODES.get(node_index(slot))
}

/// Returns the index of the node to which replies for a `block` of 256 outgoing source ports of a VIP must be
/// tunnelled, or `None` if they need no tunnel.
///
/// `EGRESS_TUNNELS` has one byte for each block's node index. The value `FAR` means that the index does not fit into
/// it, and is in `FAR_TUNNELS`.
#[inline(always)]
pub fn egress_tunnel(vip: &Address, block: u8) -> Option<u16> {
    let byte_index_map = (&raw const EGRESS_TUNNELS).cast();
    let wide_index_map = (&raw const FAR_TUNNELS).cast();
    let key = core::ptr::from_ref(vip).cast();
    let block = usize::from(block);

    // SAFETY: the key and value types match the map; one element is copied.
    let tunnels = unsafe { look_up(byte_index_map, key).cast::<Tunnels>().as_ref() }?;
    let node = match u16::from(tunnels.nodes[block]) {
        FAR => {
            // SAFETY: as above.
            let wide_indices =
                unsafe { look_up(wide_index_map, key).cast::<FarTunnels>().as_ref() }?;
            wide_indices[block]
        }
        node => node,
    };
    (node != 0).then_some(node)
}

/// The flags of an interface in `DEVICES`.
#[inline(always)]
pub fn device_flags(ifindex: u32) -> u32 {
    // SAFETY: the agent may change the entry meanwhile, but only one word is copied, and no reference is kept.
    unsafe { DEVICES.get(ifindex).map_or(0, |device| device.flags) }
}

/// The bond or bridge that an interface is a port of, or else the interface itself.
#[inline(always)]
pub fn bond_bridge_or_self(ifindex: u32) -> u32 {
    // SAFETY: one word, copied.
    match unsafe { DEVICES.get(ifindex).map_or(0, |device| device.bond) } {
        0 => ifindex,
        bond => bond,
    }
}

/// Returns the slot that session affinity has pinned this client to, if there is one, and otherwise `hashed`, the slot
/// that its address hashes to.
#[inline(always)]
pub fn pinned_slot_or(client: Address, frontend: u32, hashed: Slot) -> Slot {
    if SETTINGS.get(0).is_none_or(|settings| settings.flags & HAS_AFFINITIES == 0) {
        return hashed;
    }

    let [high, low] = address_words(&client.octets);
    match lookup_affinity(high, low, frontend) {
        0 => hashed,
        // The pinned slot inherits the hashed slot's flags, which say where older connections may be.
        pinned => Slot::from_bits(pinned).instead_of(hashed),
    }
}

/// Returns the packed table slot to which session affinity has pinned a client, or 0 if there is none. The client's
/// address is given in two halves. Not inlined, to keep the key off the caller's stack.
#[inline(never)]
fn lookup_affinity(client_high: u64, client_low: u64, frontend: u32) -> u32 {
    let client =
        Client { address: Address::from_v6(octets([client_high, client_low])), frontend, pad: 0 };
    // SAFETY: one word, copied; the agent replaces an element as a whole.
    unsafe { AFFINITIES.get(client).map_or(0, |affinity| affinity.slot.to_bits()) }
}

/// The current `CLOCK` value in seconds.
#[inline(always)]
pub fn clock() -> u32 {
    CLOCK.get(0).map_or(0, |clock| clock.seconds)
}

/// Whether records of connections may be missing because they are still being copied from other maps.
#[inline(always)]
pub fn is_upgrade_copying_flows() -> bool {
    SETTINGS.get(0).is_some_and(|settings| settings.flags & MIGRATING_FLOWS != 0)
}

/// Whether this host is or recently was partitioned, so that unknown connections may be on an unreachable peer.
#[inline(always)]
pub fn is_cut_off() -> bool {
    SETTINGS.get(0).is_some_and(|settings| settings.flags & PARTITIONED != 0)
}

/// Whether the agents report flows to each other.
#[inline(always)]
pub fn replicates_flows() -> bool {
    SETTINGS.get(0).is_some_and(|settings| settings.flags & REPLICATES != 0)
}

/// Whether a peer may have UDP sessions that it cannot report to this host: the agents exchange no reports, or some
/// peer has no running agent.
#[inline(always)]
pub fn lacks_reports() -> bool {
    // Reports are complete only if `REPLICATES` is set, and the flag for a peer without an agent is not.
    SETTINGS
        .get(0)
        .is_none_or(|settings| settings.flags & (REPLICATES | HAS_UNATTENDED_PEER) != REPLICATES)
}

/// Whether kube-proxy or a replacement serves the addresses of Services.
#[inline(always)]
pub fn has_service_proxy() -> bool {
    // The agent sets this flag when there is such a proxy, which then also handles local UDP sockets.
    SETTINGS.get(0).is_some_and(|settings| settings.flags & SKIP_UDP_SOCKETS != 0)
}

/// Whether this host has no route to some clients.
#[inline(always)]
pub fn lacks_routes() -> bool {
    SETTINGS.get(0).is_some_and(|settings| settings.flags & LACKS_ROUTES != 0)
}

/// Clears the bitmaps of our addresses and ports in `FILTER`, so that every packet counts as unrelated and none is
/// balanced.
#[inline(always)]
pub fn clear_filters() {
    // Clear a few words per call. The verifier walks every loop iteration, but checks that global function only once.
    for part in 0..FILTERS * WORDS / WORDS_PER_PART {
        empty_part(part as u32);
    }
}

/// Words cleared per call. The verifier walks every loop iteration, but checks a global function only once.
const WORDS_PER_PART: usize = 64;

/// Zeroes one part, of [`WORDS_PER_PART`] words, of the bitmaps in `FILTER`, which select the addresses and ports that
/// kube-vip handles. `part` numbers the parts of all bitmaps in sequence.
///
/// This is a global eBPF function, so that the verifier checks its loop only once. Such a function must return a
/// number, which is always 0.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn empty_part(part: u32) -> u32 {
    const PARTS_PER_FILTER: u32 = (WORDS / WORDS_PER_PART) as u32;
    let Some(filter) = FILTER.get_ptr_mut(part / PARTS_PER_FILTER) else { return 0 };
    let first = (part % PARTS_PER_FILTER) as usize * WORDS_PER_PART;
    for word in first..first + WORDS_PER_PART {
        // SAFETY: the element stays allocated, and `word` is in bounds. Volatile, or LLVM would emit a `memset` call,
        // which eBPF lacks.
        unsafe { (&raw mut (*filter).words[word]).write_volatile(0) };
    }
    0
}

/// Increments the counter from which the search for a free NAT port derives its next candidate, and returns the
/// previous value. A race between CPUs only wastes an attempt.
#[inline(always)]
pub fn next_port_attempt() -> u32 {
    let Some(counter) = NAT_PORTS.get_ptr_mut(0) else { return 0 };
    // SAFETY: the element stays allocated, and is a number that is read and written as a whole.
    let attempt = unsafe { counter.read_volatile() };
    // SAFETY: as above.
    unsafe { counter.write_volatile(attempt.wrapping_add(1)) };
    attempt
}

/// Saves a first fragment's key for the rest of this program run.
#[inline(always)]
pub fn save_fragment_key(key: [u64; 5]) {
    if let Some(kept) = FRAG_KEY.get_ptr_mut(0) {
        // SAFETY: the value is per-CPU, and the program is not preempted before it reads it.
        unsafe { *kept = FragmentKey::from_words(key) };
    }
}

/// The key saved by [`save_fragment_key`].
#[inline(always)]
pub fn saved_fragment_key() -> Option<&'static FragmentKey> {
    // SAFETY: as in `save_fragment_key`.
    FRAG_KEY.get_ptr(0).map(|kept| unsafe { &*kept })
}

/// Looks up how a packet's first fragment was handled: its verdict, and its addresses after rewriting. The packet's
/// later fragments are treated the same.
#[inline(always)]
pub fn first_fragment_record(key: &FragmentKey) -> Option<Fate> {
    get_copy(&FRAGS_REF, key)
}

/// Whether a frontend's allowed source ranges cover a whole prefix. That is given by the two halves of its address, and
/// by its length as [`bits`](kube_vip_common::source::bits) returns it.
#[inline(always)]
pub fn source_ranges_cover(frontend_id: u32, [high, low]: [u64; 2], prefix_bits: u32) -> bool {
    // Build the trie key from aligned words: the prefix length, the frontend's id, and the address.
    let [a, b, c, d] = prefix_bits.to_ne_bytes();
    let [e, f, g, h] = frontend_id.to_ne_bytes();
    let words = [u64::from_ne_bytes([a, b, c, d, e, f, g, h]), high, low];

    const { assert!(size_of::<lpm_trie::Key<Source>>() == size_of::<[u64; 3]>()) };
    // SAFETY: the sizes match, and the key is packed and valid for any bit pattern.
    let key: &lpm_trie::Key<Source> = unsafe { &*words.as_ptr().cast() };
    SOURCE_RANGES.get(key).is_some()
}

/// Takes a token from the client's rate-limit bucket, which gains one every `interval` nanoseconds. Returns false if it
/// is empty.
#[inline(always)]
pub fn admits(client: &Client, interval: u32) -> bool {
    let now = boot_time();
    // Two CPUs may take the same token, which is acceptable for a rate limit.
    let outcome = change(&RATES_REF, client, |bucket| take_token(bucket, now, interval));
    if let Some(is_taken) = outcome {
        return is_taken;
    }

    // The client has no bucket yet, so it gets a full one.
    let Some(first_allowance) = Allowance::default().take(now, interval) else {
        return false;
    };
    // Count the new entry, so that the agent enlarges the table in time.
    budget::reserve_entry(Group::Rates);
    // Fail open if the insert fails.
    let _ = RATES_REF.insert(client, first_allowance, 0);
    true
}

/// Takes a token from a rate-limit bucket in place. Returns false, and changes nothing, if the bucket is empty.
#[inline(always)]
fn take_token(bucket: &mut Allowance, now: u64, interval: u32) -> bool {
    let Some(remaining) = bucket.take(now, interval) else { return false };
    *bucket = remaining;
    true
}

/// Compares two keys by words. LLVM compiles `==` to a bytewise `memcmp`, which cost a fifth of the forwarding time.
#[inline(always)]
fn is_same_key([a, b, c]: [u64; 3], [d, e, f]: [u64; 3]) -> bool {
    (a ^ d) | (b ^ e) | (c ^ f) == 0
}

/// Safe accessors for the [`Line`] union. Every bit pattern is valid for each field; the line's index determines
/// which is meaningful.
pub mod line {
    use kube_vip_common::table::{Header, Line, SLOTS_PER_LINE, Slot};

    /// The header in line 0.
    #[inline(always)]
    pub fn header(line: &Line) -> &Header {
        // SAFETY: all views are plain numbers filling the line.
        unsafe { &line.header }
    }

    /// Reads entry `index` of a Maglev table from the cache `line` that contains it. The index counts from the table's
    /// first entry.
    #[inline(always)]
    pub fn slot(line: &Line, index: u32) -> Slot {
        // SAFETY: each field of the union consists of plain numbers that fill the line.
        unsafe { line.slots[(index % SLOTS_PER_LINE) as usize] }
    }
}

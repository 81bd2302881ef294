//! Relays the replies of Pod egress without the IP stack, once nftables has relayed one of the same flow.
//!
//! Only conntrack knows whether a packet for a VIP is this host's own, so nftables decides, and again each second.

use aya_ebpf::bindings::__sk_buff;
use aya_ebpf::programs::TcContext;
use kube_vip_common::egress::Relayed;

use crate::ethertype;
use crate::family::{self, Family, V4, V6};
use crate::frame::{self, Cursor, HeaderPair};
use crate::hook::{Hook, Tc};
use crate::maps::{self, RELAYED, RELAYED_FLOWS};
use crate::plain::{self, FLAGS, Headers, SYN};

/// Caches the next hop of an outgoing packet that nftables has relayed to another node, so that the ingress fast path
/// can relay the rest of its flow. Such packets are replies to Pods' outgoing connections. Returns 1 on success.
#[unsafe(no_mangle)]
#[inline(never)]
pub(crate) extern "C" fn record_relayed(skb: *mut __sk_buff) -> u32 {
    let recorded = match Tc(skb).protocol() {
        ethertype::IPV4 => record::<V4>(&TcContext::new(skb)),
        ethertype::IPV6 if family::has_v6() => record::<V6>(&TcContext::new(skb)),
        _ => None,
    };
    recorded.is_some().into()
}

/// Stores the frame's MAC addresses under its flow's key, in this CPU's cache of relayed flows.
#[inline(always)]
fn record<F: Family>(ctx: &TcContext) -> Option<()> {
    let headers = Cursor::read_only(ctx).take::<Headers<F>>()?;
    let key = cache_key::<F>(Tc(ctx.skb.skb), headers);
    let entry = RELAYED.get_ptr_mut(cache_index(key))?;
    let HeaderPair(ethernet, _) = headers;
    // SAFETY: the value is per-CPU, and both programs run with bottom halves disabled.
    unsafe { *entry = Relayed { key, link: frame::mac_pair(ethernet), pad: 0 } };
    Some(())
}

/// Relays a packet to another node without the IP stack: replaces its MAC addresses and lowers its TTL. The packet is a
/// reply to a Pod's outgoing connection.
///
/// The next hop comes from a cache of the flows that nftables has relayed. Returns `None` and leaves the packet
/// unchanged if that cache does not apply.
#[inline(always)]
pub(crate) fn relay<F: Family>(ctx: impl Hook, headers: &mut Headers<F>) -> Option<()> {
    // The key includes the current second, so older entries do not match.
    let key = cache_key::<F>(ctx, headers);
    // SAFETY: the value is per-CPU, and the programs that use it run with bottom halves disabled.
    let entry = unsafe { &*RELAYED.get_ptr(cache_index(key))? };
    let HeaderPair(ethernet, HeaderPair(ip, transport)) = headers;

    // `entry.link` is the pair of MAC addresses to send with, whose sender is this host. The four tests leave to the IP
    // stack: a cache miss, a frame for another host, an expired TTL, and a SYN.
    if entry.key != key
        || !frame::is_addressed_to_sender_of(frame::mac_pair(ethernet), entry.link)
        || F::ttl(ip) <= 1
        || (transport[FLAGS] & SYN != 0 && !plain::is_udp::<F>(ip))
    {
        return None;
    }

    frame::set_mac_pair(ethernet, entry.link);
    F::set_ttl(ctx, ip, F::ttl(ip) - 1);
    Some(())
}

/// Hashes the packet's 5-tuple with its interface and the current second. Cache entries thus expire each second, and
/// nftables decides again.
#[inline(always)]
fn cache_key<F: Family>(
    ctx: impl Hook,
    HeaderPair(_, HeaderPair(ip, transport)): &Headers<F>,
) -> u64 {
    let scope = u64::from(maps::clock()) << 32 | u64::from(ctx.ifindex());
    let flow = F::hash_flow(0, F::source(ip), F::destination(ip), plain::ports::<F>(ip, transport));
    flow.mix(scope).value()
}

#[inline(always)]
fn cache_index(key: u64) -> u32 {
    key as u32 % RELAYED_FLOWS as u32
}

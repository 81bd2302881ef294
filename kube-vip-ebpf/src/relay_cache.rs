//! Relays the replies of Pod egress without the IP stack, once nftables has relayed one of the same flow.
//!
//! Only conntrack knows whether a packet for a VIP is this host's own, so nftables decides, and again each second.

use aya_ebpf::bindings::__sk_buff;
use aya_ebpf::programs::TcContext;
use kube_vip_common::egress::Relayed;

use crate::ethertype;
use crate::family::{self, Family, V4, V6};
use crate::frame::{self, Both, Cursor};
use crate::hook::{Hook, Tc};
use crate::maps::{self, RELAYED, RELAYED_FLOWS};
use crate::plain::{self, FLAGS, Headers, SYN};

/// Records the next hop of a [plain] packet that nftables has relayed.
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

#[inline(always)]
fn record<F: Family>(ctx: &TcContext) -> Option<()> {
    let headers = Cursor::read(ctx).take::<Headers<F>>()?;
    let key = key::<F>(Tc(ctx.skb.skb), headers);
    let entry = RELAYED.get_ptr_mut(index(key))?;
    // SAFETY: the value is per-CPU, and both programs run with bottom halves disabled.
    unsafe { *entry = Relayed { key, link: frame::addresses(&headers.0), pad: 0 } };
    Some(())
}

/// Readdresses a [plain] packet for transmission. `None` leaves it unchanged.
#[inline(always)]
pub(crate) fn relay<F: Family>(ctx: impl Hook, headers: &mut Headers<F>) -> Option<()> {
    let key = key::<F>(ctx, headers);
    // SAFETY: as in `record`.
    let entry = unsafe { &*RELAYED.get_ptr(index(key))? };
    let Both(ethernet, Both(ip, transport)) = headers;
    // The IP stack handles a cache miss, a frame for another MAC address, an expired TTL and a SYN.
    if entry.key != key
        || !frame::is_for(frame::addresses(ethernet), entry.link)
        || F::ttl(ip) <= 1
        || transport[FLAGS] & SYN != 0 && !plain::is_udp::<F>(ip)
    {
        return None;
    }
    frame::set_addresses(ethernet, entry.link);
    F::set_ttl(ctx, ip, F::ttl(ip) - 1);
    Some(())
}

#[inline(always)]
fn key<F: Family>(ctx: impl Hook, Both(_, Both(ip, transport)): &Headers<F>) -> u64 {
    let scope = u64::from(maps::clock()) << 32 | u64::from(ctx.ifindex());
    let flow = F::hash_flow(0, F::source(ip), F::destination(ip), plain::ports::<F>(ip, transport));
    flow.mix(scope).value()
}

#[inline(always)]
fn index(key: u64) -> u32 {
    key as u32 % RELAYED_FLOWS as u32
}

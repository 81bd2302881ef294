//! Keeps a packet's fragments on one path. The first has ports and is balanced normally; its verdict and rewritten
//! headers are recorded and applied to the rest.
//!
//! Later fragments do not appear in the traffic counters.

use kube_vip_common::fragment::{ARRIVED as INCOMING, Fate as FragmentRecord, FragmentKey};
use kube_vip_common::growth::Group;
use kube_vip_common::stats::Reason;
use kube_vip_common::vip::{PROXIED, VIRTUAL, Vip};
use kube_vip_common::{mark, node};
use network_types::eth::EthHdr;

use super::verdict::{STAGE_MASK, TUNNEL};
use super::{
    Action, FIRST_ATTEMPT, OVERWRITE, TunnelTarget, Verdict, is_for_other_host, unrouted, visit,
};
use crate::budget;
use crate::count;
use crate::family::{Family, Payload};
use crate::frame::{Cursor, Key as _, Word};
use crate::hook::Hook;
use crate::maps::{self, Entries as _, FRAGS_REF};
use crate::packet::Packet;

stage!(remember[remember4, remember6, tc_remember4, tc_remember6] = raw(first_fragment));
stage!(follow[follow4, follow6, tc_follow4, tc_follow6] = raw(later_fragment));

/// Saves the key of an incoming first fragment before its addresses are rewritten. A later stage records the fragment's
/// verdict under that key, for the packet's later fragments.
#[inline(always)]
pub(super) fn save_key<F: Family>(ip: &F::Header, id: u32) {
    maps::save_fragment_key(F::fragment_key(F::source(ip), F::destination(ip), id, INCOMING));
}

/// Records how a packet's first fragment was handled, so that later fragments, which have no ports, can be treated the
/// same. Returns the packed `verdict` unchanged.
#[inline(always)]
fn first_fragment<F: Family>(packet: &mut Packet<'_, impl Hook>, verdict: u64) -> u64 {
    if record_first_fragment::<F>(packet, verdict).is_none()
        && let Some(key) = maps::saved_fragment_key()
    {
        // Nothing was recorded. Remove any stale entry, so that later fragments do not follow an earlier packet with
        // the same id.
        let _ = FRAGS_REF.remove(key);
    }

    // Count every first fragment as an entry, so that the agent enlarges the table in time.
    budget::reserve_entry(Group::Fragments);
    verdict
}

/// Stores a first fragment's packed `verdict` and its rewritten addresses and TTL, for the packet's later fragments.
/// Returns `None` if nothing was stored.
#[inline(always)]
fn record_first_fragment<F: Family>(
    packet: &mut Packet<'_, impl Hook>,
    verdict: u64,
) -> Option<()> {
    // The key was saved before the fragment was rewritten.
    let key = maps::saved_fragment_key()?;
    let mut cursor = Cursor::new(packet);
    // The two MAC addresses are stored as three words.
    let mac_addresses = cursor.take::<[Word; 3]>()?.map(u32::from_ne_bytes);
    let _ether_type = cursor.take::<[u8; 2]>()?;
    let ip = cursor.take::<F::Header>()?;

    // Record nothing for packets that are dropped, unrelated (`Action::Next`), or refused with an RST or ICMP error.
    // Later fragments must not trigger more errors.
    let unrecorded_verdicts =
        [Action::Drop, Action::Next].map(|action| Verdict::done(action).pack());
    if unrecorded_verdicts.contains(&verdict) || Verdict::is_refusal(verdict) {
        return None;
    }

    // No entry is needed if the fragment passes, with its destination unchanged, to an address that is not a VIP. Its
    // later fragments pass anyway.
    if verdict == Verdict::done(Action::Pass).pack()
        && F::bytes(&key.destination) == F::destination(ip)
        && maps::vip(&key.destination).is_none_or(|vip| vip.flags & VIRTUAL == 0)
    {
        return None;
    }

    let first_fragment_record = FragmentRecord {
        verdict,
        source: F::address(F::source(ip)),
        destination: F::address(F::destination(ip)),
        link: mac_addresses,
        ttl: F::ttl(ip).into(),
    };
    FRAGS_REF.insert(key, first_fragment_record, OVERWRITE).ok()
}

/// Applies the first fragment's rewrite and verdict to a later fragment.
#[inline(always)]
fn later_fragment<F: Family>(packet: &mut Packet<'_, impl Hook>, _: u64) -> u64 {
    follow_first_fragment::<F>(packet).unwrap_or(Verdict::done(Action::Drop).pack())
}

/// Rewrites a non-first fragment as its packet's first fragment was rewritten, and returns the same packed verdict. A
/// fragment that does not concern this host is passed on unchanged.
///
/// Returns `None` to drop the fragment: if it is for a VIP and its first fragment is unknown, or if it could enter a
/// loop.
#[inline(always)]
fn follow_first_fragment<F: Family>(packet: &mut Packet<'_, impl Hook>) -> Option<u64> {
    // Passes the fragment to the kernel's network stack.
    const PASS: u64 = Verdict::done(Action::Pass).pack();
    // Lets other kube-vip instances on the interface see it first.
    const NOT_OURS: u64 = Verdict::done(Action::Next).pack();

    let ctx = packet.context();
    let mut cursor = Cursor::new(packet);
    let ethernet = cursor.take::<EthHdr>()?;
    let ip = cursor.take::<F::Header>()?;
    if F::skip_to_payload(ctx, ip, &mut cursor) != Payload::LaterFragment {
        return None;
    }

    let Some(address_entry) = maps::vip(&F::address(F::destination(ip))) else {
        return Some(NOT_OURS);
    };
    if is_for_other_host(ctx, ethernet) {
        return Some(PASS);
    }

    let key = F::fragment_key(F::source(ip), F::destination(ip), cursor.fragment, INCOMING);
    // The record holds the first fragment's verdict, and its addresses and TTL after rewriting.
    let Some(first_fragment_record) = maps::first_fragment_record(&FragmentKey::from_words(key))
    else {
        // An unknown fragment is dropped only at a VIP (`VIRTUAL`) that has no ports at a service proxy (`PROXIED`). At
        // our other addresses, the kernel reassembles it.
        if address_entry.flags & (VIRTUAL | PROXIED) != VIRTUAL {
            return Some(NOT_OURS);
        }
        count::reason(Reason::Fragment);
        return None;
    };

    if could_loop_between_tunnels::<F>(ethernet, ip, &first_fragment_record, address_entry) {
        count::reason(Reason::BackToSender);
        return None;
    }

    // If the first fragment was forwarded, this one gets the same MAC addresses.
    if first_fragment_record.verdict != PASS {
        // `link` holds the destination and the source MAC address in three words.
        let [[d0, d1, d2, d3], [d4, d5, s0, s1], [s2, s3, s4, s5]] =
            first_fragment_record.link.map(u32::to_ne_bytes);
        let next_mac = [d0, d1, d2, d3, d4, d5];
        // The fragment may go back to its sender only if that certainly forms no loop. Peers count in the TTL how often
        // they pass a packet on, and `mark_progress` tests whether that count would advance.
        if next_mac == ethernet.src_addr
            && mark_progress(F::ttl(ip).into(), first_fragment_record.ttl, address_entry.owner)
                != CANNOT_LOOP
        {
            count::reason(Reason::BackToSender);
            return None;
        }
        ethernet.dst_addr = next_mac;
        ethernet.src_addr = [s0, s1, s2, s3, s4, s5];
    }

    rewrite_ip_header::<F>(ctx, ip, &first_fragment_record);
    count::reason(Reason::FragmentFollowed);
    Some(first_fragment_record.verdict)
}

/// Whether a fragment has come out of a peer's tunnel, and could bounce between two hosts forever if it followed the
/// first fragment of its packet into another tunnel.
#[inline(always)]
fn could_loop_between_tunnels<F: Family>(
    ethernet: &EthHdr,
    ip: &F::Header,
    first_fragment_record: &FragmentRecord,
    vip: &Vip,
) -> bool {
    if first_fragment_record.verdict & STAGE_MASK != TUNNEL
        || !node::is_tunnelled(&ethernet.src_addr)
    {
        return false;
    }

    // Peers count in the TTL how often they pass a packet on, and `mark_progress` tests whether that count would
    // advance. It makes an exception for a packet that goes back to the VIP's owner for lack of a route to the client.
    let next_ttl = mark::ttl(TunnelTarget::unpack(first_fragment_record.verdict).attempt);
    mark_progress(F::ttl(ip).into(), next_ttl.into(), vip.owner) == COULD_LOOP
}

/// Gives a fragment the addresses and the TTL that the first fragment of its packet had after rewriting.
#[inline(always)]
fn rewrite_ip_header<F: Family>(
    ctx: impl Hook,
    ip: &mut F::Header,
    first_fragment_record: &FragmentRecord,
) {
    // `F::bytes` converts a stored address to this IP version's type.
    let source = F::bytes(&first_fragment_record.source);
    let destination = F::bytes(&first_fragment_record.destination);
    if source != F::source(ip) {
        F::set_source(ctx, ip, source);
    }
    if destination != F::destination(ip) {
        F::set_destination(ctx, ip, destination);
    }

    let ttl = first_fragment_record.ttl as u8;
    if ttl != F::ttl(ip) {
        F::set_ttl(ctx, ip, ttl);
    }
}

/// Two hosts could bounce the fragment forever.
const COULD_LOOP: u32 = 0;
/// A mark is missing, or the fragment is one attempt short, as after a peer's kernel has routed it back.
const UNCERTAIN: u32 = 1;
const CANNOT_LOOP: u32 = 2;

/// Tests whether forwarding a fragment again could form a loop. Peers count forwarding attempts in a reserved TTL range
/// (the "mark"), so this compares the counts in `arrived_ttl` and `next_ttl`. `owner` is the node index of the VIP's
/// owner.
///
/// Returns [`CANNOT_LOOP`] if the fragment certainly makes progress, [`COULD_LOOP`] if two hosts could bounce it
/// forever, and otherwise [`UNCERTAIN`]. As a global function, it is verified only once.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn mark_progress(arrived_ttl: u32, next_ttl: u32, owner: u32) -> u32 {
    let Some(arrived_count) = mark::position(arrived_ttl as u8) else { return UNCERTAIN };
    let Some(next_count) = mark::position(next_ttl as u8) else { return UNCERTAIN };

    // A host without a route to the client sends packets back to the VIP's owner on purpose.
    let returns_to_owner = (arrived_count, next_count)
        == (FIRST_ATTEMPT, unrouted::RETURNED_TO_OWNER)
        && owner != node::THIS_NODE.into()
        && maps::lacks_routes();
    // So does a host that was asked for a UDP session and lacks it (`visit::is_return`). Any other packet must gain two
    // counts to be safe, because a peer's kernel takes one away when it routes the packet back.
    if returns_to_owner
        || visit::is_return(arrived_count, next_count)
        || next_count > arrived_count + 1
    {
        CANNOT_LOOP
    } else if next_count > arrived_count && !visit::is_visit(next_count) {
        // The count advances by one. That is not enough for a datagram that asks a host for its session, since it comes
        // back with one less.
        UNCERTAIN
    } else {
        COULD_LOOP
    }
}

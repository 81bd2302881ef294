//! Keeps a packet's fragments on one path. The first has ports and is balanced normally; its verdict and rewritten
//! headers are recorded and applied to the rest.
//!
//! Later fragments do not appear in the traffic counters.

use kube_vip_common::fragment::{ARRIVED, Fate, FragmentKey};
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

/// Saves the fragment key before the first fragment is rewritten.
#[inline(always)]
pub(super) fn save_key<F: Family>(ip: &F::Header, id: u32) {
    maps::save_fragment_key(F::fragment_key(F::source(ip), F::destination(ip), id, ARRIVED));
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

    // Record nothing for dropped, unrelated (`Action::Next`) or rejected packets: later fragments must not trigger more
    // errors.
    let unrecorded_verdicts =
        [Action::Drop, Action::Next].map(|action| Verdict::done(action).pack());
    if unrecorded_verdicts.contains(&verdict) || Verdict::is_refusal(verdict) {
        return None;
    }

    // Unmodified fragments to a host address pass anyway and need no entry.
    if verdict == Verdict::done(Action::Pass).pack()
        && F::bytes(&key.destination) == F::destination(ip)
        && maps::vip(&key.destination).is_none_or(|vip| vip.flags & VIRTUAL == 0)
    {
        return None;
    }

    let first_fragment_record = Fate {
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

    let Some(vip) = maps::vip(&F::address(F::destination(ip))) else {
        return Some(NOT_OURS);
    };
    if is_for_other_host(ctx, ethernet) {
        return Some(PASS);
    }

    let key = F::fragment_key(F::source(ip), F::destination(ip), cursor.fragment, ARRIVED);
    // The record holds the first fragment's verdict, and its addresses and TTL after rewriting.
    let Some(first_fragment_record) = maps::first_fragment_record(&FragmentKey::from_words(key))
    else {
        // The kernel reassembles unknown fragments if the address is not a VIP (`VIRTUAL`), or if a service proxy has
        // some of its ports (`PROXIED`).
        if vip.flags & (VIRTUAL | PROXIED) != VIRTUAL {
            return Some(NOT_OURS);
        }
        count::reason(Reason::Fragment);
        return None;
    };

    if could_loop_between_tunnels::<F>(ethernet, ip, &first_fragment_record, vip) {
        count::reason(Reason::BackToSender);
        return None;
    }

    // If the first fragment was forwarded, this one gets the same MAC addresses.
    if first_fragment_record.verdict != PASS {
        // `link` holds the destination and the source MAC address in three words.
        let [[d0, d1, d2, d3], [d4, d5, s0, s1], [s2, s3, s4, s5]] =
            first_fragment_record.link.map(u32::to_ne_bytes);
        let next_mac = [d0, d1, d2, d3, d4, d5];
        // The fragment may go back to its sender only if that certainly forms no loop. `mark_progress` changes nothing:
        // it compares the forwarding attempts that the two TTLs encode.
        if next_mac == ethernet.src_addr
            && mark_progress(F::ttl(ip).into(), first_fragment_record.ttl, vip.owner) != CANNOT_LOOP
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
    first_fragment_record: &Fate,
    vip: &Vip,
) -> bool {
    if first_fragment_record.verdict & STAGE_MASK != TUNNEL
        || !node::is_tunnelled(&ethernet.src_addr)
    {
        return false;
    }

    // Peers count their attempts to forward a packet in a reserved range of TTLs, the TTL mark. `mark_progress` checks
    // whether that count would advance. It needs the owner, because some packets return to it on purpose.
    let next_ttl = mark::ttl(TunnelTarget::unpack(first_fragment_record.verdict).attempt);
    mark_progress(F::ttl(ip).into(), next_ttl.into(), vip.owner) == COULD_LOOP
}

/// Gives a fragment the addresses and the TTL that the first fragment of its packet had after rewriting.
#[inline(always)]
fn rewrite_ip_header<F: Family>(ctx: impl Hook, ip: &mut F::Header, first_fragment_record: &Fate) {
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

/// Checks whether forwarding a fragment again could form a loop. Peers count forwarding attempts in a reserved TTL
/// range, so this compares the counts in `arrived_ttl` and `next_ttl`. `owner` is the node index of the VIP's owner.
///
/// Returns [`CANNOT_LOOP`] if the fragment certainly makes progress, [`COULD_LOOP`] if two hosts could bounce it
/// forever, and otherwise [`UNCERTAIN`]. As a global function, it is verified only once.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn mark_progress(arrived_ttl: u32, next_ttl: u32, owner: u32) -> u32 {
    let Some(arrived) = mark::position(arrived_ttl as u8) else { return UNCERTAIN };
    let Some(next) = mark::position(next_ttl as u8) else { return UNCERTAIN };

    // Two kinds of packets go back on purpose. First, a host without a route to the client returns them to the VIP's
    // owner.
    let returns_to_owner = (arrived, next) == (FIRST_ATTEMPT, unrouted::RETURNED)
        && owner != node::THIS_NODE.into()
        && maps::lacks_routes();
    // Second, a datagram that was sent here to look for its UDP session (a visit) returns with its count lowered by
    // one. Otherwise the count must advance by two, because a peer's kernel lowers it by one when it routes a packet
    // back.
    if returns_to_owner || visit::is_return(arrived, next) || next > arrived + 1 {
        CANNOT_LOOP
    } else if next > arrived && !visit::is_visit(next) {
        // The count advances by one. For a visit that would be too little, because its return undoes that step.
        UNCERTAIN
    } else {
        COULD_LOOP
    }
}

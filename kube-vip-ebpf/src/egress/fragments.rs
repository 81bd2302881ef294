//! Fragmented replies: later fragments have no ports, so they get the source VIP recorded for the first.

use aya_ebpf::programs::TcContext;
use kube_vip_common::fragment::{Fate as FragmentRecord, FragmentKey, LEFT as OUTGOING};
use kube_vip_common::growth::Group;
use kube_vip_common::stats::Reason;

use super::{Action, reply};
use crate::budget;
use crate::count;
use crate::family::Family;
use crate::frame::Key as _;
use crate::maps::{self, Entries as _, FRAGS_REF};

/// Records the VIP to which the source of a reply's first fragment was rewritten, so that later fragments, which have
/// no ports, get it too. `source` is the backend's address, and `reply_record` holds the VIP.
#[inline(always)]
pub(super) fn remember<F: Family>(
    source: F::Bytes,
    client: F::Bytes,
    fragment_id: u32,
    reply_record: &F::FlowRecord,
) {
    let (vip, _, backend_id) = F::record_parts(reply_record);
    // The record type is shared with ingress. Here its field `verdict` holds the backend's id, for which later
    // fragments are counted. `link` and `ttl` are unused.
    let record = FragmentRecord {
        verdict: backend_id.into(),
        source: F::address(vip),
        destination: F::address(client),
        link: [0; 3],
        ttl: 0,
    };

    let key = FragmentKey::from_words(F::fragment_key(source, client, fragment_id, OUTGOING));
    // On failure, later fragments leave unchanged and the client cannot reassemble the packet.
    let _ = FRAGS_REF.insert(key, record, 0);
    // Count the new entry, so that the agent enlarges the table in time.
    budget::reserve_entry(Group::Fragments);
}

/// Rewrites the `source` of a non-first fragment to the VIP that was recorded for its first fragment, and counts it as
/// a backend's reply. The fragment passes unchanged if there is no record, and is dropped if rewriting fails.
#[inline(always)]
pub(super) fn rewrite_later_fragment<F: Family>(
    ctx: &TcContext,
    ip_offset: usize,
    source: F::Bytes,
    client: F::Bytes,
    fragment_id: u32,
) -> Action {
    let key = F::fragment_key(source, client, fragment_id, OUTGOING);
    let Some(record) = maps::first_fragment_record(&FragmentKey::from_words(key)) else {
        return Action::Next;
    };

    let (packets, bytes) = reply::segments_and_bytes(ctx, ip_offset);
    if F::replace_source(ctx, ip_offset, source, F::bytes(&record.source)).is_err() {
        count::reason(Reason::ReplyFailed);
        return Action::Drop;
    }

    count::reason(Reason::FragmentFollowed);
    // At egress, `verdict` holds the backend's id.
    count::replied(record.verdict as u32, packets, bytes);
    Action::Next
}

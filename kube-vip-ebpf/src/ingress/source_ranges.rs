//! Enforces a frontend's source ranges on the first packet of each flow.
//!
//! The check runs on the backend's host, or on the owner for NAT. An owner that only forwards has no flow state and
//! would have to check every packet.

use kube_vip_common::frontend::RESTRICTED;
use kube_vip_common::source;
use kube_vip_common::stats::Reason;
use network_types::eth::EthHdr;

use super::{Action, Verdict, drop_for_other_host, is_for_other_host};
use crate::family::{Family, Ports};
use crate::frame::address_words;
use crate::hook::Hook;
use crate::{count, maps};

/// The prefix length that looks up one client in `SOURCE_RANGES`. It is a /128, because IPv4 addresses are mapped.
pub(super) const SINGLE_ADDRESS_PREFIX: u32 = source::bits(false, 128);

/// Enforces the frontend's allowed source ranges. Returns a drop verdict if the client is outside all of them, and
/// otherwise `None`.
#[inline(always)]
pub(super) fn drop_if_excluded<F: Family>(
    ctx: impl Hook,
    ethernet: &EthHdr,
    ip: &F::Header,
    ports: Ports,
) -> Option<Verdict> {
    let frontend = maps::frontend(F::frontend_key(F::destination(ip), ports))?;
    let client = address_words(&F::address(F::source(ip)).octets);

    // Check the flag even if the caller has, because the agent clears it before it deletes the ranges.
    if frontend.flags & RESTRICTED == 0
        || maps::source_ranges_cover(frontend.id, client, SINGLE_ADDRESS_PREFIX)
    {
        return None;
    }

    // The frame is dropped in any case, but one for another host's MAC address has its own counter.
    if is_for_other_host(ctx, ethernet) {
        return Some(Verdict::done(drop_for_other_host()));
    }
    count::reason(Reason::SourceExcluded);
    Some(Verdict::done(Action::Drop))
}

//! Per-client rate limiting of new connections. It runs on the host that records the flow, since no other can tell
//! whether a datagram starts one.
//!
//! It uses kernel time, because `CLOCK` stops if the agent crashes, which would lock all clients out.

use kube_vip_common::rate::Client;
use kube_vip_common::stats::Reason;

use crate::family::{Family, Ports};
use crate::{count, maps};

/// Applies the frontend's per-client limit on new connections, by taking a token from the client's bucket. Returns
/// false and counts the drop if the bucket is empty.
#[inline(always)]
pub(super) fn take_token<F: Family>(ip: &F::Header, ports: Ports) -> bool {
    let Some(frontend) = maps::frontend(F::frontend_key(F::destination(ip), ports)) else {
        return true;
    };
    // `interval` is the time between two tokens, or 0 without a limit.
    if frontend.interval == 0 {
        return true;
    }

    let client = Client { address: F::address(F::source(ip)), frontend: frontend.id, pad: 0 };
    let has_token = maps::admits(&client, frontend.interval);
    if !has_token {
        count::reason(Reason::RateLimited);
    }
    has_token
}

//! Handles clients that connect directly to a local backend. If one reuses the port of an earlier balanced
//! connection, the stale record must be removed, or it would rewrite the backend's replies.

use kube_vip_common::stats::Reason;

use super::transport::Transport;
use crate::family::Family;
use crate::{count, record};

#[inline(always)]
pub(super) fn handle<F: Family>(ip: &F::Header, transport: &Transport<'_>) {
    // Only a connection's first packet needs this check.
    if transport.has_connections() && !transport.opens {
        return;
    }
    let (client, backend, ports) = (F::source(ip), F::destination(ip), transport.ports);
    let reply = F::tuple(backend, client, ports.reversed());
    let Some(origin) = record::reply::<F>(&reply).or_else(|| record::half::<F>(&reply)) else {
        return;
    };
    if transport.is_tcp() {
        // The balanced connection may still be closing; the backend's SYN-ACK tells when it is gone.
        record::mark_direct::<F>(&reply);
        return;
    }
    record::forget::<F>(&record::flow_tuple::<F>(client, ports.reversed(), &origin), &reply);
    count::reason(Reason::FlowReplaced);
}

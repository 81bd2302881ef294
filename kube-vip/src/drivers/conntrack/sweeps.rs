//! Deletes one kind of stale conntrack entry per function. Each reads the whole table, and blocks.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use tracing::warn;

use crate::config::Protocol;
use crate::linux::netfilter::{Connection, Filter, NetfilterError};

/// Deletes the conntrack entries that `is_stale` selects, and returns their number.
fn delete_matching(is_stale: impl Fn(&Connection) -> bool) -> Result<usize, NetfilterError> {
    Filter::open()?.delete_connections(is_stale)
}

/// Whether destination NAT has redirected the flow, as the service proxy does to a Pod.
fn has_destination_nat(flow: &Connection) -> bool {
    let original_destination = flow.target;
    let destination_after_nat = flow.server;
    destination_after_nat != original_destination
}

/// Deletes the conntrack entries to `ports` that have no destination NAT, except those of open connections.
pub(super) fn delete_untranslated(ports: &BTreeSet<SocketAddr>) {
    if ports.is_empty() {
        return;
    }

    let result = delete_matching(|flow| {
        // Replies do not make a UDP flow open: this host may have routed its datagrams to the VIP's earlier owner.
        let is_open = flow.is_replied && flow.protocol != Protocol::Udp as u8;
        !is_open && !has_destination_nat(flow) && ports.contains(&flow.target)
    });
    if let Err(error) = result {
        warn!(%error, "failed to delete stale conntrack entries; a client that keeps its source port may be refused");
    }
}

/// Deletes the UDP conntrack entries to `ports` that have neither destination NAT nor a reply.
///
/// Such a flow stays untranslated for as long as its client keeps sending. The filter rules of the service proxy
/// (kube-proxy) see it as new, and may drop it. Without the entry, the next datagram is translated to a Pod.
pub(super) fn delete_unanswered_datagrams(ports: &BTreeSet<SocketAddr>) {
    if ports.is_empty() {
        return;
    }

    let result = delete_matching(|flow| {
        flow.protocol == Protocol::Udp as u8
            && !has_destination_nat(flow)
            && !flow.is_replied
            && ports.contains(&flow.target)
    });
    if let Err(error) = result {
        warn!(%error, "failed to delete the conntrack entries of unanswered datagrams; a UDP client that keeps its source port may get no answer");
    }
}

/// Deletes the UDP entries that lead from one of these ports to a Pod that is not among its endpoints.
///
/// kube-proxy does the same, but only when endpoints change (`ConntrackCleanupRequired`). It thus misses an address
/// that enters the Service's status afterwards.
pub(super) fn delete_flows_to_former_pods(
    endpoints_by_port: &BTreeMap<SocketAddr, BTreeSet<SocketAddr>>,
) {
    if endpoints_by_port.is_empty() {
        return;
    }

    let result = delete_matching(|flow| {
        let Some(endpoints) = endpoints_by_port.get(&flow.target) else { return false };
        flow.protocol == Protocol::Udp as u8
            && has_destination_nat(flow)
            && !endpoints.contains(&flow.server)
    });
    if let Err(error) = result {
        warn!(%error, "failed to delete the conntrack entries of former Pods; a UDP client that keeps its source port may get no answer");
    }
}

/// Deletes the entries of TCP connections to `ports` that have seen no reply.
///
/// The service proxy may have sent such a SYN to a Pod on a dead node. The entry would last two minutes, and send any
/// new connection from the same client port to that Pod if the proxy handles the port again.
pub(super) fn delete_unanswered_syns(ports: &BTreeSet<SocketAddr>) {
    let result = delete_matching(|flow| {
        flow.protocol == Protocol::Tcp as u8 && !flow.is_replied && ports.contains(&flow.target)
    });
    if let Err(error) = result {
        warn!(%error, "failed to delete the conntrack entries of unanswered connections");
    }
}

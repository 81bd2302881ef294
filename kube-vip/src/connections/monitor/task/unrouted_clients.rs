//! Finds the clients to which this host or a peer has no route.

use std::collections::BTreeSet;
use std::net::IpAddr;

use tokio::time::Instant;
use tracing::debug;

use super::Task;
use crate::config::TransportAddr;
use crate::connections::{Port, forwarding};

impl Task {
    /// Collects the clients that the eBPF programs have sent back to the VIP's owner, because this host has no route to
    /// them. Forgets a client once it has a route or its frontend is gone.
    ///
    /// If `is_cleanup_due`, it also deletes the eBPF map's entries for removed frontends.
    pub(super) fn read_unrouted_clients(&mut self, is_cleanup_due: bool) {
        let inputs = self.inputs();
        let Some(counters) = &self.counters else { return };
        // This is only for clusters with a service proxy (kube-proxy), which serves those clients on the owner.
        if !inputs.has_service_proxy {
            return;
        }

        let is_frontend_gone = |key: &TransportAddr| !inputs.frontends.contains_key(key);
        let should_delete_entry = |key: &TransportAddr| is_cleanup_due && is_frontend_gone(key);
        // This returns the clients since the last call. The predicate only selects the map entries to delete.
        let clients = counters
            .take_unrouted_clients(should_delete_entry)
            .inspect_err(|error| debug!(%error, "failed to read unrouted clients"))
            .unwrap_or_default();

        let now = Instant::now();
        for (key, client) in clients {
            // The conversion fails only for SCTP, which is never probed.
            if let Some(port) = Port::of(&key) {
                self.unrouted.add(port, client, now);
            }
        }

        self.unrouted.prune(
            |port, client| is_frontend_gone(&port.key()) || forwarding::has_route(client),
            now,
        );
    }

    /// Of the clients to which some peer has no route, those to which this host has one.
    pub(super) fn routed_clients(&self) -> Vec<IpAddr> {
        let unrouted_at_peers =
            self.peer_reports.values().flat_map(|(report, _)| &report.unrouted_clients);
        let clients: BTreeSet<_> = unrouted_at_peers.map(|(_, client)| *client).collect();
        clients.into_iter().filter(|client| forwarding::has_route(*client)).collect()
    }
}

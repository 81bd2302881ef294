//! Finds the UDP ports at which no session of the service proxy can continue.
//!
//! The records of such sessions must end. They would lead a client that reuses the source port to the proxy, which
//! hides its address, and whose conntrack entry may still name a Pod that has left.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use super::MapSync;
use super::delta::Delta;
use crate::config::{Protocol, TransportAddr};
use crate::plan::Frontend;

/// For each port that was taken over from the proxy, the remaining Pods of that time.
pub(super) type ProxyPods = BTreeMap<TransportAddr, BTreeSet<SocketAddr>>;

impl MapSync {
    /// Returns the changed UDP ports at which no session of the service proxy (such as kube-proxy) can continue. Also
    /// updates `proxy_pods`, the Pods that those sessions may use. `was_synced` is false after a restart or a failed
    /// update, when the previous plan is unknown.
    pub(super) fn ended_proxy_sessions(
        &mut self,
        delta: &Delta,
        was_synced: bool,
    ) -> BTreeSet<TransportAddr> {
        for port in &delta.gone {
            self.proxy_pods.remove(port);
        }

        let mut ended = BTreeSet::new();
        for (port, frontend) in &delta.changed {
            if !matches!(port, (_, _, Protocol::Udp)) {
                continue;
            }

            let may_have_sessions = self.track_proxy_sessions(port, frontend, was_synced);
            if !may_have_sessions {
                ended.insert(*port);
            }
        }
        ended
    }

    /// Returns whether the service proxy may still have UDP sessions at a changed frontend. For a port that was taken
    /// over from the proxy, also updates the list in `proxy_pods` of the Pods that those sessions may use.
    fn track_proxy_sessions(
        &mut self,
        port: &TransportAddr,
        frontend: &Frontend,
        was_synced: bool,
    ) -> bool {
        let earlier_pods = self.proxy_pods.remove(port);
        // The proxy has been dropping this port's traffic, so it has no working sessions.
        if self.open_flows.dropped_by_proxy.contains(port) {
            return false;
        }

        // While the port is left to the proxy, the frontend's own address is among its backends.
        let backends = frontend.served_by();
        let (address, number, _) = *port;
        let is_proxy_a_backend = backends.contains_key(&SocketAddr::new(address, number));
        if is_proxy_a_backend {
            return true;
        }

        // The port was taken over from the proxy earlier. Its sessions may last while one of the Pods of that time
        // remains.
        if let Some(mut pods) = earlier_pods {
            pods.retain(|pod| backends.contains_key(pod));
            if pods.is_empty() {
                return false;
            }
            self.proxy_pods.insert(*port, pods);
            return true;
        }

        // If the port is being taken over from the proxy now, remember its Pods.
        let old = self.applied_frontends.get(port);
        let was_left_to_proxy = old.is_some_and(|old| old.delegated.is_some());
        if self.adoption.ports_with_connections.contains(port) || was_left_to_proxy {
            self.proxy_pods.insert(*port, backends.keys().copied().collect());
            return true;
        }

        // Even at a balanced port, the proxy serves the clients to which a Pod's node has no route. Those sessions can
        // continue if any Pod of the old plan remains.
        match old {
            Some(old) => old.served_by().keys().any(|pod| backends.contains_key(pod)),
            // The frontend is new, unless the old plan was lost in a restart or a failed update.
            None => !was_synced,
        }
    }
}

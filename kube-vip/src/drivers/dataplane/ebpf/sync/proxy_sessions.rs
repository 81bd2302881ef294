//! Finds the UDP ports at which no session of the service proxy can continue.
//!
//! The records of such sessions must end. They would lead a client that reuses the source port to the proxy, which hides
//! its address, and whose conntrack entry may still name a Pod that has left.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use super::MapSync;
use super::delta::Delta;
use crate::config::{Protocol, TransportAddr};
use crate::plan::Frontend;

/// For each port that was taken over from the proxy, the remaining Pods of that time.
pub(super) type ProxyPods = BTreeMap<TransportAddr, BTreeSet<SocketAddr>>;

impl MapSync {
    /// Updates `proxy_pods`, and returns the changed UDP ports at which no session of the service proxy can continue.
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
            if matches!(port, (_, _, Protocol::Udp))
                && !self.keeps_proxy_sessions(port, frontend, was_synced)
            {
                ended.insert(*port);
            }
        }
        ended
    }

    /// Updates `proxy_pods` for a changed frontend, and returns whether the proxy may still have sessions.
    fn keeps_proxy_sessions(
        &mut self,
        port: &TransportAddr,
        frontend: &Frontend,
        was_synced: bool,
    ) -> bool {
        let earlier_pods = self.proxy_pods.remove(port);
        if self.open_flows.dropped_by_proxy.contains(port) {
            return false;
        }

        let backends = frontend.served_by();
        let (address, number, _) = *port;
        let is_proxy_a_backend = backends.contains_key(&SocketAddr::new(address, number));
        if is_proxy_a_backend {
            return true;
        }

        // The sessions last while one of the Pods from the time of the takeover remains.
        // A rolling update never replaces all Pods in one step.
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
        if self.adoption.ports.contains(port) || old.is_some_and(|old| old.delegated.is_some()) {
            self.proxy_pods.insert(*port, backends.keys().copied().collect());
            return true;
        }

        // The proxy also serves the clients to which a Pod's node has no route.
        match old {
            Some(old) => old.served_by().keys().any(|pod| backends.contains_key(pod)),
            None => !was_synced,
        }
    }
}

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

/// What becomes of the service proxy's UDP sessions at a changed frontend.
enum ProxySessions {
    Ended,
    MayContinue,
    /// The port was taken over from the proxy. Its sessions may continue while one of these Pods remains.
    MayContinueWithPods(BTreeSet<SocketAddr>),
}

impl MapSync {
    /// Decides for each changed UDP port whether the sessions of the service proxy (such as kube-proxy) can continue.
    /// Returns the ports at which they must end. For a port that was taken over from the proxy, `proxy_pods` remembers
    /// the Pods that its sessions may still use.
    ///
    /// `was_synced` is false after a restart or a failed update, when the previous plan is unknown.
    pub(super) fn update_proxy_sessions(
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

            let earlier_pods = self.proxy_pods.remove(port);
            match self.proxy_sessions_at(port, frontend, earlier_pods, was_synced) {
                ProxySessions::Ended => {
                    ended.insert(*port);
                }
                ProxySessions::MayContinue => {}
                ProxySessions::MayContinueWithPods(pods) => {
                    self.proxy_pods.insert(*port, pods);
                }
            }
        }
        ended
    }

    /// Decides whether the UDP sessions of the service proxy (such as kube-proxy) can continue at a changed frontend.
    ///
    /// If the port was taken over from the proxy earlier, `earlier_pods` has the Pods that remain from that time.
    /// `was_synced` is false after a restart or a failed update, when the previous plan is unknown.
    fn proxy_sessions_at(
        &self,
        port: &TransportAddr,
        frontend: &Frontend,
        earlier_pods: Option<BTreeSet<SocketAddr>>,
        was_synced: bool,
    ) -> ProxySessions {
        // The proxy has been dropping this port's traffic, so it has no working sessions.
        if self.open_flows.dropped_by_proxy.contains(port) {
            return ProxySessions::Ended;
        }

        // If the new plan leaves the port to the proxy, it lists the frontend's own address as a backend.
        let backends = frontend.served_by();
        let (address, port_number, _) = *port;
        let is_left_to_proxy = backends.contains_key(&SocketAddr::new(address, port_number));
        if is_left_to_proxy {
            return ProxySessions::MayContinue;
        }

        // The port was taken over from the proxy earlier. Its sessions last as long as one of their Pods.
        if let Some(mut pods) = earlier_pods {
            pods.retain(|pod| backends.contains_key(pod));
            if pods.is_empty() {
                return ProxySessions::Ended;
            }
            return ProxySessions::MayContinueWithPods(pods);
        }

        // Does this update take the port over from the proxy? It does if the old plan left the port to the proxy, or if
        // the port is new and conntrack has shown the proxy's connections. Those may use any of the present Pods.
        let old_frontend = self.applied_frontends.get(port);
        let was_left_to_proxy = old_frontend.is_some_and(|old| old.delegated.is_some());
        if self.adoption.ports_with_connections.contains(port) || was_left_to_proxy {
            return ProxySessions::MayContinueWithPods(backends.keys().copied().collect());
        }

        // A balanced port can have proxy sessions too: the proxy serves a client if the Pod's node has no route to that
        // client. Those sessions can continue if any Pod of the old plan remains.
        let may_have_kept_pod = match old_frontend {
            Some(old) => old.served_by().keys().any(|pod| backends.contains_key(pod)),
            // A new frontend has no old Pods. But if the previous plan is unknown, it may not really be new.
            None => !was_synced,
        };
        if may_have_kept_pod { ProxySessions::MayContinue } else { ProxySessions::Ended }
    }
}

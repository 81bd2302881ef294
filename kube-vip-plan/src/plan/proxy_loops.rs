//! Excludes the backends through which a proxy would reach itself. One client would use up all sockets.
//!
//! A proxy may still be the backend of another.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use super::Proxy;
use crate::view::View;

type Proxies = BTreeMap<SocketAddr, Proxy>;

/// For each listener, its backends that are local listeners too.
type Graph = BTreeMap<SocketAddr, Vec<Edge>>;

struct Edge {
    /// The backend's index in [`Proxy::upstreams`].
    upstream: usize,
    /// The listener that accepts the connections to that backend.
    listener: SocketAddr,
}

/// Excludes each backend that leads back to its own proxy, directly or through other local proxies.
pub(super) fn exclude_looping_backends(view: &View, proxies: &mut Proxies) {
    let graph = build_graph(view, proxies);

    let mut looping_backends = BTreeSet::new();
    for (address, edges) in &graph {
        for edge in edges {
            if reaches(&graph, edge.listener, *address) {
                looping_backends.insert((proxies[address].name.clone(), edge.upstream));
            }
        }
    }

    // All listeners of a load balancer share its backends.
    for (name, index) in looping_backends {
        for proxy in proxies.values_mut().filter(|proxy| proxy.name == name) {
            if let Some(upstream) = proxy.upstreams.get_mut(index) {
                upstream.excluded = true;
            }
        }
    }
}

/// Builds the graph of local proxies that connect to each other. A listener has an edge for each of its backends that
/// is itself a local listener.
fn build_graph(view: &View, proxies: &Proxies) -> Graph {
    let mut graph = Graph::new();
    for (address, proxy) in proxies {
        for (index, upstream) in proxy.upstreams.iter().enumerate() {
            if let Some(listener) = listener_at(view, proxies, upstream.backend.address) {
                graph.entry(*address).or_default().push(Edge { upstream: index, listener });
            }
        }
    }
    graph
}

/// The local proxy listener that would accept a connection to `backend`, at that address or at a wildcard.
fn listener_at(view: &View, proxies: &Proxies, backend: SocketAddr) -> Option<SocketAddr> {
    let addresses = [backend.ip(), Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()];
    for listener in addresses.map(|address| SocketAddr::new(address, backend.port())) {
        let Some(proxy) = proxies.get(&listener).filter(|proxy| proxy.here) else { continue };

        let is_dual_stack = listener.is_ipv6() && !view.config.options_of(&proxy.name).is_ipv6_only;
        let accepts_family = is_dual_stack || listener.is_ipv4() == backend.is_ipv4();
        if accepts_family && is_local(view, backend.ip()) {
            return Some(listener);
        }
    }
    None
}

fn is_local(view: &View, address: IpAddr) -> bool {
    address.is_loopback() || view.is_assigned(address)
}

/// Whether a connection to the listener `from` can arrive at the listener `to`.
fn reaches(graph: &Graph, from: SocketAddr, to: SocketAddr) -> bool {
    let mut seen = BTreeSet::new();
    let mut pending = vec![from];
    while let Some(listener) = pending.pop() {
        if seen.insert(listener)
            && let Some(edges) = graph.get(&listener)
        {
            pending.extend(edges.iter().map(|edge| edge.listener));
        }
    }
    seen.contains(&to)
}

//! Excludes the backends through which a proxy would reach itself. One client would use up all sockets.
//!
//! A proxy may still be the backend of another.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use super::Proxy;
use crate::view::View;

type Proxies = BTreeMap<SocketAddr, Proxy>;

/// For each listener, the indices of the backends that are listeners too, with those listeners.
type Chains = BTreeMap<SocketAddr, Vec<(usize, SocketAddr)>>;

/// Excludes each backend that leads back to its own proxy, directly or through other local proxies.
pub(super) fn exclude(view: &View, proxies: &mut Proxies) {
    let mut chains = Chains::new();
    for (address, proxy) in proxies.iter() {
        for (index, upstream) in proxy.upstreams.iter().enumerate() {
            if let Some(next) = listener_at(view, proxies, upstream.backend.address) {
                chains.entry(*address).or_default().push((index, next));
            }
        }
    }

    let mut looping_backends = BTreeSet::new();
    for (address, steps) in &chains {
        for (index, next) in steps {
            if reaches(&chains, *next, *address) {
                looping_backends.insert((proxies[address].name.clone(), *index));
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
fn reaches(chains: &Chains, from: SocketAddr, to: SocketAddr) -> bool {
    let mut seen = BTreeSet::new();
    let mut pending = vec![from];
    while let Some(listener) = pending.pop() {
        if seen.insert(listener)
            && let Some(steps) = chains.get(&listener)
        {
            pending.extend(steps.iter().map(|(_, next)| *next));
        }
    }
    seen.contains(&to)
}

//! Plans HTTP and TCP proxy listeners and their upstreams.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use super::vips::{Vips, is_owned};
use super::{Proxy, Upstream, backups, checks, proxy_loops};
use crate::config::{AllDown, HttpBackend, HttpBalancer, LoadBalancer};
use crate::view::{Check, Health, View};

/// Plans a proxy on each VIP, or on the wildcard address.
pub(super) fn plan(view: &View, vips: &Vips) -> BTreeMap<SocketAddr, Proxy> {
    let config = &view.config;
    let mut proxies = BTreeMap::new();

    for balancer in &config.http_balancers {
        for (address, here) in http_listeners(view, vips, balancer) {
            let proxy = Proxy { here, ..http(view, balancer) };
            proxies.insert(SocketAddr::new(address, balancer.port), proxy);
        }
    }

    for balancer in &config.load_balancers {
        for (address, here) in tcp_listeners(view, vips, balancer) {
            let proxy = Proxy { here, ..tcp(view, balancer) };
            proxies.insert(SocketAddr::new(address, balancer.port), proxy);
        }
    }

    proxy_loops::exclude(view, &mut proxies);
    proxies
}

/// An HTTP proxy's addresses, and whether this host listens at each.
fn http_listeners(view: &View, vips: &Vips, balancer: &HttpBalancer) -> Vec<(IpAddr, bool)> {
    if !balancer.bind_to_vip {
        return vec![(Ipv6Addr::UNSPECIFIED.into(), true)];
    }

    view.config.vips.addresses().map(|vip| (*vip, listens_at(view, vips, vip))).collect()
}

/// A TCP proxy's addresses, and whether this host listens at each.
fn tcp_listeners(view: &View, vips: &Vips, balancer: &LoadBalancer) -> Vec<(IpAddr, bool)> {
    let options = view.config.options_of(&balancer.name);

    let mut listeners = Vec::new();
    if options.is_proxied && balancer.bind_to_vip {
        for vip in balancer.on(&view.config.vips) {
            if !options.covers(*vip) {
                listeners.push((*vip, listens_at(view, vips, vip)));
            }
        }
    }

    listeners.extend(options.listen.iter().map(|address| (*address, true)));
    listeners
}

/// Closing a listener ends its connections, so it stays for as long as the address.
fn listens_at(view: &View, vips: &Vips, vip: &IpAddr) -> bool {
    // The address may have expired while the agent was frozen.
    let is_assigned = vips.get(vip).is_some_and(|planned| planned.held);
    is_owned(vips, vip) || (is_assigned && view.inherited_addresses().contains(vip))
}

fn http(view: &View, balancer: &HttpBalancer) -> Proxy {
    let backends = balancer
        .backends
        .iter()
        .map(|backend| (backend.clone(), checks::of_proxied(balancer, backend)));

    Proxy {
        trust: balancer.trust.clone(),
        ..proxy(view, &balancer.name, balancer.all_down, backends)
    }
}

/// Plans a TCP proxy. Its backends have no HTTP settings, and its backups have weight 0 while they are not needed.
fn tcp(view: &View, balancer: &LoadBalancer) -> Proxy {
    let backends = balancer.backends.iter().map(|backend| {
        let target = HttpBackend {
            address: SocketAddr::new(backend.address, backend.port),
            authority: String::new(),
            tls: false,
            prefix: String::new(),
            weight: backend.weight,
        };
        (target, checks::of(&view.config, balancer, backend))
    });
    let mut proxy = proxy(view, &balancer.name, balancer.all_down, backends);

    let available = proxy
        .upstreams
        .iter()
        .filter(|upstream| upstream.share() > 0)
        .map(|upstream| upstream.backend.address);
    let standby = backups::on_standby(view.config.options_of(&balancer.name), available);
    for upstream in &mut proxy.upstreams {
        if standby.contains(&upstream.backend.address) {
            upstream.backend.weight = 0;
        }
    }
    proxy
}

/// Plans a proxy that excludes its unhealthy backends, unless all have failed and `all_down` keeps them.
fn proxy(
    view: &View,
    name: &str,
    all_down: AllDown,
    backends: impl Iterator<Item = (HttpBackend, Option<Check>)>,
) -> Proxy {
    let mut upstreams = Vec::new();
    for (backend, check) in backends {
        let health = check.and_then(|check| view.health.get(&check)).cloned();
        let excluded = health.as_ref().is_some_and(|health| !health.up);
        upstreams.push(Upstream { backend, excluded, health });
    }

    let mut usable = upstreams.iter().filter(|upstream| upstream.backend.weight > 0).peekable();
    let fails_open = all_down == AllDown::Keep && usable.peek().is_some() && usable.all(has_failed);
    if fails_open {
        for upstream in &mut upstreams {
            upstream.excluded = false;
        }
    }

    Proxy { name: name.to_owned(), here: false, trust: None, all_down: fails_open, upstreams }
}

fn has_failed(upstream: &Upstream) -> bool {
    upstream.excluded && !upstream.health.as_ref().is_some_and(Health::is_pending)
}

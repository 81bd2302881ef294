//! Plans HTTP and TCP proxy listeners and their upstreams.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use super::vips::{Vips, is_owned};
use super::{Proxy, Upstream, backups, checks, proxy_loops};
use crate::config::{AllDown, HttpBackend, HttpBalancer, LoadBalancer};
use crate::view::{Check, Health, View};

/// An address of a proxy.
struct Listener {
    address: IpAddr,
    /// This host should listen there now.
    is_active: bool,
}

/// Plans the user-space HTTP and TCP proxies, by listening address. A proxy's field `here` tells whether this host
/// should listen there now.
pub(super) fn plan(view: &View, vips: &Vips) -> BTreeMap<SocketAddr, Proxy> {
    let config = &view.config;
    let mut proxies = BTreeMap::new();

    for balancer in &config.http_balancers {
        for Listener { address, is_active } in http_listeners(view, vips, balancer) {
            let proxy = Proxy { here: is_active, ..plan_http_proxy(view, balancer) };
            proxies.insert(SocketAddr::new(address, balancer.port), proxy);
        }
    }

    for balancer in &config.load_balancers {
        for Listener { address, is_active } in tcp_listeners(view, vips, balancer) {
            let proxy = Proxy { here: is_active, ..plan_tcp_proxy(view, balancer) };
            proxies.insert(SocketAddr::new(address, balancer.port), proxy);
        }
    }

    proxy_loops::exclude_looping_backends(view, &mut proxies);
    proxies
}

/// Lists the addresses of an HTTP proxy, each with whether this host should listen there now. A proxy that is bound to
/// VIPs has every configured VIP, and any other has the wildcard address. `planned_vips` says which VIPs this host
/// owns.
fn http_listeners(view: &View, planned_vips: &Vips, balancer: &HttpBalancer) -> Vec<Listener> {
    if !balancer.bind_to_vip {
        return vec![Listener { address: Ipv6Addr::UNSPECIFIED.into(), is_active: true }];
    }

    let addresses = view.config.vips.addresses();
    addresses
        .map(|vip| Listener { address: *vip, is_active: listens_at(view, planned_vips, vip) })
        .collect()
}

/// Lists the addresses of a load balancer's TCP proxy, each with whether this host should listen there now.
///
/// These are its `listen` addresses. A load balancer that proxies all connections to its VIPs has those VIPs too.
fn tcp_listeners(view: &View, vips: &Vips, balancer: &LoadBalancer) -> Vec<Listener> {
    let options = view.config.options_of(&balancer.name);

    let mut listeners = Vec::new();
    if options.is_proxied && balancer.bind_to_vip {
        let balancer_vips = balancer.on(&view.config.vips);
        for vip in balancer_vips {
            // A wildcard among the `listen` addresses already accepts the connections to this VIP.
            let has_wildcard_listener = options.covers(*vip);
            if !has_wildcard_listener {
                listeners.push(Listener { address: *vip, is_active: listens_at(view, vips, vip) });
            }
        }
    }

    for address in &options.listen {
        listeners.push(Listener { address: *address, is_active: true });
    }
    listeners
}

/// Whether a proxy should listen at a VIP. It does while this host owns the VIP. A former owner also goes on listening
/// until the next one is elected, because closing the listener would end its connections.
fn listens_at(view: &View, vips: &Vips, vip: &IpAddr) -> bool {
    if is_owned(vips, vip) {
        return true;
    }

    // The kernel may have removed the address already, if its lifetime ran out while the agent was paused.
    let is_on_interface = vips.get(vip).is_some_and(|planned| planned.held);
    let awaits_next_owner = view.inherited_addresses().contains(vip);
    is_on_interface && awaits_next_owner
}

/// Plans an HTTP proxy with its backends' health checks and the certificate authorities that it trusts.
fn plan_http_proxy(view: &View, balancer: &HttpBalancer) -> Proxy {
    let backends = balancer
        .backends
        .iter()
        .map(|backend| (backend.clone(), checks::http_check(balancer, backend)));

    Proxy {
        trust: balancer.trust.clone(),
        ..plan_proxy(view, &balancer.name, balancer.all_down, backends)
    }
}

/// Plans the TCP proxy of a load balancer, with its backends' health checks.
fn plan_tcp_proxy(view: &View, balancer: &LoadBalancer) -> Proxy {
    let backends = balancer.backends.iter().map(|backend| {
        // Both kinds of proxy use `HttpBackend`. A TCP proxy leaves its HTTP settings empty.
        let target = HttpBackend {
            address: SocketAddr::new(backend.address, backend.port),
            authority: String::new(),
            tls: false,
            prefix: String::new(),
            weight: backend.weight,
        };
        (target, checks::l4_check(&view.config, balancer, backend))
    });

    let mut proxy = plan_proxy(view, &balancer.name, balancer.all_down, backends);
    disable_standby_backups(view, balancer, &mut proxy);
    proxy
}

/// Sets the weight of a proxy's backup backends to 0 while a regular backend, or a backup of a better rank, is
/// available.
fn disable_standby_backups(view: &View, balancer: &LoadBalancer, proxy: &mut Proxy) {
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
}

/// Plans a proxy from its backends, each given with its health check. Unhealthy backends are excluded.
///
/// If all have failed and `all_down_policy` is `Keep`, none is excluded: the proxy fails open. The caller fills in
/// whether this host listens (`here`), and how the backends' certificates are verified (`trust`).
fn plan_proxy(
    view: &View,
    name: &str,
    all_down_policy: AllDown,
    backends: impl Iterator<Item = (HttpBackend, Option<Check>)>,
) -> Proxy {
    let mut upstreams = Vec::new();
    for (backend, check) in backends {
        let health = check.and_then(|check| view.health.get(&check)).cloned();
        let excluded = health.as_ref().is_some_and(|health| !health.up);
        upstreams.push(Upstream { backend, excluded, health });
    }

    // A backend whose first probe is still running is not `up`, and so is excluded. But it does not count as failed.
    let mut with_weight =
        upstreams.iter().filter(|upstream| upstream.backend.weight > 0).peekable();
    let fails_open = all_down_policy == AllDown::Keep
        && with_weight.peek().is_some()
        && with_weight.all(has_failed);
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

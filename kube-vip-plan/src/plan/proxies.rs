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
        let ports: Vec<(IpAddr, bool)> = match balancer.bind_to_vip {
            true => {
                config.vips.addresses().map(|vip| (*vip, listens_at(view, vips, vip))).collect()
            }
            false => vec![(Ipv6Addr::UNSPECIFIED.into(), true)],
        };
        let at = |(address, here)| {
            (SocketAddr::new(address, balancer.port), Proxy { here, ..http(view, balancer) })
        };
        proxies.extend(ports.into_iter().map(at));
    }
    for balancer in &config.load_balancers {
        let options = config.options_of(&balancer.name);
        let on_vips =
            (options.is_proxied && balancer.bind_to_vip).then(|| balancer.on(&config.vips));
        let on_vips = on_vips.into_iter().flatten().filter(|vip| !options.covers(**vip));
        let on_host = options.listen.iter().map(|address| (*address, true));
        for (address, here) in on_vips.map(|vip| (*vip, listens_at(view, vips, vip))).chain(on_host)
        {
            proxies.insert(
                SocketAddr::new(address, balancer.port),
                Proxy { here, ..tcp(view, balancer) },
            );
        }
    }

    proxy_loops::exclude(view, &mut proxies);
    proxies
}

/// Closing a listener ends its connections, so it stays for as long as the address.
fn listens_at(view: &View, vips: &Vips, vip: &IpAddr) -> bool {
    // The address may have expired while the agent was frozen.
    let is_assigned = vips.get(vip).is_some_and(|planned| planned.held);
    is_owned(vips, vip) || is_assigned && view.inherited_addresses().contains(vip)
}

fn http(view: &View, balancer: &HttpBalancer) -> Proxy {
    let backends =
        balancer.backends.iter().map(|it| (it.clone(), checks::of_proxied(balancer, it)));
    Proxy {
        trust: balancer.trust.clone(),
        ..proxy(view, &balancer.name, balancer.all_down, backends)
    }
}

fn tcp(view: &View, balancer: &LoadBalancer) -> Proxy {
    let backends = balancer.backends.iter().map(|it| {
        let (address, weight) = (SocketAddr::new(it.address, it.port), it.weight);
        let backend = HttpBackend {
            address,
            authority: String::new(),
            tls: false,
            prefix: String::new(),
            weight,
        };
        (backend, checks::of(&view.config, balancer, it))
    });
    let mut proxy = proxy(view, &balancer.name, balancer.all_down, backends);
    let available = proxy.upstreams.iter().filter(|it| it.share() > 0).map(|it| it.backend.address);
    let standby = backups::on_standby(view.config.options_of(&balancer.name), available);
    for upstream in proxy.upstreams.iter_mut().filter(|it| standby.contains(&it.backend.address)) {
        upstream.backend.weight = 0;
    }
    proxy
}

fn proxy(
    view: &View,
    name: &str,
    all_down: AllDown,
    backends: impl Iterator<Item = (HttpBackend, Option<Check>)>,
) -> Proxy {
    let upstreams = backends.map(|(backend, check)| {
        let health = check.and_then(|check| view.health.get(&check)).cloned();
        Upstream { backend, excluded: health.as_ref().is_some_and(|health| !health.up), health }
    });
    let mut upstreams = Vec::from_iter(upstreams);
    let has_failed =
        |it: &Upstream| it.excluded && !it.health.as_ref().is_some_and(Health::is_pending);
    let mut usable = upstreams.iter().filter(|it| it.backend.weight > 0).peekable();
    let all_down = all_down == AllDown::Keep && usable.peek().is_some() && usable.all(has_failed);
    for upstream in &mut upstreams {
        upstream.excluded &= !all_down;
    }
    Proxy { name: name.to_owned(), here: false, trust: None, all_down, upstreams }
}

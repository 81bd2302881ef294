//! Derives health checks from the configuration, and summarises their results.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use kube_vip_types::quorum::CheckResult;

use crate::config::{AllDown, Backend, Config, HttpBackend, HttpBalancer, LoadBalancer, Probe};
use crate::view::{Check, Health, View};

/// All configured health checks, deduplicated.
pub fn checks(config: &Config) -> BTreeSet<Check> {
    let proxied = config.http_balancers.iter().flat_map(|balancer| {
        balancer.backends.iter().filter_map(|backend| of_proxied(balancer, backend))
    });

    balanced(config).chain(proxied).chain(local_server(config)).collect()
}

/// The health check of [`Config::local_server`].
pub fn local_server(config: &Config) -> Option<Check> {
    config.local_server.clone().map(|(backend, how)| Check { backend, how })
}

/// The L4 backends' health, to report to peers. HTTP backends are excluded, since each proxy decides locally.
pub fn check_results(
    config: &Config,
    health: &BTreeMap<Check, Health>,
) -> BTreeMap<String, CheckResult> {
    let mut results = BTreeMap::new();
    for check in balanced(config) {
        let result = match health.get(&check) {
            Some(Health { sure: true, up: true, .. }) => CheckResult::Up,
            Some(health) if !health.up && !health.is_pending() => CheckResult::Down,
            Some(_) | None => CheckResult::Unsure,
        };

        // Checks that differ only in timers or CA share a key, which gets the worst of their results.
        let known = results.entry(check.question()).or_insert(result);
        *known = result.max(*known);
    }
    results
}

/// The backends that fail local checks, by [`Check::question`].
pub fn unready(config: &Config, health: &BTreeMap<Check, Health>) -> BTreeSet<String> {
    balanced(config)
        .filter(|check| health.get(check).is_some_and(|health| !health.up))
        .map(|check| check.question())
        .collect()
}

fn balanced(config: &Config) -> impl Iterator<Item = Check> {
    let balancers = config.load_balancers.iter();
    balancers.flat_map(|balancer| {
        balancer.backends.iter().filter_map(|backend| of(config, balancer, backend))
    })
}

/// The health check of an HTTP backend.
pub(super) fn of_proxied(balancer: &HttpBalancer, backend: &HttpBackend) -> Option<Check> {
    balancer.health_check.clone().map(|how| Check { backend: backend.address, how })
}

/// The health check of an L4 backend.
pub(super) fn of(config: &Config, balancer: &LoadBalancer, backend: &Backend) -> Option<Check> {
    let backend = SocketAddr::new(backend.address, backend.port);
    config.check_of(balancer, &backend).cloned().map(|how| Check { backend, how })
}

/// Whether a port is not balanced for now: see [`AllDown::Local`].
pub fn is_port_left_to_host(balancer: &LoadBalancer, view: &View) -> bool {
    falls_back_to_host(balancer, |check| view.is_unreachable(check))
}

#[deprecated = "depends on the text of errors; use `is_port_left_to_host`"]
#[expect(deprecated, reason = "released behaviour")]
pub fn is_left_to_host(balancer: &LoadBalancer, health: &BTreeMap<Check, Health>) -> bool {
    falls_back_to_host(balancer, |check| health.get(check).is_some_and(Health::is_unreachable))
}

/// Whether the balancer has [`AllDown::Local`], and its health check finds all backends unreachable.
fn falls_back_to_host(balancer: &LoadBalancer, is_unreachable: impl Fn(&Check) -> bool) -> bool {
    if balancer.all_down != AllDown::Local {
        return false;
    }

    balancer.backends.iter().all(|backend| {
        let Some(how) = balancer.health_check.as_deref() else { return false };
        let backend = SocketAddr::new(backend.address, backend.port);
        is_unreachable(&Check { backend, how: how.clone() })
    })
}

/// The regular backends whose check does nothing but connect to the balanced port.
pub fn checked_by_connecting(config: &Config, balancer: &LoadBalancer) -> Vec<SocketAddr> {
    let options = config.options_of(&balancer.name);

    let mut addresses = Vec::new();
    for backend in balancer.backends.iter() {
        let Some(check) = of(config, balancer, backend) else { continue };
        let how = &check.how;
        let only_connects =
            how.probe == Probe::Tcp && how.test().is_none() && how.trust().is_none() && !how.held;
        let is_backup = options.backup_rank(&check.backend).is_some();

        if only_connects && !is_backup && check.address() == check.backend {
            addresses.push(check.backend);
        }
    }
    addresses
}

//! Derives health checks from the configuration, and summarises their results.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use kube_vip_types::quorum::CheckResult;

use crate::config::{AllDown, Backend, Config, HttpBackend, HttpBalancer, LoadBalancer, Probe};
use crate::view::{Check, Health, View};

/// All health checks that this host must run, without duplicates: those of L4 backends, of HTTP backends, and of the
/// local server.
pub fn checks(config: &Config) -> BTreeSet<Check> {
    let proxied = config.http_balancers.iter().flat_map(|balancer| {
        balancer.backends.iter().filter_map(|backend| http_check(balancer, backend))
    });

    l4_checks(config).chain(proxied).chain(local_server(config)).collect()
}

/// The health check of [`Config::local_server`].
pub fn local_server(config: &Config) -> Option<Check> {
    config.local_server.clone().map(|(backend, how)| Check { backend, how })
}

/// This host's health check results for L4 backends, to report to its peers. The key is [`Check::question`], the text
/// that identifies a check on all hosts.
///
/// HTTP backends are excluded, since each host's proxy judges them alone.
pub fn check_results(
    config: &Config,
    health: &BTreeMap<Check, Health>,
) -> BTreeMap<String, CheckResult> {
    let mut results = BTreeMap::new();
    for check in l4_checks(config) {
        let result = match health.get(&check) {
            // `sure` means that enough probes have completed. `is_pending` means that not even the first one has.
            Some(Health { sure: true, up: true, .. }) => CheckResult::Up,
            Some(health) if !health.up && !health.is_pending() => CheckResult::Down,
            Some(_) | None => CheckResult::Unsure,
        };

        // Checks that differ only in timers or CA share a key, which gets the worst of their results. The order is `Up`
        // < `Unsure` < `Down`.
        let key = check.question();
        let worst = results.entry(key).or_insert(result);
        *worst = result.max(*worst);
    }
    results
}

/// The backends that fail a health check of this host. Each is named by [`Check::question`], the text that identifies
/// its check on all hosts.
pub fn unready(config: &Config, health: &BTreeMap<Check, Health>) -> BTreeSet<String> {
    l4_checks(config)
        .filter(|check| health.get(check).is_some_and(|health| !health.up))
        .map(|check| check.question())
        .collect()
}

/// The health checks of all backends of the configured L4 load balancers.
fn l4_checks(config: &Config) -> impl Iterator<Item = Check> {
    let balancers = config.load_balancers.iter();
    balancers.flat_map(|balancer| {
        balancer.backends.iter().filter_map(|backend| l4_check(config, balancer, backend))
    })
}

/// The health check of an HTTP backend.
pub(super) fn http_check(balancer: &HttpBalancer, backend: &HttpBackend) -> Option<Check> {
    balancer.health_check.clone().map(|how| Check { backend: backend.address, how })
}

/// The health check of an L4 backend.
pub(super) fn l4_check(
    config: &Config,
    balancer: &LoadBalancer,
    backend: &Backend,
) -> Option<Check> {
    let address = SocketAddr::new(backend.address, backend.port);
    config
        .check_of(balancer, &address)
        .cloned()
        .map(|settings| Check { backend: address, how: settings })
}

/// Whether a load balancer's port goes to this host's own network stack for now, instead of being balanced. That is so
/// if it is configured with [`AllDown::Local`], and no backend accepts connections.
pub fn is_port_left_to_host(balancer: &LoadBalancer, view: &View) -> bool {
    falls_back_to_host(balancer, |check| view.is_unreachable(check))
}

/// Whether a load balancer hands its port back to this host's own network stack. It does if it is configured with
/// [`AllDown::Local`], and `is_unreachable` holds for the health check of every backend.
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

/// The backends, other than backups, whose health check only opens and closes a TCP connection to the port that gets
/// the traffic.
pub fn checked_by_connecting(config: &Config, balancer: &LoadBalancer) -> Vec<SocketAddr> {
    let options = config.options_of(&balancer.name);

    let mut addresses = Vec::new();
    for backend in balancer.backends.iter() {
        let Some(check) = l4_check(config, balancer, backend) else { continue };
        let settings = &check.how;
        let has_custom_test = settings.test().is_some();
        let uses_tls = settings.trust().is_some();
        let is_plain_tcp = settings.probe == Probe::Tcp && !has_custom_test && !uses_tls;
        let keeps_connection_open = settings.held;
        let probes_traffic_port = check.address() == check.backend;
        let is_backup = options.backup_rank(&check.backend).is_some();

        if is_plain_tcp && !keeps_connection_open && probes_traffic_port && !is_backup {
            addresses.push(check.backend);
        }
    }
    addresses
}

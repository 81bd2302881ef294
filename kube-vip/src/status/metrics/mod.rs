//! Prometheus metrics, derived from the status on each scrape.
//!
//! Metrics that Go kube-vip also has keep its names and labels.

mod definitions;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use kube_vip_common::stats::Reason;
use prometheus::{CounterVec, GaugeVec, Opts, Registry, TextEncoder};

use self::definitions::{
    API_OUTAGE, BACKENDS_FAILING, CONDITION, FEATURE_PROBLEMS, HANDSHAKES, KEPT_LEASES,
    REFUSALS_WITHHELD,
};
pub use self::definitions::{Definition, Kind, Metric};
use super::host::ServerReport;
use super::{
    BackendState, BackendStatus, Condition, DataPlaneKind, EgressMode, FrontendStatus, ProxyStatus,
    QuorumRole, RouterStatus, ServiceStatus, SessionState, Status, UplinkStatus, VipStatus,
    XdpMode,
};
use crate::features;

/// The content type of [`page`]'s output.
pub const CONTENT_TYPE: &str = prometheus::TEXT_FORMAT;

/// Renders the metrics in Prometheus text format; only the public ones unless `details` is set.
///
/// # Errors
///
/// The metric definitions in this file are inconsistent.
pub fn page(status: &Status, details: bool) -> prometheus::Result<String> {
    render(status, &[], &ServerReport::default(), details)
}

/// Renders all metrics in Prometheus text format; only the public ones unless `details` is set.
pub(super) fn render(
    status: &Status,
    conditions: &[Condition],
    server_report: &ServerReport,
    details: bool,
) -> prometheus::Result<String> {
    let page = Page { registry: Registry::default(), details };

    add_condition_metrics(&page, conditions)?;
    add_agent_metrics(&page, status)?;
    add_vip_metrics(&page, status)?;
    add_service_metrics(&page, status)?;
    add_bgp_metrics(&page, status)?;

    // The nftables data plane has no packet counters for frontends and backends.
    let has_counters = !uses_data_plane(status, DataPlaneKind::Nftables);
    add_frontend_metrics(&page, &status.frontends, has_counters)?;
    let counted_frontends: &[FrontendStatus] = if has_counters { &status.frontends } else { &[] };
    add_backend_metrics(&page, counted_frontends)?;
    add_data_plane_metrics(&page, status)?;

    add_peer_metrics(&page, status)?;
    add_feature_metrics(&page, status)?;
    add_cluster_metrics(&page, status)?;
    add_proxy_metrics(&page, &status.proxies)?;
    add_server_metrics(&page, server_report)?;
    add_api_server_metrics(&page, status)?;
    add_process_metrics(&page, status)?;

    TextEncoder::new().encode_to_string(&page.registry.gather())
}

/// The metrics of one scrape.
struct Page {
    registry: Registry,
    /// Include non-public metrics.
    details: bool,
}

impl Page {
    /// Adds a metric to the page. Each of its `series` is given as its label values and its value.
    fn add<const N: usize, L: AsRef<str>>(
        &self,
        metric: impl Into<Definition>,
        series: impl IntoIterator<Item = ([L; N], f64)>,
    ) -> prometheus::Result<()> {
        self.register(metric.into(), series)
    }

    /// Adds a metric without labels.
    fn add_value(&self, metric: impl Into<Definition>, value: f64) -> prometheus::Result<()> {
        self.add::<0, &str>(metric, [([], value)])
    }

    /// Registers a counter or gauge with its `series`, each given as its label values and its value. Does nothing if
    /// the metric is not public and this page shows only the public ones.
    fn register<L: AsRef<str>>(
        &self,
        metric: Definition,
        series: impl IntoIterator<Item = (impl AsRef<[L]>, f64)>,
    ) -> prometheus::Result<()> {
        if !self.details && !metric.is_public {
            return Ok(());
        }

        let options = Opts::new(metric.name, metric.help);
        match metric.kind {
            Kind::Counter => {
                let counters = CounterVec::new(options, metric.labels)?;
                for (labels, value) in series {
                    let labels: Vec<&str> = labels.as_ref().iter().map(AsRef::as_ref).collect();
                    counters.get_metric_with_label_values(&labels)?.inc_by(value);
                }
                self.registry.register(Box::new(counters))
            }
            Kind::Gauge => {
                let gauges = GaugeVec::new(options, metric.labels)?;
                for (labels, value) in series {
                    let labels: Vec<&str> = labels.as_ref().iter().map(AsRef::as_ref).collect();
                    gauges.get_metric_with_label_values(&labels)?.set(value);
                }
                self.registry.register(Box::new(gauges))
            }
        }
    }
}

fn bool_to_f64(value: bool) -> f64 {
    f64::from(u8::from(value))
}

/// Adds a series for each combination of code, severity and effect that occurs among the conditions.
fn add_condition_metrics(page: &Page, conditions: &[Condition]) -> prometheus::Result<()> {
    let mut kinds = BTreeSet::new();
    for Condition { code, severity, effect, .. } in conditions {
        kinds.insert([code.name(), severity.name(), effect.name()]);
    }
    page.add(CONDITION, kinds.into_iter().map(|labels| (labels, 1.0)))
}

/// Adds the agent's build information and whether it is ready.
fn add_agent_metrics(page: &Page, status: &Status) -> prometheus::Result<()> {
    let node = status.host.as_str();
    let build = if cfg!(debug_assertions) { "debug" } else { "release" };
    let (version, commit) = super::version::split(&status.version);

    page.add(Metric::BuildInfo, [([version, build, node, commit], 1.0)])?;
    page.add_value(Metric::Ready, bool_to_f64(status.ready))
}

/// Adds the data plane's packet counters, each uplink's hooks, the kind of data plane, and how full each eBPF table is.
fn add_data_plane_metrics(page: &Page, status: &Status) -> prometheus::Result<()> {
    let packets_by_reason = Reason::ALL.iter().map(|reason| {
        let name = reason.name();
        ([name], counter_value(status, name))
    });
    page.add(Metric::Packets, packets_by_reason)?;
    page.add_value(definitions::FLOWS_EVICTED, counter_value(status, Status::FLOWS_EVICTED))?;

    let uplinks = status.uplinks.iter().map(|uplink| (uplink_labels(uplink), 1.0));
    page.add(Metric::Uplink, uplinks)?;

    let kinds = DataPlaneKind::ALL.map(|(name, kind)| {
        let is_active = uses_data_plane(status, kind);
        ([name], bool_to_f64(is_active))
    });
    page.add(Metric::DataPlane, kinds)?;

    let usage = status.tables.iter().map(|table| {
        let used_fraction = table.used as f64 / table.capacity as f64;
        ([&table.name], used_fraction)
    });
    page.add(Metric::TableUsage, usage)
}

fn uses_data_plane(status: &Status, kind: DataPlaneKind) -> bool {
    status.data_plane.as_ref().is_some_and(|plane| plane.kind == kind)
}

fn counter_value(status: &Status, name: &str) -> f64 {
    status.counters.get(name).copied().unwrap_or(0) as f64
}

/// An uplink's label values: its name, its ingress hook and its egress hook.
fn uplink_labels(uplink: &UplinkStatus) -> [&str; 3] {
    let xdp = match uplink.xdp {
        XdpMode::Native => "native",
        XdpMode::Generic => "generic",
        XdpMode::Tc => "tc",
        XdpMode::None => "none",
    };
    let egress = match uplink.egress {
        EgressMode::Tcx => "tcx",
        EgressMode::Clsact => "clsact",
        EgressMode::None => "none",
    };
    [&uplink.name, xdp, egress]
}

/// Adds whether the path to each peer is degraded, and the priority of each VRRP group.
fn add_peer_metrics(page: &Page, status: &Status) -> prometheus::Result<()> {
    let paths = status.peers.iter().map(|peer| {
        ([peer.id.clone(), peer.address.to_string()], bool_to_f64(peer.degraded.is_some()))
    });
    page.add(Metric::PathDegraded, paths)?;

    let priorities = status
        .vrrp
        .iter()
        .map(|group| ([&group.name, &group.interface, &group.state], f64::from(group.priority)));
    page.add(Metric::VrrpPriority, priorities)
}

/// Adds the number of problems of each optional feature that has any, and the features' own gauges.
fn add_feature_metrics(page: &Page, status: &Status) -> prometheus::Result<()> {
    let problems = features::ALL
        .iter()
        .map(|feature| ([feature.name], (feature.diagnose)(status).len() as f64));
    page.add(FEATURE_PROBLEMS, problems.filter(|(_, count)| *count > 0.0))?;

    for gauge in features::ALL.iter().flat_map(|feature| (feature.gauges)()) {
        page.register(Definition::of_gauge(gauge), (gauge.series)(status))?;
    }
    Ok(())
}

/// Adds the metrics of the VIPs: their leases, takeovers, ownership and address conflicts.
fn add_vip_metrics(page: &Page, status: &Status) -> prometheus::Result<()> {
    add_lease_metrics(page, status)?;

    let takeovers = status.vips.iter().map(|vip| ([vip.address.to_string()], vip.takeovers as f64));
    page.add(Metric::Takeovers, takeovers)?;

    let owners =
        elected_vips(status).map(|vip| ([vip.address.to_string()], bool_to_f64(vip.owned)));
    page.add(Metric::Owner, owners)?;

    let owned_count = status.vips.iter().filter(|vip| vip.owned).count();
    page.add_value(Metric::OwnedVips, owned_count as f64)?;

    let lease_seconds = status.vips.iter().filter_map(|vip| {
        let milliseconds = vip.lease.as_ref()?.remaining_ms?;
        Some(([vip.address.to_string()], milliseconds as f64 / 1000.0))
    });
    page.add(Metric::LeaseRemaining, lease_seconds)?;

    page.add(Metric::AddressConflict, status.vips.iter().flat_map(conflict_series))
}

/// One series for each other host that has claimed a VIP, labelled with the VIP, the claimant's MAC address and the
/// interface.
fn conflict_series(vip: &VipStatus) -> impl Iterator<Item = ([String; 3], f64)> {
    vip.conflicts.iter().map(move |conflict| {
        let labels = [vip.address.to_string(), conflict.mac.clone(), conflict.interface.clone()];
        (labels, 1.0)
    })
}

/// The VIPs that have one owner, unlike those that all hosts announce.
fn elected_vips(status: &Status) -> impl Iterator<Item = &VipStatus> {
    status.vips.iter().filter(|vip| vip.route.as_ref().is_none_or(|route| !route.everyone))
}

#[derive(Default)]
struct LeaseSummary {
    is_owned: bool,
    transitions: u64,
}

/// Adds, for each lease, whether this host holds it and how often its holder has changed. All VIPs of a Kubernetes
/// Lease share one series; elsewhere each VIP has a lease of its own.
fn add_lease_metrics(page: &Page, status: &Status) -> prometheus::Result<()> {
    let mut leases: BTreeMap<String, LeaseSummary> = BTreeMap::new();
    for vip in elected_vips(status) {
        let lease = leases.entry(lease_label(vip)).or_default();
        lease.is_owned |= vip.owned;
        lease.transitions = lease.transitions.max(vip.transitions);
    }

    let node = status.host.as_str();
    let owned = leases.iter().map(|(name, lease)| ([node, name], bool_to_f64(lease.is_owned)));
    page.add(Metric::IsLeader, owned)?;

    let transitions = leases.iter().map(|(name, lease)| ([name], lease.transitions as f64));
    page.add(Metric::Transitions, transitions)
}

/// The name of a VIP's Lease without its namespace; its address if it has no Lease.
fn lease_label(vip: &VipStatus) -> String {
    let Some(lease) = &vip.lease_name else { return vip.address.to_string() };
    lease.rsplit('/').next().unwrap_or(lease).to_owned()
}

/// Adds the number of Services that this host owns or announces in each namespace, and a series for each problem of a
/// Service.
fn add_service_metrics(page: &Page, status: &Status) -> prometheus::Result<()> {
    let mut active_counts: BTreeMap<&str, u32> = BTreeMap::new();
    for service in &status.services {
        let is_owner = service.owner.as_ref() == Some(&status.host);
        // Only a Service whose VIPs are routed has a value in `announced`.
        let is_active = service.announced.unwrap_or(is_owner);
        *active_counts.entry(&service.namespace).or_default() += u32::from(is_active);
    }
    let active =
        active_counts.into_iter().map(|(namespace, count)| ([namespace], f64::from(count)));
    page.add(Metric::ActiveServices, active)?;

    page.add(Metric::ServiceTrouble, status.services.iter().flat_map(problem_series))
}

/// One series for each problem of a Service, labelled with the Service's namespace and name and the problem's reason.
fn problem_series(service: &ServiceStatus) -> impl Iterator<Item = ([&String; 3], f64)> {
    let ServiceStatus { namespace, name, troubles, .. } = service;
    troubles.iter().map(move |problem| ([namespace, name, &problem.reason], 1.0))
}

/// Adds each BGP peer's session state, number of announced routes and BFD state.
fn add_bgp_metrics(page: &Page, status: &Status) -> prometheus::Result<()> {
    let Some(routing) = &status.routing else { return Ok(()) };

    page.add(Metric::BgpSession, routing.routers.iter().flat_map(session_state_series))?;

    let routes =
        routing.routers.iter().map(|router| ([peer_label(router)], router.announced as f64));
    page.add(Metric::BgpRoutes, routes)?;

    let bfd = routing.routers.iter().filter_map(|router| {
        let is_up = router.bfd.as_ref()? == "up";
        Some(([peer_label(router)], bool_to_f64(is_up)))
    });
    page.add(Metric::BfdUp, bfd)
}

/// One series for each possible state of a BGP session: 1 for the state that it is in, and 0 for the others.
fn session_state_series(router: &RouterStatus) -> [([String; 2], f64); SessionState::ALL.len()] {
    SessionState::ALL.map(|state| {
        // Spelled as in Go kube-vip's BGP library.
        let state_label = format!("SESSION_STATE_{}", state.name().to_uppercase());
        ([state_label, peer_label(router)], bool_to_f64(state == router.state))
    })
}

/// The label value for a BGP peer: its address and port, or its name if it has no address.
fn peer_label(router: &RouterStatus) -> String {
    match router.address {
        Some(address) => SocketAddr::new(address, router.port).to_string(),
        None => router.name.clone(),
    }
}

/// Adds each frontend's numbers of backends: in all, failing, healthy and ready. Its packets and bytes are added only
/// if the data plane `has_counters`.
fn add_frontend_metrics(
    page: &Page,
    frontends: &[FrontendStatus],
    has_counters: bool,
) -> prometheus::Result<()> {
    if has_counters {
        page.add(Metric::FrontendPackets, frontend_series(frontends, |frontend| frontend.packets))?;
        page.add(Metric::FrontendBytes, frontend_series(frontends, |frontend| frontend.bytes))?;
    }

    let total = frontend_series(frontends, |frontend| frontend.backends.len() as u64);
    page.add(Metric::Backends, total)?;

    let failing = frontend_series(frontends, |frontend| count_backends(frontend, is_failing));
    // This metric is documented to be absent for a frontend without failing backends.
    page.add(BACKENDS_FAILING, failing.filter(|(_, count)| *count > 0.0))?;

    let healthy = frontend_series(frontends, |frontend| count_backends(frontend, is_healthy));
    page.add(Metric::BackendsHealthy, healthy)?;

    let ready = frontend_series(frontends, |frontend| count_backends(frontend, is_ready));
    page.add(Metric::BackendsReady, ready)
}

/// One series for each frontend, labelled with its name, address, port and protocol, and with the result of `value`.
fn frontend_series(
    frontends: &[FrontendStatus],
    value: fn(&FrontendStatus) -> u64,
) -> impl Iterator<Item = ([String; 4], f64)> {
    frontends.iter().map(move |frontend| {
        let FrontendStatus { name, address, port, protocol, .. } = frontend;
        let labels = [name.clone(), address.to_string(), port.to_string(), protocol.clone()];
        (labels, value(frontend) as f64)
    })
}

fn count_backends(frontend: &FrontendStatus, is_counted: fn(&BackendStatus) -> bool) -> u64 {
    frontend.backends.iter().filter(|backend| is_counted(backend)).count() as u64
}

fn is_ready(backend: &BackendStatus) -> bool {
    backend.state == BackendState::Ready
}

fn is_healthy(backend: &BackendStatus) -> bool {
    is_ready(backend) && backend.health.as_ref().is_none_or(|health| health.up)
}

fn is_failing(backend: &BackendStatus) -> bool {
    !is_ready(backend) && backend.connections.problem.is_some()
}

/// Backends by address and protocol.
type Backends<'a> = BTreeMap<[String; 2], &'a BackendStatus>;

/// Adds each backend's handshakes, packets and bytes.
fn add_backend_metrics(page: &Page, frontends: &[FrontendStatus]) -> prometheus::Result<()> {
    // A backend shared by several frontends is counted once.
    let mut backends = BTreeMap::new();
    for frontend in frontends {
        for backend in &frontend.backends {
            let name = SocketAddr::new(backend.address, backend.port).to_string();
            backends.insert([name, frontend.protocol.clone()], backend);
        }
    }

    add_handshake_metrics(page, &backends)?;

    page.add(Metric::BackendPackets, backend_series(&backends, |backend| backend.packets))?;
    page.add(Metric::BackendBytes, backend_series(&backends, |backend| backend.bytes))?;
    page.add(Metric::ReplyPackets, backend_series(&backends, |backend| backend.reply_packets))?;
    page.add(Metric::ReplyBytes, backend_series(&backends, |backend| backend.reply_bytes))
}

/// Adds the outcomes of TCP handshakes, and the number of refusals withheld from clients, for each backend whose
/// handshakes are counted.
fn add_handshake_metrics(page: &Page, backends: &Backends<'_>) -> prometheus::Result<()> {
    let counts_by_backend = backends.iter().filter_map(|([name, protocol], backend)| {
        let counts = backend.connections.handshakes?;
        let node = backend.node.as_deref().unwrap_or_default();
        Some(([name.as_str(), protocol, node], counts))
    });

    // Each backend gets a series for each outcome, such as `accepted` or `refused`.
    let outcomes = counts_by_backend.clone().flat_map(|([name, protocol, node], counts)| {
        counts.outcomes().map(|(outcome, count)| ([name, protocol, node, outcome], count as f64))
    });
    page.add(HANDSHAKES, outcomes)?;

    let withheld = counts_by_backend.map(|(labels, counts)| (labels, counts.withheld as f64));
    page.add(REFUSALS_WITHHELD, withheld)
}

/// One series for each backend, labelled with its address, protocol and node, and with the result of `value`.
fn backend_series<'a>(
    backends: &'a Backends<'a>,
    value: fn(&BackendStatus) -> u64,
) -> impl Iterator<Item = ([&'a str; 3], f64)> {
    backends.iter().map(move |([name, protocol], backend)| {
        let node = backend.node.as_deref().unwrap_or_default();
        ([name.as_str(), protocol.as_str(), node], value(backend) as f64)
    })
}

/// Adds this host's Raft role and term, and the state of flow replication to each peer.
fn add_cluster_metrics(page: &Page, status: &Status) -> prometheus::Result<()> {
    if let Some(quorum) = &status.quorum {
        let roles = [
            ("outside", QuorumRole::Outside),
            ("learner", QuorumRole::Learner),
            ("voter", QuorumRole::Voter),
            ("leader", QuorumRole::Leader),
        ];
        let roles = roles.map(|(name, role)| ([name], bool_to_f64(role == quorum.role)));
        page.add(Metric::QuorumRole, roles)?;
        page.add_value(Metric::QuorumTerm, quorum.term as f64)?;
    }

    if let Some(replication) = &status.replication {
        let lag = replication.hosts.iter().map(|host| ([&host.id], host.lag_ms as f64 / 1000.0));
        page.add(Metric::ReplicationLag, lag)?;

        let reached = replication.hosts.iter().map(|host| ([&host.id], bool_to_f64(host.reached)));
        page.add(Metric::ReplicationReached, reached)?;
    }
    Ok(())
}

/// Adds each proxy's connections, requests and failures.
fn add_proxy_metrics(page: &Page, proxies: &[ProxyStatus]) -> prometheus::Result<()> {
    page.add(Metric::ProxyConnections, proxy_series(proxies, |proxy| proxy.connections))?;
    page.add(Metric::ProxyRequests, proxy_series(proxies, |proxy| proxy.requests))?;
    page.add(Metric::ProxyFailed, proxy_series(proxies, |proxy| proxy.failed))
}

/// One series for each proxy, labelled with its name and listening address, and with the result of `value`.
fn proxy_series(
    proxies: &[ProxyStatus],
    value: fn(&ProxyStatus) -> u64,
) -> impl Iterator<Item = ([String; 2], f64)> {
    proxies.iter().map(move |proxy| {
        let address = SocketAddr::new(proxy.address, proxy.port).to_string();
        ([proxy.name.clone(), address], value(proxy) as f64)
    })
}

/// Adds each backend server's state and open connections, and each proxy's queue length. The number of lost log lines
/// is added only if there is a proxy.
fn add_server_metrics(page: &Page, report: &ServerReport) -> prometheus::Result<()> {
    let mut states = Vec::new();
    let mut connections = Vec::new();
    for server in &report.servers {
        let address = server.address.to_string();
        let state = server.state.name().to_owned();
        let state_labels =
            [server.balancer.clone(), address.clone(), server.protocol.clone(), state];
        states.push((state_labels, 1.0));

        if let Some(count) = server.connections {
            let labels = [server.balancer.clone(), address, server.protocol.clone()];
            connections.push((labels, count as f64));
        }
    }
    page.add(definitions::SERVER_STATE, states)?;
    page.add(definitions::SERVER_CONNECTIONS, connections)?;

    let queued = report.queued.iter().map(|(name, count)| ([name], *count as f64));
    page.add(definitions::PROXY_QUEUED, queued)?;

    let has_proxy = !report.queued.is_empty();
    if has_proxy {
        page.add_value(definitions::LOST_LOG_LINES, report.lost_log_lines as f64)?;
    }
    Ok(())
}

/// Adds the requests to the Kubernetes API server, the length of its current outage, and how stale each watch is.
fn add_api_server_metrics(page: &Page, status: &Status) -> prometheus::Result<()> {
    let Some(kubernetes) = &status.kubernetes else { return Ok(()) };

    let requests = kubernetes.requests.iter().map(|request| {
        let code = request.code.map_or_else(|| "none".to_owned(), |code| code.to_string());
        ([request.verb.clone(), request.resource.clone(), code], request.count as f64)
    });
    page.add(Metric::ApiRequests, requests)?;

    page.add_value(API_OUTAGE, kubernetes.outage.seconds.unwrap_or(0) as f64)?;
    page.add_value(KEPT_LEASES, kubernetes.outage.kept_leases as f64)?;

    let watches =
        kubernetes.watches.iter().map(|watch| ([&watch.resource], watch.stale_seconds as f64));
    page.add(Metric::ApiWatchStale, watches)
}

/// Adds the standard Prometheus process metrics, which Go kube-vip also exports.
fn add_process_metrics(page: &Page, status: &Status) -> prometheus::Result<()> {
    let Some(process) = &status.process else { return Ok(()) };
    for (metric, value) in [
        (Metric::CpuSeconds, process.cpu_seconds),
        (Metric::ResidentBytes, process.resident_bytes as f64),
        (Metric::VirtualBytes, process.virtual_bytes as f64),
        (Metric::OpenFiles, process.open_files as f64),
        // The limit on open files.
        (Metric::MostFiles, process.most_files as f64),
        (Metric::Started, process.started),
    ] {
        page.add_value(metric, value)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests;

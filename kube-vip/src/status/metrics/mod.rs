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
    BackendState, Condition, DataPlaneKind, EgressMode, FrontendStatus, ProxyStatus, QuorumRole,
    SessionState, Status, XdpMode,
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

pub(super) fn render(
    status: &Status,
    conditions: &[Condition],
    server_report: &ServerReport,
    details: bool,
) -> prometheus::Result<String> {
    let page = Page { registry: Registry::default(), details };

    let mut kinds = BTreeSet::new();
    for Condition { code, severity, effect, .. } in conditions {
        kinds.insert([code.name(), severity.name(), effect.name()]);
    }
    page.put(CONDITION, kinds.into_iter().map(|labels| (labels, 1.0)))?;

    let node = status.host.as_str();
    let build = if cfg!(debug_assertions) { "debug" } else { "release" };
    let (version, commit) = super::version::split(&status.version);
    page.put(Metric::BuildInfo, [([version, build, node, commit], 1.0)])?;
    page.put::<0, &str>(Metric::Ready, [([], bool_to_f64(status.ready))])?;
    vips(&page, status)?;
    services(&page, status)?;
    routers(&page, status)?;
    let balances = |kind| status.data_plane.as_ref().is_some_and(|it| it.kind == kind);
    let counted = !balances(DataPlaneKind::Nftables);
    frontends(&page, &status.frontends, counted)?;
    backends(&page, if counted { &status.frontends } else { &[] })?;
    let count = |reason: &Reason| status.counters.get(reason.name()).copied().unwrap_or(0);
    let packets = Reason::ALL.iter().map(|reason| ([reason.name()], count(reason) as f64));
    page.put(Metric::Packets, packets)?;
    let evicted = status.counters.get(Status::FLOWS_EVICTED).copied().unwrap_or(0);
    page.put::<0, &str>(definitions::FLOWS_EVICTED, [([], evicted as f64)])?;
    let uplink = |it: &'_ super::UplinkStatus| {
        let xdp = match it.xdp {
            XdpMode::Native => "native",
            XdpMode::Generic => "generic",
            XdpMode::Tc => "tc",
            XdpMode::None => "none",
        };
        let egress = match it.egress {
            EgressMode::Tcx => "tcx",
            EgressMode::Clsact => "clsact",
            EgressMode::None => "none",
        };
        ([it.name.clone(), xdp.to_owned(), egress.to_owned()], 1.0)
    };
    page.put(Metric::Uplink, status.uplinks.iter().map(uplink))?;
    let kinds = DataPlaneKind::ALL.map(|(name, kind)| ([name], bool_to_f64(balances(kind))));
    page.put(Metric::DataPlane, kinds)?;
    let path = |it: &super::PeerStatus| {
        ([it.id.clone(), it.address.to_string()], bool_to_f64(it.degraded.is_some()))
    };
    page.put(Metric::PathDegraded, status.peers.iter().map(path))?;
    page.put(
        Metric::VrrpPriority,
        status.vrrp.iter().map(|it| ([&it.name, &it.interface, &it.state], it.priority.into())),
    )?;
    page.put(
        Metric::TableUsage,
        status.tables.iter().map(|it| ([&it.name], it.used as f64 / it.capacity as f64)),
    )?;
    let problems = features::ALL
        .iter()
        .map(|feature| ([feature.name], (feature.diagnose)(status).len() as f64));
    page.put(FEATURE_PROBLEMS, problems.filter(|(_, count)| *count > 0.0))?;
    for gauge in features::ALL.iter().flat_map(|feature| (feature.gauges)()) {
        page.put_series(Definition::of_gauge(gauge), (gauge.series)(status))?;
    }
    hosts(&page, status)?;
    proxies(&page, &status.proxies)?;
    servers(&page, server_report)?;
    api(&page, status)?;
    process(&page, status)?;
    TextEncoder::new().encode_to_string(&page.registry.gather())
}

/// The metrics of one scrape.
struct Page {
    registry: Registry,
    /// Include non-public metrics.
    details: bool,
}

impl Page {
    /// Adds a metric with all its series: labels and value of each.
    fn put<const N: usize, L: AsRef<str>>(
        &self,
        metric: impl Into<Definition>,
        series: impl IntoIterator<Item = ([L; N], f64)>,
    ) -> prometheus::Result<()> {
        self.put_series(metric.into(), series)
    }

    fn put_series<L: AsRef<str>>(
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
                let all = CounterVec::new(options, metric.labels)?;
                for (labels, value) in series {
                    let labels: Vec<&str> = labels.as_ref().iter().map(AsRef::as_ref).collect();
                    all.get_metric_with_label_values(&labels)?.inc_by(value);
                }
                self.registry.register(Box::new(all))
            }
            Kind::Gauge => {
                let all = GaugeVec::new(options, metric.labels)?;
                for (labels, value) in series {
                    let labels: Vec<&str> = labels.as_ref().iter().map(AsRef::as_ref).collect();
                    all.get_metric_with_label_values(&labels)?.set(value);
                }
                self.registry.register(Box::new(all))
            }
        }
    }
}

fn bool_to_f64(is: bool) -> f64 {
    f64::from(u8::from(is))
}

fn vips(page: &Page, status: &Status) -> prometheus::Result<()> {
    leases(page, status)?;
    let vips = || status.vips.iter().map(|vip| (vip.address.to_string(), vip));
    page.put(Metric::Takeovers, vips().map(|(name, vip)| ([name], vip.takeovers as f64)))?;
    let elected = vips().filter(|(_, vip)| vip.route.as_ref().is_none_or(|it| !it.everyone));
    page.put(Metric::Owner, elected.map(|(name, vip)| ([name], bool_to_f64(vip.owned))))?;
    let owned = status.vips.iter().filter(|vip| vip.owned).count();
    page.put::<0, &str>(Metric::OwnedVips, [([], owned as f64)])?;
    let remaining = vips().filter_map(|(name, vip)| {
        let milliseconds = vip.lease.as_ref()?.remaining_ms?;
        Some(([name], milliseconds as f64 / 1000.0))
    });
    page.put(Metric::LeaseRemaining, remaining)?;
    let claims = vips().flat_map(|(name, vip)| {
        let claim = move |it: &super::ConflictStatus| {
            ([name.clone(), it.mac.clone(), it.interface.clone()], 1.0)
        };
        vip.conflicts.iter().map(claim)
    });
    page.put(Metric::AddressConflict, claims)
}

/// All VIPs of a Kubernetes Lease have one owner; elsewhere each VIP has a lease of its own.
fn leases(page: &Page, status: &Status) -> prometheus::Result<()> {
    let mut leases: BTreeMap<String, (bool, u64)> = BTreeMap::new();
    for vip in status.vips.iter().filter(|vip| vip.route.as_ref().is_none_or(|it| !it.everyone)) {
        let lease = vip.lease_name.as_ref().and_then(|lease| lease.rsplit('/').next());
        let name = lease.map_or_else(|| vip.address.to_string(), str::to_owned);
        let (owned, transitions) = leases.entry(name).or_default();
        *owned |= vip.owned;
        *transitions = vip.transitions.max(*transitions);
    }
    let node = status.host.as_str();
    let owned = leases.iter().map(|(name, (owned, _))| ([node, name], bool_to_f64(*owned)));
    page.put(Metric::IsLeader, owned)?;
    let transitions = leases.iter().map(|(name, (_, number))| ([name], *number as f64));
    page.put(Metric::Transitions, transitions)
}

fn services(page: &Page, status: &Status) -> prometheus::Result<()> {
    let mut active: BTreeMap<&str, u32> = BTreeMap::new();
    for service in &status.services {
        let is_here = service.announced.unwrap_or(service.owner.as_ref() == Some(&status.host));
        *active.entry(&service.namespace).or_default() += u32::from(is_here);
    }
    let active = active.into_iter().map(|(namespace, count)| ([namespace], f64::from(count)));
    page.put(Metric::ActiveServices, active)?;
    let conditions = status.services.iter().flat_map(|service| {
        let labels = move |it: &super::ServiceProblem| {
            ([service.namespace.clone(), service.name.clone(), it.reason.clone()], 1.0)
        };
        service.troubles.iter().map(labels)
    });
    page.put(Metric::ServiceTrouble, conditions)
}

fn routers(page: &Page, status: &Status) -> prometheus::Result<()> {
    let routers = status.routing.iter().flat_map(|routing| &routing.routers).map(|it| {
        (
            it.address
                .map_or_else(|| it.name.clone(), |ip| SocketAddr::new(ip, it.port).to_string()),
            it,
        )
    });
    let states = routers.clone().flat_map(|(peer, it)| {
        // Spelled as in Go kube-vip's BGP library.
        let label = |state: SessionState| format!("SESSION_STATE_{}", state.name().to_uppercase());
        SessionState::ALL
            .map(|state| ([label(state), peer.clone()], bool_to_f64(state == it.state)))
    });
    page.put(Metric::BgpSession, states)?;
    page.put(Metric::BgpRoutes, routers.clone().map(|(peer, it)| ([peer], it.announced as f64)))?;
    page.put(
        Metric::BfdUp,
        routers.filter_map(|(peer, it)| Some(([peer], bool_to_f64(it.bfd.as_ref()? == "up")))),
    )
}

fn frontends(page: &Page, frontends: &[FrontendStatus], counted: bool) -> prometheus::Result<()> {
    let each = |value: fn(&FrontendStatus) -> f64| {
        frontends.iter().map(move |it| {
            let (address, port) = (it.address.to_string(), it.port.to_string());
            ([it.name.clone(), address, port, it.protocol.clone()], value(it))
        })
    };
    page.put(Metric::FrontendPackets, each(|it| it.packets as f64).filter(|_| counted))?;
    page.put(Metric::FrontendBytes, each(|it| it.bytes as f64).filter(|_| counted))?;
    page.put(Metric::Backends, each(|it| it.backends.len() as f64))?;
    let ready = |it: &FrontendStatus| {
        it.backends.iter().filter(|backend| backend.state == BackendState::Ready).count() as f64
    };
    let healthy = |it: &FrontendStatus| {
        let ready = it.backends.iter().filter(|backend| backend.state == BackendState::Ready);
        ready.filter(|backend| backend.health.as_ref().is_none_or(|health| health.up)).count()
            as f64
    };
    let failing = |it: &FrontendStatus| {
        let unready = it.backends.iter().filter(|backend| backend.state == BackendState::NotReady);
        unready.filter(|backend| backend.connections.problem.is_some()).count() as f64
    };
    page.put(BACKENDS_FAILING, each(failing).filter(|(_, count)| *count > 0.0))?;
    page.put(Metric::BackendsHealthy, each(healthy))?;
    page.put(Metric::BackendsReady, each(ready))
}

fn backends(page: &Page, frontends: &[FrontendStatus]) -> prometheus::Result<()> {
    // A backend shared by several frontends is counted once.
    let mut backends = BTreeMap::new();
    for frontend in frontends {
        for backend in &frontend.backends {
            let name = SocketAddr::new(backend.address, backend.port).to_string();
            backends.insert([name, frontend.protocol.clone()], backend);
        }
    }
    let each = |value: fn(&super::BackendStatus) -> u64| {
        backends.iter().map(move |([name, protocol], it)| {
            let node = it.node.as_deref().unwrap_or_default();
            ([name.as_str(), protocol.as_str(), node], value(it) as f64)
        })
    };
    let handshakes = backends.iter().flat_map(|([name, protocol], it)| {
        let node = it.node.as_deref().unwrap_or_default();
        let outcomes =
            it.connections.handshakes.into_iter().flat_map(super::HandshakeStatus::outcomes);
        outcomes
            .map(move |(outcome, count)| ([name.as_str(), protocol, node, outcome], count as f64))
    });
    page.put(HANDSHAKES, handshakes)?;

    let withheld = backends.iter().filter_map(|([name, protocol], backend)| {
        let node = backend.node.as_deref().unwrap_or_default();
        Some(([name.as_str(), protocol, node], backend.connections.handshakes?.withheld as f64))
    });
    page.put(REFUSALS_WITHHELD, withheld)?;

    page.put(Metric::BackendPackets, each(|it| it.packets))?;
    page.put(Metric::BackendBytes, each(|it| it.bytes))?;
    page.put(Metric::ReplyPackets, each(|it| it.reply_packets))?;
    page.put(Metric::ReplyBytes, each(|it| it.reply_bytes))
}

fn hosts(page: &Page, status: &Status) -> prometheus::Result<()> {
    if let Some(quorum) = &status.quorum {
        let roles = [
            ("outside", QuorumRole::Outside),
            ("learner", QuorumRole::Learner),
            ("voter", QuorumRole::Voter),
            ("leader", QuorumRole::Leader),
        ];
        let roles = roles.map(|(name, role)| ([name], bool_to_f64(role == quorum.role)));
        page.put(Metric::QuorumRole, roles)?;
        page.put::<0, &str>(Metric::QuorumTerm, [([], quorum.term as f64)])?;
    }
    let hosts = || status.replication.iter().flat_map(|it| &it.hosts);
    let lag = hosts().map(|host| ([host.id.as_str()], host.lag_ms as f64 / 1000.0));
    page.put(Metric::ReplicationLag, lag)?;
    let reached = hosts().map(|host| ([host.id.as_str()], bool_to_f64(host.reached)));
    page.put(Metric::ReplicationReached, reached)
}

fn proxies(page: &Page, proxies: &[ProxyStatus]) -> prometheus::Result<()> {
    let each = |value: fn(&ProxyStatus) -> u64| {
        proxies.iter().map(move |it| {
            let address = SocketAddr::new(it.address, it.port).to_string();
            ([it.name.clone(), address], value(it) as f64)
        })
    };
    page.put(Metric::ProxyConnections, each(|it| it.connections))?;
    page.put(Metric::ProxyRequests, each(|it| it.requests))?;
    page.put(Metric::ProxyFailed, each(|it| it.failed))
}

fn servers(page: &Page, report: &ServerReport) -> prometheus::Result<()> {
    let mut states = Vec::new();
    let mut connections = Vec::new();
    for server in &report.servers {
        let address = server.address.to_string();
        let labels =
            [&*server.balancer, &address, &server.protocol, server.state.name()].map(str::to_owned);
        if let Some(count) = server.connections {
            connections
                .push(([server.balancer.clone(), address, server.protocol.clone()], count as f64));
        }
        states.push((labels, 1.0));
    }
    page.put(definitions::SERVER_STATE, states)?;
    page.put(definitions::SERVER_CONNECTIONS, connections)?;

    let queued = report.queued.iter().map(|(name, count)| ([name], *count as f64));
    page.put(definitions::PROXY_QUEUED, queued)?;

    let lost = (!report.queued.is_empty()).then_some(([], report.lost_log_lines as f64));
    page.put::<0, &str>(definitions::LOST_LOG_LINES, lost)
}

fn api(page: &Page, status: &Status) -> prometheus::Result<()> {
    let requests = status.kubernetes.iter().flat_map(|kubernetes| &kubernetes.requests);
    let series = requests.map(|it| {
        let code = it.code.map_or_else(|| "none".to_owned(), |code| code.to_string());
        ([it.verb.clone(), it.resource.clone(), code], it.count as f64)
    });
    page.put(Metric::ApiRequests, series)?;
    if let Some(outage) = status.kubernetes.as_ref().map(|it| &it.outage) {
        let seconds = outage.seconds.unwrap_or(0) as f64;
        page.put::<0, &str>(API_OUTAGE, [([], seconds)])?;
        page.put::<0, &str>(KEPT_LEASES, [([], outage.kept_leases as f64)])?;
    }
    let watches = status.kubernetes.iter().flat_map(|it| &it.watches);
    page.put(
        Metric::ApiWatchStale,
        watches.map(|it| ([it.resource.clone()], it.stale_seconds as f64)),
    )
}

/// Adds the standard Prometheus process metrics, which Go kube-vip also exports.
fn process(page: &Page, status: &Status) -> prometheus::Result<()> {
    let Some(process) = &status.process else { return Ok(()) };
    for (metric, value) in [
        (Metric::CpuSeconds, process.cpu_seconds),
        (Metric::ResidentBytes, process.resident_bytes as f64),
        (Metric::VirtualBytes, process.virtual_bytes as f64),
        (Metric::OpenFiles, process.open_files as f64),
        (Metric::MostFiles, process.most_files as f64),
        (Metric::Started, process.started),
    ] {
        page.put::<0, &str>(metric, [([], value)])?;
    }
    Ok(())
}

#[cfg(test)]
mod tests;

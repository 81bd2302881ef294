//! Prometheus metrics, derived from the status on each scrape.
//!
//! Metrics that Go kube-vip also has keep its names and labels.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use kube_vip_common::stats::Reason;
use prometheus::{CounterVec, GaugeVec, Opts, Registry, TextEncoder};

use super::{
    BackendState, DataPlaneKind, EgressMode, FrontendStatus, ProxyStatus, QuorumRole, SessionState,
    Status, XdpMode,
};

/// Declares [`Metric`] with kind, name and labels of each.
macro_rules! metrics {
    ($($(#[doc = $doc:literal])+ $variant:ident = $kind:ident $name:literal [$($label:literal),*],)+) => {
        /// A metric family.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Metric {
            $($(#[doc = $doc])+ $variant,)+
        }

        impl Metric {
            /// All metrics, in documentation order.
            pub const ALL: &[Self] = &[$(Self::$variant,)+];

            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)+
                }
            }

            pub const fn kind(self) -> Kind {
                match self {
                    $(Self::$variant => Kind::$kind,)+
                }
            }

            pub const fn labels(self) -> &'static [&'static str] {
                match self {
                    $(Self::$variant => &[$($label),*],)+
                }
            }

            /// The metric's help text.
            pub const fn meaning(self) -> &'static str {
                match self {
                    $(Self::$variant => concat!($($doc),+),)+
                }
            }
        }
    };
}

/// The Prometheus metric type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Resets when the agent restarts or the eBPF maps are recreated.
    Counter,
    Gauge,
}

metrics! {
    /// Always 1; the version is in the labels.
    BuildInfo = Gauge "kube_vip_build_info" ["version", "build", "node"],
    /// Whether the agent is ready.
    Ready = Gauge "kube_vip_ready" [],
    /// Whether this host owns a VIP.
    IsLeader = Gauge "kube_vip_is_leader" ["node", "lease_name"],
    /// VIP ownership changes observed by this host.
    Transitions = Counter "kube_vip_leader_election_transitions_total" ["lease_name"],
    /// How often this host has become the owner of a VIP.
    Takeovers = Counter "kube_vip_takeovers_total" ["vip"],
    /// VIPs that this host owns.
    OwnedVips = Gauge "kube_vip_owned_vips" [],
    /// Time until the VIP's lease expires in the kernel; absent if it never expires.
    LeaseRemaining = Gauge "kube_vip_lease_remaining_seconds" ["vip"],
    /// 1 for each Ethernet address that has claimed a VIP in the last ten minutes; at most 64.
    AddressConflict = Gauge "kube_vip_address_conflict" ["vip", "mac", "interface"],
    /// 1 for the state of the session with each BGP router, 0 for the others.
    BgpSession = Gauge "kube_vip_manager_bgp_session_info" ["state", "peer"],
    /// Routes announced to a BGP peer.
    BgpRoutes = Gauge "kube_vip_bgp_announced_routes" ["peer"],
    /// Whether the BFD session with a router is up.
    BfdUp = Gauge "kube_vip_bfd_up" ["peer"],
    /// Services whose addresses this host owns or announces, by namespace.
    ActiveServices = Gauge "kube_vip_active_services" ["namespace"],
    /// 1 for each problem that affects a Service; `kube-vip status` has the details.
    ServiceTrouble = Gauge "kube_vip_service_trouble" ["namespace", "name", "reason"],
    /// Packets that arrived for a frontend on this host.
    FrontendPackets = Counter "kube_vip_frontend_packets_total"
        ["frontend", "address", "port", "protocol"],
    /// Bytes that arrived for a frontend on this host, Ethernet headers included.
    FrontendBytes = Counter "kube_vip_frontend_bytes_total"
        ["frontend", "address", "port", "protocol"],
    /// Backends of a frontend.
    Backends = Gauge "kube_vip_backends" ["frontend", "address", "port", "protocol"],
    /// Backends of a frontend that get new connections.
    BackendsReady = Gauge "kube_vip_backends_ready" ["frontend", "address", "port", "protocol"],
    /// Ready backends, except those that fail their checks while a frontend fails open.
    BackendsHealthy = Gauge "kube_vip_backends_healthy" ["frontend", "address", "port", "protocol"],
    /// Packets that this host delivered or forwarded to a backend.
    BackendPackets = Counter "kube_vip_backend_packets_total" ["backend", "protocol", "node"],
    /// Bytes that this host delivered or forwarded to a backend.
    BackendBytes = Counter "kube_vip_backend_bytes_total" ["backend", "protocol", "node"],
    /// Reply packets from a backend on this host.
    ReplyPackets = Counter "kube_vip_backend_reply_packets_total" ["backend", "protocol", "node"],
    /// Reply bytes from a backend on this host.
    ReplyBytes = Counter "kube_vip_backend_reply_bytes_total" ["backend", "protocol", "node"],
    /// Packets that the eBPF programs answered or dropped, by reason.
    Packets = Counter "kube_vip_packets_total" ["reason"],
    /// 1 for each uplink; the labels give its ingress and egress hooks.
    Uplink = Gauge "kube_vip_uplink_info" ["interface", "xdp", "egress"],
    /// 1 for the active data plane, 0 for the others.
    DataPlane = Gauge "kube_vip_data_plane" ["kind"],
    /// 1 for this host's role in the quorum, 0 for the others.
    QuorumRole = Gauge "kube_vip_quorum_role" ["role"],
    /// Current Raft term.
    QuorumTerm = Gauge "kube_vip_quorum_term" [],
    /// This host's priority in a VRRP group.
    VrrpPriority = Gauge "kube_vip_vrrp_priority" ["group", "interface", "state"],
    /// Whether this host owns an elected VIP.
    Owner = Gauge "kube_vip_owner" ["vip"],
    /// The used fraction of the limit on frontends, backends, flows or NAT flows.
    TableUsage = Gauge "kube_vip_table_usage_ratio" ["table"],
    /// Whether the network forces a slower path to a peer; `kube-vip status` has the cause.
    PathDegraded = Gauge "kube_vip_peer_path_degraded" ["host", "address"],
    /// Delay in replicating NAT flows to a peer.
    ReplicationLag = Gauge "kube_vip_replication_lag_seconds" ["host"],
    /// Whether a peer acknowledged the last replication message.
    ReplicationReached = Gauge "kube_vip_replication_reached" ["host"],
    /// Open client connections to an HTTP proxy.
    ProxyConnections = Gauge "kube_vip_proxy_connections" ["proxy", "address"],
    /// Requests to an HTTP proxy since it started listening.
    ProxyRequests = Counter "kube_vip_proxy_requests_total" ["proxy", "address"],
    /// Requests to an HTTP proxy that no backend answered.
    ProxyFailed = Counter "kube_vip_proxy_failed_total" ["proxy", "address"],
    /// Requests to the Kubernetes API server; code `none` means no response.
    ApiRequests = Counter "kube_vip_api_requests_total" ["verb", "resource", "code"],
    /// Time since a watch failed; 0 while the agent's view is current.
    ApiWatchStale = Gauge "kube_vip_api_watch_stale_seconds" ["resource"],
    /// Time for which the agent has run without the API server; 0 while it answers.
    ApiOutage = Gauge "kube_vip_api_outage_seconds" [],
    /// Leases under which this host answers without renewing them.
    KeptLeases = Gauge "kube_vip_kept_leases" [],
    /// CPU time that the agent has used, in user space and in the kernel.
    CpuSeconds = Counter "process_cpu_seconds_total" [],
    /// Resident memory of the agent.
    ResidentBytes = Gauge "process_resident_memory_bytes" [],
    /// Virtual memory size of the agent.
    VirtualBytes = Gauge "process_virtual_memory_bytes" [],
    /// File descriptors that the agent has open.
    OpenFiles = Gauge "process_open_fds" [],
    /// Maximum number of open file descriptors.
    MostFiles = Gauge "process_max_fds" [],
    /// Start time of the agent in seconds since the Unix epoch.
    Started = Gauge "process_start_time_seconds" [],
}

impl Metric {
    /// Whether remote clients always get this metric, as with Go kube-vip. The others reveal addresses, names and
    /// connections.
    const fn is_public(self) -> bool {
        matches!(
            self,
            Self::BuildInfo
                | Self::IsLeader
                | Self::Transitions
                | Self::ActiveServices
                | Self::BgpSession
                | Self::CpuSeconds
                | Self::ResidentBytes
                | Self::VirtualBytes
                | Self::OpenFiles
                | Self::MostFiles
                | Self::Started
        )
    }
}

/// The content type of [`page`]'s output.
pub const CONTENT_TYPE: &str = prometheus::TEXT_FORMAT;

/// Renders the metrics in Prometheus text format; only the public ones unless `details` is set.
///
/// # Errors
///
/// The metric definitions in this file are inconsistent.
pub fn page(status: &Status, details: bool) -> prometheus::Result<String> {
    let page = Page { registry: Registry::default(), details };
    let node = status.host.as_str();
    let build = if cfg!(debug_assertions) { "debug" } else { "release" };
    page.put(Metric::BuildInfo, [([status.version.as_str(), build, node], 1.0)])?;
    page.put::<0, &str>(Metric::Ready, [([], truth(status.ready))])?;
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
    let kinds = DataPlaneKind::ALL.map(|(name, kind)| ([name], truth(balances(kind))));
    page.put(Metric::DataPlane, kinds)?;
    let path = |it: &super::PeerStatus| {
        ([it.id.clone(), it.address.to_string()], truth(it.degraded.is_some()))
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
    hosts(&page, status)?;
    proxies(&page, &status.proxies)?;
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
        metric: Metric,
        series: impl IntoIterator<Item = ([L; N], f64)>,
    ) -> prometheus::Result<()> {
        if !self.details && !metric.is_public() {
            return Ok(());
        }
        let options = Opts::new(metric.name(), metric.meaning().trim());
        match metric.kind() {
            Kind::Counter => {
                let all = CounterVec::new(options, metric.labels())?;
                for (labels, value) in series {
                    let labels = labels.each_ref().map(AsRef::as_ref);
                    all.get_metric_with_label_values(&labels)?.inc_by(value);
                }
                self.registry.register(Box::new(all))
            }
            Kind::Gauge => {
                let all = GaugeVec::new(options, metric.labels())?;
                for (labels, value) in series {
                    let labels = labels.each_ref().map(AsRef::as_ref);
                    all.get_metric_with_label_values(&labels)?.set(value);
                }
                self.registry.register(Box::new(all))
            }
        }
    }
}

fn truth(is: bool) -> f64 {
    f64::from(u8::from(is))
}

fn vips(page: &Page, status: &Status) -> prometheus::Result<()> {
    leases(page, status)?;
    let vips = || status.vips.iter().map(|vip| (vip.address.to_string(), vip));
    page.put(Metric::Takeovers, vips().map(|(name, vip)| ([name], vip.takeovers as f64)))?;
    let elected = vips().filter(|(_, vip)| vip.route.as_ref().is_none_or(|it| !it.everyone));
    page.put(Metric::Owner, elected.map(|(name, vip)| ([name], truth(vip.owned))))?;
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
    let owned = leases.iter().map(|(name, (owned, _))| ([node, name], truth(*owned)));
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
    let troubles = status.services.iter().flat_map(|service| {
        let labels = move |it: &super::ServiceProblem| {
            ([service.namespace.clone(), service.name.clone(), it.reason.clone()], 1.0)
        };
        service.troubles.iter().map(labels)
    });
    page.put(Metric::ServiceTrouble, troubles)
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
        SessionState::ALL.map(|state| ([label(state), peer.clone()], truth(state == it.state)))
    });
    page.put(Metric::BgpSession, states)?;
    page.put(Metric::BgpRoutes, routers.clone().map(|(peer, it)| ([peer], it.announced as f64)))?;
    page.put(
        Metric::BfdUp,
        routers.filter_map(|(peer, it)| Some(([peer], truth(it.bfd.as_ref()? == "up")))),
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
        let roles = roles.map(|(name, role)| ([name], truth(role == quorum.role)));
        page.put(Metric::QuorumRole, roles)?;
        page.put::<0, &str>(Metric::QuorumTerm, [([], quorum.term as f64)])?;
    }
    let hosts = || status.replication.iter().flat_map(|it| &it.hosts);
    let lag = hosts().map(|host| ([host.id.as_str()], host.lag_ms as f64 / 1000.0));
    page.put(Metric::ReplicationLag, lag)?;
    let reached = hosts().map(|host| ([host.id.as_str()], truth(host.reached)));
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

fn api(page: &Page, status: &Status) -> prometheus::Result<()> {
    let requests = status.kubernetes.iter().flat_map(|kubernetes| &kubernetes.requests);
    let series = requests.map(|it| {
        let code = it.code.map_or_else(|| "none".to_owned(), |code| code.to_string());
        ([it.verb.clone(), it.resource.clone(), code], it.count as f64)
    });
    page.put(Metric::ApiRequests, series)?;
    if let Some(outage) = status.kubernetes.as_ref().map(|it| &it.outage) {
        let seconds = outage.seconds.unwrap_or(0) as f64;
        page.put::<0, &str>(Metric::ApiOutage, [([], seconds)])?;
        page.put::<0, &str>(Metric::KeptLeases, [([], outage.kept_leases as f64)])?;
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

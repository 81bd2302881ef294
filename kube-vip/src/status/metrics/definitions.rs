//! The names, labels and help texts of the metrics.

use crate::features::{self, Gauge};

/// Declares [`Metric`] with kind, name and labels of each.
macro_rules! metrics {
    ($($(#[doc = $doc:literal])+ $variant:ident = $kind:ident $name:literal [$($label:literal),*],)+) => {
        /// A metric family.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Metric {
            $($(#[doc = $doc])+ $variant,)+
        }

        impl Metric {
            /// All variants. [`Definition::all`] has further metrics.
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
    BuildInfo = Gauge "kube_vip_build_info" ["version", "build", "node", "commit"],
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
    /// Backends of a frontend that get new connections and are not known to fail them.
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
    /// Open client connections to a proxy.
    ProxyConnections = Gauge "kube_vip_proxy_connections" ["proxy", "address"],
    /// Requests to an HTTP proxy since it started listening.
    ProxyRequests = Counter "kube_vip_proxy_requests_total" ["proxy", "address"],
    /// Requests to an HTTP proxy that no backend answered.
    ProxyFailed = Counter "kube_vip_proxy_failed_total" ["proxy", "address"],
    /// Requests to the Kubernetes API server; code `none` means no response.
    ApiRequests = Counter "kube_vip_api_requests_total" ["verb", "resource", "code"],
    /// Time since a watch failed; 0 while the agent's view is current.
    ApiWatchStale = Gauge "kube_vip_api_watch_stale_seconds" ["resource"],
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

/// The following metrics are not variants of [`Metric`].
pub(super) const API_OUTAGE: Definition = Definition::new(
    Kind::Gauge,
    "kube_vip_api_outage_seconds",
    &[],
    "Time for which the agent has run without the API server; 0 while it answers.",
);
pub(super) const KEPT_LEASES: Definition = Definition::new(
    Kind::Gauge,
    "kube_vip_kept_leases",
    &[],
    "Leases under which this host answers without renewing them.",
);
pub(super) const HANDSHAKES: Definition = Definition::new(
    Kind::Counter,
    "kube_vip_backend_handshakes_total",
    &["backend", "protocol", "node", "outcome"],
    "New connections that this host delivered: `accepted`, `refused`, `unanswered` or `incomplete`.",
);
pub(super) const REFUSALS_WITHHELD: Definition = Definition::new(
    Kind::Counter,
    "kube_vip_backend_refusals_withheld_total",
    &["backend", "protocol", "node"],
    "Refusals that were dropped, so that the client retried.",
);
pub(super) const CONDITION: Definition = Definition::new(
    Kind::Gauge,
    "kube_vip_condition",
    &["code", "severity", "effect"],
    "1 while this host has such a condition; absent otherwise.",
);
pub(super) const BACKENDS_FAILING: Definition = Definition::new(
    Kind::Gauge,
    "kube_vip_backends_failing",
    &["frontend", "address", "port", "protocol"],
    "Backends of a frontend whose failure a probe has confirmed; absent if there is none.",
);
pub(super) const FLOWS_EVICTED: Definition = Definition::new(
    Kind::Counter,
    "kube_vip_flows_evicted_total",
    &[],
    "Established connections and UDP sessions that a full flow table has evicted.",
);
pub(super) const SERVER_STATE: Definition = Definition::new(
    Kind::Gauge,
    "kube_vip_server_state",
    &["balancer", "server", "protocol", "state"],
    "1 for each server of a plain host: `up`, `down`, `standby`, `draining`, `disabled` or `removed`.",
);
pub(super) const SERVER_CONNECTIONS: Definition = Definition::new(
    Kind::Gauge,
    "kube_vip_server_connections",
    &["balancer", "server", "protocol"],
    "A server's open connections, or requests in HTTP mode; absent if another host counts them.",
);
pub(super) const PROXY_QUEUED: Definition = Definition::new(
    Kind::Gauge,
    "kube_vip_proxy_queued",
    &["proxy"],
    "Connections or requests that wait for a server below its `maxConnections`.",
);
pub(super) const LOST_LOG_LINES: Definition = Definition::new(
    Kind::Counter,
    "kube_vip_access_log_lost_lines_total",
    &[],
    "Lines of the access log that standard output did not take in time.",
);
pub(super) const FEATURE_PROBLEMS: Definition = Definition::new(
    Kind::Gauge,
    "kube_vip_feature_problems",
    &["feature"],
    "Findings of `doctor` about an optional feature, such as `dhcp`; absent if there is none.",
);

/// The description of a metric family.
#[derive(Clone, Copy, Debug)]
pub struct Definition {
    pub kind: Kind,
    pub name: &'static str,
    pub labels: &'static [&'static str],
    pub help: &'static str,
    pub(super) is_public: bool,
}

impl Definition {
    const fn new(
        kind: Kind,
        name: &'static str,
        labels: &'static [&'static str],
        help: &'static str,
    ) -> Self {
        Self { kind, name, labels, help, is_public: false }
    }

    pub(super) fn of_gauge(gauge: &Gauge) -> Self {
        Self::new(Kind::Gauge, gauge.name, gauge.labels, gauge.help)
    }

    /// All metrics, in documentation order: the variants of [`Metric`], those that are not variants, the gauges of the
    /// optional features, and last the process metrics.
    pub fn all() -> Vec<Self> {
        let mut all: Vec<_> = Metric::ALL.iter().copied().map(Self::from).collect();
        all.extend([
            API_OUTAGE,
            KEPT_LEASES,
            HANDSHAKES,
            REFUSALS_WITHHELD,
            CONDITION,
            BACKENDS_FAILING,
            FLOWS_EVICTED,
            SERVER_STATE,
            SERVER_CONNECTIONS,
            PROXY_QUEUED,
            LOST_LOG_LINES,
            FEATURE_PROBLEMS,
        ]);

        let feature_gauges = features::ALL.iter().flat_map(|feature| (feature.gauges)());
        all.extend(feature_gauges.map(Self::of_gauge));

        // The sort is stable, so it only moves the process metrics to the end.
        all.sort_by_key(|metric| metric.name.starts_with("process_"));
        all
    }
}

impl From<Metric> for Definition {
    fn from(metric: Metric) -> Self {
        let new = Self::new(metric.kind(), metric.name(), metric.labels(), metric.meaning().trim());
        Self { is_public: metric.is_public(), ..new }
    }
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

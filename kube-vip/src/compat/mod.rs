//! The paths and names that version 0.1 exported. The agent itself uses none of them.

mod methods;

pub use crate::drivers::{announce, proxy};
pub use crate::features::{dhcp, egress, mirror, sublinks, upnp, wireguard};
pub use crate::tools::{cleanup, explain};

pub mod address {
    pub use crate::drivers::addresses::{AddressError, Addresses, FloatingVipFilter, Report};

    #[deprecated = "renamed to `FloatingVipFilter`"]
    pub type Moving = FloatingVipFilter;
}

pub mod dataplane {
    #[expect(deprecated, reason = "released names")]
    pub use crate::drivers::dataplane::{
        Action, Attachment, Balancer, CapacityError, Changes, CleanupReport, ClockWriter, Driver,
        DriverError, DryRun, DryRunError, Egress, Fence, FenceError, FenceMechanism, Flow,
        FlowRecord, FrontendSnapshot, Hook, Ingress, Ipv6Upgrade, Key, LeaseError, Link, Live,
        LoadError, Loaded, Loading, MapSnapshot, MapSync, Maps, NextHop, Object, Outcome,
        PreloadTask, PreloadedPrograms, Put, Recorded, Records, ReplicationMaps, RunningAgent,
        Session, Sessions, Sockets, SyncError, SysError, TableLookup, Term, Translation, Uplink,
        Whole, counters, event, left_instances, living, poll, remove_left, server,
    };

    #[deprecated = "renamed to `MapSync`"]
    pub type Mirror = MapSync;
    #[deprecated = "renamed to `MapSnapshot`"]
    pub type World = MapSnapshot;
    #[deprecated = "renamed to `ReplicationMaps`"]
    pub type Travels = ReplicationMaps;
    #[deprecated = "renamed to `FrontendSnapshot`"]
    pub type Balanced = FrontendSnapshot;
    #[deprecated = "renamed to `PreloadTask`"]
    pub type First = PreloadTask;
    #[deprecated = "renamed to `PreloadedPrograms`"]
    pub type Begun = PreloadedPrograms;
    #[deprecated = "renamed to `CleanupReport`"]
    pub type Left = CleanupReport;
    #[deprecated = "renamed to `RunningAgent`"]
    pub type Living = RunningAgent;
    #[deprecated = "renamed to `TableLookup`"]
    pub type Chosen = TableLookup;
    #[deprecated = "renamed to `CapacityError`"]
    pub type Full = CapacityError;
    #[deprecated = "renamed to `FenceMechanism`"]
    pub type Strength = FenceMechanism;
}

pub mod host {
    pub use crate::linux::{
        PacketSocket, RUN_DIR_VARIABLE, StateFile, StateFileError, Wire, boot_time, netlink,
        run_dir,
    };
}

pub mod observe {
    pub use crate::linux::process;
    pub use crate::sources::ebpf_events as events;
    pub use crate::status::history::{conflicts, owners};
}

pub mod peers {
    pub use crate::drivers::peers::{Discovery, OwnerReadiness, Peers, Progress, Report};

    #[deprecated = "renamed to `OwnerReadiness`"]
    pub type Said = OwnerReadiness;
}

pub mod preflight {
    pub use crate::features::mirror::check::mirror_error;
    pub use crate::sources::preflight::{check_change, check_host, check_host_ports};
}

pub mod publish {
    pub use crate::features::dhcp::status::DhcpStatus;
    pub use crate::features::egress::status::EgressStatus;
    pub use crate::features::upnp::status::UpnpStatus;
    pub use crate::features::wireguard::status::TunnelStatus;
    pub use crate::status::{
        AgentHealth, AgentSocket, Answer, BackendPath, BackendState, BackendStatus, ClientsPath,
        ClientsStatus, ConfigStatus, ConflictStatus, ConnectionStatus, DataPlaneKind,
        DataPlaneStatus, EgressMode, FailoverDelay, FailoverStatus, FenceStatus, FenceStrength,
        Finding, FrontendStatus, HandshakeStatus, HealthStatus, HttpQuery, HttpServer,
        InstanceLock, KubernetesStatus, LeaseStatus, LockError, LongStatus, OutageRule,
        OutageStatus, Overview, Parts, PeerPath, PeerStatus, ProcessStatus, ProxyBackendStatus,
        ProxyStatus, QuorumHostStatus, QuorumRole, QuorumStatus, ReplicationHostStatus,
        ReplicationStatus, Reply, ReplyDeviceStatus, Request, RequestError, RequestStatus,
        RouteStatus, RouterStatus, RoutingStatus, ServiceProblem, ServiceStatus, SessionState,
        Severity, SocketError, Status, Style, TableStatus, Topic, TrackerStatus, UplinkStatus,
        VipLocks, VipStatus, VrrpStatus, WatchStatus, XdpMode, copy_json, dump, fetch,
        fetch_findings, fetch_service, instances, left_instances, metrics, order, remove_left,
        render, silence,
    };

    #[deprecated = "renamed to `HttpServer`"]
    pub type Pages = HttpServer;
    #[deprecated = "renamed to `RequestError`"]
    pub type AskError = RequestError;
    #[deprecated = "renamed to `ServiceProblem`"]
    pub type TroubleStatus = ServiceProblem;
    #[deprecated = "renamed to `BackendPath`"]
    pub type BackendWay = BackendPath;
    #[deprecated = "renamed to `PeerPath`"]
    pub type PeerWay = PeerPath;
    #[deprecated = "renamed to `ClientsPath`"]
    pub type ClientsWay = ClientsPath;
    #[deprecated = "renamed to `AgentHealth`"]
    pub type Verdict = AgentHealth;
    #[deprecated = "renamed to `HttpQuery`"]
    pub type Question = HttpQuery;
}

pub mod report {
    pub use crate::status::api::{PathEvents, Reporter};
}

pub mod source {
    pub use crate::sources::{
        Change, Source, arp_flux, default_route, dns, duplicates, file, firewall, health,
        kubernetes, links, neighbours, probes, service_proxy,
    };

    pub mod egress {
        pub use crate::features::egress::pods::follow;
    }

    #[deprecated = "renamed to `dns`"]
    pub mod names {
        pub use super::dns::{Names, Resolution, Wanted, follow};
    }
}

/// Where each module has moved. Log filters name modules.
pub(crate) const LOG_TARGETS: [(&str, &str); 21] = [
    ("address", "drivers::addresses"),
    ("announce", "drivers::announce"),
    ("cleanup", "tools::cleanup"),
    ("dataplane", "drivers::dataplane"),
    ("dhcp", "features::dhcp"),
    ("egress", "features::egress"),
    ("host", "linux"),
    ("mirror", "features::mirror"),
    ("netfilter", "linux::netfilter"),
    ("observe", "sources::ebpf_events"),
    ("observe::events", "sources::ebpf_events"),
    ("peers", "drivers::peers"),
    ("preflight", "sources::preflight"),
    ("proxy", "drivers::proxy"),
    ("publish", "status"),
    ("report", "status::api"),
    ("source", "sources"),
    ("source::egress", "features::egress::pods"),
    ("sublinks", "features::sublinks"),
    ("upnp", "features::upnp"),
    ("wireguard", "features::wireguard"),
];

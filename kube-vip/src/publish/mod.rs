//! Control socket, status output, Prometheus metrics and health endpoints.
//!
//! An instance publishes its [`Status`] on a socket, and locks its name and its VIPs against other
//! instances on the same host.

mod activity;
pub(crate) mod columns;
mod connections;
pub(crate) mod diagnosis;
mod dump;
mod egress;
mod finding;
mod handshakes;
mod http;
mod kubernetes;
mod lock;
pub mod metrics;
mod network;
mod proxies;
mod request;
mod routing;
mod services;
mod socket;
mod stale_files;
mod status;
pub(crate) mod steps;
mod stream;
mod table;
mod ui;
mod vrrp;
mod wireguard;

pub use activity::{FailoverStatus, TableStatus};
pub use columns::Style;
pub use dump::dump;
pub use egress::EgressStatus;
pub use finding::{Finding, Severity, Topic};
pub use handshakes::{ConnectionStatus, HandshakeStatus};
pub use http::{AgentHealth, HttpQuery, HttpServer};
pub use kubernetes::{KubernetesStatus, OutageRule, OutageStatus, RequestStatus, WatchStatus};
#[cfg(feature = "testing")]
pub(crate) use lock::holder_of;
pub use lock::{InstanceLock, LockError, VipLocks};
pub use network::{DhcpStatus, UpnpStatus};
pub use proxies::{ProxyBackendStatus, ProxyStatus};
pub use request::{Answer, Reply, Request};
pub use routing::{RouteStatus, RouterStatus, RoutingStatus, SessionState};
pub use services::{ServiceProblem, ServiceStatus};
pub(crate) use socket::fetch_steps;
pub use socket::{
    AgentSocket, RequestError, SocketError, copy_json, fetch, fetch_findings, fetch_service,
    instances, order, silence,
};
pub use stale_files::{left_instances, remove_left};
pub use status::{
    BackendPath, BackendState, BackendStatus, ClientsPath, ClientsStatus, ConfigStatus,
    ConflictStatus, DataPlaneKind, DataPlaneStatus, EgressMode, FenceStatus, FenceStrength,
    FrontendStatus, HealthStatus, LeaseStatus, PeerPath, PeerStatus, ProcessStatus,
    QuorumHostStatus, QuorumRole, QuorumStatus, ReplicationHostStatus, ReplicationStatus,
    ReplyDeviceStatus, Status, UplinkStatus, VipStatus, XdpMode,
};
pub use stream::{LongStatus, Parts};
pub use table::render;
pub use ui::Overview;
pub use vrrp::{TrackerStatus, VrrpStatus};
pub use wireguard::TunnelStatus;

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

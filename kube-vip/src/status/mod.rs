//! Control socket, status output, Prometheus metrics and health endpoints.
//!
//! An instance publishes its [`Status`] on a socket, and locks its name and its VIPs against other
//! instances on the same host.

mod activity;
pub(crate) mod api;
mod brief;
mod client;
pub(crate) mod columns;
pub(crate) mod condition;
mod connections;
pub(crate) mod diagnosis;
mod dump;
mod feature_reports;
mod finding;
mod handshakes;
pub(crate) mod history;
pub(crate) mod host;
mod http;
mod kubernetes;
pub(crate) mod links;
mod lock;
pub mod metrics;
mod model;
mod proxies;
mod request;
mod routing;
mod services;
mod socket;
mod stale_files;
pub(crate) mod steps;
mod stream;
mod table;
mod ui;
pub(crate) mod version;
mod vrrp;

pub use activity::{FailoverStatus, TableStatus};
pub(crate) use brief::Brief;
pub(crate) use client::fetch_conditions;
pub use client::{
    RequestError, copy_json, fetch, fetch_findings, fetch_service, instances, order, silence,
};
pub(crate) use client::{fetch_brief, fetch_servers, fetch_steps, host_command, process_id};
pub use columns::Style;
pub(crate) use condition::{Code, Condition, HOST};
pub use dump::dump;
pub(crate) use feature_reports::Report;
pub use finding::{Finding, Severity, Topic};
pub use handshakes::{ConnectionStatus, HandshakeStatus};
pub use http::{AgentHealth, HttpQuery, HttpServer};
pub(crate) use http::{MAX_QUICK_SERVICES, offload};
pub use kubernetes::{
    FailoverDelay, KubernetesStatus, OutageRule, OutageScope, OutageStatus, RequestStatus,
    WatchStatus,
};
#[cfg(feature = "testing")]
pub(crate) use lock::holder_of;
pub use lock::{InstanceLock, LockError, VipLocks};
pub use model::{
    BackendPath, BackendState, BackendStatus, ClientsPath, ClientsStatus, ConfigStatus,
    ConflictStatus, DataPlaneKind, DataPlaneStatus, EgressMode, FenceStatus, FenceStrength,
    FrontendStatus, HealthStatus, LeaseStatus, PeerPath, PeerStatus, ProcessStatus,
    QuorumHostStatus, QuorumRole, QuorumStatus, ReplicationHostStatus, ReplicationStatus,
    ReplyDeviceStatus, Status, UplinkStatus, VipStatus, XdpMode,
};
pub use proxies::{ProxyBackendStatus, ProxyStatus};
pub use request::{Answer, Reply, Request};
pub use routing::{RouteStatus, RouterStatus, RoutingStatus, SessionState};
pub use services::{ServiceProblem, ServiceStatus};
pub use socket::{AgentSocket, SocketError};
pub use stale_files::{left_instances, remove_left};
pub use stream::{LongStatus, Parts};
pub use table::render;
pub(crate) use table::render_status;
pub use ui::Overview;
pub use vrrp::{TrackerStatus, VrrpStatus};

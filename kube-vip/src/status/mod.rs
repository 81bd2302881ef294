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

pub(crate) use activity::{FailoverStatus, TableStatus};
pub(crate) use brief::Brief;
pub(crate) use client::fetch_conditions;
pub(crate) use client::{RequestError, copy_json, fetch, fetch_service, instances, order, silence};
pub(crate) use client::{fetch_brief, fetch_servers, fetch_steps, host_command, process_id};
pub(crate) use columns::Style;
pub(crate) use condition::{Code, Condition, HOST};
pub(crate) use dump::dump;
pub(crate) use feature_reports::Report;
pub(crate) use finding::{Finding, Severity, Topic};
pub(crate) use handshakes::{ConnectionStatus, HandshakeStatus};
pub(crate) use http::{AgentHealth, HttpQuery, HttpServer};
pub(crate) use http::{MAX_QUICK_SERVICES, offload};
pub(crate) use kubernetes::{
    FailoverDelay, KubernetesStatus, OutageRule, OutageScope, OutageStatus, RequestStatus,
    WatchStatus,
};
#[cfg(feature = "testing")]
pub(crate) use lock::holder_of;
pub(crate) use lock::{InstanceLock, LockError, VipLocks};
pub(crate) use model::{
    BackendPath, BackendState, BackendStatus, ClientsPath, ClientsStatus, ConfigStatus,
    ConflictStatus, DataPlaneKind, DataPlaneStatus, EgressMode, FenceStatus, FenceStrength,
    FrontendStatus, HealthStatus, LeaseStatus, PeerPath, PeerStatus, ProcessStatus,
    QuorumHostStatus, QuorumRole, QuorumStatus, ReplicationHostStatus, ReplicationStatus,
    ReplyDeviceStatus, Status, UplinkStatus, VipStatus, XdpMode,
};
pub(crate) use proxies::{ProxyBackendStatus, ProxyStatus};
pub(crate) use request::{Answer, Reply, Request};
pub(crate) use routing::{RouteStatus, RouterStatus, RoutingStatus, SessionState};
pub(crate) use services::{ServiceProblem, ServiceStatus};
pub(crate) use socket::AgentSocket;
pub(crate) use stale_files::{left_instances, remove_left};
pub(crate) use stream::{LongStatus, Parts};
pub(crate) use table::render;
pub(crate) use table::render_status;
pub(crate) use ui::Overview;
pub(crate) use vrrp::{TrackerStatus, VrrpStatus};

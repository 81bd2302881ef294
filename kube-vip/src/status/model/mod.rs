//! The agent's status, as printed by `kube-vip status -o json`.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use super::activity::{FailoverStatus, TableStatus};
use super::handshakes::ConnectionStatus;
use super::kubernetes::KubernetesStatus;
use super::proxies::ProxyStatus;
use super::routing::{RouteStatus, RoutingStatus};
use super::services::ServiceStatus;
use super::vrrp::VrrpStatus;
use crate::features::dhcp::status::DhcpStatus;
use crate::features::egress::status::EgressStatus;
use crate::features::upnp::status::UpnpStatus;
use crate::features::wireguard::status::TunnelStatus;

/// The status of one instance.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Status {
    pub instance: String,
    /// Version of the agent, followed by `+` and its commit if that is known.
    pub version: String,
    /// This host's id among the peers.
    pub host: String,
    pub pid: u32,
    /// The agent has applied its configuration and is ready to serve.
    pub ready: bool,
    pub config: ConfigStatus,
    #[serde(default)]
    pub data_plane: Option<DataPlaneStatus>,
    #[serde(default)]
    pub fence: Option<FenceStatus>,
    /// Interfaces packets arrive on.
    pub uplinks: Vec<UplinkStatus>,
    /// Additional interfaces through which replies leave.
    pub reply_devices: Vec<ReplyDeviceStatus>,
    /// How processes of this host reach the virtual addresses.
    pub clients: ClientsStatus,
    /// One entry per probed peer address.
    #[serde(default)]
    pub peers: Vec<PeerStatus>,
    /// `None` without quorum election.
    #[serde(default)]
    pub quorum: Option<QuorumStatus>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub vrrp: Vec<VrrpStatus>,
    /// `None` without flow replication.
    #[serde(default)]
    pub replication: Option<ReplicationStatus>,
    /// `None` outside Kubernetes.
    #[serde(default)]
    pub kubernetes: Option<KubernetesStatus>,
    /// `None` without BGP or a routing table.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub routing: Option<RoutingStatus>,
    #[serde(default)]
    pub process: Option<ProcessStatus>,
    pub vips: Vec<VipStatus>,
    #[serde(default)]
    pub services: Vec<ServiceStatus>,
    /// The balanced ports.
    pub frontends: Vec<FrontendStatus>,
    /// The HTTP ports that are proxied.
    #[serde(default)]
    pub proxies: Vec<ProxyStatus>,
    /// The WireGuard tunnels of all nodes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub wireguard: Vec<TunnelStatus>,
    /// The DHCP clients of all nodes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub dhcp: Vec<DhcpStatus>,
    /// The Services with egress.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub egress: Vec<EgressStatus>,
    /// This node's UPnP mappings.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub upnp: Vec<UpnpStatus>,
    /// The latest ownership changes, newest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failovers: Vec<FailoverStatus>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tables: Vec<TableStatus>,
    /// Packet counts by reason.
    pub counters: BTreeMap<String, u64>,
    /// Warnings, such as host firewall rules that balanced traffic bypasses.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// Ignored settings, active fallbacks and other notices.
    pub notices: Vec<String>,
}

impl Status {
    /// The key in `counters` that counts flows instead of packets.
    pub(crate) const FLOWS_EVICTED: &str = "flows_evicted";

    /// Whether a proxy is expected to listen on this host. It is, unless its address is a VIP that this host does not
    /// own.
    pub(crate) fn should_listen(&self, proxy: &ProxyStatus) -> bool {
        let is_on_unowned_vip =
            self.vips.iter().any(|vip| vip.address == proxy.address && !vip.owned);
        !is_on_unowned_vip
    }
}

/// The active configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfigStatus {
    pub path: String,
    /// Why the latest configuration was rejected. The previous one stays active.
    pub refused: Option<String>,
}

/// The data plane that balances connections on this host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataPlaneStatus {
    pub kind: DataPlaneKind,
    /// Why eBPF, or any data plane, is unavailable.
    pub reason: Option<String>,
    /// How to enable eBPF.
    pub remedy: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DataPlaneKind {
    /// eBPF programs.
    Programs,
    /// nftables NAT rules.
    Nftables,
    /// No load balancing.
    None,
}

impl DataPlaneKind {
    /// All kinds, with their serialized names.
    pub const ALL: [(&'static str, Self); 3] =
        [("programs", Self::Programs), ("nftables", Self::Nftables), ("none", Self::None)];
}

/// The agent's resource usage.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct ProcessStatus {
    /// User and system CPU time.
    pub cpu_seconds: f64,
    pub resident_bytes: u64,
    pub virtual_bytes: u64,
    /// Open file descriptors.
    pub open_files: u64,
    /// Limit on open file descriptors.
    pub most_files: u64,
    /// Start time in seconds since the Unix epoch.
    pub started: f64,
}

/// The mechanism that ends this host's ownership if its agent hangs or is killed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FenceStatus {
    pub strength: FenceStrength,
    /// Why the nftables fence is unavailable or limited.
    pub reason: Option<String>,
}

/// Fencing mechanisms, from strongest to weakest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum FenceStrength {
    /// eBPF programs enforce the lease deadline.
    Programs,
    /// nftables rules enforce the lease deadline.
    Nftables,
    /// The address expires from the interface, seconds after the deadline.
    Lifetime,
    None,
}

/// An interface packets arrive on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UplinkStatus {
    pub name: String,
    pub xdp: XdpMode,
    pub egress: EgressMode,
    /// Why a fallback hook is used.
    pub reason: Option<String>,
}

/// An interface through which replies leave, but nothing arrives.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplyDeviceStatus {
    pub name: String,
    pub egress: EgressMode,
    /// Why a fallback hook is used.
    pub reason: Option<String>,
}

/// The hook that handles incoming packets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum XdpMode {
    /// XDP in the driver.
    Native,
    /// XDP in the network stack, which is slower.
    Generic,
    /// At TC ingress instead of XDP.
    Tc,
    /// No ingress program is attached.
    None,
}

/// The hook that handles outgoing packets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum EgressMode {
    Tcx,
    Clsact,
    /// No egress program is attached.
    None,
}

/// Another host that runs an agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerStatus {
    pub id: String,
    /// The probed address.
    pub address: IpAddr,
    /// The forwarding path for this address family.
    pub way: PeerPath,
    /// The path MTU in bytes, including tunnel headers.
    pub mtu: Option<u32>,
    /// Probes have confirmed that the path carries forwarded packets and the peer's replies.
    #[serde(default)]
    pub verified: bool,
    /// The slower path that the network forces, with cause and remedy.
    #[serde(default)]
    pub degraded: Option<String>,
    /// Why no traffic is forwarded to the peer.
    pub reason: Option<String>,
    /// Version of the peer's eBPF programs, if it has answered a probe.
    pub version: Option<String>,
    /// Time since the last probe reply.
    pub answered_ms: Option<u64>,
}

/// How packets get to another host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PeerPath {
    /// Directly, on a shared link.
    Link,
    /// In a tunnel: behind a router, or where the link filters source addresses.
    Tunnel,
    /// No forwarding path.
    None,
}

/// How processes of this host reach the virtual addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientsStatus {
    /// The configured scope: `host`, `all` or `none`.
    pub processes: String,
    pub way: ClientsPath,
    /// The cgroup whose sockets are redirected.
    pub cgroup: Option<String>,
    /// Why redirection is off or differs from the configuration.
    pub reason: Option<String>,
}

/// How sockets of this host get to a backend.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ClientsPath {
    /// eBPF programs redirect the socket on connect or send.
    Led,
    /// Through the VIP's owner, like a remote client.
    #[default]
    Owner,
}

/// This host's view of the Raft quorum.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuorumStatus {
    pub role: QuorumRole,
    /// The current Raft term.
    #[serde(default)]
    pub term: u64,
    /// The leader's ID, if known.
    pub leader: Option<String>,
    /// The quorum members.
    pub hosts: Vec<QuorumHostStatus>,
    /// A change of the voters is under way.
    pub changing: bool,
    /// VIPs configured on this host or on the leader, but not on both.
    pub differing: Vec<IpAddr>,
    /// Hosts that are configured here but are not members, or the reverse.
    pub strangers: Vec<String>,
    /// The error that keeps this host from participating.
    pub trouble: Option<String>,
}

/// A quorum member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuorumHostStatus {
    pub id: String,
    pub addresses: Vec<SocketAddr>,
    pub role: QuorumRole,
    /// The host's relative share of the VIPs.
    pub weight: u32,
    /// Set by `kube-vip drain`: the host may own no VIP.
    pub drained: bool,
    /// The host only votes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub witness: bool,
    /// The VIPs assigned to the host.
    pub assigned: Vec<IpAddr>,
}

/// A host's Raft role.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum QuorumRole {
    /// Not yet a member.
    Outside,
    /// A non-voting member.
    Learner,
    Voter,
    Leader,
}

/// The state of flow replication between hosts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicationStatus {
    /// The peers that this host replicates to.
    pub hosts: Vec<ReplicationHostStatus>,
    /// NAT flow updates received.
    pub translations: u64,
    /// Updates received about strays: flows that hash to this host but are served by another.
    pub strays: u64,
    /// Received updates that were rejected.
    pub refused: u64,
    /// Why peer discovery fails, with Lease election.
    #[serde(default)]
    pub trouble: Option<String>,
}

/// The progress of flow replication to one peer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicationHostStatus {
    pub id: String,
    /// The peer is responding.
    pub reached: bool,
    /// NAT flow updates sent.
    pub translations: u64,
    /// Updates sent about strays: local flows that now hash to the peer.
    pub strays: u64,
    /// Updates waiting to be sent.
    pub behind: u64,
    /// A full resync of NAT flows is in progress.
    pub sweeping: bool,
    /// Latency of the last update, or age of the oldest unacknowledged one.
    pub lag_ms: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VipStatus {
    pub address: IpAddr,
    /// This host owns the VIP.
    pub owned: bool,
    /// The owner's ID, if known.
    pub owner: Option<String>,
    /// The VIP is assigned to a local interface.
    pub held: bool,
    /// The VIP is served without being assigned, because there are too many.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unassigned: bool,
    /// The VIP's interface, or `none`.
    pub interface: String,
    /// `NAMESPACE/NAME` of the VIP's Lease, with Lease election.
    #[serde(default)]
    pub lease_name: Option<String>,
    /// `None` unless the VIP is routed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub route: Option<RouteStatus>,
    pub lease: Option<LeaseStatus>,
    /// Ownership changes observed since the agent started.
    #[serde(default)]
    pub transitions: u64,
    /// Number of times this host became the owner since the agent started.
    #[serde(default)]
    pub takeovers: u64,
    /// Address conflicts seen in the last ten minutes.
    #[serde(default)]
    pub conflicts: Vec<ConflictStatus>,
}

/// Another host's claim to a VIP.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConflictStatus {
    /// The claimant's MAC address.
    pub mac: String,
    /// The claimant's ID, if it is a peer.
    pub peer: Option<String>,
    /// The interface that received the claim.
    pub interface: String,
    /// The protocol: `ARP` or `neighbour discovery`.
    pub by: String,
    /// Time since the claim was first seen.
    pub since_seconds: u64,
    /// Time since the claim was last seen.
    pub heard_seconds: u64,
}

/// This host's lease on a VIP.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseStatus {
    /// Sequence number of the ownership grant.
    pub epoch: u64,
    /// Time until the lease expires in the kernel; `None` if it never does.
    pub remaining_ms: Option<u64>,
}

/// A balanced port.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct FrontendStatus {
    pub name: String,
    /// Address clients connect to.
    pub address: IpAddr,
    /// Port clients connect to.
    pub port: u16,
    /// `tcp`, `udp` or `sctp`.
    pub protocol: String,
    /// Packets received on this host.
    pub packets: u64,
    pub bytes: u64,
    pub backends: Vec<BackendStatus>,
}

/// A server behind a balanced port.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct BackendStatus {
    pub address: IpAddr,
    pub port: u16,
    /// ID of the backend's host, if that runs an agent.
    pub node: Option<String>,
    /// Forwarding mode from this host.
    pub way: BackendPath,
    pub state: BackendState,
    /// Why the backend is not ready.
    pub reason: Option<String>,
    /// The local health check result; `None` without checks.
    pub health: Option<HealthStatus>,
    /// Whether the hosts' shared health verdict is "up"; `None` if each host uses its own checks.
    #[serde(default)]
    pub agreed: Option<bool>,
    pub weight: u16,
    /// Fraction of new connections, 0 to 1.
    pub share: f64,
    /// Packets that this host sent to the backend.
    pub packets: u64,
    pub bytes: u64,
    /// Reply packets that passed through this host.
    pub reply_packets: u64,
    pub reply_bytes: u64,
    #[serde(default, skip_serializing_if = "ConnectionStatus::is_empty")]
    pub connections: ConnectionStatus,
}

/// The result of this host's health checks of a backend.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthStatus {
    pub up: bool,
    /// Time since `up` last changed.
    pub for_seconds: u64,
    /// Why the last check failed, if it did.
    pub error: Option<String>,
}

/// How packets get to a backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum BackendPath {
    /// Delivered locally.
    Here,
    /// Forwarded to the peer that hosts the backend.
    Peer,
    /// Tunnelled to the backend's host, as set by `forwardingMethod`.
    Tunnel,
    Nat,
    /// Unreachable.
    None,
}

/// Whether a backend gets new connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BackendState {
    #[serde(rename = "ready")]
    Ready,
    #[serde(rename = "not ready")]
    NotReady,
}

#[cfg(test)]
pub(super) mod tests;

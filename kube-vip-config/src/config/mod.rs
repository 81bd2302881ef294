//! The agent's configuration as plain data. Both the file and Kubernetes sources produce a [`Config`].

mod address_rule;
pub(crate) mod balancer;
mod check;
mod check_options;
mod dataplane;
mod egress;
mod election;
mod error;
mod feature_data;
mod features;
mod health;
mod host;
mod host_options;
pub(crate) mod limits;
mod network;
mod notices;
mod proxy;
mod reach;
mod routing;
pub(crate) mod rules;
mod service;
mod vip;
pub mod vrrp;
mod wireguard;

pub use address_rule::{AddressRule, NodeRule, PreferredNode, Route};
pub use balancer::{
    AllDown, Forwarding, HttpBackend, HttpBalancer, LoadBalancer, NatSource, NoBackend,
    TransportAddr,
};
pub use check_options::{CheckOptions, HttpTest, Pattern, Step, Test};
pub use dataplane::{LocalClients, Mirror, MssClamp, ReplyDevices, XdpMode};
pub use egress::{Egress, EgressService, EgressSettings};
pub use election::{Election, Quorum, SecretSource};
pub use error::{ConfigError, Problem};
pub use feature_data::{FeatureData, FeatureValue};
pub use features::{DISCARD_PORT, FeatureOptions, TunnelOptions};
pub use health::{HealthCheck, HttpProbe, Probe, Trust};
pub use host::{Config, Peer};
pub use host_options::{
    Algorithm, BackendOptions, BalancerOptions, GroupOptions, HostOptions, NamedBackend,
    ProxyProtocol, VipRoute,
};
pub use kube_vip_common::frontend::{Affinity, Protocol};
pub use kube_vip_common::nat::PortRange;
pub use kube_vip_common::table::TableSize;
pub use kube_vip_types::services::Backend;
pub use limits::Limits;
pub use network::{
    DhcpBinding, DhcpBindings, DhcpClient, LinkGroups, Macvlan, Network, Upnp, Vlan,
};
pub use notices::NoticeKind;
pub use proxy::{LogFormat, ProxyOptions, Timeouts};
pub use reach::{Reach, Reaches};
pub use routing::{
    LabelTerm, Password, Peering, Router, RouterAddress, Routing, RoutingTable, Speaker,
};
pub use rules::{is_link_local, is_network, unfit_as_vip};
pub use service::{ChangedPorts, Service, ServiceCondition, ServicePorts, ServicesByName};
pub use vip::{Announce, Holding, Owner, Vip, VipInterface, Vips};
pub use wireguard::{Tunnel, TunnelKey, WireGuard};

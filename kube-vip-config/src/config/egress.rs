//! Egress configuration: SNAT of Pods' outbound connections to their Service's VIP.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use ipnet::IpNet;
use kube_vip_types::services::{Name, Time};

use super::Protocol;

/// The `egress_*` settings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EgressSettings {
    /// `egress_podcidr`; discovered if `None`.
    pub pod_networks: Option<Vec<IpNet>>,
    /// `egress_servicecidr`; discovered if `None`.
    pub service_networks: Option<Vec<IpNet>>,
    /// Never apply SNAT to in-cluster traffic, regardless of annotations.
    pub forbids_internal: bool,
    /// Go kube-vip's rules are removed at startup.
    pub clean: bool,
}

/// The egress requests of all Services.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Egress {
    /// The Services with valid egress annotations.
    pub services: BTreeMap<Name, Arc<EgressService>>,
    pub settings: EgressSettings,
    /// The VIPs of control planes, which count as part of the cluster.
    pub control_planes: Vec<IpAddr>,
}

/// The egress annotations of one Service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EgressService {
    /// Creation time; the oldest Service wins if several match a connection.
    pub created: Option<Time>,
    /// The Pod selector. If empty, the Service's EndpointSlices select Pods of its namespace.
    pub selector: Box<[(String, String)]>,
    /// The source addresses, at most one per IP version.
    pub vips: Vec<IpAddr>,
    /// Destination ports to translate; all if empty.
    pub ports: BTreeSet<(Protocol, u16)>,
    /// The ports of the VIP that `flush-conntrack` applies to; all if empty.
    pub flushed_ports: BTreeSet<(Protocol, u16)>,
    /// Destinations to translate; all if empty.
    pub allowed: Vec<IpNet>,
    /// Destinations to exclude.
    pub denied: Vec<IpNet>,
    /// The API server's cluster IP, if connections to it are excluded.
    pub api_server: Option<IpAddr>,
    /// The owner also translates connections to Pods and nodes.
    pub internal: bool,
}

impl EgressService {
    /// Whether this Service's egress annotations apply to a connection to `destination`, with this IP protocol number.
    /// The port must be listed, and the address allowed and not denied. An empty list of ports or of allowed networks
    /// matches everything.
    pub fn selects(&self, protocol: u8, destination: SocketAddr) -> bool {
        let contains_destination = |network: &IpNet| network.contains(&destination.ip());
        matches_port_filter(&self.ports, protocol, destination.port())
            && (self.allowed.is_empty() || self.allowed.iter().any(contains_destination))
            && !self.denied.iter().any(contains_destination)
    }

    /// Whether this Service's `flush-conntrack` annotation deletes a connection's conntrack entry. It does for
    /// connections from or to one of the VIPs, on the selected ports.
    ///
    /// `source` and `destination` are those of the first packet, before any NAT. A Pod's outbound connection thus has
    /// the Pod's address as its source, and is kept.
    pub fn flushes(&self, protocol: u8, source: IpAddr, destination: SocketAddr) -> bool {
        let port = destination.port();
        let remote_ports = &self.ports;
        let vip_ports = &self.flushed_ports;

        let is_flushed_outbound =
            self.vips.contains(&source) && matches_port_filter(remote_ports, protocol, port);
        let is_flushed_inbound =
            self.vips.contains(&destination.ip()) && matches_port_filter(vip_ports, protocol, port);
        is_flushed_outbound || is_flushed_inbound
    }
}

/// Whether a port filter matches an IP protocol number and a port. An empty filter matches everything.
fn matches_port_filter(ports: &BTreeSet<(Protocol, u16)>, protocol: u8, port: u16) -> bool {
    ports.is_empty()
        || ports.iter().any(|&(listed_protocol, listed_port)| {
            listed_protocol as u8 == protocol && listed_port == port
        })
}

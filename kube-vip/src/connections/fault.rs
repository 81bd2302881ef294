//! The causes of failing connections. Log, events, status and `doctor` all take their text from here.

use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::{Backend, Port, Route};
use crate::linux::netfilter::ListedTable;
use crate::status::condition::announce_only_command;
use crate::status::{Code, Condition, Severity, Topic};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Fault {
    /// This sysctl is 0.
    NotForwarding(String),
    NoRoute,
    Refused,
    Silent,
    /// A NAT backend answers the host's own address, but not the VIP.
    IgnoresVip,
    /// The service proxy's node has no route to this Pod.
    NoRouteTo(IpAddr),
    /// The Pod does not answer this node, whose service proxy needs it.
    UnreachableFrom(String),
    Firewall(Rule),
    /// A rule of the network plugin, or something between the host and the backend's socket.
    Policy,
    /// The probe vanished in the host without an nftables verdict.
    Lost,
    NoProxy,
    NoDefaultRoute,
    /// This device has a strict `rp_filter`.
    ReversePath(String),
    /// Replies leave through this device, which lacks the egress program.
    Untranslated(String),
}

/// What has dropped a probe.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Rule {
    /// Family, table and chain, as `nft` takes them.
    chain: String,
    /// `None` for the chain's policy.
    handle: Option<u64>,
    /// The command that manages the chain, if it is one of legacy iptables.
    legacy_tool: Option<String>,
    pub(crate) packets: Packets,
}

/// What a rule drops.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Packets {
    All,
    /// Those of clients behind a router.
    Routed,
    Replies,
}

impl Rule {
    pub(super) fn new(
        table: &ListedTable,
        chain: &str,
        handle: Option<u64>,
        packets: Packets,
    ) -> Self {
        Self {
            chain: format!("{} {} {chain}", table.family, table.name),
            handle,
            legacy_tool: None,
            packets,
        }
    }

    pub(super) fn legacy(chain: &str, is_ipv4: bool) -> Self {
        let tool = if is_ipv4 { "iptables-legacy" } else { "ip6tables-legacy" };
        Self {
            chain: chain.to_owned(),
            handle: None,
            legacy_tool: Some(tool.to_owned()),
            packets: Packets::All,
        }
    }

    /// Names the dropped packets, as in the message "the rule drops *connections to* port 80".
    fn dropped_packets(&self) -> &'static str {
        match self.packets {
            Packets::All => "connections to",
            Packets::Routed => "connections from other networks to",
            Packets::Replies => "replies from",
        }
    }

    fn list_command(&self) -> String {
        match &self.legacy_tool {
            Some(tool) => format!("{tool} -vnL {}", self.chain),
            None => format!("nft -a list chain {}", self.chain),
        }
    }
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.legacy_tool.is_some() {
            return write!(f, "the legacy iptables chain `{}`", self.chain);
        }
        match self.handle {
            Some(handle) => write!(f, "the rule with handle {handle} in chain `{}`", self.chain),
            None => write!(f, "the policy of chain `{}`", self.chain),
        }
    }
}

impl Fault {
    /// Whether it takes a netfilter trace of a client's packet to detect this fault. The other faults show when the
    /// host itself connects to the backend.
    pub(super) fn needs_trace(&self) -> bool {
        !matches!(
            self,
            Self::NotForwarding(_)
                | Self::NoRoute
                | Self::Refused
                | Self::Silent
                | Self::IgnoresVip
        )
    }

    /// Describes a fault that keeps the node `host` from forwarding connections to any Pod, as a status condition with
    /// a message and a remedy.
    pub(crate) fn of_node(&self, host: &str) -> Condition {
        let effect = "so it forwards no connection to a Pod";
        match self {
            Self::NotForwarding(sysctl) => Code::NotForwarding.condition(
                host,
                format!("{sysctl} is 0 on {host}, {effect}"),
                format!("sysctl -w {sysctl}=1"),
            ),
            Self::Firewall(rule) => Code::FirewallDropsAllPods.condition(
                host,
                format!("{rule} on {host} drops packets, {effect}"),
                format!("accept packets to and from the Pods: {}", rule.list_command()),
            ),
            _ => Code::NotForwarding.condition(
                host,
                format!("{host} is faulty, {effect}"),
                "run `kube-vip doctor` there",
            ),
        }
    }

    /// Turns this fault into a status condition, with a message and a remedy for the operator.
    ///
    /// `backend` serves `port` of the Service or load balancer `name`. `host` is the host whose probe has found the
    /// fault.
    pub(super) fn describe(
        &self,
        name: &str,
        port: Port,
        backend: &Backend,
        host: &str,
    ) -> Condition {
        let address = backend.address.ip();
        let backend_port = backend.address.port();
        let server = backend_label(name, backend);
        let protocol_prefix = if port.is_udp() { "UDP " } else { "" };
        let port_label = format!("{protocol_prefix}port {backend_port}");
        let no_reply_via_router = format!("clients behind a router get no reply from {server}");

        match self {
            // This affects all Pods of the host, so it is reported as a fault of the node.
            Self::NotForwarding(_) if backend.is_pod => self.of_node(host),
            Self::NotForwarding(sysctl) => Code::BackendUnreachable.condition(
                backend.address,
                format!("{sysctl} is 0 on {host}, which must forward the connections to {server}"),
                format!("sysctl -w {sysctl}=1"),
            ).under(Topic::Kernel),
            Self::IgnoresVip => Code::BackendIgnoresClients.condition(
                backend.address,
                format!("{server} answers {host} at {port_label}, but not the NAT source {}", port.address().ip()),
                "admit the VIP in its firewall, route it back, and remove it from the backend's own interfaces",
            ),
            Self::NoRouteTo(pod) => Code::BackendUnreachable.condition(
                pod,
                format!("{host} has no route to Pod {pod} of {name}"),
                format!("restart the network plugin there: ip route get {pod}"),
            ),
            Self::UnreachableFrom(node) => Code::BackendUnreachable.condition(
                backend.address,
                format!("{server} does not answer {node}, whose service proxy sends it clients at {port_label}"),
                format!("admit the nodes in its NetworkPolicy, or check the network plugin: ip route get {address}"),
            ),
            Self::NoRoute => Code::BackendUnreachable.condition(
                backend.address,
                format!("{host} has no route to {port_label} of {server}"),
                format!("add or restore one: ip route get {address}"),
            ),
            Self::Refused if backend.is_pod => Code::BackendRefuses.condition(
                backend.address,
                format!("{server} refuses {port_label}"),
                "set targetPort to a port that the Pod listens on, not only at localhost, and add a readiness probe",
            ),
            Self::Refused => Code::BackendRefuses.condition(
                backend.address,
                format!("{server} refuses {port_label}"),
                format!("start the server, and let it listen at {address}: ss -ltunp sport :{backend_port}"),
            ),
            Self::Silent => Code::BackendSilent.condition(
                backend.address,
                format!("{server} does not answer {host} at {port_label}"),
                format!("check that it runs, its firewall, and the route on {host}: ip route get {address}"),
            ),
            Self::Firewall(rule) => Code::FirewallDrops.condition(
                backend.address,
                format!("{rule} on {host} drops {} {port_label} of {server}", rule.dropped_packets()),
                firewall_remedy(name, rule),
            ),
            Self::Policy => Code::BackendIgnoresClients.condition(
                backend.address,
                format!("{server} accepts its host at {port_label}, but not a client from outside"),
                policy_remedy(name, backend),
            ),
            Self::Lost => Code::FirewallDrops.condition(
                backend.address,
                format!("{host} drops connections to {port_label} of {server} outside nftables"),
                remedy_for_lost_probe(backend),
            ),
            Self::NoProxy => Code::NoServiceProxy.condition(
                port,
                format!("neither kube-vip nor a service proxy on {host} balances {port_label} of {server}"),
                "start kube-proxy there or read its log; `kube-vip status -o wide` says why the port needs it",
            ),
            Self::NoDefaultRoute => Code::NoRouteToClients.condition(
                host,
                format!("{host} has no default route, or no working route to its clients: {no_reply_via_router}"),
                "give every host with backends a route to the clients, through a gateway that answers",
            ),
            Self::ReversePath(device) => Code::StrictReversePath.condition(
                device,
                format!("{device} on {host} has a strict rp_filter: {no_reply_via_router}"),
                format!("sysctl -w net/ipv4/conf/{device}/rp_filter=2"),
            ).with_severity(Severity::Error),
            Self::Untranslated(device) => Code::RepliesNotTranslated.condition(
                device,
                format!("replies through {device} on {host} are not translated: {no_reply_via_router}"),
                "route the clients through an uplink or a reply device of `kube-vip status`",
            ).under(Topic::Configuration),
        }
    }
}

/// Names a backend in a message, such as "Pod 10.0.1.2 of default/web". `frontend_name` is empty for a server of the
/// host itself.
fn backend_label(frontend_name: &str, backend: &Backend) -> String {
    let address = backend.address.ip();
    if frontend_name.is_empty() {
        address.to_string()
    } else if backend.route == Route::Proxy {
        format!("{address} of {frontend_name}")
    } else if backend.is_pod {
        format!("Pod {address} of {frontend_name}")
    } else {
        format!("backend {address} of {frontend_name}")
    }
}

/// Returns advice for an operator whose firewall `rule` drops connections to the frontend `name`. The name is empty for
/// a server of the host itself, which has no source ranges.
fn firewall_remedy(name: &str, rule: &Rule) -> String {
    // For iptables-legacy, only the chain is known, and not which clients its rules admit.
    let is_legacy_iptables = rule.legacy_tool.is_some();
    let source_ranges_hint = if name.is_empty() || is_legacy_iptables {
        ""
    } else {
        ", or set source ranges to the clients that it admits"
    };
    format!(
        "accept them earlier in the firewall{source_ranges_hint}; `{}` shows the rules",
        rule.list_command()
    )
}

/// The advice for [`Fault::Lost`]. It follows a message that says that the host drops connections to the backend.
fn remedy_for_lost_probe(backend: &Backend) -> String {
    let unless = if backend.is_pod { "unless a NetworkPolicy is meant to do that, " } else { "" };
    format!("{unless}check `iptables-legacy -vL` and `ip rule`")
}

/// Returns advice for the operator. It follows the message that a backend accepts its own host, but not a client from
/// outside.
///
/// For a Pod, the advice names three causes: a NetworkPolicy, a server that admits only its own subnet, and replies
/// that leave through a VPN. It also offers a workaround: kube-proxy can replace the clients' addresses with a node's.
/// For a Service, `frontend_name` has the form `namespace/name`.
fn policy_remedy(frontend_name: &str, backend: &Backend) -> String {
    let (namespace, name) = match frontend_name.split_once('/') {
        Some(service) if backend.is_pod => service,
        _ => return "check its own firewall and its route to the clients".to_owned(),
    };

    format!(
        "unless a NetworkPolicy is meant to do that, the Pod may serve only its own subnet, or reply \
         through a VPN. Change that, or let kube-proxy with policy Cluster hide the clients: {}",
        announce_only_command(namespace, name)
    )
}

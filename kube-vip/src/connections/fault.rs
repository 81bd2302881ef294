//! The causes of failing connections. Log, events, status and `doctor` all take their text from here.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{Backend, Port, Route};
use crate::publish::{Finding, Topic};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Fault {
    /// This sysctl is 0.
    NotForwarding(String),
    NoRoute,
    Refused,
    Silent,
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
    pub(super) chain: String,
    /// `None` for the chain's policy.
    pub(super) handle: Option<u64>,
    pub(crate) drops_replies: bool,
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.handle {
            Some(handle) => write!(f, "rule {handle} of chain `{}`", self.chain),
            None => write!(f, "the policy of chain `{}`", self.chain),
        }
    }
}

impl Fault {
    /// Whether only a trace of the clients' path shows it.
    pub(super) fn needs_trace(&self) -> bool {
        !matches!(self, Self::NotForwarding(_) | Self::NoRoute | Self::Refused | Self::Silent)
    }

    /// Describes the fault of a node that forwards to no Pod.
    pub(crate) fn of_node(&self, host: &str) -> Finding {
        let effect = "so it forwards no connection to a Pod";
        match self {
            Self::NotForwarding(sysctl) => Topic::Kernel.error(
                format!("{sysctl} is 0 on {host}, {effect}"),
                format!("sysctl -w {sysctl}=1"),
            ),
            Self::Firewall(rule) => Topic::Firewall.error(
                format!("{rule} on {host} drops packets, {effect}"),
                format!("accept packets to and from the Pods: nft list chain {}", rule.chain),
            ),
            _ => Topic::Kernel
                .error(format!("{host} is faulty, {effect}"), "run `kube-vip doctor` there"),
        }
    }

    /// Describes the fault of a backend of the frontend `name`, as `host` has found it.
    pub(super) fn describe(
        &self,
        name: &str,
        port: Port,
        backend: &Backend,
        host: &str,
    ) -> Finding {
        let (address, number) = (backend.address.ip(), backend.address.port());
        let subject = match backend.route {
            Route::Proxy => format!("{address} of {name}"),
            _ if backend.is_pod => format!("Pod {address} of {name}"),
            _ => format!("backend {address} of {name}"),
        };
        let target = format!("{}port {number}", if port.is_udp() { "UDP " } else { "" });
        let remote = format!("clients behind a router get no reply from {subject}");
        match self {
            Self::NotForwarding(_) => self.of_node(host),
            Self::NoRoute => Topic::Backend.error(
                format!("{host} has no route to {target} of {subject}"),
                format!("add one, or restart the network plugin: ip route get {address}"),
            ),
            Self::Refused if backend.is_pod => Topic::Backend.error(
                format!("{subject} refuses {target}"),
                "set targetPort to a port that the Pod listens on, not only at localhost, and add a readiness probe",
            ),
            Self::Refused => Topic::Backend.error(
                format!("{subject} refuses {target}"),
                format!("start the server, and let it listen at {address}: ss -ltunp sport :{number}"),
            ),
            Self::Silent => Topic::Backend.error(
                format!("{subject} does not answer {host} at {target}"),
                format!("check that it runs, its firewall, and the route on {host}: ip route get {address}"),
            ),
            Self::Firewall(rule) => {
                let packets = if rule.drops_replies { "replies from" } else { "connections to" };
                Topic::Firewall.error(
                    format!("{rule} on {host} drops {packets} {target} of {subject}"),
                    format!("accept them there: nft -a list chain {}", rule.chain),
                )
            }
            Self::Policy => Topic::Backend.error(
                format!("{subject} accepts its host at {target}, but not a client from outside"),
                "normal if a NetworkPolicy admits only some clients, otherwise check its own firewall and routes",
            ),
            Self::Lost => Topic::Firewall.error(
                format!("{host} drops connections to {target} of {subject} outside nftables"),
                "unless a NetworkPolicy does, check `iptables-legacy -vL` and `ip rule`",
            ),
            Self::NoProxy => Topic::Kernel.error(
                format!("neither eBPF nor a service proxy on {host} balances {target} of {subject}"),
                "run kube-proxy, or give the agent the capabilities BPF and PERFMON",
            ),
            Self::NoDefaultRoute => Topic::Link.error(
                format!("{host} has no default route, so {remote}"),
                "give every host with backends a route to the clients",
            ),
            Self::ReversePath(device) => Topic::ReversePath.error(
                format!("{device} on {host} has a strict rp_filter, so {remote}"),
                format!("sysctl -w net/ipv4/conf/{device}/rp_filter=2"),
            ),
            Self::Untranslated(device) => Topic::Configuration.error(
                format!("replies through {device} on {host} are not translated, so {remote}"),
                "route the clients through an uplink or a reply device of `kube-vip status`",
            ),
        }
    }
}

//! What a host tells its peers about its probes.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use kube_vip_quorum::transport::MAX_APP_MESSAGE;
use serde::{Deserialize, Serialize};

use super::Fault;
use crate::config::{Protocol, TransportAddr};

/// A frontend whose backends can be probed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Port {
    Tcp(SocketAddr),
    Udp(SocketAddr),
}

/// A frontend and one of its backends.
pub(super) type Target = (Port, SocketAddr);

/// The result of probing a backend.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Verdict {
    /// It accepts its own host's connections. The clients' path is unknown.
    Listens,
    Works,
    /// It works for clients on the link, but not for those behind a router.
    OnLinkOnly(Fault),
    /// Something that may be deliberate, such as a NetworkPolicy, stops the probe.
    Restricted(Fault),
    /// The host's firewall stops the test clients, but admits the last real client.
    AllowList(Fault),
    /// The host's firewall admits only what the service proxy has translated.
    NeedsProxy(Fault),
    /// The firewall stops the probe, but clients arrive through another node's service proxy.
    MayBlockProxy(Fault),
    Fails(Fault),
}

/// How real clients have fared lately.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Traffic {
    /// All handshakes were completed. The other variants mean that none was.
    Accepted,
    Refused,
    Unanswered {
        amount: Amount,
        has_real_clients: bool,
    },
    Incomplete(Amount),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Amount {
    Few,
    Many,
}

/// What a host knows about one of its backends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Evidence {
    pub(super) verdict: Verdict,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) traffic: Option<Traffic>,
    /// The Pods on other nodes that this node's service proxy needs, and that do not answer it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) unreachable: Vec<SocketAddr>,
}

impl From<Verdict> for Evidence {
    fn from(verdict: Verdict) -> Self {
        Self { verdict, traffic: None, unreachable: Vec::new() }
    }
}

impl Evidence {
    /// The evidence for a UDP backend that answers its own host, but none of its clients.
    ///
    /// `trace_verdict` is the result of tracing a test packet. It must not be a definite failure, which would need no
    /// further evidence. If it is `Restricted`, its cause is kept. Otherwise a NetworkPolicy or a similar filter is
    /// assumed.
    pub(super) fn ignored_clients(trace_verdict: Verdict) -> Self {
        let fault = match trace_verdict {
            Verdict::Restricted(fault) => fault,
            _ => Fault::Policy,
        };
        // UDP has no handshakes to count, so report the smallest amount that counts as failing clients.
        let traffic = Traffic::Unanswered { amount: Amount::Few, has_real_clients: true };
        Self {
            verdict: Verdict::Restricted(fault),
            traffic: Some(traffic),
            unreachable: Vec::new(),
        }
    }

    /// Whether the backend's real clients have lately been refused, or have got no answer.
    pub(super) fn are_clients_turned_away(&self) -> bool {
        matches!(self.traffic, Some(Traffic::Refused | Traffic::Unanswered { .. }))
    }

    /// The fault that keeps clients from the backend, if any.
    ///
    /// A fault that affects only clients behind a router (`OnLinkOnly`) or may be deliberate (`Restricted`) counts only
    /// while real clients fail too.
    pub(super) fn blocking_fault(&self) -> Option<&Fault> {
        match &self.verdict {
            Verdict::OnLinkOnly(fault) | Verdict::Restricted(fault)
                if self.are_clients_turned_away() =>
            {
                Some(fault)
            }
            verdict => verdict.failure(),
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Report {
    /// The most important first.
    pub(super) verdicts: Vec<(Target, Evidence)>,
    /// The frontends where both clients and a probe have failed. Peers then probe their own backends.
    pub(super) alarms: Vec<Port>,
    /// Why the host forwards to no Pod.
    pub(super) fault: Option<Fault>,
    /// The answer to a peer's `fault`.
    pub(super) forwards: bool,
    /// For each frontend, a client that this host has returned to the owner for lack of a route.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) unrouted_clients: Vec<(Port, IpAddr)>,
    /// The clients to which a peer has no route, while this host has one.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) routed_clients: Vec<IpAddr>,
    /// The frontends that each run of `doctor` wants probed, and the runs for which this host has finished.
    pub(super) requests: Vec<(u32, Vec<Port>)>,
    pub(super) finished: Vec<u32>,
}

impl Port {
    /// Converts an address, port and protocol. Returns `None` for SCTP, which is never probed, because opening such a
    /// socket would load a kernel module.
    pub(crate) fn of(&(address, port, protocol): &TransportAddr) -> Option<Self> {
        match protocol {
            Protocol::Tcp => Some(Self::Tcp((address, port).into())),
            Protocol::Udp => Some(Self::Udp((address, port).into())),
            Protocol::Sctp => None,
        }
    }

    pub(crate) fn address(self) -> SocketAddr {
        let (Self::Tcp(address) | Self::Udp(address)) = self;
        address
    }

    pub(crate) fn is_udp(self) -> bool {
        matches!(self, Self::Udp(_))
    }

    /// Returns the frontend's address, port and protocol, by which the plan's maps identify it.
    pub(crate) fn key(self) -> TransportAddr {
        self.backend_address(self.address())
    }

    /// A backend with this frontend's protocol.
    pub(crate) fn backend_address(self, backend: SocketAddr) -> TransportAddr {
        (backend.ip(), backend.port(), if self.is_udp() { Protocol::Udp } else { Protocol::Tcp })
    }
}

impl fmt::Display for Port {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (_, _, protocol) = self.key();
        write!(f, "{}/{}", self.address(), protocol.name())
    }
}

impl Verdict {
    /// Returns the fault if it keeps all clients from the backend when kube-vip delivers their packets. They may still
    /// get through by way of the service proxy.
    pub(crate) fn failure(&self) -> Option<&Fault> {
        match self {
            Self::Fails(fault) | Self::NeedsProxy(fault) => Some(fault),
            _ => None,
        }
    }

    /// Whether the test packets of a netfilter trace have reached the backend without an obstacle.
    ///
    /// `NoDefaultRoute` counts too. It only means that no test packet could be sent in the name of a client behind a
    /// router.
    pub(super) fn has_trace_reached_backend(&self) -> bool {
        matches!(self, Self::Works | Self::OnLinkOnly(Fault::NoDefaultRoute))
    }
}

impl Report {
    /// Encodes the report as JSON. While that is too large for one peer message, the last quarter of the verdicts is
    /// dropped, and a frontend without any verdict left is removed from `alarms`, the list of failing frontends.
    pub(super) fn encode(mut self) -> Vec<u8> {
        const HEADER_LEN: usize = 2;
        loop {
            let json = serde_json::to_vec(&self).unwrap_or_default();
            if HEADER_LEN + json.len() <= MAX_APP_MESSAGE || self.verdicts.is_empty() {
                return json;
            }

            self.verdicts.truncate(self.verdicts.len() * 3 / 4);
            self.alarms.retain(|failing_port| {
                self.verdicts.iter().any(|((port, _), _)| port == failing_port)
            });
        }
    }
}

//! What happened to one scenario: the input of the verdict.

use crate::plan::Mode;
use crate::plan::sequence::{Family, Fault, Node, Protocol};
use crate::plan::state::{Pod, Role, State, Target};
use crate::plan::surroundings::Surroundings;
use crate::time::{Millis, Span};

/// A client's behaviour.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub(crate) enum Traffic {
    BusyTcp,
    QuietTcp,
    /// Silent from its first exchange to the end of the round.
    IdleTcp,
    /// The client has sent its FIN, and the Pod keeps sending.
    HalfClosedTcp,
    BusyUdp,
    QuietUdp,
    /// The Pod never replies, and records what arrives.
    OneWayUdp,
    TcpRequests,
    UdpRequests,
    FixedPortTcp,
    FixedPortUdp,
}

impl Traffic {
    pub(crate) fn protocol(self) -> Protocol {
        match self {
            Self::BusyUdp
            | Self::QuietUdp
            | Self::OneWayUdp
            | Self::UdpRequests
            | Self::FixedPortUdp => Protocol::Udp,
            _ => Protocol::Tcp,
        }
    }

    pub(crate) fn has_fixed_port(self) -> bool {
        matches!(self, Self::FixedPortTcp | Self::FixedPortUdp)
    }

    /// Whether all exchanges use one socket.
    pub(crate) fn is_session(self) -> bool {
        !self.has_fixed_port() && !matches!(self, Self::TcpRequests | Self::UdpRequests)
    }

    /// The time between two exchanges.
    pub(crate) fn period(self) -> Millis {
        match self {
            Self::BusyTcp | Self::UdpRequests | Self::TcpRequests => 500,
            Self::BusyUdp | Self::HalfClosedTcp | Self::OneWayUdp => 1000,
            Self::FixedPortTcp | Self::FixedPortUdp => 1000,
            Self::QuietTcp | Self::QuietUdp => 7000,
            Self::IdleTcp => 86_400_000,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PodId {
    pub scenario: u8,
    pub serial: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Reply {
    pub pod: PodId,
    /// The Pod saw another source address than an external client's.
    pub is_masqueraded: bool,
}

#[derive(Clone, Debug)]
pub(crate) struct Exchange {
    pub span: Span,
    /// The Pod's reply, or the name of the error.
    pub outcome: Result<Reply, String>,
}

/// One session, or one series of requests.
#[derive(Clone, Debug)]
pub(crate) struct Flow {
    pub target: Target,
    pub traffic: Traffic,
    /// In the order of their start. UDP sessions record no lost datagrams.
    pub exchanges: Vec<Exchange>,
}

impl Flow {
    /// With the times of their arrival.
    pub(crate) fn replies(&self) -> impl Iterator<Item = (Millis, Reply)> {
        self.exchanges.iter().filter_map(|exchange| {
            let reply = exchange.outcome.as_ref().ok()?;
            Some((exchange.span.to, *reply))
        })
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Change {
    /// The time in the sequence. A busy machine or an API outage delays the change.
    pub planned: Millis,
    pub applied: Span,
    pub state: State,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Outage {
    pub fault: Fault,
    /// The length in the sequence. `span` also covers the restart that may follow.
    pub length: Millis,
    pub span: Span,
    /// How long after a restart of the API server our side's last kube-proxy was watching again.
    pub proxy_backoff: Millis,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ownership {
    HeldBy(Node),
    MovedFrom(Node),
    RouteChanged,
    TwoOwners,
}

/// What the network saw of one of our addresses.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AddressEvent {
    pub address: u8,
    pub family: Family,
    pub at: Millis,
    pub ownership: Ownership,
}

#[derive(Clone, Debug)]
pub(crate) struct Record {
    pub mode: Mode,
    pub surroundings: Surroundings,
    pub scenario: u8,
    /// From the clients' start until they began their last exchanges.
    pub span: Span,
    /// Whether the round had the machine to itself, which allows tighter bounds.
    pub is_strict: bool,
    /// Whether TCP retransmits at least once a second, which needs Linux 6.15.
    pub has_capped_backoff: bool,
    /// Whether kube-proxy may have connections under the same Lease, which slows failover.
    pub shares_lease_with_proxy: bool,
    /// The longest time that a thread of the test waited for a CPU.
    pub longest_pause: Millis,
    pub changes: Vec<Change>,
    pub outages: Vec<Outage>,
    pub address_events: Vec<AddressEvent>,
    pub ours: Vec<Flow>,
    pub reference: Vec<Flow>,
    /// Services that kept failing while `doctor` found nothing.
    pub undiagnosed: Vec<Role>,
}

impl Record {
    /// The states that the API held at some time in `span`.
    pub(crate) fn states(&self, span: Span) -> Vec<&State> {
        let first = self.changes.iter().rposition(|it| it.applied.to < span.from).unwrap_or(0);
        let last = self.changes.iter().rposition(|it| it.applied.from <= span.to).unwrap_or(0);
        self.changes[first..=last.max(first)].iter().map(|change| &change.state).collect()
    }

    /// The Pod as it started, unless it belongs to another scenario.
    pub(crate) fn pod(&self, id: PodId) -> Option<&Pod> {
        if id.scenario != self.scenario {
            return None;
        }
        self.changes.iter().find_map(|change| change.state.pod(id.serial))
    }

    pub(crate) fn pod_name(&self, id: PodId) -> String {
        match self.pod(id) {
            Some(pod) => format!("Pod {} at {}", pod.serial, pod.slot),
            None => format!("a Pod of scenario {}", id.scenario),
        }
    }

    /// How far the operations lagged behind the sequence at `time`.
    pub(crate) fn delay(&self, time: Millis) -> Millis {
        let last = self.changes.iter().skip(1).rfind(|change| change.applied.from <= time);
        last.map_or(0, |change| change.applied.from - self.span.from - change.planned)
    }
}

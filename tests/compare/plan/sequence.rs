//! Operations on Services and faults of nodes.

use clap::ValueEnum;

use super::settings::Setting;
use crate::options::NODES;
use crate::time::Millis;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(crate) enum Node {
    N1,
    N2,
    N3,
    N4,
    N5,
    N6,
}

impl Node {
    /// The nodes of this process's labs.
    pub(crate) fn all() -> Vec<Self> {
        Self::value_variants()[..*NODES].to_vec()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(crate) enum Family {
    V4,
    V6,
}

impl Family {
    pub(crate) const ALL: [Self; 2] = [Self::V4, Self::V6];

    pub(crate) fn other(self) -> Self {
        match self {
            Self::V4 => Self::V6,
            Self::V6 => Self::V4,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Protocol {
    Tcp,
    Udp,
}

/// Where clients run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(crate) enum Place {
    Link,
    Routed,
    N1,
    N2,
    N3,
    PodN1,
    PodN2,
    PodN3,
    /// Behind the router too. The firewalls of the surroundings deny it.
    Banned,
}

impl Place {
    /// The places of generated sequences.
    pub(crate) const GENERATED: [Self; 8] = [
        Self::Link,
        Self::Routed,
        Self::N1,
        Self::N2,
        Self::N3,
        Self::PodN1,
        Self::PodN2,
        Self::PodN3,
    ];

    pub(crate) fn node(self) -> Option<Node> {
        match self {
            Self::Link | Self::Routed | Self::Banned => None,
            Self::N1 | Self::PodN1 => Some(Node::N1),
            Self::N2 | Self::PodN2 => Some(Node::N2),
            Self::N3 | Self::PodN3 => Some(Node::N3),
        }
    }

    pub(crate) fn is_pod(self) -> bool {
        matches!(self, Self::PodN1 | Self::PodN2 | Self::PodN3)
    }

    pub(crate) fn is_external(self) -> bool {
        self.node().is_none()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Client {
    pub place: Place,
    pub family: Family,
}

/// One of the Pod addresses that a scenario has on each node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(crate) enum PodAddress {
    A,
    B,
    C,
    /// The node's own address, as with `hostNetwork`.
    Host,
}

/// Room for one Pod at a time. Operations name slots, so that every subsequence is valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Slot {
    pub node: Node,
    pub address: PodAddress,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Label {
    Blue,
    Green,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    /// Starts a Pod. One that is in the slot ends, so its address is reused.
    Start(Slot, Label),
    Unready(Slot),
    /// The Pod terminates, and serves until the step ends.
    Terminate(Slot),
    /// The Pod vanishes, and stays in the API until the step ends.
    Crash(Slot),
    /// Sets the number of selected Pods. It is one after the step.
    Scale(usize),
    /// Terminates the node's Pods and replaces them elsewhere, as `kubectl drain` does.
    Evict(Node),
    /// The setting has its default after the step.
    Set(Setting),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum FaultKind {
    /// The switch drops all frames of the node, which keeps its carrier.
    Silence,
    Unplug,
    /// Like `Unplug`, and the node loses its agent and data plane.
    Reboot,
    /// The switch drops 5% of the node's frames.
    Loss,
    StopAgent,
    KillAgent,
    FreezeAgent,
    Cordon,
    /// The Node is excluded from load balancers, or with BGP has `kube-vip.io/drain`.
    Drain,
    /// The node cannot reach the API server.
    CutApi,
    FreezeApi,
    KillApi,
    /// Another Service with a Pod on the node takes more flows than the tables hold.
    BurstTcp4,
    BurstTcp6,
    BurstUdp4,
    BurstUdp6,
    /// All nodes admit one ping a second.
    LimitPing,
}

impl FaultKind {
    pub(crate) fn silences_node(self) -> bool {
        matches!(self, Self::Silence | Self::Unplug | Self::Reboot)
    }

    pub(crate) fn drops_frames(self) -> bool {
        self.silences_node() || self == Self::Loss
    }

    pub(crate) fn stops_agent(self) -> bool {
        matches!(self, Self::StopAgent | Self::KillAgent | Self::FreezeAgent | Self::Reboot)
    }

    pub(crate) fn is_burst(self) -> bool {
        matches!(self, Self::BurstTcp4 | Self::BurstTcp6 | Self::BurstUdp4 | Self::BurstUdp6)
    }

    pub(crate) fn stops_api(self) -> bool {
        matches!(self, Self::FreezeApi | Self::KillApi)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Fault {
    pub kind: FaultKind,
    /// Ignored by faults of the API server itself.
    pub node: Node,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Step<T> {
    /// Operations at 0 are applied before the clients start.
    pub at: Millis,
    /// An operation without a length lasts. A fault without one is reverted at once.
    pub length: Option<Millis>,
    pub action: T,
}

impl<T> Step<T> {
    pub(crate) fn end(&self) -> Millis {
        self.at + self.length.unwrap_or(0)
    }
}

/// The life of one Service, its Pods and an optional neighbour Service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Scenario {
    /// Never empty. The first one's family is the Service's primary family.
    pub clients: Vec<Client>,
    pub steps: Vec<Step<Operation>>,
}

/// Scenarios that run at the same time, under the same faults.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Round {
    pub scenarios: Vec<Scenario>,
    pub faults: Vec<Step<Fault>>,
}

impl Round {
    /// As many short scenarios as two cores run without distorting the timing.
    pub(crate) const MAX_SCENARIOS: usize = 24;

    /// The same for scenarios with ten operations.
    pub(crate) const MAX_LONG_SCENARIOS: usize = 12;

    pub(crate) fn sequence(&self, index: usize) -> Sequence {
        Sequence { scenario: self.scenarios[index].clone(), faults: self.faults.clone() }
    }
}

/// All that is needed to replay one scenario.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Sequence {
    pub scenario: Scenario,
    pub faults: Vec<Step<Fault>>,
}

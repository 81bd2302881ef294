//! The interface between the agent and the election backends.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use futures_util::future::BoxFuture;
use kube_vip_kubernetes::lease::LeaseName;
use tokio::time::Instant;

use super::quorum::Member;
use super::vrrp::Groups;
use crate::config::{Config, ServicePorts};
use crate::plan::MoveCosts;
use crate::view::{Check, Health, Link, VipRoles};

/// An election backend. `config` is always the active configuration. The default methods suit an election without
/// failover.
pub trait Election: Send + Sync {
    /// Applies a changed configuration.
    fn configure(&mut self, before: &Config, config: &Config);

    /// Runs pending work; called before each plan.
    fn settle(&mut self, _config: &Config) {}

    /// This host's election state for each VIP.
    fn standings(&self, config: &Config) -> VipRoles;

    /// The addresses that have left the configuration, but that another agent still answers for.
    fn departed_vips(&self) -> BTreeSet<IpAddr> {
        BTreeSet::new()
    }

    /// The election state that is common to all VIPs.
    fn summary(&self) -> Summary;

    /// Whether this host holds the given Lease, even if that has no VIPs. Pass `None` to ask about the main Lease. With
    /// a quorum, the answer is whether this host is the Raft leader.
    fn holds(&self, _lease: Option<&LeaseName>) -> bool {
        false
    }

    /// Sets whether this host may own VIPs.
    fn set_eligibility(&mut self, _config: &Config, _eligibility: Eligibility<'_>) {}

    /// Sets the checks whose backend accepts no connections, for the next [`Self::set_priority`].
    fn set_unreachable(&mut self, _checks: BTreeSet<Check>) {}

    /// Sets the peers that have stopped answering, although their agents may still count as connected.
    fn set_silent_peers(&mut self, _peers: BTreeSet<String>) {}

    /// Sets whether other hosts are preferred as owners.
    fn set_priority(&mut self, _config: &Config, _priority: Priority<'_>) {}

    /// Updates the inputs for placing Service Leases on nodes.
    fn set_placement(&mut self, _placement: Placement) {}

    /// Sets the Leases whose move would end connections, and how long their owner may be silent.
    fn set_move_costs(&mut self, _costs: MoveCosts, _failover_delay: Duration) {}

    /// Exempts the Leases whose move would end connections from the handover, because the agent may soon be back.
    fn expect_restart(&mut self, _config: &Config) {}

    /// Whether some host has checked a VIP for conflicts; `None` if the election keeps no such record.
    fn is_verified(&self, _vip: &IpAddr) -> Option<bool> {
        None
    }

    /// Sets the VIPs that have not passed conflict detection on this host.
    fn set_unverified(&mut self, _vips: &BTreeSet<IpAddr>) {}

    /// Housekeeping, once a second.
    fn tick<'a>(&'a mut self, _config: &'a Config, _ports: &'a ServicePorts) -> BoxFuture<'a, ()> {
        Box::pin(async {})
    }

    /// Waits until the election state may have changed since the last main loop iteration. Cancel safe.
    fn changed(&mut self, _last: LoopIteration) -> BoxFuture<'_, ()> {
        Box::pin(std::future::pending())
    }

    /// Hands over the VIPs that another host can take, and stops the election.
    fn stop(self: Box<Self>) -> BoxFuture<'static, ()>;

    /// The quorum member; `None` for other election backends.
    fn member(&mut self) -> Option<&mut Member> {
        None
    }

    /// The VRRP groups; `None` for other election backends.
    fn vrrp(&mut self) -> Option<&mut Groups> {
        None
    }
}

/// Election state that is not specific to one VIP.
#[derive(Clone, Debug, Default)]
pub struct Summary {
    /// This host owns a VIP that another host could take over.
    pub can_hand_over: bool,
    /// Whether this host holds the main Lease; `None` if there is no such Lease.
    pub leads: Option<bool>,
    /// The epoch of a VIP's first owner.
    pub first_epoch: u64,
    /// The seed of all hosts' tables, from the secret or the Lease that they share.
    pub seed: Option<u64>,
    /// A warning about the election, for `kube-vip status`.
    pub notice: Option<String>,
    /// Time until a timeout may change the election state.
    pub changes_in: Option<Duration>,
}

/// Inputs that decide whether this host may own VIPs.
#[derive(Clone, Copy, Debug)]
pub struct Eligibility<'a> {
    /// The kernel enforces the ownership deadline, even if the agent hangs.
    pub fenced: bool,
    /// The agent is shutting down, or the host is drained.
    pub leaving: bool,
    /// This host's interfaces.
    pub links: &'a BTreeMap<String, Link>,
    /// The VIPs that this host cannot serve, for want of their WireGuard tunnel or of IP forwarding.
    pub unservable: &'a [IpAddr],
}

impl Eligibility<'_> {
    pub(super) fn has_carrier(&self, interface: &str) -> bool {
        self.links.get(interface).is_some_and(|link| link.up && link.carrier)
    }
}

/// Inputs that decide whether other hosts are preferred as owners.
#[derive(Clone, Copy, Debug)]
pub struct Priority<'a> {
    /// This host balances without eBPF.
    pub degraded: bool,
    /// This host has not yet received the owner's NAT flows.
    pub catching_up: bool,
    /// The results of this host's health checks.
    pub health: &'a BTreeMap<Check, Health>,
}

/// Inputs that decide which node should hold a Service's Lease.
#[derive(Clone, Debug, Default)]
pub struct Placement {
    /// The Services' ports and backends.
    pub ports: ServicePorts,
    /// The nodes whose agents are connected to this one.
    pub peers: BTreeSet<String>,
    /// This node can forward to Pods on other nodes without the service proxy.
    pub forwards: bool,
}

/// Start and end time of one iteration of the agent's main loop.
#[derive(Clone, Copy, Debug)]
pub struct LoopIteration {
    pub began: Instant,
    pub ended: Instant,
}

impl LoopIteration {
    /// An iteration that ends now.
    pub fn since(began: Instant) -> Self {
        Self { began, ended: Instant::now() }
    }
}

//! What the agent asks of an election, and what it tells one.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use futures_util::future::BoxFuture;
use kube_vip_kubernetes::lease::LeaseName;
use tokio::time::Instant;

use super::quorum::Member;
use crate::config::{Config, ServicePorts};
use crate::view::{Check, Health, Link, Standings};

/// One way of choosing owners. `config` is always the configuration in force. The defaults are those of an election
/// without failover.
pub trait Election: Send + Sync {
    /// Goes by a changed configuration.
    fn configure(&mut self, before: &Config, config: &Config);

    /// Takes the steps that have become due; called before each plan.
    fn settle(&mut self, _config: &Config) {}

    /// Where this host stands, for each VIP.
    fn standings(&self, config: &Config) -> Standings;

    /// What holds for all VIPs.
    fn summary(&self) -> Summary;

    /// Whether this host holds a Lease, even one without VIPs. `None` is the main one, or a quorum's leadership.
    fn holds(&self, _lease: Option<&LeaseName>) -> bool {
        false
    }

    /// Says whether this host may own VIPs.
    fn set_eligibility(&mut self, _config: &Config, _eligibility: Eligibility<'_>) {}

    /// Says whether other hosts should get VIPs before this one.
    fn set_priority(&mut self, _config: &Config, _priority: Priority<'_>) {}

    /// Says where Services are best owned.
    fn set_placement(&mut self, _placement: Placement) {}

    /// Whether some host has checked a VIP for conflicts; `None` if the election keeps no such record.
    fn is_verified(&self, _vip: &IpAddr) -> Option<bool> {
        None
    }

    /// Says which VIPs have not passed conflict detection on this host.
    fn set_unverified(&mut self, _vips: &BTreeSet<IpAddr>) {}

    /// Housekeeping, once a second.
    fn tick<'a>(&'a mut self, _config: &'a Config, _ports: &'a ServicePorts) -> BoxFuture<'a, ()> {
        Box::pin(async {})
    }

    /// Waits until the standings may have changed since the agent's `last` turn. Cancel safe.
    fn changed(&mut self, _last: Turn) -> BoxFuture<'_, ()> {
        Box::pin(std::future::pending())
    }

    /// Hands over the VIPs that another host can take, and ends.
    fn stop(self: Box<Self>) -> BoxFuture<'static, ()>;

    /// What only a quorum can do.
    fn member(&mut self) -> Option<&mut Member> {
        None
    }
}

/// The state of an election, as far as it is not about single VIPs.
#[derive(Clone, Debug, Default)]
pub struct Summary {
    /// This host owns a VIP that another host could take over.
    pub can_hand_over: bool,
    /// Whether this host holds the main Lease; `None` where there is none.
    pub leads: Option<bool>,
    /// The epoch of a VIP's first owner.
    pub first_epoch: u64,
    /// The seed of all hosts' tables, from the secret or the Lease that they share.
    pub seed: Option<u64>,
    /// Why this host owns less than it might, or others could own more than they should.
    pub notice: Option<String>,
    /// The time after which the standings may change without any event.
    pub changes_in: Option<Duration>,
}

/// What decides whether this host may own VIPs.
#[derive(Clone, Copy, Debug)]
pub struct Eligibility<'a> {
    /// The kernel ends ownership on time, also when the agent hangs.
    pub fenced: bool,
    /// The agent is about to end, or the host is drained.
    pub leaving: bool,
    /// This host's interfaces.
    pub links: &'a BTreeMap<String, Link>,
    /// The VIPs whose WireGuard tunnel this host cannot run.
    pub unservable: &'a [IpAddr],
}

impl Eligibility<'_> {
    pub(super) fn has_carrier(&self, interface: &str) -> bool {
        self.links.get(interface).is_some_and(|link| link.up && link.carrier)
    }
}

/// What decides whether other hosts come first.
#[derive(Clone, Copy, Debug)]
pub struct Priority<'a> {
    /// This host balances without kernel programs.
    pub degraded: bool,
    /// This host has yet to learn the connections that the owner translates.
    pub catching_up: bool,
    /// The results of this host's health checks.
    pub health: &'a BTreeMap<Check, Health>,
}

/// What decides which node should hold a Service's Lease.
#[derive(Clone, Debug, Default)]
pub struct Placement {
    /// The Services' ports and backends.
    pub ports: ServicePorts,
    /// The nodes whose agents are connected to this one.
    pub peers: BTreeSet<String>,
    /// This node can forward to Pods on other nodes without the service proxy.
    pub forwards: bool,
}

/// One turn of the agent's main loop.
#[derive(Clone, Copy, Debug)]
pub struct Turn {
    /// Its beginning.
    pub began: Instant,
    /// Its end.
    pub ended: Instant,
}

impl Turn {
    /// A turn that ends now.
    pub fn since(began: Instant) -> Self {
        Self { began, ended: Instant::now() }
    }
}

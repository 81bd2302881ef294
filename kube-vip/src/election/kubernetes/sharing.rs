//! How this host divides the Leases of Services with others, from one second to the next.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use kube_vip_kubernetes::Part;
use kube_vip_kubernetes::lease::{LeaseName, Several};
use kube_vip_kubernetes::nodes::Node;
use tokio::sync::watch;
use tokio::time::Instant;

use super::ForServices;
use crate::config::{Config, Protocol, ServicePorts, Vip};
use crate::election::shares;
use crate::peer_annotation;
use crate::view::{Probe, Probes};

/// Nothing is given to others before it was theirs for so long: all have to see that.
const SETTLED: Duration = Duration::from_secs(3);

/// What was given back and nobody has taken is kept for so long.
const KEPT: Duration = Duration::from_secs(300);

/// An agent that has not moved its programs' clock for this long may be gone.
const ALIVE_SECONDS: u32 = 4;

pub(super) struct Sharing {
    services: ForServices,
    probes: watch::Receiver<Probes>,
    /// Leases of single Services, with the addresses of those that are better owned where their Pods are.
    own: BTreeMap<LeaseName, Vec<IpAddr>>,
    /// Since when this host has Leases that should be others'.
    excess: BTreeMap<LeaseName, Instant>,
    /// What it has given back, until somebody has taken it.
    given: BTreeSet<LeaseName>,
    keeps_until: Option<Instant>,
}

impl Sharing {
    pub(super) fn new(services: ForServices, probes: watch::Receiver<Probes>) -> Self {
        Self {
            services,
            probes,
            own: BTreeMap::new(),
            excess: BTreeMap::new(),
            given: BTreeSet::new(),
            keeps_until: None,
        }
    }

    pub(super) fn leases(&self) -> &Several {
        &self.services.leases
    }

    /// The Services of a changed configuration.
    pub(super) fn take_up(&mut self, config: &Config) {
        let shared: BTreeSet<LeaseName> = self.leases().names().collect();
        let own = config.vips.records().filter_map(Vip::lease).filter(|it| !shared.contains(it));
        self.own = own.map(|lease| (lease.clone(), Vec::new())).collect();
        if self.own.is_empty() {
            return;
        }
        let local = config.services.values().filter(|service| service.policy == "Local");
        for vip in local.flat_map(|service| &service.vips) {
            if let Some(near) = config.vips.lease(vip).and_then(|lease| self.own.get_mut(lease)) {
                near.push(*vip);
            }
        }
    }

    /// What this host does about each Lease. `ports` say who serves which address, and `holder` who has a Lease.
    pub(super) fn parts(
        &mut self,
        ports: &ServicePorts,
        holder: impl Fn(&LeaseName) -> Option<String>,
    ) -> Vec<(LeaseName, Part)> {
        let able = self.able();
        let able: BTreeSet<&str> = able.iter().map(String::as_str).collect();
        let host = self.services.node.as_str();
        let shared: Vec<_> = self.leases().names().map(|lease| (holder(&lease), lease)).collect();
        let named: Vec<_> =
            shared.iter().map(|(by, lease)| (&*lease.name, by.as_deref())).collect();
        let parts = shares::of_shared(host, &able, &named);
        let of_own = |(lease, local): (&LeaseName, &Vec<IpAddr>)| {
            let holder = holder(lease);
            let near = (!local.is_empty()).then(|| near(ports, local));
            let part = shares::of_own(host, &able, (&lease.name, holder.as_deref()), near.as_ref());
            (holder, lease.clone(), part)
        };
        let own: Vec<_> = self.own.iter().map(of_own).collect();
        let shared =
            shared.into_iter().zip(parts).map(|((holder, lease), part)| (holder, lease, part));
        let (all, now) = (shared.chain(own).collect::<Vec<_>>(), Instant::now());
        let at_once = !able.contains(host);
        all.into_iter()
            .map(|(holder, lease, part)| {
                let part = self.settled(&lease, holder.as_deref(), part, at_once, now);
                (lease, part)
            })
            .collect()
    }

    /// The same part, but a Lease is given to others only where that is sure to do any good.
    fn settled(
        &mut self,
        lease: &LeaseName,
        holder: Option<&str>,
        part: Part,
        at_once: bool,
        now: Instant,
    ) -> Part {
        let is_ours = holder == Some(&self.services.node);
        if holder.is_some() && self.given.remove(lease) && is_ours {
            self.keeps_until = Some(now + KEPT);
        }
        if part != Part::Leaves {
            self.excess.remove(lease);
            return part;
        }
        let since = *self.excess.entry(lease.clone()).or_insert(now);
        let keeps = self.keeps_until.is_some_and(|until| now < until);
        if keeps || !at_once && now < since + SETTLED {
            return Part::Takes;
        }
        self.given.insert(lease.clone());
        Part::Leaves
    }

    /// The nodes that can own and are not to be spared: this one, and those whose agents are there.
    fn able(&self) -> BTreeSet<String> {
        let ForServices { leases, node: host, nodes } = &self.services;
        let (nodes, probes) = (nodes.borrow(), self.probes.borrow());
        let is_there = |node: &Node| {
            let answers = |address: &IpAddr| match probes.get(address) {
                Some(Probe::Answered(answer)) => answer.age <= ALIVE_SECONDS,
                _ => false,
            };
            node.ready
                && peer_annotation::services_leases(node) == Some(leases.number)
                && node.addresses.iter().any(answers)
        };
        let Some(nodes) = nodes.as_ref().filter(|nodes| nodes.contains_key(host)) else {
            return [host.clone()].into();
        };
        let able =
            nodes.iter().filter(|(name, node)| !node.spared && (*name == host || is_there(node)));
        able.map(|(name, _)| name.clone()).collect()
    }
}

/// The nodes whose Pods serve these addresses.
fn near(ports: &ServicePorts, vips: &[IpAddr]) -> BTreeSet<String> {
    let on = |vip: &IpAddr| {
        let vip = *vip;
        ports.starting_at(&(vip, 0, Protocol::Tcp)).take_while(move |((it, ..), _)| *it == vip)
    };
    let backends = vips.iter().flat_map(on).flat_map(|(_, balancer)| balancer.backends.iter());
    let serving = backends.filter(|backend| backend.weight > 0);
    serving.filter_map(|backend| backend.node.as_deref().map(str::to_owned)).collect()
}

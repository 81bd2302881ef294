//! Concludes from one survey which other load balancers run, and which Services they take. Performs no I/O.

mod leases;
mod statuses;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use kube_vip_kubernetes::lease::LeaseName;
use kube_vip_kubernetes::nodes::Nodes;
use kube_vip_kubernetes::services::{Name, Service, Services};

use super::balancer::{Balancer, NO_CLASS, Presence, Presences, State, class_of};
use super::filter::was_served;
use super::identity::Identity;
use super::survey::Survey;
use crate::settings::Takeover;
use crate::sources::kubernetes::addresses::in_status;

/// The Lease for Services of Go kube-vip and of the unnamed installation.
pub(super) const GO_LEASE: &str = "plndr-svcs-lock";

/// What the agent knew when a survey began.
#[derive(Default)]
pub(super) struct Cluster {
    pub(super) services: Services,
    /// The last output of the filter.
    pub(super) filtered: Services,
    pub(super) nodes: Nodes,
    /// The load balancers that have been seen running.
    pub(super) known: BTreeSet<Balancer>,
}

impl Cluster {
    pub(super) fn is_served(&self, name: &Name, service: &Service) -> bool {
        was_served(&self.filtered, name, service)
    }
}

pub(super) struct Scene<'a> {
    identity: &'a Identity,
    cluster: &'a Cluster,
    survey: &'a Survey,
}

impl<'a> Scene<'a> {
    pub(super) fn new(identity: &'a Identity, cluster: &'a Cluster, survey: &'a Survey) -> Self {
        Self { identity, cluster, survey }
    }

    /// Every other load balancer that runs, or may.
    pub(super) fn sightings(&self) -> Presences {
        let mut found = self.seen_in_api();
        for (balancer, services) in self.foreign_services() {
            if let Some((state, evidence)) = self.seen_on_link(&balancer, &services) {
                add(&mut found, balancer.clone(), state, evidence);
            }
            if let Some(presence) = found.get_mut(&balancer)
                && self.trusts_tenants()
            {
                let classes = services.iter().map(|(_, service)| class_of(service).to_owned());
                presence.classes.extend(classes);
            }
        }
        found
    }

    /// Those of the [`Self::sightings`] that these agents must keep away from.
    pub(super) fn rivals(&self) -> Presences {
        let mut found = self.sightings();
        if self.would_lock_go_out() {
            let evidence = format!("its Services need the Lease {}", self.identity.lease);
            add(&mut found, Balancer::KubeVip, State::Running, evidence).has_our_lease = true;
        }

        if !self.identity.is_named()
            && let Some(presence) = found.get_mut(&Balancer::KubeVip)
            && !presence.has_our_lease
        {
            // Its statuses look like ours, so it is given no class that these agents evidently serve.
            for service in self.cluster.services.values().filter(|service| self.holds(service)) {
                presence.classes.remove(class_of(service));
            }
        }

        if let Some(presence) = found.get_mut(&Balancer::KubeVip)
            && self.may_replace_go(presence)
        {
            // A replacement would have stopped the Go agent on this node.
            presence.state = self.state_of_local_go();
            if presence.state == State::Stopped {
                found.remove(&Balancer::KubeVip);
            }
        }

        let services_by_writer = self.foreign_services();
        found.retain(|balancer, presence| {
            services_by_writer.contains_key(balancer) || self.is_rival(balancer, presence)
        });
        found
    }

    /// The addresses of the load balancers that the API server does not show to be running.
    pub(super) fn addresses_to_probe(&self) -> BTreeMap<Balancer, Vec<IpAddr>> {
        let found = self.seen_in_api();

        let mut candidates = BTreeMap::new();
        for (balancer, services) in self.foreign_services() {
            if found.get(&balancer).is_none_or(|presence| presence.state != State::Running) {
                candidates.insert(balancer, self.foreign_addresses(&services));
            }
        }
        candidates
    }

    /// Whether it is still open if a load balancer renews its Lease.
    pub(super) fn awaits_renewal(&self) -> bool {
        self.seen_in_api().values().any(|presence| presence.state == State::Suspected)
    }

    fn is_rival(&self, balancer: &Balancer, presence: &Presence) -> bool {
        if self.identity.works_with(balancer) {
            return false;
        }

        *balancer == Balancer::CloudProvider || presence.has_our_lease || self.competes(presence)
    }

    /// Whether Go, even if it is down now, needs these agents' Lease for Services that they would not serve.
    fn would_lock_go_out(&self) -> bool {
        let is_class_only = !self.identity.selects_class(NO_CLASS);
        if !is_class_only || self.identity.takeover == Takeover::Requested {
            return false;
        }

        if !self.has_go_written_our_lease() {
            return false;
        }

        let mut services = self.cluster.services.values();
        services
            .any(|service| service.class.is_none() && service.annotations.get("vipHost").is_some())
    }

    fn competes(&self, presence: &Presence) -> bool {
        presence.classes.iter().any(|class| self.identity.selects_class(class))
    }

    fn state_of_local_go(&self) -> State {
        let local = self.live_leases().filter(|(name, lease, _)| {
            lease.snapshot.record.holder == self.identity.node && self.is_of_go(name, lease)
        });
        local.map(|(_, _, state)| state).max().unwrap_or(State::Stopped)
    }

    /// Whether Go's agents and these may be two versions of one DaemonSet, or of one set of static Pods.
    fn may_replace_go(&self, go: &Presence) -> bool {
        if self.identity.takeover != Takeover::Implied
            || self.cluster.known.contains(&Balancer::KubeVip)
        {
            return false;
        }

        let separate_lease = self.identity.installation.services_lease();
        let has_common_service = self.cluster.services.values().any(|service| {
            self.identity.selects(service)
                && service.annotations.get("vipHost").is_some()
                && self.registered_lease(service).is_none_or(|lease| lease.name != separate_lease)
        });
        self.competes(go) || has_common_service
    }

    /// The other load balancers that live Leases and Pods reveal.
    fn seen_in_api(&self) -> Presences {
        let mut found = Presences::new();
        for (name, lease, state) in self.live_leases() {
            let Some((balancer, classes)) = self.holder_of(name, lease) else { continue };
            let is_rust = balancer == Balancer::KubeVip && !lease.snapshot.is_legacy;

            let presence = add(&mut found, balancer, state, format!("it holds the Lease {name}"));
            presence.classes.extend(classes);
            presence.has_our_lease |= *name == self.identity.lease;
            if is_rust {
                presence.name = "another kube-vip installation".to_owned();
            }
        }

        for pod in self.survey.pods.iter().flatten() {
            let may_be_own =
                pod.balancer == Balancer::KubeVip && self.identity.takeover == Takeover::Implied;
            if may_be_own || (pod.only_allocates && !self.identity.allocates()) {
                continue;
            }

            let evidence = format!("it has the Pod {}", pod.name);
            let presence = add(&mut found, pod.balancer.clone(), State::Running, evidence);
            presence.classes.extend(pod.classes.iter().cloned());
        }

        // Between two of its holders, Go's Lease still is not free for others.
        if let Some(presence) = found.get_mut(&Balancer::KubeVip) {
            presence.has_our_lease |= self.has_go_written_our_lease();
        }
        found
    }

    fn holds(&self, service: &Service) -> bool {
        in_status(service).any(|address| self.survey.held.contains(&address))
    }

    fn registered_lease(&self, service: &Service) -> Option<&LeaseName> {
        in_status(service).find_map(|address| self.survey.registered.get(&address))
    }
}

/// Adds a sign of life, and keeps the first of the strongest as the evidence.
fn add(found: &mut Presences, balancer: Balancer, state: State, evidence: String) -> &mut Presence {
    let presence = found.entry(balancer).or_insert_with_key(|balancer| Presence {
        name: balancer.to_string(),
        state: State::Stopped,
        ..Presence::default()
    });
    if state > presence.state {
        presence.state = state;
        presence.evidence = evidence;
    }
    presence
}

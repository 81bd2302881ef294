//! Marks the Services that are left to other load balancers. Performs no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use kube_vip_kubernetes::services::{Annotations, Name, Service, Services};

use super::TakenLeases;
use super::balancer::{Balancer, Presence, Presences, State, class_of};
use super::identity::Identity;
use crate::config::ServiceCondition;
use crate::settings::Takeover;
use crate::sources::kubernetes::addresses::in_status;
use crate::sources::kubernetes::quota::annotated;
use crate::status::condition::Code;

pub(super) struct Filter {
    identity: Identity,
    pub(super) rivals: Presences,
    /// The addresses that this installation held at the last survey.
    pub(super) held: BTreeSet<IpAddr>,
    /// The Services that wait for a survey.
    pub(super) unchecked: BTreeSet<Name>,
    pub(super) input: Services,
    /// The marked copies of the Services that are left.
    left: BTreeMap<Name, Arc<Service>>,
    pub(super) output: Services,
}

impl Filter {
    pub(super) fn new(identity: Identity) -> Self {
        Self {
            identity,
            rivals: Presences::new(),
            held: BTreeSet::new(),
            unchecked: BTreeSet::new(),
            input: Services::new(),
            left: BTreeMap::new(),
            output: Services::new(),
        }
    }

    /// Judges the Services that have changed. `is_outdated` says that a load balancer may have been installed since
    /// the last survey.
    pub(super) fn set_services(&mut self, services: &Services, is_outdated: bool) {
        let before = std::mem::replace(&mut self.input, services.clone());
        for change in before.changes(services) {
            let Some(service) = change.new else {
                self.left.remove(change.key);
                self.unchecked.remove(change.key);
                continue;
            };

            let old = change.old.filter(|old| old.uid == service.uid);
            if self.needs_survey(old.map(|old| &**old), service, is_outdated) {
                self.unchecked.insert(change.key.clone());
            }
            self.judge(change.key, service);
        }
        self.update_output();
    }

    /// Judges all Services, after a change to what is known.
    pub(super) fn judge_all(&mut self) {
        for (name, service) in self.input.clone().iter() {
            self.judge(name, service);
        }
        self.update_output();
    }

    pub(super) fn taken_leases(&self) -> TakenLeases {
        let kube_vip = self.rivals.get(&Balancer::KubeVip);
        TakenLeases {
            services: kube_vip.is_some_and(|presence| presence.has_our_lease),
            allocator: kube_vip.is_some() || self.rivals.contains_key(&Balancer::CloudProvider),
        }
    }

    /// Whether a Service that is left has a status from this load balancer.
    pub(super) fn has_services_of(&self, balancer: &Balancer) -> bool {
        self.left.values().any(|service| Balancer::of_status(service).as_ref() == Some(balancer))
    }

    fn update_output(&mut self) {
        self.output = self.input.clone();
        self.output.extend(self.left.clone());
    }

    /// Whether a changed Service may belong to a load balancer that is not known yet.
    fn needs_survey(&self, old: Option<&Service>, new: &Service, is_outdated: bool) -> bool {
        if !self.identity.selects(new) {
            return false;
        }

        if let Some(writer) = self.identity.foreign_writer(new) {
            let is_new_writer = old.and_then(Balancer::of_status).as_ref() != Some(&writer);
            return is_new_writer && !self.rivals.contains_key(&writer);
        }

        let is_contestable = old.is_none() && new.class.is_none();
        is_contestable && is_outdated && self.identity.takeover != Takeover::Implied
    }

    /// Keeps a marked copy of a Service that is left to another load balancer, and drops the copy
    /// otherwise.
    fn judge(&mut self, name: &Name, service: &Service) {
        let Some((code, text)) = self.reason_to_leave(name, service) else {
            self.left.remove(name);
            return;
        };

        let mut marked = service.clone();
        marked.annotations.extend([
            ("ignore", "true"),
            (Annotations::LEFT_REASON, code.name()),
            (Annotations::LEFT_MESSAGE, text.as_str()),
        ]);
        if self.left.get(name).is_none_or(|old| **old != marked) {
            self.left.insert(name.clone(), Arc::new(marked));
        }
    }

    /// Why these agents must not serve a Service, at least for now; `None` if they may.
    fn reason_to_leave(&self, name: &Name, service: &Service) -> Option<(Code, String)> {
        let is_unchecked = self.unchecked.contains(name);
        let is_undisputed = self.rivals.is_empty() && !is_unchecked;
        if is_undisputed || !self.identity.selects(service) || self.holds(service) {
            return None;
        }

        let is_served = was_served(&self.output, name, service);
        let Some((balancer, presence)) = self.rival_for(service) else {
            if is_served || !is_unchecked {
                return None;
            }
            let text = "checking whether another load balancer takes it";
            return Some((Code::AddressPending, text.to_owned()));
        };

        // These agents were only standbys for what Go holds under a common Lease.
        let is_implied = self.identity.takeover == Takeover::Implied;
        let shares_leases =
            presence.has_our_lease || (is_implied && *balancer == Balancer::KubeVip);
        let must_hand_back = shares_leases && presence.state != State::Suspected;
        if is_served && !must_hand_back {
            return None;
        }

        // Go kube-vip would announce this address, even if another controller writes the status.
        if is_implied && !balancer.is_kube_vip() && service.has_own_addresses() {
            return None;
        }
        Some(self.explain(service, presence))
    }

    pub(super) fn holds(&self, service: &Service) -> bool {
        let requested = annotated(service).filter_map(|word| word.parse().ok());
        let mut addresses = in_status(service).chain(requested);
        !service.ingress.is_empty() && addresses.any(|address| self.held.contains(&address))
    }

    /// The load balancer that serves the Service, or will.
    fn rival_for(&self, service: &Service) -> Option<(&Balancer, &Presence)> {
        let class = class_of(service);
        let mut rivals_for_class =
            self.rivals.iter().filter(|(_, rival)| rival.classes.contains(class));

        let Some(writer) = Balancer::of_status(service) else { return rivals_for_class.next() };
        if writer == self.identity.balancer() {
            // A kube-vip that has served it since had no reason to change the status.
            return rivals_for_class.find(|(balancer, _)| balancer.is_kube_vip());
        }
        if let Some(rival) = self.rivals.get_key_value(&writer) {
            return Some(rival);
        }
        rivals_for_class.find(|(balancer, _)| **balancer != Balancer::CloudProvider)
    }

    /// The code and message for a Service that is left to `rival`.
    fn explain(&self, service: &Service, rival: &Presence) -> (Code, String) {
        const COMMAND: &str = "repeat `kube-vip manifest install` with --takeOver (Helm: --set \
                               env.svc_takeover=true)";
        let name = &rival.name;
        let is_requested = self.identity.takeover == Takeover::Requested;

        match rival.state {
            State::Suspected => {
                (Code::AddressPending, format!("checking whether {name} still runs"))
            }
            _ if is_requested => {
                let text = format!("it is left to {name}; remove that to let kube-vip take over");
                (Code::LeftToOtherBalancer, text)
            }
            State::Stopped => {
                let text = format!(
                    "it is left to {name}, which has stopped; start that again, or {COMMAND}"
                );
                (Code::OtherBalancerStopped, text)
            }
            State::Running => {
                let mut text = format!(
                    "it is left to {name}; to take over, {COMMAND}, and then remove {name}"
                );

                let own_class = &self.identity.rules.class.name;
                if service.ingress.is_empty() && !rival.classes.contains(own_class) {
                    text += &format!("; or recreate it with loadBalancerClass: {own_class}");
                }
                (Code::LeftToOtherBalancer, text)
            }
        }
    }
}

/// Whether the filter has already passed this Service with an address.
pub(super) fn was_served(filtered: &Services, name: &Name, service: &Service) -> bool {
    filtered.get(name).is_some_and(|old| {
        old.uid == service.uid && !old.ingress.is_empty() && !old.annotations.is_on("ignore")
    })
}

pub(crate) fn is_left(service: &Service) -> bool {
    service.annotations.get(Annotations::LEFT_REASON).is_some()
}

/// Why a Service is left to another load balancer.
pub(crate) fn condition(service: &Service) -> Option<ServiceCondition> {
    let code = Code::from_name(service.annotations.get(Annotations::LEFT_REASON)?);
    let text = service.annotations.get(Annotations::LEFT_MESSAGE)?.to_owned();
    Some(ServiceCondition { reason: code.name(), text, waits: code != Code::OtherBalancerStopped })
}

/// The addresses in a Service's status, and those that it names. Go kube-vip writes no status before it has endpoints.
pub(crate) fn claimed_addresses(service: &Service) -> BTreeSet<IpAddr> {
    let words = annotated(service).chain(service.address.as_deref());
    let named = words.filter_map(|word| word.parse::<IpAddr>().ok());
    in_status(service).chain(named).map(|address| address.to_canonical()).collect()
}

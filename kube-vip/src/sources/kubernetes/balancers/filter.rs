//! Marks the Services that are left to other load balancers. Performs no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use kube_vip_kubernetes::services::{Annotations, Name, Service, Services};

use super::TakenLeases;
use super::balancer::{Balancer, OtherBalancers, Presence, State, class_of};
use super::identity::Identity;
use crate::config::ServiceCondition;
use crate::settings::Takeover;
use crate::sources::kubernetes::addresses::ips_in_status;
use crate::sources::kubernetes::quota::annotated_addresses;
use crate::status::condition::Code;

pub(super) struct Filter {
    identity: Identity,
    pub(super) competitors: OtherBalancers,
    /// The addresses that this installation held at the last survey.
    pub(super) addresses_we_hold: BTreeSet<IpAddr>,
    /// The Services that wait for a survey.
    pub(super) awaiting_survey: BTreeSet<Name>,
    pub(super) listed_services: Services,
    /// The marked copies of the Services that are left to other load balancers.
    left_to_others: BTreeMap<Name, Arc<Service>>,
    /// All Services, with the marked copies in place of their originals.
    pub(super) marked_services: Services,
}

impl Filter {
    /// Creates a filter that decides which Services to leave to other load balancers. It starts out empty.
    pub(super) fn new(identity: Identity) -> Self {
        Self {
            identity,
            competitors: OtherBalancers::new(),
            addresses_we_hold: BTreeSet::new(),
            awaiting_survey: BTreeSet::new(),
            listed_services: Services::new(),
            left_to_others: BTreeMap::new(),
            marked_services: Services::new(),
        }
    }

    /// Takes the current Services, and decides for each changed one whether to leave it to another load balancer.
    ///
    /// A survey is a search of the cluster for other load balancers. `is_survey_outdated` says that such a load
    /// balancer may have been installed since the last survey.
    pub(super) fn set_services(&mut self, services: &Services, is_survey_outdated: bool) {
        let old_services = std::mem::replace(&mut self.listed_services, services.clone());
        for change in old_services.changes(services) {
            let Some(service) = change.new else {
                // The Service has been deleted.
                self.left_to_others.remove(change.key);
                self.awaiting_survey.remove(change.key);
                continue;
            };

            // A Service that was recreated under the same name counts as new.
            let old = change.old.filter(|old| old.uid == service.uid);
            if self.needs_survey(old.map(|old| &**old), service, is_survey_outdated) {
                self.awaiting_survey.insert(change.key.clone());
            }
            self.filter_service(change.key, service);
        }
        self.rebuild_filtered_services();
    }

    /// Decides again for every Service whether to mark it as left to another load balancer. Call this when the list of
    /// competing load balancers has changed.
    pub(super) fn filter_all_services(&mut self) {
        for (name, service) in self.listed_services.clone().iter() {
            self.filter_service(name, service);
        }
        self.rebuild_filtered_services();
    }

    /// Returns which of our two election Leases are needed by Go kube-vip or its cloud provider. One Lease elects the
    /// node that serves Services, and the other the one that allocates addresses.
    pub(super) fn taken_leases(&self) -> TakenLeases {
        let kube_vip = self.competitors.get(&Balancer::KubeVip);
        TakenLeases {
            // `has_our_lease` means that Go kube-vip uses the Lease that we would use for Services.
            services: kube_vip.is_some_and(|presence| presence.has_our_lease),
            allocator: kube_vip.is_some()
                || self.competitors.contains_key(&Balancer::CloudProvider),
        }
    }

    /// Whether `balancer` has written the status of any Service that these agents leave to other load balancers.
    pub(super) fn has_services_of(&self, balancer: &Balancer) -> bool {
        self.left_to_others
            .values()
            .any(|service| Balancer::of_status(service).as_ref() == Some(balancer))
    }

    /// Rebuilds the list of all Services, in which those that are left to other load balancers carry a mark.
    fn rebuild_filtered_services(&mut self) {
        self.marked_services = self.listed_services.clone();
        self.marked_services.extend(self.left_to_others.clone());
    }

    /// Whether a changed Service may belong to a load balancer that is not known yet. Such a Service must wait for the
    /// next survey (a search for other load balancers).
    ///
    /// `is_survey_outdated` says that a load balancer may have been installed since the last survey.
    fn needs_survey(&self, old: Option<&Service>, new: &Service, is_survey_outdated: bool) -> bool {
        if !self.identity.selects(new) {
            return false;
        }

        // If another load balancer has just written the status, a survey is needed unless that writer is known.
        if let Some(writer) = self.identity.foreign_status_writer(new) {
            let old_writer = old.and_then(Balancer::of_status);
            let is_new_writer = old_writer.as_ref() != Some(&writer);
            return is_new_writer && !self.competitors.contains_key(&writer);
        }

        // Any load balancer may take a new Service without a class. But agents that may be replacing Go kube-vip, the
        // older implementation, serve such a Service without waiting.
        let is_new_without_class = old.is_none() && new.class.is_none();
        is_new_without_class && is_survey_outdated && !self.identity.may_replace_go_kube_vip()
    }

    /// Decides whether to leave a Service to another load balancer. If so, stores a copy of it in `left_to_others`,
    /// with annotations that make the agent ignore it and give the reason. If not, removes any such copy.
    fn filter_service(&mut self, name: &Name, service: &Service) {
        let Some((code, text)) = self.reason_to_leave(name, service) else {
            self.left_to_others.remove(name);
            return;
        };

        let mut marked = service.clone();
        marked.annotations.extend([
            ("ignore", "true"),
            (Annotations::LEFT_REASON, code.name()),
            (Annotations::LEFT_MESSAGE, text.as_str()),
        ]);
        if self.left_to_others.get(name).is_none_or(|old| **old != marked) {
            self.left_to_others.insert(name.clone(), Arc::new(marked));
        }
    }

    /// Returns the code and message that say why this installation must leave a Service to another load balancer, at
    /// least for now. Returns `None` if no other load balancer stands in the way.
    fn reason_to_leave(&self, name: &Name, service: &Service) -> Option<(Code, String)> {
        // A survey is a search of the cluster for other load balancers.
        let awaits_survey = self.awaiting_survey.contains(name);
        if self.competitors.is_empty() && !awaits_survey {
            return None;
        }
        // There is nothing to leave if we would not serve the Service anyway, or already hold one of its addresses.
        if !self.identity.selects(service) || self.has_address_we_hold(service) {
            return None;
        }

        let last_published = &self.marked_services;
        let was_already_served = was_served(last_published, name, service);
        let Some((balancer, presence)) = self.competitor_for(service) else {
            if awaits_survey && !was_already_served {
                let text = "checking whether another load balancer takes it";
                return Some((Code::AddressPending, text.to_owned()));
            }
            return None;
        };

        // A Service that this installation already serves normally stays with it.
        if was_already_served && !self.must_hand_back(balancer, presence) {
            return None;
        }

        // Go kube-vip, the older implementation, announces the addresses in the `loadbalancerIPs` annotation
        // (`has_own_addresses`) even if another controller writes the status. Agents that replace it do the same.
        if self.identity.may_replace_go_kube_vip()
            && !balancer.is_kube_vip()
            && service.has_own_addresses()
        {
            return None;
        }
        Some(self.describe_left_service(service, presence))
    }

    /// Whether we must hand even the Services that we already serve to another load `balancer`. `presence` is what is
    /// known about that load balancer.
    ///
    /// That applies to a Go kube-vip (`Balancer::KubeVip`) that uses the same Leases as we do, because we were only its
    /// standbys. A mere suspicion that it runs is not enough.
    fn must_hand_back(&self, balancer: &Balancer, presence: &Presence) -> bool {
        let shares_leases = presence.has_our_lease
            || (self.identity.may_replace_go_kube_vip() && *balancer == Balancer::KubeVip);
        shares_leases && presence.state != State::Suspected
    }

    /// Whether an agent of this installation holds one of the Service's addresses, either from its status or from its
    /// annotation. A Service with an empty status is not being served, even if it asks for such an address.
    pub(super) fn has_address_we_hold(&self, service: &Service) -> bool {
        if service.ingress.is_empty() {
            return false;
        }

        let requested = annotated_addresses(service).filter_map(|address| address.parse().ok());
        let mut addresses = ips_in_status(service).chain(requested);
        addresses.any(|address| self.addresses_we_hold.contains(&address))
    }

    /// Returns the other load balancer that serves a Service or will take it, with what is known about that balancer.
    /// This is the one that has written the Service's status, or else one that serves its `loadBalancerClass`.
    fn competitor_for(&self, service: &Service) -> Option<(&Balancer, &Presence)> {
        let class = class_of(service);
        let mut competitors_for_class =
            self.competitors.iter().filter(|(_, competitor)| competitor.classes.contains(class));

        let Some(writer) = Balancer::of_status(service) else {
            return competitors_for_class.next();
        };
        if writer == self.identity.balancer() {
            // The status looks like ours. But another kube-vip may have taken the Service over without rewriting the
            // status, since it would write the same.
            return competitors_for_class.find(|(balancer, _)| balancer.is_kube_vip());
        }
        if let Some(competitor) = self.competitors.get_key_value(&writer) {
            return Some(competitor);
        }
        // The status is from a load balancer that is not known to run, so another one may take the Service. That cannot
        // be kube-vip-cloud-provider, which only allocates addresses and serves none.
        competitors_for_class.find(|(balancer, _)| **balancer != Balancer::CloudProvider)
    }

    /// Returns the condition code and the user's message for a Service that is left to the load balancer `competitor`.
    /// The message says how to let kube-vip take over.
    fn describe_left_service(&self, service: &Service, competitor: &Presence) -> (Code, String) {
        const HOW_TO_TAKE_OVER: &str = "repeat `kube-vip manifest install` with --takeOver (Helm: --set \
                               env.svc_takeover=true)";
        let name = &competitor.name;
        let is_takeover_requested = self.identity.takeover == Takeover::Requested;

        match competitor.state {
            // It is not certain yet that the competitor is alive.
            State::Suspected => {
                (Code::AddressPending, format!("checking whether {name} still runs"))
            }
            _ if is_takeover_requested => {
                let text = format!("it is left to {name}; remove that to let kube-vip take over");
                (Code::LeftToOtherBalancer, text)
            }
            State::Stopped if self.identity.takeover == Takeover::Implied => {
                let text = format!(
                    "it is left to {name}, which has stopped; start that again, or wait about a \
                     minute for kube-vip to take over"
                );
                (Code::OtherBalancerStopped, text)
            }
            State::Stopped => {
                let text = format!(
                    "it is left to {name}, which has stopped; start that again, or {HOW_TO_TAKE_OVER}"
                );
                (Code::OtherBalancerStopped, text)
            }
            State::Running => {
                let mut text = format!(
                    "it is left to {name}; to take over, {HOW_TO_TAKE_OVER}, and then remove {name}"
                );

                let own_class = &self.identity.rules.class.name;
                // A Service that has no address yet can also reach us through our class, if the competitor ignores that
                // class.
                if service.ingress.is_empty() && !competitor.classes.contains(own_class) {
                    text += &format!("; or recreate it with loadBalancerClass: {own_class}");
                }
                (Code::LeftToOtherBalancer, text)
            }
        }
    }
}

/// Whether this installation was already serving the Service. That is so if `last_published`, the Services as they were
/// last passed to the agent, has the same object with a status, and without the `ignore` mark.
pub(super) fn was_served(last_published: &Services, name: &Name, service: &Service) -> bool {
    last_published.get(name).is_some_and(|old| {
        old.uid == service.uid && !old.ingress.is_empty() && !old.annotations.is_on("ignore")
    })
}

/// Whether the filter has marked the Service as one that these agents leave to another load balancer.
pub(crate) fn is_left_to_other_balancer(service: &Service) -> bool {
    service.annotations.get(Annotations::LEFT_REASON).is_some()
}

/// The condition that explains why a Service is left to another load balancer; `None` if it is not. The filter has
/// stored the code (`LEFT_REASON`) and the message (`LEFT_MESSAGE`) as annotations on the agent's own copy of the
/// Service.
pub(crate) fn condition(service: &Service) -> Option<ServiceCondition> {
    let code = Code::from_name(service.annotations.get(Annotations::LEFT_REASON)?);
    let text = service.annotations.get(Annotations::LEFT_MESSAGE)?.to_owned();

    // Only a stopped load balancer deserves a warning. Setting `waits` suppresses the warning.
    let is_normal = code != Code::OtherBalancerStopped;
    Some(ServiceCondition { reason: code.name(), text, waits: is_normal })
}

/// The addresses in a Service's status, and those that it names. Go kube-vip writes no status before it has endpoints.
pub(crate) fn claimed_addresses(service: &Service) -> BTreeSet<IpAddr> {
    let words = annotated_addresses(service).chain(service.address.as_deref());
    let named = words.filter_map(|word| word.parse::<IpAddr>().ok());
    ips_in_status(service).chain(named).map(|address| address.to_canonical()).collect()
}

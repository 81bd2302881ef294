//! Concludes from one survey which other load balancers run, and which Services they take. Performs no I/O.

mod leases;
mod statuses;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use kube_vip_kubernetes::lease::LeaseName;
use kube_vip_kubernetes::nodes::Nodes;
use kube_vip_kubernetes::services::{Name, Service, Services};

use super::balancer::{Balancer, NO_CLASS, OtherBalancers, Presence, State, class_of};
use super::filter::was_served;
use super::identity::Identity;
use super::survey::Survey;
use crate::settings::Takeover;
use crate::sources::kubernetes::addresses::ips_in_status;

/// The Lease for Services of Go kube-vip and of the unnamed installation.
pub(super) const GO_LEASE: &str = "plndr-svcs-lock";

/// What the agent knew when a survey began.
#[derive(Default)]
pub(super) struct Cluster {
    pub(super) services: Services,
    /// The last output of the filter.
    pub(super) last_published: Services,
    pub(super) nodes: Nodes,
    /// The load balancers that have been seen running.
    pub(super) known_balancers: BTreeSet<Balancer>,
}

impl Cluster {
    /// Whether this agent was serving the Service when the search for other load balancers began.
    pub(super) fn is_served(&self, name: &Name, service: &Service) -> bool {
        was_served(&self.last_published, name, service)
    }
}

/// Interprets the result of a survey, which is one search for other load balancers.
pub(super) struct SurveyAnalysis<'a> {
    identity: &'a Identity,
    cluster: &'a Cluster,
    survey: &'a Survey,
}

impl<'a> SurveyAnalysis<'a> {
    pub(super) fn new(identity: &'a Identity, cluster: &'a Cluster, survey: &'a Survey) -> Self {
        Self { identity, cluster, survey }
    }

    /// Returns every other load balancer that runs or may run in the cluster. The evidence is its Leases and Pods in
    /// the API server, and the replies to ARP or NDP probes for its Services' addresses.
    pub(super) fn detected_balancers(&self) -> OtherBalancers {
        let mut found = self.balancers_seen_in_api();
        for (balancer, services) in self.services_by_status_writer() {
            if let Some((state, evidence)) = self.state_from_probes(&balancer, &services) {
                record_evidence(&mut found, balancer.clone(), state, evidence);
            }

            // A load balancer is assumed to serve the classes of the Services whose status it has written. Only a new
            // installation assumes that. Otherwise a tenant could forge a status, and take a whole class away from us.
            if let Some(presence) = found.get_mut(&balancer)
                && self.is_new_installation()
            {
                let classes = services.iter().map(|(_, service)| class_of(service).to_owned());
                presence.classes.extend(classes);
            }
        }
        found
    }

    /// Returns the other load balancers whose Services this installation must leave alone: those that have written the
    /// status of a Service that it would serve, or that compete with it for a class or a Lease.
    pub(super) fn competitors(&self) -> OtherBalancers {
        let mut found = self.detected_balancers();

        // Go kube-vip, the older implementation, counts as running for as long as it needs the Lease that we would use.
        if self.would_block_go_kube_vip() {
            let evidence = format!("its Services need the Lease {}", self.identity.lease);
            let go_kube_vip =
                record_evidence(&mut found, Balancer::KubeVip, State::Running, evidence);
            go_kube_vip.has_our_lease = true;
        }

        // Drop the signs of Go kube-vip that really come from this installation, or from its rolling update.
        self.remove_own_classes_from_go_kube_vip(&mut found);
        self.remove_go_kube_vip_if_replaced(&mut found);

        let services_by_writer = self.services_by_status_writer();
        found.retain(|balancer, presence| {
            services_by_writer.contains_key(balancer) || self.is_competitor(balancer, presence)
        });
        found
    }

    /// Corrects the `loadBalancerClass` values that `found` attributes to Go kube-vip, the older implementation, by
    /// removing those of the Services that this installation holds.
    ///
    /// Only an installation without a name needs this, because it writes the same statuses as Go kube-vip.
    fn remove_own_classes_from_go_kube_vip(&self, found: &mut OtherBalancers) {
        if self.identity.has_installation_name() {
            return;
        }
        let Some(go_kube_vip) = found.get_mut(&Balancer::KubeVip) else { return };
        // If Go kube-vip holds the Lease that we would use for Services, it really does compete for our classes.
        if go_kube_vip.has_our_lease {
            return;
        }

        for service in self.cluster.services.values() {
            if self.has_address_we_hold(service) {
                go_kube_vip.classes.remove(class_of(service));
            }
        }
    }

    /// Removes Go kube-vip, the older implementation, from `found` if these agents are replacing it in a rolling
    /// update.
    ///
    /// Such an update stops Go kube-vip on a node before it starts this agent there. So only Go kube-vip's state on
    /// this node matters, and overwrites its cluster-wide state in `found`. If it has stopped here, it is removed.
    fn remove_go_kube_vip_if_replaced(&self, found: &mut OtherBalancers) {
        if let Some(go_kube_vip) = found.get_mut(&Balancer::KubeVip)
            && self.may_be_in_rolling_update(go_kube_vip)
        {
            go_kube_vip.state = self.state_of_go_kube_vip_on_this_node();
            if go_kube_vip.state == State::Stopped {
                found.remove(&Balancer::KubeVip);
            }
        }
    }

    /// Returns the Service addresses of each other load balancer that no Lease or Pod shows to be running. Probing
    /// those on the network tells whether it is alive.
    pub(super) fn addresses_to_probe(&self) -> BTreeMap<Balancer, Vec<IpAddr>> {
        let found = self.balancers_seen_in_api();

        let mut candidates = BTreeMap::new();
        for (balancer, services) in self.services_by_status_writer() {
            if found.get(&balancer).is_none_or(|presence| presence.state != State::Running) {
                candidates.insert(balancer, self.foreign_addresses(&services));
            }
        }
        candidates
    }

    /// Whether some load balancer is only suspected to run, because its Lease has not been watched for long enough to
    /// see whether it is still renewed.
    pub(super) fn has_unconfirmed_balancer(&self) -> bool {
        self.balancers_seen_in_api().values().any(|presence| presence.state == State::Suspected)
    }

    /// Whether another load `balancer` would contend with this installation: it allocates addresses too, holds our
    /// Lease, or serves one of our `loadBalancerClass` values. `presence` is what is known about it. A load balancer
    /// that we cooperate with never counts.
    fn is_competitor(&self, balancer: &Balancer, presence: &Presence) -> bool {
        if self.identity.works_with(balancer) {
            return false;
        }

        // `CloudProvider` is kube-vip-cloud-provider, which allocates addresses.
        *balancer == Balancer::CloudProvider
            || presence.has_our_lease
            || self.serves_one_of_our_classes(presence)
    }

    /// Whether taking our usual Lease would leave Services of Go kube-vip, the older implementation, unserved.
    ///
    /// Go kube-vip serves Services only while it holds that Lease. If we held it and ignored the Services without a
    /// class, nobody would serve them. This applies even while Go kube-vip is down, unless the user has asked for a
    /// takeover.
    fn would_block_go_kube_vip(&self) -> bool {
        if self.identity.selects_class(NO_CLASS) || self.identity.takeover == Takeover::Requested {
            return false;
        }
        if !self.is_our_lease_written_by_go_kube_vip() {
            return false;
        }

        // kube-vip sets `vipHost` on the Services that it serves.
        let mut services = self.cluster.services.values();
        services
            .any(|service| service.class.is_none() && service.annotations.get("vipHost").is_some())
    }

    fn serves_one_of_our_classes(&self, presence: &Presence) -> bool {
        presence.classes.iter().any(|class| self.identity.selects_class(class))
    }

    /// Whether Go kube-vip, the older implementation, runs on this node, going by the Leases that it holds under this
    /// node's name. The most alive of them decides: states are ordered from `Stopped` through `Suspected` to `Running`.
    fn state_of_go_kube_vip_on_this_node(&self) -> State {
        let local = self.live_leases().filter(|(name, lease, _)| {
            lease.snapshot.record.holder == self.identity.node
                && self.is_written_by_go_kube_vip(name, lease)
        });
        local.map(|(_, _, state)| state).max().unwrap_or(State::Stopped)
    }

    /// Whether this agent may be part of a rolling update that replaces Go kube-vip, the older implementation, within
    /// one DaemonSet or one set of static Pods. `go_kube_vip` is what is known about it.
    fn may_be_in_rolling_update(&self, go_kube_vip: &Presence) -> bool {
        // If Go kube-vip (`Balancer::KubeVip`) has been seen running beside us, we are not replacing it.
        let is_known_as_separate = self.cluster.known_balancers.contains(&Balancer::KubeVip);
        if !self.identity.may_replace_go_kube_vip() || is_known_as_separate {
            return false;
        }

        // In a rolling update both versions have the same settings, so they serve the same classes or Services. A
        // Service is common to both if we select it, and some kube-vip has announced it (`vipHost`). It does not count
        // if we registered it under a Lease that Go kube-vip does not use.
        let our_exclusive_lease = self.identity.installation.services_lease();
        let has_common_service = self.cluster.services.values().any(|service| {
            self.identity.selects(service)
                && service.annotations.get("vipHost").is_some()
                && self
                    .lease_in_our_registry(service)
                    .is_none_or(|lease| lease.name != our_exclusive_lease)
        });
        self.serves_one_of_our_classes(go_kube_vip) || has_common_service
    }

    /// Returns the other load balancers that the API server reveals, through their Leases and Pods.
    fn balancers_seen_in_api(&self) -> OtherBalancers {
        let mut found = OtherBalancers::new();
        self.add_lease_holders(&mut found);
        self.add_balancers_with_pods(&mut found);

        // Our Lease for Services belongs to Go kube-vip (`Balancer::KubeVip`) if Go kube-vip wrote it last. That is so
        // even while the Lease has no holder.
        if let Some(presence) = found.get_mut(&Balancer::KubeVip) {
            presence.has_our_lease |= self.is_our_lease_written_by_go_kube_vip();
        }
        found
    }

    /// Adds to `found` each other load balancer that holds a Lease, unless that Lease has been abandoned.
    fn add_lease_holders(&self, found: &mut OtherBalancers) {
        for (name, lease, state) in self.live_leases() {
            let Some((balancer, classes)) = self.holder_of(name, lease) else { continue };
            // `KubeVip` is Go kube-vip or another installation of this program. Only Go kube-vip writes the legacy
            // format.
            let is_rust_installation = balancer == Balancer::KubeVip && !lease.snapshot.is_legacy;

            let evidence = format!("it holds the Lease {name}");
            let presence = record_evidence(found, balancer, state, evidence);
            presence.classes.extend(classes);
            presence.has_our_lease |= *name == self.identity.lease;
            if is_rust_installation {
                presence.name = "another kube-vip installation".to_owned();
            }
        }
    }

    /// Adds to `found`, as running, each other load balancer that has a Pod.
    fn add_balancers_with_pods(&self, found: &mut OtherBalancers) {
        let Some(pods) = &self.survey.pods else { return };

        for pod in pods {
            // Agents that replace Go kube-vip run from its manifest, so their Pods look like its Pods
            // (`Balancer::KubeVip`).
            let may_be_own =
                pod.balancer == Balancer::KubeVip && self.identity.may_replace_go_kube_vip();
            // A Pod that only allocates addresses is no competitor unless we allocate too.
            let is_harmless_allocator = pod.only_allocates && !self.identity.allocates();
            if may_be_own || is_harmless_allocator {
                continue;
            }

            let evidence = format!("it has the Pod {}", pod.name);
            let presence = record_evidence(found, pod.balancer.clone(), State::Running, evidence);
            presence.classes.extend(pod.classes.iter().cloned());
        }
    }

    fn has_address_we_hold(&self, service: &Service) -> bool {
        ips_in_status(service).any(|address| self.survey.addresses_we_hold.contains(&address))
    }

    /// Looks up the addresses of the Service's status in our registry, where our agents list the addresses that they
    /// announce. Returns the Lease under which the first match is listed.
    fn lease_in_our_registry(&self, service: &Service) -> Option<&LeaseName> {
        ips_in_status(service).find_map(|address| self.survey.our_registry.get(&address))
    }
}

/// Notes that `evidence` shows `balancer` to be in `state`, and returns its entry in `found`.
///
/// The entry keeps the most alive state seen so far (`Stopped` < `Suspected` < `Running`), with the first evidence for
/// it.
fn record_evidence(
    found: &mut OtherBalancers,
    balancer: Balancer,
    state: State,
    evidence: String,
) -> &mut Presence {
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

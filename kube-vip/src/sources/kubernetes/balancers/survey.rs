//! Collects the signs of other load balancers from the API server and the link.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures_util::future::try_join_all;
use kube_vip_kubernetes::client::Access;
use kube_vip_kubernetes::inspect::Query;
use kube_vip_kubernetes::lease::{LeaseName, Snapshot};
use kube_vip_kubernetes::ownership::{self, Api as _, REGISTRY, RegistryApi};
use kube_vip_kubernetes::store::BALANCERS_STORE;
use kube_vip_kubernetes::survey::{self, Claim, Lease};
use kube_vip_kubernetes::{Client, Installation};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tracing::debug;

use super::balancer::{Balancer, State};
use super::identity::Identity;
use super::pods::{self, BalancerPod};
use super::sightings::{Cluster, GO_LEASE, SurveyAnalysis};
use super::tracker::SharedRecord;
use crate::sources::duplicates::{self, IPVS_DEVICE, Segment};
use crate::sources::links::Links;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// How long an address or a released Lease must be silent to count as abandoned.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(3);

/// `renewTime` comes from the holder's clock.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(60);

/// A Lease that differs from an older reading may have been abandoned since.
const MAX_COMPARISON_AGE: Duration = Duration::from_secs(15);

/// One live Lease or address proves that its load balancer runs, so a sample suffices.
const MAX_SERVICE_LEASES: usize = 8;
const MAX_PROBES: usize = 32;
const MAX_PROBED_BALANCERS: usize = 8;

#[derive(Default)]
pub(super) struct Survey {
    pub(super) leases: BTreeMap<LeaseName, (Lease, State)>,
    /// `None` if they cannot be listed.
    pub(super) pods: Option<Vec<BalancerPod>>,
    /// The addresses that could be probed.
    pub(super) probe_results: BTreeMap<IpAddr, State>,
    /// Each address in this installation's registry, with its Lease.
    pub(super) our_registry: BTreeMap<IpAddr, LeaseName>,
    /// Those of them that an agent holds now.
    pub(super) addresses_we_hold: BTreeSet<IpAddr>,
    pub(super) shared_record: SharedRecord,
}

/// Remembers earlier surveys, because only a change shows that a Lease is alive.
pub(super) struct Surveyor {
    server: Access,
    identity: Identity,
    /// `None` outside the cluster, where nothing can be probed.
    links: Option<watch::Receiver<Links>>,
    renewals: BTreeMap<LeaseName, Renewal>,
    silent_since: BTreeMap<IpAddr, Instant>,
    answered_last_probe: BTreeSet<IpAddr>,
}

/// The last `renewTime` of a Lease.
#[derive(Clone, Copy)]
struct Renewal {
    renew_time: i64,
    renew_time_seen_at: Instant,
    has_seen_renewal: bool,
}

impl Surveyor {
    pub(super) fn new(
        server: Access,
        identity: Identity,
        links: Option<watch::Receiver<Links>>,
    ) -> Self {
        Self {
            server,
            identity,
            links,
            renewals: BTreeMap::new(),
            silent_since: BTreeMap::new(),
            answered_last_probe: BTreeSet::new(),
        }
    }

    /// Searches for signs of other load balancers. Reads Leases and Pods from the API server, and then sends ARP or NDP
    /// probes for the Service addresses of the load balancers that have no live Lease or Pod.
    pub(super) async fn survey(&mut self, cluster: &Cluster) -> Result<Survey> {
        let client = survey::client(&self.server).await?;
        let (leases, pods) = tokio::join!(
            timeout(REQUEST_TIMEOUT, self.read_leases(&client, cluster)),
            self.read_pods(&client, cluster)
        );
        // The outer error is the timeout.
        let leases = leases.context("failed to list Leases")?.context("failed to list Leases")?;

        // One Lease object stores the list of other load balancers that our agents have seen.
        let mut survey = Survey { pods, ..Survey::default() };
        if let Some(record) = leases.get(&self.identity.store_lease_name(BALANCERS_STORE)) {
            survey.shared_record = SharedRecord::parse(&record.annotations);
        }

        // Another is the registry, in which our agents claim the addresses that they announce.
        let claims = match leases.get(&self.identity.store_lease_name(REGISTRY)) {
            Some(registry) => ownership::claims(&registry.annotations),
            None => Vec::new(),
        };
        survey.leases = self.track_renewals(leases);
        // Find out from the claims which addresses are ours, and probe only the others.
        self.add_own_addresses(&mut survey, &claims, cluster).await;

        let candidates = SurveyAnalysis::new(&self.identity, cluster, &survey).addresses_to_probe();
        survey.probe_results = self.probe(candidates).await;
        // `Running` means that an address has answered its probe. The answer may come from one of our own agents that
        // has claimed the address since the registry was read.
        if survey.probe_results.values().any(|state| *state == State::Running) {
            self.reread_registry(&client, &mut survey).await?;
        }
        Ok(survey)
    }

    /// Reads the registry of this installation's addresses again, and adds them to `survey`.
    ///
    /// An agent registers an address before it answers ARP for it. After this call, an answer from one of our own
    /// agents therefore cannot be mistaken for another load balancer.
    async fn reread_registry(&self, client: &Client, survey: &mut Survey) -> Result<()> {
        let LeaseName { namespace, name } = self.identity.store_lease_name(REGISTRY);
        let request = survey::leases(client, Some(&namespace), Query::Name(&name));

        for registry in timeout(REQUEST_TIMEOUT, request).await??.values() {
            for claim in ownership::claims(&registry.annotations) {
                for address in claim.addresses {
                    survey.our_registry.insert(address, claim.lease.clone());
                }
            }
        }
        Ok(())
    }

    /// Lists the Pods of other load balancers. `None` if that fails or is not attempted.
    async fn read_pods(&self, client: &Client, cluster: &Cluster) -> Option<Vec<BalancerPod>> {
        // The RBAC rules in Go kube-vip's manifests may forbid listing Pods. With such a manifest, it is tried only if
        // there is already some sign of another load balancer.
        if self.identity.may_replace_go_kube_vip() && cluster.known_balancers.is_empty() {
            let mut services = cluster.services.values();
            let has_foreign_status =
                services.any(|service| self.identity.foreign_status_writer(service).is_some());
            if !has_foreign_status {
                return None;
            }
        }

        match timeout(REQUEST_TIMEOUT, list_pods(client)).await.ok()? {
            Ok(pods) => Some(pods),
            Err(error) => {
                debug!(%error, "failed to list the Pods of other load balancers");
                None
            }
        }
    }

    /// Lists the Leases of this installation, and those that other load balancers may hold.
    async fn read_leases(
        &self,
        client: &Client,
        cluster: &Cluster,
    ) -> Result<BTreeMap<LeaseName, Lease>> {
        let Identity { namespace, lease, .. } = &self.identity;
        let service_leases = self.sample_service_leases(cluster);
        let installation_leases = self.other_installations_leases(cluster);

        let any_namespace = None;
        let mut requests = Vec::new();
        let mut namespaces = BTreeSet::from([namespace.as_str(), &lease.namespace]);

        // If the agent runs from a manifest of Go kube-vip (the older implementation) that limits it to one namespace,
        // its RBAC rules may cover no other.
        let may_lack_cluster_access =
            self.identity.may_replace_go_kube_vip() && self.identity.rules.namespace.is_some();
        if !may_lack_cluster_access {
            requests.push(survey::leases(client, any_namespace, Query::Name(GO_LEASE)));
            namespaces.insert("kube-system");
        }

        for namespace in namespaces {
            requests.push(survey::leases(client, Some(namespace), Query::All));
        }
        for LeaseName { namespace, name } in &service_leases {
            requests.push(survey::leases(client, Some(namespace), Query::Name(name)));
        }
        for name in &installation_leases {
            requests.push(survey::leases(client, any_namespace, Query::Name(name)));
        }

        Ok(try_join_all(requests).await?.into_iter().flatten().collect())
    }

    /// Picks up to [`MAX_SERVICE_LEASES`] Leases to read for signs of another kube-vip that elects a leader for each
    /// Service (`svc_election`). They belong to Services that some kube-vip has annotated, but that we do not serve.
    fn sample_service_leases(&self, cluster: &Cluster) -> Vec<LeaseName> {
        let mut candidates = Vec::new();
        for (name, service) in cluster.services.iter() {
            if let Some(host) = service.annotations.get("vipHost")
                && !cluster.is_served(name, service)
            {
                let is_irrelevant = !self.identity.selects(service);
                let is_remote = host != self.identity.node;
                candidates.push((is_irrelevant, is_remote, name));
            }
        }

        // False sorts first, which prefers the Services that we would serve, and then those announced by this node.
        candidates.sort_unstable();
        candidates.truncate(MAX_SERVICE_LEASES);
        candidates.into_iter().map(|(_, _, name)| LeaseName::of_service(name)).collect()
    }

    /// Returns the names of up to [`MAX_SERVICE_LEASES`] election Leases, which may be in any namespace. They belong to
    /// the other named kube-vip installations that have written a Service's status.
    fn other_installations_leases(&self, cluster: &Cluster) -> BTreeSet<String> {
        let mut lease_names = BTreeSet::new();
        for service in cluster.services.values() {
            let status_writer = self.identity.foreign_status_writer(service);
            let Some(Balancer::Installation(name)) = status_writer else { continue };
            let Ok(installation) = Installation::new(&name) else { continue };

            if lease_names.len() < MAX_SERVICE_LEASES {
                lease_names.insert(installation.services_lease());
            }
        }
        lease_names
    }

    /// Returns each Lease with the state of its holder, which is judged by whether `renewTime` has changed since the
    /// earlier calls. Remembers the times for the next call.
    fn track_renewals(
        &mut self,
        leases: BTreeMap<LeaseName, Lease>,
    ) -> BTreeMap<LeaseName, (Lease, State)> {
        let now = Instant::now();
        let old_renewals = std::mem::take(&mut self.renewals);

        let mut with_states = BTreeMap::new();
        for (name, lease) in leases {
            let renew_time = lease.snapshot.record.renewed;
            let renewal = match old_renewals.get(&name) {
                Some(old) if old.renew_time == renew_time => *old,
                // A change proves that the holder is alive only if the old reading is recent.
                Some(old) if now - old.renew_time_seen_at < MAX_COMPARISON_AGE => {
                    Renewal { renew_time, renew_time_seen_at: now, has_seen_renewal: true }
                }
                _ => Renewal { renew_time, renew_time_seen_at: now, has_seen_renewal: false },
            };

            let state = renewal.state(&lease.snapshot, now);
            self.renewals.insert(name.clone(), renewal);
            with_states.insert(name, (lease, state));
        }
        with_states
    }

    /// Adds this installation's addresses to `survey`, the result of a search for other load balancers.
    ///
    /// Each of the `claims` is a registry entry, in which an agent has listed the addresses that it announces under
    /// some Lease. All those addresses count as registered. They also count as held if that Lease shows that the claim
    /// is still current.
    async fn add_own_addresses(&self, survey: &mut Survey, claims: &[Claim], cluster: &Cluster) {
        let mut unread_leases = BTreeSet::new();
        for claim in claims {
            for address in &claim.addresses {
                survey.our_registry.insert(*address, claim.lease.clone());
            }

            if let Some((lease, _)) = survey.leases.get(&claim.lease) {
                survey.add_held_addresses_if_current(claim, &lease.snapshot.clone());
            } else {
                unread_leases.insert(claim.lease.clone());
            }
        }

        // The remaining Leases may number thousands. They are worth reading only if another load balancer runs, or if
        // our agents have listed one in their shared record.
        let competitors = SurveyAnalysis::new(&self.identity, cluster, survey).competitors();
        let is_only_balancer = competitors.is_empty() && survey.shared_record.is_empty();
        if unread_leases.is_empty() || is_only_balancer {
            return;
        }

        let registry = self.identity.store_lease_name(REGISTRY);
        let mut api = RegistryApi::new(self.server.clone(), registry, REQUEST_TIMEOUT);
        let leases = api.read_leases(&unread_leases).await;
        for claim in claims {
            if let Some(Some(lease)) = leases.get(&claim.lease) {
                survey.add_held_addresses_if_current(claim, lease);
            }
        }
    }

    /// Sends ARP or NDP probes for a sample of each other load balancer's addresses. Returns for each probed address
    /// the state of its load balancer that the result suggests.
    async fn probe(
        &mut self,
        candidates: BTreeMap<Balancer, Vec<IpAddr>>,
    ) -> BTreeMap<IpAddr, State> {
        // A command that runs outside the cluster has no links to probe on, so every address stays in doubt.
        let Some(links) = self.links.as_ref().map(|links| links.borrow().clone()) else {
            let addresses = candidates.into_values().flatten();
            return addresses.map(|address| (address, State::Suspected)).collect();
        };
        // kube-proxy in IPVS mode puts every Service's address on every node, so an answer would prove nothing.
        if !self.identity.may_probe || links.contains_key(IPVS_DEVICE) {
            return BTreeMap::new();
        }

        let targets = self.choose_probe_targets(candidates, &links);
        if targets.is_empty() {
            return BTreeMap::new();
        }

        // A reply from any host counts, because the other load balancer may run on a node.
        let ignored_nodes = BTreeSet::new();
        match duplicates::find_in_use(targets.clone(), ignored_nodes).await {
            Ok(answers) => self.answered_last_probe = answers.into_keys().collect(),
            Err(error) => {
                debug!(%error, "failed to probe the link for other load balancers");
                return BTreeMap::new();
            }
        }

        // Forget how long an address has been silent once it is no longer probed.
        self.silent_since.retain(|address, _| targets.contains_key(address));
        targets.into_keys().map(|address| (address, self.record_probe_result(address))).collect()
    }

    /// Chooses a sample of each load balancer's addresses to probe, each with the Ethernet segment to probe it on.
    /// Addresses outside this node's subnets are left out.
    fn choose_probe_targets(
        &self,
        candidates: BTreeMap<Balancer, Vec<IpAddr>>,
        links: &Links,
    ) -> BTreeMap<IpAddr, Segment> {
        let mut targets = BTreeMap::new();
        for mut addresses in candidates.into_values().take(MAX_PROBED_BALANCERS) {
            // One reply proves that a load balancer runs, so an address that replied last time is probed alone.
            let responsive =
                addresses.iter().find(|address| self.answered_last_probe.contains(address));
            if let Some(&responsive) = responsive {
                addresses = vec![responsive];
            }

            let on_link = addresses.into_iter().filter_map(|address| with_segment(address, links));
            targets.extend(on_link.take(MAX_PROBES));
        }
        targets
    }

    /// Notes whether `address` has answered the last probe, and returns the resulting state of the load balancer that
    /// owns it. That counts as stopped only after the address has been silent for [`SILENCE_TIMEOUT`].
    fn record_probe_result(&mut self, address: IpAddr) -> State {
        if self.answered_last_probe.contains(&address) {
            self.silent_since.remove(&address);
            return State::Running;
        }

        let since = self.silent_since.entry(address).or_insert_with(Instant::now);
        if since.elapsed() < SILENCE_TIMEOUT { State::Suspected } else { State::Stopped }
    }
}

impl Survey {
    /// Counts the addresses that an agent has claimed as held by this installation, unless the `lease` under which it
    /// claimed them shows that the claim is outdated.
    fn add_held_addresses_if_current(&mut self, claim: &Claim, lease: &Snapshot) {
        if claim.is_current(lease) {
            self.addresses_we_hold.extend(&claim.addresses);
        }
    }
}

impl Renewal {
    /// Judges whether the holder of `lease` is alive, from when its `renewTime` was last seen to change. Returns
    /// `Running` if that was within the Lease's duration, `Suspected` while a renewal may still come, and otherwise
    /// `Stopped`.
    fn state(self, lease: &Snapshot, now: Instant) -> State {
        let duration = lease.record.duration();
        // This is measured by our own clock.
        let unchanged_for = now - self.renew_time_seen_at;
        let is_held = !lease.record.holder.is_empty();

        if is_held && self.has_seen_renewal && unchanged_for < duration {
            return State::Running;
        }

        // A live holder renews several times per duration, so half a duration is enough to see a renewal. A released
        // Lease needs only `SILENCE_TIMEOUT`, because a standby takes it within seconds.
        let max_wait = if is_held { SILENCE_TIMEOUT.max(duration / 2) } else { SILENCE_TIMEOUT };
        // `lease.age` compares the holder's `renewTime` with our wall clock, so allow for clock skew.
        let may_be_unexpired = lease.age < duration + MAX_CLOCK_SKEW;
        if unchanged_for < max_wait && may_be_unexpired {
            return State::Suspected;
        }
        State::Stopped
    }
}

/// Lists the Pods in the cluster that belong to a known load balancer.
pub(super) async fn list_pods(client: &Client) -> Result<Vec<BalancerPod>> {
    let requests = pods::QUERIES.map(|(namespace, labels)| survey::pods(client, namespace, labels));
    let lists = try_join_all(requests).await?;
    Ok(lists.iter().flatten().filter_map(pods::recognise).collect())
}

/// Pairs `address` with the local network segment on which ARP or NDP can probe it. Returns `None` if no link has one.
fn with_segment(address: IpAddr, links: &Links) -> Option<(IpAddr, Segment)> {
    let segment = links.values().find_map(|link| Segment::of(address, link))?;
    Some((address, segment))
}

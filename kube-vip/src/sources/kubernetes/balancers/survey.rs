//! Collects the signs of other load balancers from the API server and the link.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures_util::future::try_join_all;
use kube_vip_kubernetes::Client;
use kube_vip_kubernetes::client::Access;
use kube_vip_kubernetes::inspect::Query;
use kube_vip_kubernetes::lease::{LeaseName, Snapshot};
use kube_vip_kubernetes::ownership::{self, Api as _, REGISTRY, RegistryApi};
use kube_vip_kubernetes::store::BALANCERS_STORE;
use kube_vip_kubernetes::survey::{self, Claim, Lease};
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
const SILENCE: Duration = Duration::from_secs(3);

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
    pub(super) answers: BTreeMap<IpAddr, State>,
    /// Each address in this installation's registry, with its Lease.
    pub(super) registered: BTreeMap<IpAddr, LeaseName>,
    /// Those of them that an agent holds now.
    pub(super) held_addresses: BTreeSet<IpAddr>,
    pub(super) record: SharedRecord,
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
    time: i64,
    seen: Instant,
    has_changed: bool,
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

    /// Searches for signs of other load balancers: reads Leases and Pods from the API server, and probes by ARP or
    /// neighbour discovery for the addresses of those that neither shows to be running.
    pub(super) async fn survey(&mut self, cluster: &Cluster) -> Result<Survey> {
        let client = survey::client(&self.server).await?;
        let (leases, pods) = tokio::join!(
            timeout(REQUEST_TIMEOUT, self.read_leases(&client, cluster)),
            self.read_pods(&client, cluster)
        );
        // The outer error is the timeout.
        let leases = leases.context("failed to list Leases")?.context("failed to list Leases")?;

        // Two of the Leases are our own stores: the load balancers that any agent has seen, and the registry of the
        // addresses that our agents have claimed.
        let mut survey = Survey { pods, ..Survey::default() };
        if let Some(record) = leases.get(&self.identity.lease_of_store(BALANCERS_STORE)) {
            survey.record = SharedRecord::parse(&record.annotations);
        }

        let registry = leases.get(&self.identity.lease_of_store(REGISTRY));
        let claims = registry.map(|lease| ownership::claims(&lease.annotations));
        survey.leases = self.track_renewals(leases);
        self.add_claims(&mut survey, &claims.unwrap_or_default(), cluster).await;

        let candidates = SurveyAnalysis::new(&self.identity, cluster, &survey).addresses_to_probe();
        survey.answers = self.probe(candidates).await;
        // An answer may come from one of our own agents that has claimed the address since the registry was read.
        if survey.answers.values().any(|state| *state == State::Running) {
            self.reread_registry(&client, &mut survey).await?;
        }
        Ok(survey)
    }

    /// Reads the registry of this installation's addresses again, and adds them to `survey`.
    ///
    /// An agent registers an address before it answers ARP for it. After this call, an answer from one of our own
    /// agents therefore cannot be mistaken for another load balancer.
    async fn reread_registry(&self, client: &Client, survey: &mut Survey) -> Result<()> {
        let LeaseName { namespace, name } = self.identity.lease_of_store(REGISTRY);
        let request = survey::leases(client, Some(&namespace), Query::Name(&name));

        for registry in timeout(REQUEST_TIMEOUT, request).await??.values() {
            for claim in ownership::claims(&registry.annotations) {
                for address in claim.addresses {
                    survey.registered.insert(address, claim.lease.clone());
                }
            }
        }
        Ok(())
    }

    /// Lists the Pods of other load balancers. `None` if that fails or is not attempted.
    async fn read_pods(&self, client: &Client, cluster: &Cluster) -> Option<Vec<BalancerPod>> {
        // The RBAC rules in Go kube-vip's manifests may forbid listing Pods. With such a manifest, it is tried only if
        // there is already some sign of another load balancer.
        if self.identity.may_have_go_manifest() && cluster.known.is_empty() {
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
        let installation_leases = self.installation_leases(cluster);

        let mut requests = Vec::new();
        let mut namespaces = BTreeSet::from([namespace.as_str(), &lease.namespace]);

        // If a manifest of Go kube-vip limits the agent to one namespace, its RBAC rules may cover no other.
        let may_lack_cluster_access =
            self.identity.may_have_go_manifest() && self.identity.rules.namespace.is_some();
        if !may_lack_cluster_access {
            requests.push(survey::leases(client, None, Query::Name(GO_LEASE)));
            namespaces.insert("kube-system");
        }
        for namespace in namespaces {
            requests.push(survey::leases(client, Some(namespace), Query::All));
        }
        for LeaseName { namespace, name } in &service_leases {
            requests.push(survey::leases(client, Some(namespace), Query::Name(name)));
        }
        for name in &installation_leases {
            requests.push(survey::leases(client, None, Query::Name(name)));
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

    /// Returns the names of the election Leases of other, named kube-vip installations that have written a Service's
    /// status. Those Leases may be in any namespace.
    fn installation_leases(&self, cluster: &Cluster) -> BTreeSet<String> {
        let mut names = BTreeSet::new();
        for service in cluster.services.values() {
            if let Some(Balancer::Installation(name)) = self.identity.foreign_status_writer(service)
                && let Ok(installation) = kube_vip_kubernetes::Installation::new(&name)
                && names.len() < MAX_SERVICE_LEASES
            {
                names.insert(installation.services_lease());
            }
        }
        names
    }

    /// Returns each Lease with the state of its holder, which is judged by whether `renewTime` has changed since the
    /// earlier calls. Remembers the times for the next call.
    fn track_renewals(
        &mut self,
        leases: BTreeMap<LeaseName, Lease>,
    ) -> BTreeMap<LeaseName, (Lease, State)> {
        let now = Instant::now();
        let earlier = std::mem::take(&mut self.renewals);

        let mut judged = BTreeMap::new();
        for (name, lease) in leases {
            let time = lease.snapshot.record.renewed;
            let renewal = match earlier.get(&name) {
                Some(renewal) if renewal.time == time => *renewal,
                // A change proves that the holder is alive only if the previous reading is recent.
                Some(renewal) if now - renewal.seen < MAX_COMPARISON_AGE => {
                    Renewal { time, seen: now, has_changed: true }
                }
                _ => Renewal { time, seen: now, has_changed: false },
            };

            let state = renewal.state(&lease.snapshot, now);
            self.renewals.insert(name.clone(), renewal);
            judged.insert(name, (lease, state));
        }
        judged
    }

    /// Adds this installation's addresses to `survey`, the result of a search for other load balancers.
    ///
    /// Each of the `claims` is a registry entry, in which an agent has listed the addresses that it announces under
    /// some Lease. All those addresses count as registered. They also count as held if that Lease shows that the claim
    /// is still current.
    async fn add_claims(&self, survey: &mut Survey, claims: &[Claim], cluster: &Cluster) {
        let mut unread_leases = BTreeSet::new();
        for claim in claims {
            for address in &claim.addresses {
                survey.registered.insert(*address, claim.lease.clone());
            }

            if let Some((lease, _)) = survey.leases.get(&claim.lease) {
                survey.hold_if_current(claim, &lease.snapshot.clone());
            } else {
                unread_leases.insert(claim.lease.clone());
            }
        }

        // Knowing which addresses we hold matters only if another load balancer runs, or some agent remembers one.
        // Otherwise the remaining Leases, of which there may be thousands, are not worth reading.
        let competitors = SurveyAnalysis::new(&self.identity, cluster, survey).competitors();
        let is_only_balancer = competitors.is_empty() && survey.record.is_empty();
        if unread_leases.is_empty() || is_only_balancer {
            return;
        }

        let registry = self.identity.lease_of_store(REGISTRY);
        let mut api = RegistryApi::new(self.server.clone(), registry, REQUEST_TIMEOUT);
        let leases = api.read_leases(&unread_leases).await;
        for claim in claims {
            if let Some(Some(lease)) = leases.get(&claim.lease) {
                survey.hold_if_current(claim, lease);
            }
        }
    }

    /// Probes a sample of each load balancer's addresses by ARP or neighbour discovery, and returns what each result
    /// says about that load balancer. Addresses that cannot be probed from this node are left out.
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

        let mut segments = BTreeMap::new();
        for mut addresses in candidates.into_values().take(MAX_PROBED_BALANCERS) {
            // One answer suffices, so an address that answered last time stands for all.
            if let Some(known) =
                addresses.iter().find(|address| self.answered_last_probe.contains(address))
            {
                addresses = vec![*known];
            }
            let on_link = addresses.into_iter().filter_map(|address| segment(address, &links));
            segments.extend(on_link.take(MAX_PROBES));
        }
        if segments.is_empty() {
            return BTreeMap::new();
        }

        match duplicates::find_in_use(segments.clone(), BTreeSet::new()).await {
            Ok(answers) => self.answered_last_probe = answers.into_keys().collect(),
            Err(error) => {
                debug!(%error, "failed to probe the link for other load balancers");
                return BTreeMap::new();
            }
        }

        // An address counts as abandoned only after a period of silence. Forget that period for those no longer probed.
        self.silent_since.retain(|address, _| segments.contains_key(address));
        segments.into_keys().map(|address| (address, self.judge_probe(address))).collect()
    }

    /// Returns what the last probe for `address` says about the load balancer that owns it. It counts as stopped only
    /// after the address has been silent for [`SILENCE`].
    fn judge_probe(&mut self, address: IpAddr) -> State {
        if self.answered_last_probe.contains(&address) {
            self.silent_since.remove(&address);
            return State::Running;
        }

        let since = self.silent_since.entry(address).or_insert_with(Instant::now);
        if since.elapsed() < SILENCE { State::Suspected } else { State::Stopped }
    }
}

impl Survey {
    /// Counts the addresses that an agent has claimed as held by this installation, unless the `lease` under which it
    /// claimed them shows that the claim is outdated.
    fn hold_if_current(&mut self, claim: &Claim, lease: &Snapshot) {
        if claim.is_current(lease) {
            self.held_addresses.extend(&claim.addresses);
        }
    }
}

impl Renewal {
    /// Judges whether the holder of `lease` is alive, from when its `renewTime` was last seen to change. Returns
    /// `Running` if that was within the Lease's duration, `Suspected` while a renewal may still come, and otherwise
    /// `Stopped`.
    fn state(self, lease: &Snapshot, now: Instant) -> State {
        let duration = lease.record.duration();
        let unchanged_for = now - self.seen;
        let is_held = !lease.record.holder.is_empty();

        if is_held && self.has_changed && unchanged_for < duration {
            return State::Running;
        }

        // A holder renews several times per duration, and a standby takes a released Lease within seconds.
        let max_wait = if is_held { SILENCE.max(duration / 2) } else { SILENCE };
        if unchanged_for < max_wait && lease.age < duration + MAX_CLOCK_SKEW {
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

fn segment(address: IpAddr, links: &Links) -> Option<(IpAddr, Segment)> {
    let segment = links.values().find_map(|link| Segment::of(address, link))?;
    Some((address, segment))
}
